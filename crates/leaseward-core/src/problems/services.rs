//! Finds the problems of services and their replicas. The API's views describe services with the same functions.

use leaseward_failover::describe_crash_delay;
use leaseward_failover::plan::service::next_host;
use leaseward_state::feature::SAFE_DEFAULTS;
use leaseward_state::notify::Problem;
use leaseward_state::server::Wanted;
use leaseward_state::service::{Position, ReplicaRecord, Replication, Service};
use leaseward_state::{Failure, ServerName, ServiceName, State};

use super::kinds;

/// Where a service is on its way to being active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceStage {
    /// No candidate can take the service.
    Inactive,
    /// The service waits for a candidate or its agent.
    Pending,
    /// `activate` runs.
    Activating,
    /// `activate` has succeeded, and no deactivation has begun.
    Active,
    /// `deactivate` runs.
    Deactivating,
    /// The service's last host is not proven dead yet.
    Fencing,
}

pub(super) fn find(state: &State) -> Vec<Problem> {
    let service_problems = |(name, service)| {
        outage(state, name, service)
            .into_iter()
            .chain(replicas(state, name, service))
            .chain(alone(state, name, service))
            .chain(default_change(state, name))
    };
    state.services().flat_map(service_problems).collect()
}

/// Returns whether an operator has removed a service, or stopped all of its candidates.
pub(crate) fn is_turned_off(state: &State, service: &Service) -> bool {
    let candidates = state.service_candidates(&service.spec);
    let is_stopped = |name: &ServerName| state.server(name).is_some_and(|server| server.wanted == Wanted::Stopped);
    service.removing || !candidates.is_empty() && candidates.iter().all(is_stopped)
}

fn outage(state: &State, name: &ServiceName, service: &Service) -> Option<Problem> {
    let (stage, reason) = service_status(state, name, service);
    if stage == ServiceStage::Active {
        return None;
    }
    let is_blocked = blocked_round(state, name, service).is_some();
    let has_failed = service.recovering || service.failures.contains_key(&service.home) || is_blocked;
    let is_expected = stage != ServiceStage::Fencing && !has_failed;
    if is_expected && is_turned_off(state, service) {
        return None;
    }

    let force = force_command(state, name, service).filter(|_| stage == ServiceStage::Inactive);
    let fix = force.map_or_else(String::new, |force| format!("; to accept a loss of writes, run `{force}`"));
    let kind = if state.service_halt(name).is_some() { kinds::SERVICE_HALTED } else { kinds::SERVICE_DOWN };
    Some(Problem { is_expected, ..kind.of("service", name, format!("service {name} is not active: {reason}{fix}")) })
}

fn replicas(state: &State, name: &ServiceName, service: &Service) -> Vec<Problem> {
    let Some(record) = state.replication(name) else { return Vec::new() };
    let candidates = state.service_candidates(&service.spec);
    let max_lag = state.service_extension(name).and_then(|extension| extension.max_lag);
    let problem = |(server, replica): (&ServerName, &ReplicaRecord)| {
        if let Some((lag, max)) = replica.lag.zip(max_lag).filter(|(lag, max)| lag > max && !record.is_open) {
            let text = format!(
                "service {name} on {server}: its lag of {lag} exceeds `max_lag` ({max}), so it cannot take over"
            );
            return Some(kinds::REPLICA_LAGGING.of("service", name, text).on(server));
        }
        let text = match replica_failure(record, replica) {
            Some(reason) => format!("service {name} on {server}: {reason}"),
            None if replica.run.is_some()
                && !candidates.contains(server)
                && state.service_holder(name) != Some(server) =>
            {
                format!("service {name} would wait for its former candidate {server} in a failover: stop that server")
            }
            None => return None,
        };
        Some(kinds::REPLICA_FAILING.of("service", name, text).on(server))
    };
    record.replicas.iter().filter_map(problem).collect()
}

/// Returns why a replica's command or check fails. Without a primary, the result of the check means nothing.
#[must_use]
pub fn replica_failure<'a>(record: &Replication, replica: &'a ReplicaRecord) -> Option<&'a Failure> {
    replica.error.as_ref().or(replica.fault.as_ref().filter(|_| !record.is_open))
}

/// Returns the problem of an active primary that no healthy replica follows.
fn alone(state: &State, name: &ServiceName, service: &Service) -> Option<Problem> {
    state.service_extension(name)?.follow.as_ref()?;
    let at = service.activation.as_ref().filter(|at| at.active_since.is_some() && at.ending.is_none())?;
    let mut others = state.service_candidates(&service.spec);
    others.retain(|server| *server != at.server && state.ready_host(server).is_some());
    if others.iter().any(|server| state.is_following(name, server)) {
        return None;
    }

    // After each activation, the replicas need a moment to join.
    let record = state.replication(name)?;
    let is_joining =
        |server| record.replicas.get(server).is_some_and(|replica| replica_failure(record, replica).is_none());
    let text = format!(
        "service {name} has no healthy replica: writes that wait for one are blocked, and others exist only on {}",
        at.server
    );
    Some(Problem { is_expected: others.iter().any(is_joining), ..kinds::NO_FOLLOWER.of("service", name, text) })
}

/// Returns what the end of an upgrade changes for a service with replicas.
fn default_change(state: &State, name: &ServiceName) -> Option<Problem> {
    let added = state.service_extension(name).filter(|_| state.feature_level() < SAFE_DEFAULTS)?;
    (added.position.is_some() && added.max_lag.is_none()).then(|| {
        let text = format!(
            "once the upgrade is finished, service {name} runs `position` in its primary every 5 s, and a failover \
             waits for that primary if every replica is more than 5 to 10 s behind; to allow another loss, set `max_lag`"
        );
        kinds::DEFAULT_CHANGES.of("service", name, text)
    })
}

/// Returns the stage of a service, and the reason for it.
#[must_use]
pub fn service_status(state: &State, name: &ServiceName, service: &Service) -> (ServiceStage, String) {
    if let Some((server, ..)) = state.unfenced_hosts(service).next() {
        return (ServiceStage::Fencing, format!("waiting until {server} is fenced"));
    }

    let Some(at) = &service.activation else {
        let round = state.replication(name).filter(|round| round.is_open && state.service_halt(name).is_none());
        return match next_host(state, name, service) {
            Ok(server) => {
                let delay = describe_crash_delay(state, name).map_or_else(String::new, |reason| format!(", {reason}"));
                (ServiceStage::Pending, format!("the next attempt is on {server}{delay}"))
            }
            Err(reason) if round.is_some_and(makes_progress) => (ServiceStage::Pending, reason),
            Err(reason) => (ServiceStage::Inactive, reason),
        };
    };

    let server = &at.server;
    match &at.ending {
        _ if at.fencing => (ServiceStage::Fencing, format!("killing {server} because deactivate failed")),
        Some(reason) => {
            let wait = state.deactivation_blocker(name).map(|companion| format!(" once {companion} has stopped"));
            (ServiceStage::Deactivating, format!("deactivating on {server}{}: {reason}", wait.unwrap_or_default()))
        }
        None if at.claim.is_none() => (ServiceStage::Pending, format!("waiting for {server} and its agent")),
        None if at.active_since.is_none() => (ServiceStage::Activating, format!("activating on {server}")),
        None => (ServiceStage::Active, format!("active on {server}")),
    }
}

/// Returns whether a round without a winner should end without a change to any server.
fn makes_progress(round: &Replication) -> bool {
    let is_reading =
        |replica: &ReplicaRecord| replica.run.is_some() && replica.error.is_none() && replica.position.is_none();
    round.leaving().is_some() || round.replicas.values().any(is_reading)
}

/// Returns a round that no running candidate may win, and the running candidate with the most data.
fn blocked_round<'a>(state: &'a State, name: &ServiceName, service: &Service) -> Option<(&'a Replication, ServerName)> {
    let round = state.replication(name).filter(|round| round.is_open && round.leaving().is_none())?;
    let mut running = state.service_candidates(&service.spec);
    running.retain(|server| state.ready_host(server).is_some());
    let is_descendant = |server| round.replicas.get(server).is_none_or(|replica| !replica.is_diverged);
    let best = running.iter().rev().max_by_key(|server| (round.position(server), is_descendant(*server)))?;
    (!round.may_promote(best, 0)).then(|| (round, best.clone()))
}

/// Returns the command that ends a blocked round with the smallest known loss.
///
/// All other instances would copy the new primary. So there is no such advice for an empty instance, or while a live
/// instance has not reported its position, because it may only be loading its data.
#[must_use]
pub fn force_command(state: &State, name: &ServiceName, service: &Service) -> Option<String> {
    let (round, best) = blocked_round(state, name, service)?;
    let has_data = round.position(&best) > Some(Position::default());
    let is_alive = |server| state.server(server).is_some_and(|server| server.assignment().is_some());
    let may_be_loading = round.replicas.iter().any(|(server, replica)| replica.position.is_none() && is_alive(server));
    (has_data && !may_be_loading).then(|| format!("leaseward service move {name} --to {best} --force"))
}
