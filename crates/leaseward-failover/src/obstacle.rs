//! Names what keeps a server from starting, stopping or moving, so that every report gives the same reason.
//!
//! Invariant: any reader may see an obstacle, so it contains no output of a hook.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use leaseward_state::server::{Placement, ServerStatus, Wanted, held_on, mount_pin};
use leaseward_state::{ServerName, State};

use crate::limits::OBSTACLE_CHARS_MAX;
use crate::plan::waits;

/// The obstacles in one state. It runs the planner at most once, on first need.
#[derive(Debug)]
pub struct Obstacles<'a> {
    state: &'a State,
    planned: OnceCell<BTreeMap<ServerName, String>>,
}

impl<'a> Obstacles<'a> {
    /// Returns the obstacles in a state.
    #[must_use]
    pub fn new(state: &'a State) -> Self {
        Self { state, planned: OnceCell::new() }
    }

    /// Returns each running server that violates a placement rule, with the rule and what keeps the server there.
    #[must_use]
    pub fn misplaced(&self) -> BTreeMap<&'a ServerName, String> {
        let state = self.state;
        let described = state.misplacements().into_iter().map(|(name, violations)| {
            let obstacle = match violations.iter().all(|violation| state.tolerates(name, violation)) {
                true => Some("this predates feature level 24, so only `leaseward server move` moves it".to_owned()),
                false => self.of(name),
            };
            (name, violations.iter().map(ToString::to_string).chain(obstacle).collect::<Vec<_>>().join("; "))
        });
        described.collect()
    }

    /// Returns what blocks a server, or `None` if it is where it should be or makes progress.
    #[must_use]
    pub fn of(&self, name: &ServerName) -> Option<String> {
        let (state, server) = (self.state, self.state.server(name)?);

        // These obstacles can be read from the state, which saves running the planner.
        match &server.placement {
            // The server is about to start again, and the planner knows what it waits for.
            _ if server.wanted == Wanted::Running && held_on(state, name).is_some() => {
                return mount_pin(state, name).map(|pin| match self.planned.get_or_init(|| waits(state)).get(name) {
                    Some(reason) => format!("{reason}; {pin}"),
                    None => pin.to_string(),
                });
            }
            Placement::Expired(lost) if lost.fence.is_none() => {
                return Some(match state.pause_of(server).filter(|_| server.wanted == Wanted::Running) {
                    Some(pause) => format!("paused: {}", pause.why),
                    None => format!("waiting for proof that its instance on {} is dead", lost.machine),
                });
            }
            Placement::Assigned(assignment)
                if state.machine(&assignment.machine).is_some_and(|machine| machine.suspected.is_some()) =>
            {
                return Some(format!("{} is unreachable, and its session has not expired yet", assignment.machine));
            }
            Placement::Assigned(assignment) => {
                if let ServerStatus::Stuck { step, .. } = &assignment.status
                    && assignment.status.is_stuck()
                {
                    return Some(format!("its cleanup on {} is stuck at {step}", assignment.machine));
                }

                if let Some((service, activation)) =
                    state.activations().find(|(_, activation)| activation.server == *name && !server.is_staying())
                {
                    if let (None, true, Err(reason)) =
                        (&activation.ending, state.has_position(service), state.successor(service, |_| true))
                    {
                        return Some(format!("waiting until a replica can take over service {service}: {reason}"));
                    }
                    return Some(format!("waiting for service {service} to be deactivated"));
                }

                // During a planned move, the old primary still holds the service after its deactivation.
                let mut services = state.services().filter(|_| !server.is_staying());
                if let Some((service, _)) = services.find(|(it, _)| state.service_holder(it) == Some(name)) {
                    return Some(format!("waiting for a replica of service {service} to catch up"));
                }
            }
            _ => {}
        }

        // The planner's text may give a reason for each of thousands of machines, so it is truncated.
        let reason = self.planned.get_or_init(|| waits(state)).get(name)?;
        Some(
            reason
                .char_indices()
                .nth(OBSTACLE_CHARS_MAX)
                .map_or_else(|| reason.clone(), |(end, _)| format!("{}…", &reason[..end])),
        )
    }
}
