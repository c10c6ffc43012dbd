//! Checks that a rolling update takes a working instance only after the previous one works again.
//!
//! An order does not say why an instance stops, so that comes from the leader's state. Whether it works comes from the
//! model.

use std::collections::BTreeSet;

use leaseward::{FencingToken, ServerName};
use leaseward_state::server::Wanted;
use leaseward_state::{Revision, SessionId, State};

use super::Checker;
use crate::clocks::WorldTime;

#[derive(Default)]
pub(super) struct Rollout {
    seen: Revision,
    /// The instance that it took last, with the token and the session that this had.
    updating: Option<(ServerName, FencingToken, SessionId)>,
    /// The runs that were already stopping for another reason. Updating one of them takes nothing away.
    stopping: BTreeSet<FencingToken>,
}

impl Checker {
    /// `instances` gives each host and the name of its instance.
    pub(crate) fn check_rollout(
        &self,
        now: WorldTime,
        state: &State,
        instances: impl Iterator<Item = (usize, ServerName)>,
    ) {
        if state.revision() <= self.lock().rollout.seen {
            return;
        }
        let Rollout { mut updating, stopping: was_stopping, .. } = std::mem::take(&mut self.lock().rollout);
        let (mut taken, mut stopping) = (None, BTreeSet::new());
        for (host, name) in instances {
            let instance = state.instance(&name);
            let server = state.server(&name).filter(|it| it.wanted == Wanted::Running);
            let session = server.and(instance).and_then(|it| state.machine(&it.machine)?.session);
            let working = self.working_instance(host);
            // A rollout skips an instance that was stopped, or whose machine was lost.
            updating.take_if(|(other, token, old)| *other == name && (working > Some(*token) || session != Some(*old)));
            let Some(at) = server.and_then(|it| it.assignment()) else { continue };
            let is_replaced = instance.is_some_and(|it| it.status.replaces == Some(at.token));
            if at.moving.is_some() && (!is_replaced || was_stopping.contains(&at.token)) {
                stopping.insert(at.token);
            } else if is_replaced && working == Some(at.token) {
                taken = Some((name, at.token, at.session));
            }
        }
        match (&updating, &taken) {
            (Some((first, ..)), Some((other, ..))) if first != other => {
                self.violated(now, &format!("the rollout takes {other} before {first} works again"));
            }
            (None, Some(_)) => self.count("instances updated"),
            _ => {}
        }
        self.lock().rollout = Rollout { seen: state.revision(), updating: taken.or(updating), stopping };
    }
}
