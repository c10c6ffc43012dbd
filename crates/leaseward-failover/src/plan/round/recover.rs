//! Reports servers as failed and as recovered, and starts those again whose mounts cannot be released.

use std::time::Duration;

use leaseward_state::command::Assign;
use leaseward_state::limits::STABLE_AFTER_MS;
use leaseward_state::machine::fence_run;
use leaseward_state::server::{Cause, Placement, ServerCommand, ServerStatus, Wanted, is_retried, retrying};
use leaseward_state::unit::unit_obstacle;
use leaseward_state::{Command, MachineName, ServerName};

use super::Round;
use crate::placement::{FENCE_RUN, Member, last_failure};
use crate::plan::{backoff, cause, exhausted, poison};

/// Reports a server without a failure limit as failed, unless it is already.
pub(super) fn declare_failed(round: &mut Round<'_>, (name, server): Member<'_>, why: String) {
    if let Some(failure) = last_failure(server).filter(|_| retrying(round.state, name).is_none()) {
        let (server, token, term) = (name.clone(), failure.token, round.term);
        round.plan.commands.push(ServerCommand::DeclareFailed { server, token, why: why.into(), term }.into());
    }
}

/// Ends the failed state of a server without a failure limit: it has stayed up, or it no longer counts as poison.
pub(super) fn end_failure(round: &mut Round<'_>, (name, server): Member<'_>) {
    let state = round.state;
    let has_recovered = match &server.placement {
        Placement::Failed { .. } => is_retried(state, &server.spec.restart) && poison(state, (name, server)).is_none(),
        Placement::Assigned(at) if matches!(at.status, ServerStatus::Running { .. }) => {
            let up_since = retrying(state, name).and_then(|record| record.up_since);
            up_since.is_some_and(|since| has_passed(round, since.0.saturating_add(STABLE_AFTER_MS)))
        }
        _ => false,
    };
    if let Some(token) = server.last_token.filter(|_| has_recovered) {
        round.plan.commands.push(ServerCommand::Recover { server: name.clone(), token, term: round.term }.into());
    }
}

/// Returns whether a cluster time has passed, and otherwise plans again then.
fn has_passed(round: &mut Round<'_>, due_ms: u64) -> bool {
    let idle_ms = round.observed.wall.0.saturating_sub(round.state.now().0);
    let left_ms = due_ms.saturating_sub(round.state.elapsed().0.saturating_add(idle_ms));
    if left_ms > 0 {
        round.plan.schedule_round(Duration::from_millis(left_ms));
    }
    left_ms == 0
}

/// Assigns a server to the machine that holds its mounts, or returns why it must wait.
///
/// It has no other machine and counts on this one already, so cordons, capacity and start slots do not matter.
pub(super) fn resume(round: &mut Round<'_>, (name, server): Member<'_>, machine: &MachineName) -> Result<(), String> {
    let state = round.state;
    if server.wanted == Wanted::Stopped {
        return Ok(());
    }
    if let Some(pause) = state.pause_of(server).filter(|_| last_failure(server).is_some()) {
        return Err(format!("paused: {}", pause.why));
    }
    if let Some(service) = state.companion_of(name).filter(|service| state.active_machine(service) != Some(machine)) {
        return Err(format!("waiting for service {service} to be active on {machine}, which holds its mount"));
    }
    round.await_related(name)?;
    check_machine(round, name, machine)?;

    // No other machine can be tried, so a failing server counts as failed, whatever its limit.
    if let Some(why) = exhausted(state, server) {
        declare_failed(round, (name, server), why);
    }
    if let Some(record) = retrying(state, name).filter(|_| last_failure(server).is_some()) {
        let delay_ms = backoff::delay(state, (name, server), machine).as_millis() as u64;
        if record.tried.get(machine).is_some_and(|failed| !has_passed(round, failed.0.saturating_add(delay_ms))) {
            return Err(format!("it keeps failing: backing off for {delay_ms} ms before trying {machine}"));
        }
    }

    let Some(session) = state.machine(machine).and_then(|machine| machine.session) else { return Ok(()) };
    let cause = match server.assignment() {
        Some(at) => at.moving.as_ref().map_or(Cause::Restarted, |to| to.cause),
        None => cause(server),
    };
    let (after, term) = (server.last_token, round.term);
    round.load.give(state, machine, name, server);
    let assign = Assign { server: name.clone(), machine: machine.clone(), session, after, fence: None, cause, term };
    round.plan.commands.push(Command::Assign(assign));
    Ok(())
}

fn check_machine(round: &Round<'_>, name: &ServerName, machine: &MachineName) -> Result<(), String> {
    let state = round.state;
    let obstacle = fence_run(state, machine)
        .map(|_| FENCE_RUN.to_owned())
        .or_else(|| state.local_blocker(name, machine).map(|other| format!("no healthy instance of {other}")))
        .or_else(|| state.group_blocker(name, machine).map(|other| format!("waiting for {other} in its group to stop")))
        .or_else(|| unit_obstacle(state, name, machine).map(|obstacle| obstacle.to_string()));
    obstacle.map_or(Ok(()), |obstacle| Err(format!("{machine}: {obstacle}")))
}
