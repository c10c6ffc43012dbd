//! Renders the replicas of a service.
//!
//! Invariant: a reason comes last in its string, because a restricted reader's copy ends where program output begins.

use leaseward_core::internal::problems::replica_failure;
use leaseward_state::service::{Duty, Position, ReplicaRecord, Replication, Service};
use leaseward_state::{ServerName, ServiceName, State};

use super::model::{ReplicaPhase, ServiceReplica};

pub(crate) fn replicas(state: &State, name: &ServiceName) -> Vec<ServiceReplica> {
    let (Some(record), Some(service)) = (state.replication(name), state.service(name)) else { return Vec::new() };
    let host = service.activation.as_ref().map(|at| &at.server);
    let missing: Vec<_> = record.missing().map(|(server, _)| server).filter(|_| record.is_open).collect();
    let render = |(server, it): (&ServerName, &ReplicaRecord)| {
        let (phase, status) = match (replica_failure(record, it), it.position) {
            _ if it.run.is_none() => (ReplicaPhase::Down, "not running".to_owned()),
            // It only fails to report how far it has advanced.
            (Some(reason), _) if host == Some(server) && !record.awaits_record() => {
                (ReplicaPhase::Primary, format!("the primary; {reason}"))
            }
            (Some(reason), _) => (ReplicaPhase::Failing, reason.to_string()),
            _ if host == Some(server) => (ReplicaPhase::Primary, "the primary".to_owned()),
            (_, Some(position)) if it.is_diverged => {
                (ReplicaPhase::Waiting, format!("became a primary without `activate`, at position {position}"))
            }
            (_, Some(position)) => (ReplicaPhase::Waiting, format!("at position {position}")),
            _ if matches!(it.duty, Some(Duty::Follow(_))) => (ReplicaPhase::Joining, "running follow".to_owned()),
            _ if record.is_open => (ReplicaPhase::Waiting, "its agent has not reported a position".to_owned()),
            _ if is_active(service) && state.is_following(name, server) => {
                (ReplicaPhase::Following, "follows the primary".to_owned())
            }
            _ => (ReplicaPhase::Waiting, "follows no primary".to_owned()),
        };
        let can_be_forced = state.has_position(name) && it.run.is_some() && host != Some(server);
        ServiceReplica {
            server: server.to_string(),
            phase,
            status,
            position: it.position.map(|position| position.to_string()),
            awaited: missing.contains(&server),
            lag: it.lag.filter(|_| phase == ReplicaPhase::Following),
            loss_if_forced: can_be_forced.then(|| loss(record, server, it)).flatten(),
        }
    };
    record.replicas.iter().map(render).collect()
}

/// Describes what is lost if a running replica is promoted whatever its position, and the others copy it.
fn loss(record: &Replication, server: &ServerName, it: &ReplicaRecord) -> Option<String> {
    if !record.is_open {
        return Some(match it.lag {
            _ if !it.has_followed || it.fault.is_some() => {
                format!("every write that {server} lacks, which may be all: it is not known to follow the primary")
            }
            Some(lag) => format!("the writes that have not reached {server} yet; its last lag was {lag}"),
            None => format!("the writes that have not reached {server} yet"),
        });
    }
    let own = match it.position {
        _ if record.may_promote(server, 0) => return None,
        None => {
            return Some(format!(
                "every write that {server} lacks, which may be all: it has not reported its position"
            ));
        }
        Some(own) if own == Position::default() => return Some(format!("all data, because {server} is empty")),
        Some(own) => own,
    };

    // The primary's own report shows more than any survivor can.
    let newest =
        record.replicas.values().filter_map(|it| it.position).chain(record.reached).fold(record.floor, Ord::max);
    let known_loss = (newest > own).then(|| format!("the writes from position {own} to {newest}"));
    let missing: Vec<_> = record.missing().map(|(other, _)| other.as_str()).collect();
    let unknown =
        (!missing.is_empty()).then(|| format!("any writes after {} on {}", newest.max(own), missing.join(" or ")));
    let parts: Vec<_> = known_loss.into_iter().chain(unknown).collect();
    let divergence_suffix =
        if it.is_diverged { format!("; what was written directly to {server} is kept") } else { String::new() };
    Some(if parts.is_empty() {
        format!("no known write{divergence_suffix}")
    } else {
        format!("{}{divergence_suffix}", parts.join(", and "))
    })
}

fn is_active(service: &Service) -> bool {
    service.activation.as_ref().is_some_and(|at| at.active_since.is_some())
}
