//! The poll with which an agent reads what to run in the candidates on its machine.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Duty, HostRun, Primary};
use crate::audit::Principal;
use crate::feature::SAFE_DEFAULTS;
use crate::name::{MachineName, ServerName, ServiceName};
use crate::poll::{Poll, Respond, Topic};
use crate::service::spec::{ReplicaHook, ServiceCheck, ServiceExtension};
use crate::state::State;
use crate::token::Revision;

/// Reads a machine's duties, as of its orders at this revision or later. Revision 0 reads the current ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaPoll(pub MachineName, pub Revision);

/// The response to a [`ReplicaPoll`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaView {
    /// The revision of the machine's orders.
    pub revision: Revision,
    /// The duties.
    pub orders: Vec<ReplicaOrder>,
    /// The primaries that have a target for a planned move.
    pub movable: Vec<(ServiceName, HostRun)>,
    /// The servers that a planned move or an activation in progress needs.
    pub busy: Vec<ServerName>,
    /// The duties that run `follow_check`. An agent of an earlier release could not read `orders` with one of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<ReplicaOrder>,
}

/// A duty, with everything that its command needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaOrder {
    /// The service.
    pub service: ServiceName,
    /// The instance in which the command runs.
    pub run: HostRun,
    /// The duty.
    pub duty: Duty,
    /// The hook that carries out the duty.
    pub hook: ReplicaHook,
    /// The service's variables.
    pub environment: BTreeMap<String, String>,
    /// For `follow` and its check: the primary, and its machine's host name or IP address.
    pub primary: Option<(Primary, String)>,
    /// How the command is repeated after it has succeeded, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeat: Option<Repeat>,
}

/// The schedule of a command that watches an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeat {
    /// The time between two runs, in milliseconds.
    pub interval_ms: u64,
    /// The number of consecutive failures after which a failure is reported.
    pub misses: u32,
}

impl ServiceExtension {
    /// Returns how often the primary reports its position, if it does so all the time.
    pub(crate) fn sampling(&self, state: &State) -> Option<Repeat> {
        let interval_ms = match self.max_lag {
            // The limit does not cover what the primary wrote since its last report.
            Some(_) => 2_000,
            // A replica may be between one and two intervals behind, and still replace the primary.
            None if self.position.is_some() && state.feature_level() >= SAFE_DEFAULTS => 5_000,
            None => return None,
        };
        Some(Repeat { interval_ms, misses: 1 })
    }
}

impl ReplicaPoll {
    fn revision(&self, state: &State) -> Revision {
        state.machine(&self.0).map_or(Revision(0), |machine| machine.orders_revision)
    }
}

impl Poll for ReplicaPoll {
    fn permits(&self, _: &State, principal: &Principal) -> bool {
        matches!(principal, Principal::Member(own) if *own == self.0)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    fn is_linearizable(&self) -> bool {
        self.1 == Revision(0)
    }

    fn topics(&self) -> Vec<Topic> {
        vec![Topic::Machine(self.0.clone())]
    }

    fn has_update(&self, state: &State) -> bool {
        self.revision(state) >= self.1
    }
}

impl Respond for ReplicaPoll {
    type Response = ReplicaView;

    fn respond(&self, state: &State) -> ReplicaView {
        let mut view = ReplicaView { revision: self.revision(state), ..ReplicaView::default() };
        for (name, replication) in state.services.replication.iter() {
            for replica in replication.replicas.values() {
                let Some(run) = replica.run.as_ref().filter(|run| run.machine == self.0) else { continue };
                let list =
                    if matches!(replica.duty, Some(Duty::Check(_))) { &mut view.checks } else { &mut view.orders };
                list.extend(replica.duty.and_then(|duty| order(state, name, run, duty)));
                if !state.has_position(name) || state.service_holder(name) != Some(&run.server) {
                    continue;
                }
                if state.activation(name).is_none_or(|at| at.active_since.is_none() || at.ending.is_some()) {
                    view.busy.push(run.server.clone());
                } else if state.successor(name, |_| true).is_ok() {
                    view.movable.push((name.clone(), run.clone()));
                }
            }
        }
        view
    }
}

fn order(state: &State, name: &ServiceName, run: &HostRun, duty: Duty) -> Option<ReplicaOrder> {
    let added = state.service_extension(name)?;
    let primary = || {
        let primary = state.replication(name)?.primary.clone()?;
        let address = state.machine(&primary.run.machine)?.profile.address.trim_matches(['[', ']', ' ']);
        let address = if address.is_empty() { primary.run.machine.to_string() } else { address.to_owned() };
        Some((primary, address))
    };
    let (hook, primary, repeat) = match duty {
        Duty::Follow(_) => (added.follow.clone()?, Some(primary()?), None),
        Duty::Check(_) => {
            let ServiceCheck { command, interval_ms, timeout_ms, misses } = added.follow_check.clone()?;
            (ReplicaHook { command, timeout_ms }, Some(primary()?), Some(Repeat { interval_ms, misses }))
        }
        Duty::Record(_) => (added.position.clone()?, None, added.sampling(state)),
        Duty::Compete(_) => (added.position.clone()?, None, None),
    };
    let environment = state.service(name)?.spec.environment.clone();
    Some(ReplicaOrder { service: name.clone(), run: run.clone(), duty, hook, environment, primary, repeat })
}
