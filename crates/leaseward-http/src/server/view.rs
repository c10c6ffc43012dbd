//! Builds the API's servers from the state.

use leaseward_core::internal::problems::is_reported_failed;
pub(crate) use leaseward_core::internal::problems::{link_outage, status_text as status};
use leaseward_state::server::{
    FailoverTarget, FenceCapability, Placement, Readiness, Server, ServerStatus, Wanted, failure_of, is_pruned,
    restart_count, retrying, server_grace_ms,
};
use leaseward_state::standby::CheckKind;
use leaseward_state::{MachineName, ServerName, State};

use super::model::{
    ServerPhase, {self},
};
use super::spec::ServerFile;
use crate::model::Duration;

/// Returns the phase that the API shows. A server that is retried is failed during its attempts too.
pub(crate) fn current_phase(state: &State, name: &ServerName, server: &Server) -> ServerPhase {
    if is_reported_failed(state, name, server) { ServerPhase::Failed } else { phase(server) }
}

/// Returns a server's lifecycle phase. Its record does not show that it counts as failed while it is retried.
#[must_use]
pub(crate) fn phase(server: &Server) -> ServerPhase {
    match &server.placement {
        Placement::Failed { .. } => ServerPhase::Failed,
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => ServerPhase::Stopped,
        Placement::Unplaced { .. } => ServerPhase::Unplaced,
        Placement::Expired(expired) if expired.fence.is_some() => ServerPhase::Fenced,
        Placement::Expired(_) => ServerPhase::Fencing,
        // A stuck cleanup blocks every desired state.
        Placement::Assigned(assignment) if assignment.status.is_stuck() => ServerPhase::Stuck,
        Placement::Assigned(_) if server.wanted == Wanted::Stopped => ServerPhase::Stopping,
        Placement::Assigned(assignment) if assignment.moving.is_some() => ServerPhase::Moving,
        Placement::Assigned(assignment) => match assignment.status {
            ServerStatus::Ordered => ServerPhase::Ordered,
            ServerStatus::Starting { .. } => ServerPhase::Starting,
            ServerStatus::Running { .. } => ServerPhase::Running,
            // Clients of 0.1.2 cannot read a further phase.
            _ if assignment.status.is_suspended() => ServerPhase::Running,
            ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. } => ServerPhase::Unhealthy,
            ServerStatus::Restarting { .. } => ServerPhase::Restarting,
            ServerStatus::Stopping => ServerPhase::Stopping,
            ServerStatus::Preparing { .. } => ServerPhase::Preparing,
            ServerStatus::Stuck { .. } => ServerPhase::Stopping,
        },
    }
}

/// Returns whether a server is an instance that the leader has stopped.
pub(crate) fn is_parked(state: &State, name: &ServerName) -> bool {
    state.instance(name).is_some_and(|instance| instance.status.is_parked)
}

pub(crate) fn is_suspended(server: &Server) -> bool {
    server.assignment().is_some_and(|at| at.status.is_suspended())
}

/// Returns the word under which a server is counted: its phase, or `suspended`.
pub(crate) fn label(state: &State, name: &ServerName, server: &Server) -> &'static str {
    if is_suspended(server) { "suspended" } else { current_phase(state, name, server).as_str() }
}

/// Returns a server as the API shows it.
#[must_use]
pub(crate) fn server(state: &State, name: &ServerName, server: &Server) -> model::Server {
    let assignment = server.assignment();
    let expired = match &server.placement {
        Placement::Expired(expired) => Some(expired),
        _ => None,
    };

    let (status_text, pid) = match &server.placement {
        _ if is_reported_failed(state, name, server) => {
            (format!("being retried: {}", failure_of(state, name).cloned().unwrap_or_default()), None)
        }
        Placement::Assigned(assignment) => status(&assignment.status),
        Placement::Unplaced { .. } if is_parked(state, name) => ("stopped until its machine is resumed".into(), None),
        Placement::Unplaced { next: Some(next) } => (format!("to be placed on {}", next.machine), None),
        Placement::Unplaced { next: None } => ("not running".into(), None),
        Placement::Expired(expired) if expired.fence.is_some() => {
            (format!("instance on {} is fenced", expired.machine), None)
        }
        Placement::Expired(expired) => (format!("instance on {} is not proven dead yet", expired.machine), None),
        Placement::Failed { why } => (why.to_string(), None),
    };
    let status_text = match (link_outage(state, server), state.start_blocker(name)) {
        (Some((_, link)), _) => format!("{status_text}, but {link}"),
        (_, Some(other)) if current_phase(state, name, server) == ServerPhase::Unplaced => {
            format!("waiting for {other} to run first")
        }
        _ => match state.companion_of(name).filter(|_| current_phase(state, name, server) == ServerPhase::Unplaced) {
            Some(service) => format!("waiting to start where service {service} is active"),
            None => status_text,
        },
    };

    let target = match &server.placement {
        Placement::Unplaced { next } => next.as_ref(),
        _ => assignment.and_then(|assignment| assignment.moving.as_ref()),
    };
    let machine = assignment.map(|assignment| &assignment.machine).or(expired.map(|expired| &expired.machine));
    let token = assignment.map(|assignment| assignment.token).or(expired.map(|expired| expired.token));

    model::Server {
        name: name.to_string(),
        version: server.version,
        wanted: match server.wanted {
            Wanted::Running => model::Wanted::Running,
            Wanted::Stopped => model::Wanted::Stopped,
        },
        phase: current_phase(state, name, server),
        suspended: is_suspended(server),
        retrying: retrying(state, name).is_some(),
        paused: state.pause_of(server).map(Into::into),
        machine: machine.map(ToString::to_string),
        token: token.map(Into::into),
        moving_to: target.map(|next| next.machine.to_string()),
        status: status_text,
        pid,
        since: assignment.map(|assignment| assignment.at.into()),
        restarts: restart_count(state, name),
        heir: server.failover_target().map(failover_target),
        standbys: super::standby::results(state, CheckKind::Standby, name),
        preferences: super::standby::results(state, CheckKind::Preference, name),
        failures: server.failures.iter().map(failure).collect(),
        last_machine: server.last_machine.as_ref().map(ToString::to_string),
        worst_case: assignment.and_then(|assignment| worst_case(state, name, &assignment.machine)),
        instances: Vec::new(),
        instance_of: state.instance(name).map(|instance| instance.of.to_string()),
        removing: is_pruned(state, name),
        spec: ServerFile::from_spec(name.as_str(), &server.spec),
        created: server.created.into(),
        modified: server.modified.into(),
    }
}

/// Returns a failover target's readiness, and its unmet requirement.
pub(crate) fn readiness(readiness: &Readiness) -> (&'static str, Option<String>) {
    match readiness {
        Readiness::Preparing => ("preparing", None),
        Readiness::Ready => ("ready", None),
        Readiness::Lacking(missing) => ("lacking", Some(missing.to_string())),
    }
}

fn failover_target(heir: &FailoverTarget) -> model::FailoverTarget {
    let (readiness_name, lacking) = readiness(&heir.readiness);
    model::FailoverTarget { machine: heir.machine.to_string(), readiness: readiness_name.to_owned(), lacking }
}

fn failure(failure: &leaseward_state::server::FailedAttempt) -> model::ServerFailure {
    model::ServerFailure {
        at: failure.at.into(),
        machine: failure.machine.to_string(),
        token: failure.token.into(),
        attempt: failure.attempt,
        why: failure.why.to_string(),
        machine_lost: failure.machine_lost,
    }
}

/// Returns the session's TTL, plus 0.1% clock drift on each side, plus the fence's grace period.
fn worst_case(state: &State, name: &ServerName, machine: &MachineName) -> Option<Duration> {
    let machine = state.machine(machine)?;
    let ttl = state.session(machine.session?)?.ttl_ms;
    let earned = FenceCapability { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
    let grace = server_grace_ms(state, name, earned)?;
    Some(Duration::from_millis((ttl + ttl.div_ceil(500)).saturating_add(grace)))
}
