//! Renders the replicas of a service, and the warnings about them.
//!
//! Invariant: a reason comes last in its string, because a restricted reader's copy ends where program output begins.

use leaseward_state::internal::{Duty, ReplicaRecord, Replication};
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

/// Returns whether a round without a winner should end without a change to any server.
pub(super) fn makes_progress(round: &Replication) -> bool {
    let is_reading = |it: &ReplicaRecord| it.run.is_some() && it.error.is_none() && it.position.is_none();
    round.leaving().is_some() || round.replicas.values().any(is_reading)
}

/// Returns the command that ends a blocked round with the smallest known loss.
pub(super) fn force_command(state: &State, name: &ServiceName, service: &Service) -> Option<String> {
    let round = state.replication(name).filter(|it| it.is_open && it.leaving().is_none())?;
    let mut running = state.service_candidates(&service.spec);
    running.retain(|server| state.ready_host(server).is_some());
    let best = running.iter().rev().max_by_key(|server| round.position(server))?;
    (!round.may_promote(best, 0)).then(|| format!("leaseward service move {name} --to {best} --force"))
}

pub(super) fn warnings(state: &State, name: &ServiceName, service: &Service) -> Vec<String> {
    let Some(record) = state.replication(name) else { return Vec::new() };
    let candidates = state.service_candidates(&service.spec);
    let warning = |(server, it): (&ServerName, &ReplicaRecord)| match &it.error {
        Some(why) => Some(format!("service {name} on {server}: {why}")),
        None if it.run.is_some() && !candidates.contains(server) && state.service_holder(name) != Some(server) => {
            Some(format!("service {name} would wait for its former candidate {server} in a failover: stop that server"))
        }
        None => None,
    };
    record.replicas.iter().filter_map(warning).collect()
}
