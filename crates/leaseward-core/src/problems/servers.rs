//! Finds the problems of servers. The API's views describe servers with the same functions.

pub use leaseward_failover::fit_counts;
use leaseward_failover::{InstanceRollout, InstanceSet, Obstacles, missing_standbys};
use leaseward_state::feature::PROOFS;
use leaseward_state::network::{FaultyLink, Severity};
use leaseward_state::notify::Problem;
use leaseward_state::server::{
    FailedAttempt, FenceLevel, HookStep, Placement, Server, ServerStatus, StuckStep, Wanted, failed_move, failure_of,
    is_serving, mount_pin, retrying,
};
use leaseward_state::standby::{CheckKind, Standby, check_result};
use leaseward_state::{MachineName, ServerName, State};

use super::kinds;
use super::text::time;
use crate::limits::{FLAPPING_FAILURES, FLAPPING_WITHIN_MS};

/// Returns the problems, with prerequisites before the servers that wait for them.
pub(super) fn find(state: &State, now_ms: u64) -> Vec<Problem> {
    let obstacles = Obstacles::new(state);
    let outages = state.servers().filter_map(|(name, server)| {
        let problem = outage(state, &obstacles, name, server, now_ms)?;
        Some((state.start_blocker(name).is_some(), problem))
    });
    let mut outages: Vec<_> = outages.collect();
    outages.sort_by_key(|(is_waiting, _)| *is_waiting);
    let mut problems: Vec<_> = outages.into_iter().map(|(_, problem)| problem).collect();

    problems.extend(obstacles.misplaced().into_iter().filter_map(|(name, reason)| {
        let text = format!("server {name} is misplaced on {}: {reason}", state.server(name)?.assignment()?.machine);
        Some(kinds::SERVER_MISPLACED.of("server", name, text))
    }));
    problems.extend(state.servers().flat_map(|(name, server)| risks(state, name, server, now_ms)));
    let is_wanted =
        |set: &InstanceSet<'_>| state.server(set.name).is_some_and(|server| server.wanted == Wanted::Running);
    problems.extend(InstanceSet::all(state).filter(is_wanted).flat_map(|set| instance_problems(state, &set)));
    problems.extend(super::strays::find(state));
    problems.extend(missing_standbys(state).into_iter().map(|(name, reasons)| no_standby(state, name, &reasons)));
    problems
}

fn no_standby(state: &State, name: &ServerName, reasons: &str) -> Problem {
    // A rolling upgrade waits for a healthy cluster after each node, and must not wait for what the old release ignored.
    let has_check = state.server(name).is_some_and(|server| server.spec.standby_check.is_some());
    let degrades = has_check || state.feature_level() >= PROOFS;
    let text = format!("server {name} has no fit standby, so it cannot fail over: {reasons}");
    Problem { degrades, ..kinds::NO_FIT_STANDBY.of("server", name, text) }
}

/// Returns why a server is not in the state that its operator wants.
fn outage(
    state: &State,
    obstacles: &Obstacles<'_>,
    name: &ServerName,
    server: &Server,
    now_ms: u64,
) -> Option<Problem> {
    let is_wanted = server.wanted == Wanted::Running;
    let kind = if is_wanted { kinds::SERVER_DOWN } else { kinds::SERVER_STUCK };
    let blocked = |condition: &str| {
        let why = obstacles.of(name).map_or_else(String::new, |why| format!(": {why}"));
        kind.of("server", name, format!("server {name} {condition}{why}"))
    };
    let logs = format!("leaseward server logs {name}");
    let at = match &server.placement {
        _ if let Some(problem) = super::fencing::outage(state, name, server) => return Some(problem),
        _ if is_reported_failed(state, name, server) => return failed(state, name),
        Placement::Failed { .. } => return failed(state, name),
        // Every start and every move passes through this state, until the leader's next plan.
        Placement::Unplaced { .. } => {
            return is_wanted
                .then(|| Problem { is_expected: obstacles.of(name).is_none(), ..blocked("has no machine") });
        }
        Placement::Expired(lost) => return (is_wanted || lost.fence.is_none()).then(|| blocked("has no machine")),
        Placement::Assigned(at) => at,
    };

    let (description, _) = status_text(&at.status);
    Some(match &at.status {
        status if status.is_stuck() => kind.of("server", name, format!("server {name}: {description}")),
        _ if is_unreachable(state, server) => blocked("may be down"),
        _ if !is_wanted => return None,
        // It has failed until it has stayed up for a while.
        ServerStatus::Running { .. } => return failed(state, name),
        status if status.is_suspended() => {
            let text = format!("server {name} is suspended, and serves nothing until it is resumed");
            kinds::SERVER_SUSPENDED.of("server", name, text).then(format!("leaseward server resume {name}"))
        }
        ServerStatus::Idle { .. } => {
            kind.of("server", name, format!("server {name} is down on {}: {description}", at.machine))
        }
        ServerStatus::Restarting { .. } if at.moving.is_none() => {
            blocked("has ended and is being restarted").then(logs)
        }
        ServerStatus::Unhealthy { why, .. } if at.moving.is_none() => {
            let kind = if is_serving(state, name) { kinds::SERVER_UNHEALTHY } else { kind };
            kind.of("server", name, format!("server {name} is failing its health checks: {why}")).then(logs)
        }
        // Every start and every move passes through these states.
        _ => {
            let problem = match recent_failures(server, now_ms).last() {
                Some(FailedAttempt { machine, why, .. }) => {
                    let text = format!("server {name} is down, and was last seen failing on {machine}: {why}");
                    kind.of("server", name, text).then(logs)
                }
                None => {
                    kind.of("server", name, format!("server {name} is not running on {}: {description}", at.machine))
                }
            };
            Problem { is_expected: true, ..problem }
        }
    })
}

/// Returns whether a server that is retried counts as failed now. Fencing, a stop and a stuck cleanup say more.
#[must_use]
pub fn is_reported_failed(state: &State, name: &ServerName, server: &Server) -> bool {
    retrying(state, name).is_some()
        && match &server.placement {
            Placement::Assigned(at) => server.is_staying() && !matches!(at.status, ServerStatus::Running { .. }),
            Placement::Unplaced { .. } | Placement::Failed { .. } => true,
            Placement::Expired(_) => false,
        }
}

/// Returns the problem of a server that counts as failed.
fn failed(state: &State, name: &ServerName) -> Option<Problem> {
    // The cause comes last, because a restricted reader's copy is cut at a hook's output.
    let retried = if retrying(state, name).is_some() { ", and is being retried" } else { "" };
    let repair = match state.has_disks(name) {
        true => format!(
            " (to repair its disk, first run `leaseward server stop {name}`, then check the disk, then start the server)"
        ),
        false => String::new(),
    };
    let text = format!("server {name} failed{retried}{repair}: {}", failure_of(state, name)?);
    Some(kinds::SERVER_FAILED.of("server", name, text))
}

fn recent_failures(server: &Server, now_ms: u64) -> Vec<&FailedAttempt> {
    server
        .failures
        .iter()
        .filter(|failure| !failure.machine_lost && failure.at.0 + FLAPPING_WITHIN_MS > now_ms)
        .collect()
}

/// Returns what is wrong with a server whether or not it runs.
fn risks(state: &State, name: &ServerName, server: &Server, now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some((machine, link)) = link_outage(state, server) {
        let text = format!("server {name} may be unreachable on {machine}: {link}");
        problems.push(kinds::SERVER_UNREACHABLE.of("server", name, text));
    }

    if let Some(at) = server.assignment().filter(|at| at.fence.level == FenceLevel::F0) {
        let text = format!(
            "server {name} runs unfenced on {}, which cannot guarantee to stop it in time (fence level F0)",
            at.machine
        );
        problems.push(
            kinds::SERVER_UNFENCED.of("server", name, text).then(format!("leaseward explain machine/{}", at.machine)),
        );
    }

    if let Some(pin) = failed_move(state, name).and_then(|_| mount_pin(state, name)) {
        problems.push(kinds::MOVE_FAILED.of("server", name, format!("the move of server {name} failed: {pin}")));
    }

    if let Some(at) = server.assignment().filter(|_| server.is_staying())
        && let Some(result @ Standby::Failed(..)) = check_result(state, CheckKind::Preference, name, &at.machine)
    {
        let text = format!("server {name} runs on {}, where {}", at.machine, result.describe(CheckKind::Preference));
        problems.push(kinds::PREFERENCE_FAILING.of("server", name, text));
    }

    if let Some(moves) = state.preference_flaps(name).filter(|_| server.wanted == Wanted::Running) {
        let text = format!(
            "server {name} has moved {moves} times in a row for its preference check, which may fail under the server's \
             own load; further moves are delayed"
        );
        problems.push(kinds::SERVER_FLAPPING.of("server", name, text).then(format!("leaseward server history {name}")));
    }

    let failures = recent_failures(server, now_ms);
    let is_tried = server.wanted == Wanted::Running && failure_of(state, name).is_none();
    if let Some(FailedAttempt { at, machine, why, .. }) =
        failures.last().filter(|_| is_tried && failures.len() >= FLAPPING_FAILURES)
    {
        let text = format!("server {name} has failed repeatedly, last at {} on {machine}: {why}", time(*at));
        problems.push(kinds::SERVER_FLAPPING.of("server", name, text).then(format!("leaseward server history {name}")));
    }
    problems
}

/// Returns the problems of a per-machine server. Each instance also has those of an ordinary server.
fn instance_problems(state: &State, set: &InstanceSet<'_>) -> Vec<Problem> {
    let name = set.name;
    let missing = set.missing();
    let mut problems = Vec::new();
    match set.rollout() {
        InstanceRollout::Halted(at) => {
            let text = format!("the rollout of server {name} is {}", halt(state, &at));
            problems.push(kinds::ROLLOUT_HALTED.of("server", name, text));
        }
        InstanceRollout::Blocked(reason) => {
            problems.push(kinds::ROLLOUT_BLOCKED.of(
                "server",
                name,
                format!("the rollout of server {name} is blocked: {reason}"),
            ));
        }
        InstanceRollout::Idle | InstanceRollout::Running(_) => {}
    }

    if set.rows.is_empty() && missing.is_empty() {
        let text = format!("server {name} has no instance: no machine in service matches it");
        problems.push(kinds::SERVER_DOWN.of("server", name, text));
    }

    // Without any instance the server is down, and not merely short of one.
    let kind = if set.rows.is_empty() { kinds::SERVER_DOWN } else { kinds::INSTANCE_MISSING };
    problems.extend(missing.into_iter().filter_map(|(on, reason)| {
        Some(kind.of("server", name, format!("server {name} has no instance on {on}: {}", reason?)).on(on))
    }));
    problems
}

/// Returns a reported status as text, with the process ID.
#[must_use]
pub fn status_text(status: &ServerStatus) -> (String, Option<u32>) {
    match status {
        ServerStatus::Ordered => ("assigned, no report yet".into(), None),
        ServerStatus::Starting { pid } => ("starting".into(), Some(*pid)),
        ServerStatus::Running { pid } => ("running".into(), Some(*pid)),
        ServerStatus::Idle { cause, .. } => (cause.to_string(), None),
        ServerStatus::Unhealthy { pid, why } => (format!("health check failed: {why}"), Some(*pid)),
        ServerStatus::Restarting { why } => (format!("restarted in place: {why}"), None),
        ServerStatus::Stopping => ("stopping".into(), None),
        ServerStatus::Preparing { step } => (format!("preparing: {step}"), None),
        ServerStatus::Stuck { step: StuckStep::Kill, why } => (format!("cannot be killed: {why}"), None),
        ServerStatus::Stuck { step: StuckStep::Hook(HookStep::Fence), why } => {
            (format!("its fence hook failed: {why}"), None)
        }
        ServerStatus::Stuck { step, why } if status.is_stuck() => {
            (format!("exited; cleanup is stuck at {step}: {why}"), None)
        }
        ServerStatus::Stuck { step, why } => (format!("stopping, though {step} failed: {why}"), None),
    }
}

/// Returns the machine and the fault, if a server runs on a link that it should leave.
#[must_use]
pub fn link_outage<'a>(state: &'a State, server: &'a Server) -> Option<(&'a MachineName, FaultyLink<'a>)> {
    let machine = &server.assignment()?.machine;
    Some((machine, state.link_fault(machine, &server.spec).filter(|link| link.fault.severity() > Severity::Unproven)?))
}

/// Returns whether a server's machine has stopped renewing, so that its last report may be out of date.
#[must_use]
pub fn is_unreachable(state: &State, server: &Server) -> bool {
    server.assignment().and_then(|at| state.machine(&at.machine)).is_some_and(|machine| machine.suspected.is_some())
}

/// Describes a halt. The failure comes last, because a restricted reader's copy is cut at a hook's output.
#[must_use]
pub fn halt(state: &State, at: &ServerName) -> String {
    let failure = state.server(at).and_then(|server| server.failures.last());
    let reason = failure.map_or_else(String::new, |failure| format!(": {}", failure.why));
    format!("halted until you correct or revert the spec, because {at} failed{reason}")
}
