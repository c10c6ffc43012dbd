//! Orders: what a machine's agent should do. They are derived from the state and never stored.
//!
//! Invariants:
//! - An order is a hint. The agent executes it only under a renewal that a quorum confirmed for exactly its token,
//!   which rules out stale orders.
//! - Orders are level-triggered: the list is everything that the machine should run, so a lost or repeated order is
//!   harmless.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::feature::EARLY_PROBES;
use crate::name::{MachineName, ServerName};
use crate::server::retry::query::has_one_attempt;
use crate::server::{Cause, Connection, HookStep, Placement, Server, ServerSpec, Wanted};
use crate::state::State;
use crate::token::FencingToken;
use crate::unit::query::timeouts::ordered_grace_ms;

pub use crate::format::withheld::OrderedSpec;

/// What an agent should do with one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The server.
    pub server: ServerName,
    /// The token under which the machine may act.
    pub token: FencingToken,
    /// What to do.
    pub action: Action,
}

/// What to do with a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Keep the server running with this version of its spec.
    Run {
        /// The spec's version.
        version: u64,
        /// The spec.
        spec: Box<ServerSpec>,
        /// Whether the server is paused, and so is not restarted when it exits.
        paused: bool,
        /// Clients of the previous instance, to be woken.
        clients: Vec<Connection>,
    },
    /// Stop the server and prove that it is dead.
    Stop {
        /// It may take this long, in milliseconds.
        grace_ms: u64,
    },
    /// Its lease is over, or one of its services cannot be deactivated: kill it and prove it.
    Kill,
    /// The server's machine is suspected: prepare for failover, without touching the current owner's resources. The
    /// token is that of the other machine's instance. A companion is also prepared while its service moves here.
    Prepare {
        /// The spec with which the server would run.
        spec: Box<ServerSpec>,
    },
}

impl Action {
    /// Returns the spec of the server that it runs or prepares for.
    #[must_use]
    pub fn spec(&self) -> Option<&ServerSpec> {
        match self {
            Self::Run { spec, .. } | Self::Prepare { spec } => Some(spec),
            Self::Stop { .. } | Self::Kill => None,
        }
    }
}

impl State {
    /// Returns the machine for which a stopped companion waits. Probing its addresses there takes about as long as the
    /// service's commands, so the two overlap.
    pub(crate) fn probing_machine(&self, name: &ServerName) -> Option<&MachineName> {
        let server = self.server(name).filter(|_| self.feature_level() >= EARLY_PROBES)?;
        let Placement::Unplaced { next: Some(next) } = &server.placement else { return None };
        // With this cause the service has no other machine yet, and may stay down for long.
        let is_moving = next.cause != Cause::Dependency && server.wanted == Wanted::Running;
        let probes = !server.spec.addresses.is_empty() && !server.spec.hooks.contains_key(&HookStep::AddressAdd);
        (is_moving && probes && self.companion_of(name).is_some()).then_some(&next.machine)
    }

    fn preparation(&self, name: &ServerName, server: &Server, machine: &MachineName) -> Option<Order> {
        if self.probing_machine(name) == Some(machine) {
            // The `prepare` hook is only for failovers.
            let spec = Box::new(ServerSpec { hooks: BTreeMap::new(), ..server.spec.clone() });
            return Some(Order { server: name.clone(), token: server.last_token?, action: Action::Prepare { spec } });
        }

        let target =
            server.failover_target().filter(|target| target.machine == *machine && server.wanted == Wanted::Running)?;
        let action = Action::Prepare { spec: Box::new(server.spec.clone()) };
        Some(Order { server: name.clone(), token: target.token, action })
    }

    /// Returns everything the machine's agent should do now, by ascending server names.
    #[must_use]
    pub fn orders(&self, machine: &MachineName) -> Vec<Order> {
        self.servers()
            .filter_map(|(name, server)| match &server.placement {
                Placement::Assigned(assignment) if assignment.machine == *machine => {
                    let stop = server.wanted == Wanted::Stopped || assignment.moving.is_some();
                    let services = || self.activations().filter(|(_, at)| at.server == *name);
                    // A server stops after its services, and is killed if one cannot be deactivated.
                    // Without its network it is out of service, and a `deactivate` that hangs must not prolong that.
                    let is_cut_off = assignment.moving.as_ref().is_some_and(|to| to.cause == Cause::NetworkLost);
                    let is_idle = || services().next().is_none() && !self.feeds_switchover(name);
                    let action = if services().any(|(_, at)| at.fencing) {
                        Action::Kill
                    } else if stop && self.stop_blocker(name).is_none() && (is_cut_off || is_idle()) {
                        Action::Stop { grace_ms: ordered_grace_ms(self, name, &server.spec) }
                    } else {
                        let spec = stop.then(|| self.held_spec(name)).flatten().unwrap_or(&server.spec);
                        let stop_grace_ms = ordered_grace_ms(self, name, spec);
                        let (version, mut spec) =
                            (server.version, Box::new(ServerSpec { stop_grace_ms, ..spec.clone() }));
                        if has_one_attempt(self, name) {
                            spec.restart.in_place = 0;
                        }
                        let (paused, clients) = (self.pause_of(server).is_some(), server.clients.clone());
                        Action::Run { version, spec, paused, clients }
                    };
                    Some(Order { server: name.clone(), token: assignment.token, action })
                }
                Placement::Expired(expired) if expired.machine == *machine && expired.fence.is_none() => {
                    Some(Order { server: name.clone(), token: expired.token, action: Action::Kill })
                }
                _ => self.preparation(name, server, machine),
            })
            .collect()
    }
}
