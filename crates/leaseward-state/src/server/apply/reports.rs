//! Applies agents' reports on server instances: status, failure and termination.
//!
//! Invariants:
//! - A report applies only to the instance that its fencing token identifies.
//! - A failure is counted once, however often it is reported.

use super::marks::{count_runs, mark_idle, mark_interrupted, mark_stuck};
use super::retry::{keep_latest_failures, record_failure, record_run};
use super::{edit_marks, require_server, set_placement, store_server, truncate};
use crate::command::{Outcome, Reply, ServerReport};
use crate::event::Event;
use crate::failure::Failure;
use crate::feature::PROOFS;
use crate::lease::GrantEnd;
use crate::limits::{CLIENTS_KEPT_MAX, FAILURES_KEPT_MAX, STABLE_AFTER_MS};
use crate::name::ServerName;
use crate::refusal::Refusal;
use crate::server::apply::group::restart_dependents;
use crate::server::apply::instances::follow_report;
use crate::server::apply::rearrange::record_tried_machine;
use crate::server::held_mounts::query::held_on;
use crate::server::{
    Assignment, Cause, Destination, FailedAttempt, FenceProof, Placement, Server, ServerStatus, Wanted,
};
use crate::state::State;
use crate::token::FencingToken;

pub(crate) fn report_server(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    report: &ServerReport,
    events: &mut Vec<Event>,
) -> Outcome {
    let server = require_server(state, name)?;

    // A certificate proves the death of the instance that it names, of no other.
    let given = match report {
        ServerReport::Dead { certificate, .. } if certificate.token != token => certificate.token,
        _ => token,
    };
    let stale = || Refusal::StaleToken { lease: name.lease().to_string(), given, current: state.token(&name.lease()) };
    if given != token {
        return Err(stale());
    }

    match &server.placement {
        Placement::Assigned(assignment) if assignment.token == token => {
            let (server, assignment) = (server.clone(), assignment.clone());
            report_assigned(state, name, server, assignment, report, events);
            // An agent reports an end only once the mounts are released.
            if state.server(name).and_then(Server::assignment).is_none() {
                state.servers.mount_holds.remove(name);
            }
            follow_report(state, name, token, report, events);
            Ok(Reply::Done)
        }
        // The lease has ended, so only a proof of death still matters, and what keeps the agent from giving one.
        Placement::Expired(expired) if expired.token == token => {
            let proof = match report {
                ServerReport::Dead { certificate, .. } if certificate.token == token => {
                    FenceProof::Certificate(certificate.clone())
                }
                ServerReport::Absent => FenceProof::Swept,
                ServerReport::Status { status: status @ ServerStatus::Stuck { .. }, .. }
                    if expired.fence.is_none() && state.feature_level() >= PROOFS =>
                {
                    let (machine, status) = (expired.machine.clone(), status.clone());
                    if mark_stuck(state, name, &machine, &status) {
                        events.push(Event::ServerReported { server: name.clone(), machine, token, status });
                    }
                    return Ok(Reply::Done);
                }
                _ => return Err(stale()),
            };

            // The first proof is kept. A further one succeeds, so that the agent can safely repeat its report.
            if expired.fence.is_none() {
                let mut expired = expired.clone();
                expired.fence = Some(proof.clone());
                let machine = expired.machine.clone();
                state.servers.mount_holds.remove(name);
                set_placement(state, name, Placement::Expired(expired));
                state.machines.orders_changed(&machine, state.revision());
                events.push(Event::ServerFenced { server: name.clone(), token, proof });
            }
            Ok(Reply::Done)
        }
        _ => Err(stale()),
    }
}

fn report_assigned(
    state: &mut State,
    name: &ServerName,
    mut server: Server,
    mut assignment: Assignment,
    report: &ServerReport,
    events: &mut Vec<Event>,
) {
    debug_assert_eq!(server.last_token, Some(assignment.token), "only the latest instance is assigned");

    let machine = assignment.machine.clone();
    let reported = |status: &ServerStatus| Event::ServerReported {
        server: name.clone(),
        machine: machine.clone(),
        token: assignment.token,
        status: status.clone(),
    };

    match report {
        ServerReport::Status { status, restarts } => {
            if assignment.status == *status && assignment.restarts == *restarts {
                return;
            }

            // A further stop request does not unblock a teardown.
            let is_stuck = assignment.status.is_stuck();
            if is_stuck && *status == ServerStatus::Stopping && state.feature_level() >= crate::feature::QUERIES {
                return;
            }

            events.push(reported(status));
            mark_idle(state, name, status);
            // The agent starts a new spec only once it has released everything of the old one.
            if matches!(status, ServerStatus::Starting { .. }) {
                edit_marks(state, name, |marks| marks.has_old_survivor = false);
            }

            // A new run has a higher count. If its agent restarted meanwhile, the first report says that it is running.
            let may_be_first = match status {
                ServerStatus::Running { .. } => state.feature_level() >= crate::feature::PROBLEMS,
                _ => matches!(status, ServerStatus::Starting { .. }),
            };
            if may_be_first && *restarts > assignment.restarts {
                restart_dependents(state, name, events);
            }

            // The first passed check completes a move, so a later failure no longer rolls it back.
            assignment.status = status.clone();
            assignment.restarts = *restarts;
            if matches!(status, ServerStatus::Running { .. }) {
                assignment.ready = true;
                assignment.back_to = None;
                record_run(state, name, true);
            }
            server.placement = Placement::Assigned(assignment);
        }
        // The agent restarts the server in place, so the assignment and its token remain.
        ServerReport::Crashed { restarts, why } => {
            let status = ServerStatus::Restarting { why: truncate(why) };
            if assignment.status == status && assignment.restarts == *restarts {
                return;
            }

            events.push(reported(&status));
            restart_dependents(state, name, events);

            // `restarts` numbers the attempt that follows, so the one before it has failed.
            count_failure(state, name, &mut server, &assignment, restarts.saturating_sub(1), why, false);
            assignment.status = status;
            assignment.restarts = *restarts;
            server.placement = Placement::Assigned(assignment);
        }
        ServerReport::Dead { certificate, failure } => {
            if let Some(why) = failure {
                count_failure(state, name, &mut server, &assignment, assignment.restarts, why, false);
            }
            record_stop(state, name, server, assignment, failure.as_ref(), &certificate.exit.to_string(), events);
            return;
        }
        // The next owner of the floating addresses wakes these clients.
        ServerReport::Clients(clients) => {
            let mut clients = clients.clone();
            clients.truncate(CLIENTS_KEPT_MAX);
            if server.clients == clients {
                return;
            }
            server.clients = clients;
        }
        // These two free the lease without a certificate. The agent has retired the token before it reports, so no
        // instance can start under it later.
        ServerReport::Absent => {
            record_stop(state, name, server, assignment, None, "no instance was running on the machine", events);
            return;
        }
        ServerReport::NotStarted { why } => {
            count_failure(state, name, &mut server, &assignment, assignment.restarts, why, false);
            record_stop(state, name, server, assignment, Some(why), "", events);
            return;
        }
    }

    store_server(state, name, server);
}

/// Ends the assignment of an instance of which only the mounts remain. The caller must assign the server again.
pub(super) fn end_held_instance(state: &mut State, name: &ServerName, events: &mut Vec<Event>) {
    let Some(server) = state.server(name).filter(|_| held_on(state, name).is_some()).cloned() else { return };
    let Some(assignment) = server.assignment().cloned() else { return };
    let token = assignment.token;
    record_stop(state, name, server, assignment, None, "its mounts pass to the next instance", events);
    follow_report(state, name, token, &ServerReport::Absent, events);
}

/// The instance is dead and its lease is free. `exit` describes an end that has no failure as its `reason`.
fn record_stop(
    state: &mut State,
    name: &ServerName,
    mut server: Server,
    assignment: Assignment,
    reason: Option<&Failure>,
    exit: &str,
    events: &mut Vec<Event>,
) {
    // Neither the cluster nor a failure has stopped it, so its agent has: for a shutdown, or ahead of the deadline.
    if reason.is_none() && server.wanted == Wanted::Running && assignment.moving.is_none() {
        mark_interrupted(state, name);
    }

    count_runs(state, name, &server, &assignment);

    // A server that cannot start after a move returns to the machine where it worked.
    let rollback = assignment.back_to.clone().filter(|_| reason.is_some());
    let rollback = rollback.map(|machine| Destination { machine, cause: Cause::RolledBack, back_to: None });
    // A preempted server has no claim to its machine.
    let next = assignment.moving.clone().or(rollback).filter(|_| state.preempted_by(name).is_none());
    server.placement = Placement::Unplaced { next };
    store_server(state, name, server);

    // The instance is proven dead, so the lease needs no grace period.
    state.sessions.remove_lease(&name.lease(), assignment.session, state.revision());
    state.leases.free(&name.lease());
    state.machines.orders_changed(&assignment.machine, state.revision());
    events.push(Event::LeaseEnded { lease: name.lease(), token: assignment.token, why: GrantEnd::Released });

    events.push(Event::ServerStopped {
        server: name.clone(),
        machine: assignment.machine,
        token: assignment.token,
        why: reason.map_or_else(|| exit.into(), truncate),
    });
}

/// Counts a failure once per token and restart, however often it is reported.
pub(super) fn count_failure(
    state: &mut State,
    name: &ServerName,
    server: &mut Server,
    assignment: &Assignment,
    attempt: u32,
    reason: &Failure,
    machine_lost: bool,
) {
    let counted = |failure: &FailedAttempt| failure.token == assignment.token && failure.attempt == attempt;
    if server.failures.iter().any(counted) {
        return;
    }

    // `record_tried_machine` needs the history without this failure.
    if !machine_lost {
        record_tried_machine(state, name, server, &assignment.machine);
        record_failure(state, name, &assignment.machine, reason);
    }
    server.failures.push(FailedAttempt {
        token: assignment.token,
        attempt,
        machine: assignment.machine.clone(),
        at: state.now(),
        why: truncate(reason),
        machine_lost,
    });

    let was_stable = assignment.ready && state.age_ms(assignment.at, assignment.token.revision()) >= STABLE_AFTER_MS;
    let policy = &server.spec.restart;
    if was_stable && policy.cluster == 0 && policy.in_place == 0 && server.spec.has_options() {
        // Only repeated failures on a machine cause a backoff. Each machine's latest failure preserves the retry order.
        keep_latest_failures(server);
    }

    let surplus = server.failures.len().saturating_sub(FAILURES_KEPT_MAX);
    server.failures.drain(..surplus);
}
