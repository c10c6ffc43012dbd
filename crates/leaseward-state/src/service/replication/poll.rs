//! The poll with which an agent reads what to run in the candidates on its machine.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Duty, HostRun, Primary};
use crate::audit::Principal;
use crate::name::{MachineName, ServerName, ServiceName};
use crate::poll::{Poll, Respond, Topic};
use crate::service::spec::ReplicaHook;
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
    /// Its command.
    pub hook: ReplicaHook,
    /// The service's variables.
    pub environment: BTreeMap<String, String>,
    /// For `follow`: the primary, and its machine's host name or IP address.
    pub primary: Option<(Primary, String)>,
}

impl ReplicaPoll {
    fn revision(&self, state: &State) -> Revision {
        state.machine(&self.0).map_or(Revision(0), |machine| machine.orders_revision)
    }
}

impl Poll for ReplicaPoll {
    fn permits(&self, _: &State, who: &Principal) -> bool {
        matches!(who, Principal::Member(own) if *own == self.0)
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

    fn has_news(&self, state: &State) -> bool {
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
                view.orders.extend(replica.duty.and_then(|duty| order(state, name, run, duty)));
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
    let (hook, primary) = match duty {
        Duty::Follow(_) => {
            let primary = state.replication(name)?.primary.clone()?;
            let address = state.machine(&primary.run.machine)?.profile.address.trim_matches(['[', ']', ' ']);
            let address = if address.is_empty() { primary.run.machine.to_string() } else { address.to_owned() };
            (added.follow.clone()?, Some((primary, address)))
        }
        Duty::Record(_) | Duty::Compete(_) => (added.position.clone()?, None),
    };
    let environment = state.service(name)?.spec.environment.clone();
    Some(ReplicaOrder { service: name.clone(), run: run.clone(), duty, hook, environment, primary })
}
