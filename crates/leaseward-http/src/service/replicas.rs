//! Renders the replicas of a service.
//!
//! Invariant: a reason comes last in its string, because a restricted reader's copy ends where program output begins.

use leaseward_state::internal::{Duty, ReplicaRecord};
use leaseward_state::service::Service;
use leaseward_state::{ServerName, ServiceName, State};

use super::model::{ReplicaPhase, ServiceReplica};

pub(crate) fn replicas(state: &State, name: &ServiceName) -> Vec<ServiceReplica> {
    let (Some(record), Some(service)) = (state.replication(name), state.service(name)) else { return Vec::new() };
    let host = service.activation.as_ref().map(|at| &at.server);
    let missing: Vec<_> = record.missing().map(|(server, _)| server).filter(|_| record.is_open).collect();
    let render = |(server, it): (&ServerName, &ReplicaRecord)| {
        let (phase, status) = match (&it.error, it.position) {
            _ if it.run.is_none() => (ReplicaPhase::Down, "not running".to_owned()),
            (Some(why), _) => (ReplicaPhase::Failing, why.clone()),
            _ if host == Some(server) => (ReplicaPhase::Primary, "the primary".to_owned()),
            (_, Some(position)) => (ReplicaPhase::Waiting, format!("at position {position}")),
            _ if matches!(it.duty, Some(Duty::Follow(_))) => (ReplicaPhase::Joining, "running follow".to_owned()),
            _ if record.is_open => (ReplicaPhase::Waiting, "its agent has not reported a position".to_owned()),
            _ if is_active(service) && state.is_following(name, server) => {
                (ReplicaPhase::Following, "follows the primary".to_owned())
            }
            _ => (ReplicaPhase::Waiting, "follows no primary".to_owned()),
        };
        let position = it.position.map(|position| position.to_string());
        ServiceReplica { server: server.to_string(), phase, status, position, awaited: missing.contains(&server) }
    };
    record.replicas.iter().map(render).collect()
}

fn is_active(service: &Service) -> bool {
    service.activation.as_ref().is_some_and(|at| at.active_since.is_some())
}
