//! Explains a server's placement and health.

use leaseward_core::internal::problems::{fencing_problems, is_reported_failed, is_unreachable};
use leaseward_failover::Obstacles;
use leaseward_failover::placement::{Choice, Load, Ranking, missing_device, rank};
use leaseward_state::server::{
    Cause, Expired, Mount, Placement, Readiness, Server, ServerStatus, Wanted, failed_move, failure_of, grace_runs,
    has_failure_limit, mount_pin, retrying, server_grace_ms,
};
use leaseward_state::standby::CheckKind;
use leaseward_state::text::{needs_escape, shell_word};
use leaseward_state::unit::unit_of;
use leaseward_state::{Event, ServerName, State};

use super::events::proof;
use super::view;
use crate::limits::EXPLAINED_EVENTS;
use crate::model::{Duration, Explanation, Time};
use crate::view::explain::begin;

/// Explains a server: why it is where it is, or why it does not run.
pub(crate) fn explain(name: &ServerName, state: &State, leader: Option<&str>) -> Option<Explanation> {
    if state.is_per_machine(name) {
        return super::instances::explain(state, name);
    }

    let server = state.server(name)?;
    let ranking = rank(state, &Load::of(state), name, server);
    let obstacles = Obstacles::new(state);
    let misplaced = obstacles.misplaced().remove(name).map(|why| format!("the server is misplaced: {why}"));
    let (choice, wait) = (&ranking.choice, obstacles.of(name));
    let summary = is_reported_failed(state, name, server)
        .then(|| format!("{name} has FAILED on every machine that it could try, and is being retried."))
        .or_else(|| wait.as_ref().and_then(|why| blocked(state, name, server, choice, why)));
    let summary = summary.unwrap_or_else(|| sentence(name, server, choice));
    let mut explanation = begin(state, "server", name.as_str(), summary);

    match &server.placement {
        Placement::Assigned(assignment) => {
            let planned = planned_cause(state, name, assignment.cause);
            explanation.because(planned.as_deref().unwrap_or(match assignment.cause {
                Cause::Started => "the server was started by an operator, or for the first time",
                Cause::MachineLost => "the session of its previous machine expired",
                Cause::MachineRestarted => "the agent on its machine restarted",
                Cause::Crashed => "the server failed on its previous machine",
                Cause::Moved => "an operator moved the server",
                Cause::Restarted if state.instance(name).is_some() => "a rollout or an operator restarted the server",
                Cause::Restarted => "an operator restarted the server",
                Cause::Drained => "its previous machine was drained",
                Cause::FailedBack => "its first candidate was available long enough for failback",
                Cause::RolledBack if mount_pin(state, name).is_some() => {
                    "a move failed, so the server started here again"
                }
                Cause::RolledBack => "the server failed to start on the target of a move",
                Cause::NetworkLost => "its previous machine lost a service network",
                Cause::Grouped | Cause::Dependency if state.companion_of(name).is_some() => {
                    "its service or a prerequisite was interrupted or moved"
                }
                Cause::Grouped => "the server moved with its group",
                Cause::Dependency => "a server that it starts after was interrupted",
            }));

            match &assignment.status {
                status if status.is_suspended() => explanation.because("an operator suspended the server"),
                ServerStatus::Idle { cause, .. } => explanation.because(cause.to_string()),
                ServerStatus::Unhealthy { why, .. } => explanation.because(format!("health check failed: {why}")),
                ServerStatus::Restarting { why } => explanation.because(format!("the process ended: {why}")),
                ServerStatus::Stuck { why, .. } => explanation.because(why.to_string()),
                _ => {}
            }

            let cordon = state.machine(&assignment.machine).and_then(|machine| machine.cordoned.as_ref());
            if let Some((machine, link)) = view::link_outage(state, server) {
                explanation.because(format!("clients may not reach it on {machine}: {link}"));
            }
            match misplaced.or(wait) {
                Some(why) if server.is_staying() && cordon.is_some_and(|cordon| cordon.drains) => {
                    explanation
                        .because(format!("{} is draining, but the server cannot move: {why}", assignment.machine));
                }
                Some(why) => explanation.because(why),
                None => {}
            }
            if assignment.restarts > 0 {
                explanation.because(format!("in-place restarts under this token: {}", assignment.restarts));
            }
        }
        Placement::Unplaced { .. } if view::is_parked(state, name) => explanation.because("its machine was drained"),
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => {
            explanation.because("an operator stopped the server");
        }
        Placement::Unplaced { .. } => match wait {
            // A pause and the unfit machines are listed below.
            Some(why) if leader.is_some() && state.pause_of(server).is_none() && !choice.fit.is_empty() => {
                explanation.because(why);
            }
            Some(why) if has_displacement(state, name) => explanation.because(why),
            _ => unplaced(&mut explanation, choice, leader),
        },
        Placement::Expired(expired) => {
            let grace_ms = server_grace_ms(state, name, expired.earned).filter(|_| grace_runs(state, name));
            add_expiry(&mut explanation, expired, grace_ms, leader);
        }
        Placement::Failed { why } => explanation.because(why.to_string()),
    }

    if let Some(record) = retrying(state, name) {
        explanation.because(record.why.to_string());
    }
    if let Some(pin) = failed_move(state, name).and_then(|_| mount_pin(state, name)) {
        explanation.because(format!("the leader does not repeat the move for now: {pin}"));
        explanation.hint(format!("leaseward server move {name} --to MACHINE"), "try again, once the mount is free");
    }
    disks(&mut explanation, state, name, server);
    suspicion(&mut explanation, state, server);
    for problem in fencing_problems(state, name, server) {
        explanation.because(problem.text);
    }
    if let Some(unit) = unit_of(state, name) {
        explanation.because(format!(
            "the server is the unit {unit}, which is fenced by its cgroup: at the deadline, either systemd or the process \
             leaseward-fence must be working"
        ));
    }
    if let Some(pause) = state.pause_of(server) {
        let until = pause.until.map_or_else(String::new, |until| format!(" until {}", Time::from(until)));
        explanation
            .because(format!("the server is paused{until}, so it is not started, restarted or moved: {}", pause.why));
        match server.paused {
            Some(_) => explanation.hint(format!("leaseward server resume {name}"), "resume the server"),
            None => explanation.hint("leaseward maintenance off", "end cluster-wide maintenance"),
        }
    }

    for failure in server.failures.iter().rev().take(EXPLAINED_EVENTS).rev() {
        let text = format!(
            "{} at {} under token {}, attempt {}: {}",
            if failure.machine_lost { "lost with the machine" } else { "failed" },
            Time::from(failure.at),
            failure.token,
            failure.attempt,
            failure.why
        );
        explanation.fact(&failure.machine, text);
    }

    relations(&mut explanation, state, name, server);
    match state.companion_of(name) {
        Some(service) => {
            explanation.because(format!("the server runs only where service {service} is active"));
            explanation.hint(format!("leaseward explain service/{service}"), "see where the service is and can go");
            for result in super::standby::results(state, CheckKind::Standby, name) {
                explanation.fact(result.machine, result.status);
            }
        }
        None => add_eligibility(&mut explanation, state, name, server, &ranking),
    }

    for result in super::standby::results(state, CheckKind::Preference, name) {
        explanation.fact(result.machine, result.status);
    }

    server_hints(&mut explanation, state, name, server, choice);
    Some(explanation)
}

/// Returns why the leader ended the previous instance, where the assignment's cause would blame an operator.
fn planned_cause(state: &State, name: &ServerName, cause: Cause) -> Option<String> {
    if !matches!(cause, Cause::Moved | Cause::Started) {
        return None;
    }
    let assigned = state.server(name)?.last_token?.revision();
    let last = state.event_history().rev().filter(|it| it.revision < assigned).find(|it| {
        matches!(&it.event, Event::ServerMoving { server, .. } | Event::ServerWanted { server, .. }
            | Event::ServerAssigned { server, .. } if server == name)
    });
    let Some(last) = last else { return (cause == Cause::Moved).then(|| "the server was moved".to_owned()) };
    let planned = state.planned_move(name, last.revision)?;
    Some(match &planned.room_for {
        Some((other, machine)) => format!("the server made room on {machine} for {other}, which had no other place"),
        None if planned.is_preferred => {
            "its preference check failed on its previous machine, and passed here".to_owned()
        }
        None => "its previous machine violated candidates, labels or anti-affinity".to_owned(),
    })
}

/// Returns whether a server has lost its machine to another one, or is about to take another's.
fn has_displacement(state: &State, name: &ServerName) -> bool {
    state.preempted_by(name).is_some() || state.room_claims().any(|(claimant, _)| claimant == name)
}

/// Returns the summary for a server whose obstacle says more than its phase.
fn blocked(state: &State, name: &ServerName, server: &Server, choice: &Choice, reason: &str) -> Option<String> {
    let is_paused = state.pause_of(server).is_some();
    let is_nowhere = choice.fit.is_empty()
        && !is_paused
        && state.start_blocker(name).is_none()
        && state.companion_of(name).is_none();
    match &server.placement {
        Placement::Assigned(_) => is_unreachable(state, server).then(|| format!("{name} may be DOWN: {reason}.")),
        _ if server.wanted == Wanted::Stopped => None,
        Placement::Expired(lost) if lost.fence.is_none() && !is_paused => None,
        Placement::Unplaced { .. } if is_nowhere => None,
        _ if is_nowhere => Some(format!("{name} should be running, but no machine is eligible: {reason}.")),
        _ => Some(format!("{name} should be running but is BLOCKED: {reason}.")),
    }
}

fn sentence(name: &ServerName, server: &Server, choice: &Choice) -> String {
    match &server.placement {
        Placement::Assigned(at) if server.wanted == Wanted::Stopped && !at.status.is_stuck() => {
            format!("{name} is being stopped on {}, where it has token {}.", at.machine, at.token)
        }
        Placement::Assigned(at) => {
            let (machine, token, since) = (&at.machine, at.token, Time::from(at.at));
            match (&at.moving, &at.status) {
                (_, status @ ServerStatus::Stuck { step, .. }) if status.is_stuck() => {
                    format!("{name} has exited, but cleanup is STUCK on {machine}, token {token}: {step}.")
                }
                (Some(to), _) if to.machine == *machine => format!("{name} is being restarted on {machine}."),
                (Some(to), _) => {
                    format!("{name} is moving from {machine} to {}: it stops first, then starts there.", to.machine)
                }
                (None, ServerStatus::Ordered) => {
                    format!(
                        "{name} was assigned to {machine} at {since}, token {token}; {machine} has not reported yet."
                    )
                }
                (None, ServerStatus::Starting { pid }) => {
                    format!(
                        "{name} is starting on {machine}, token {token}: process {pid} has not passed its check yet."
                    )
                }
                (None, ServerStatus::Running { .. }) => {
                    format!("{name} runs on {machine}, assigned at {since}, token {token}.")
                }
                (None, status) if status.is_suspended() => {
                    format!("{name} is suspended on {machine}, token {token}: its processes are frozen.")
                }
                (None, ServerStatus::Idle { .. }) => {
                    format!("{name} is DOWN on {machine}, token {token}: it keeps its lease, and waits for its unit.")
                }
                (None, ServerStatus::Unhealthy { .. }) => {
                    format!(
                        "{name} is UNHEALTHY on {machine}, token {token}: its process is alive, but its checks fail."
                    )
                }
                (None, ServerStatus::Restarting { .. }) => {
                    format!("{name} ended on {machine}, token {token}, and is being restarted there.")
                }
                (None, ServerStatus::Preparing { step }) => {
                    format!("{name} is being prepared on {machine}, token {token}: {step}.")
                }
                (None, ServerStatus::Stopping | ServerStatus::Stuck { .. }) => {
                    format!("{name} is stopping on {machine}, token {token}.")
                }
            }
        }
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => format!("{name} is stopped."),
        Placement::Unplaced { .. } if choice.fit.is_empty() => {
            format!("{name} should be running but is UNPLACED: no machine is eligible.")
        }
        Placement::Unplaced { .. } => format!("{name} should be running and is waiting for placement."),
        Placement::Expired(expired) if expired.fence.is_some() => {
            format!("{name} is not running: its instance on {} is fenced.", expired.machine)
        }
        Placement::Expired(expired) => format!(
            "{name} is WAITING for fencing: the session of {} ended, and the instance there is not proven dead yet.",
            expired.machine
        ),
        Placement::Failed { .. } if !has_failure_limit(&server.spec.restart) => {
            format!("{name} has FAILED, and is held back. It is retried later, or when you start it.")
        }
        Placement::Failed { .. } => format!("{name} has FAILED and was given up."),
    }
}

fn unplaced(explanation: &mut Explanation, choice: &Choice, leader: Option<&str>) {
    match (choice.fit.first(), leader) {
        (_, None) => explanation.because("the responding node knows of no leader, and only the leader places servers"),
        (Some(first), Some(leader)) => {
            explanation.because(format!("leader {leader} will place the server; {first} is the first choice"));
        }
        (None, Some(_)) if choice.unfit.is_empty() => explanation.because("no machines are available"),
        (None, Some(_)) => {}
    }
}

fn add_expiry(explanation: &mut Explanation, expired: &Expired, grace_ms: Option<u64>, leader: Option<&str>) {
    explanation.because(match expired.cause {
        Cause::MachineRestarted => format!("the agent on {} restarted", expired.machine),
        _ => format!("the session of {} ended at revision {}", expired.machine, expired.since),
    });
    if leader.is_none() {
        explanation.because("the responding node knows of no leader, and only the leader places servers");
    }
    if let Some(fence_proof) = &expired.fence {
        return explanation.because(format!("proof that the instance is dead: {}", proof(fence_proof)));
    }
    match grace_ms {
        Some(grace) => explanation.because(format!(
            "without proof, the leader considers the instance dead {} after it saw the session end",
            Duration::from_millis(expired.wait_ms + grace)
        )),
        None => explanation.because(format!(
            "elapsed time proves nothing for this server: it waits for the agent of {}, a reboot, its fence hook or \
             `confirm-dead`",
            expired.machine
        )),
    }
}

/// Adds what concerns the server's exclusive disks: another user, an awaited check, and the steps of a repair.
fn disks(explanation: &mut Explanation, state: &State, name: &ServerName, server: &Server) {
    if let Some(conflict) = state.disk_conflict(name) {
        explanation.because(format!("{conflict}; neither server starts while the other may have it"));
        explanation
            .hint(format!("leaseward server get {} -o toml", conflict.other), "compare the other server's disks");
    }
    for machine in state.awaited_disk_reports(name) {
        explanation.fact(machine, "the start waits for its report that nothing uses the server's disks there");
    }

    if !state.has_disks(name) || failure_of(state, name).is_none() {
        return;
    }
    explanation.because("each attempt mounts the server's disk, so stop the server before you mount or repair that");
    explanation.hint(format!("leaseward server stop {name}"), "to repair a disk, step 1: end the attempts");
    for Mount { device, fs_type, .. } in server.spec.disks() {
        let word = shell_word(&device, needs_escape);
        let command = match fs_type.as_str() {
            "xfs" if device.starts_with('/') => format!("xfs_repair {word}"),
            "xfs" => format!("xfs_repair \"$(findfs {word})\""),
            "btrfs" if device.starts_with('/') => format!("btrfs check {word}"),
            "btrfs" => format!("btrfs check \"$(findfs {word})\""),
            _ => format!("fsck -f {word}"),
        };
        explanation.hint(command, "step 2: check the disk, on one machine");
    }
    explanation.hint(format!("leaseward server start {name}"), "step 3: start the server, or retry at once");
}

/// Adds since when the server's machine is unreachable, and which failover target is preparing.
fn suspicion(explanation: &mut Explanation, state: &State, server: &Server) {
    let Some(at) = server.assignment() else { return };
    if let Some(since) = state.machine(&at.machine).and_then(|machine| machine.suspected) {
        explanation.because(format!(
            "{} had missed two renewals by {}; it keeps the lease until its session expires",
            at.machine,
            Time::from(since)
        ));
    }
    match server.failover_target().map(|target| (&target.machine, &target.readiness)) {
        Some((target, Readiness::Preparing)) => explanation.because(format!("{target} is preparing to take over")),
        Some((target, Readiness::Ready)) => explanation.because(format!("{target} is ready to take over")),
        Some((target, Readiness::Lacking(missing))) => {
            explanation.because(format!("{target} cannot take over: {missing}"));
        }
        None => {}
    }
}

/// Lists the related servers, and the network alerts of the server's machine.
fn relations(explanation: &mut Explanation, state: &State, name: &ServerName, server: &Server) {
    let related = [
        ("shares its machine", state.group(name)),
        ("starts before it", state.prerequisites(name)),
        ("starts after it", state.dependents(name)),
    ];
    for (relation, others) in related {
        for (other, found) in others.into_iter().filter(|(other, _)| *other != name) {
            let place = found.assignment().map_or_else(String::new, |at| format!(" on {}", at.machine));
            explanation.fact(other, format!("{relation}; {}{place}", view::label(state, other, found)));
        }
    }
    if let Some(other) = state.start_blocker(name).filter(|_| server.assignment().is_none()) {
        explanation.hint(format!("leaseward explain server/{other}"), "see why this prerequisite is not running");
    }
    let at = server.assignment().map(|at| &at.machine).filter(|_| !server.spec.addresses.is_empty());
    if let Some((machine, report)) = state.network_reports().find(|(machine, _)| Some(*machine) == at) {
        report.alerts.iter().for_each(|alert| explanation.fact(machine, alert));
    }
}

/// Adds each machine's eligibility for the server.
fn add_eligibility(
    explanation: &mut Explanation,
    state: &State,
    name: &ServerName,
    server: &Server,
    ranking: &Ranking,
) {
    let choice = &ranking.choice;
    let runs_at = match &server.placement {
        Placement::Assigned(assignment) => Some(&assignment.machine),
        _ => None,
    };
    for machine in choice.fit.iter().filter(|machine| Some(*machine) != runs_at) {
        if !choice.unfit.contains_key(machine) {
            let missing = missing_device(state, name, machine);
            explanation.fact(
                machine,
                missing.map_or("eligible".to_owned(), |why| format!("eligible only as a last resort: {why}")),
            );
        }
    }
    for (machine, reason) in ranking.reasons().filter(|(machine, _)| Some(*machine) != runs_at) {
        // The planner's reason lacks the check's output.
        let is_cordoned = state.machine(machine).is_some_and(|machine| machine.cordoned.is_some());
        let reason = match super::standby::move_blocker(state, name, machine) {
            Some(check) if is_cordoned => format!("{reason}; {check}"),
            check => check.unwrap_or(reason),
        };
        explanation.fact(machine, format!("not eligible: {reason}"));
    }
}

fn server_hints(explanation: &mut Explanation, state: &State, name: &ServerName, server: &Server, choice: &Choice) {
    if let Some(instance) = state.instance(name) {
        explanation.hint(format!("leaseward explain server/{}", instance.of), "show all instances");
        if instance.status.is_parked {
            return explanation
                .hint(format!("leaseward machine resume {}", instance.machine), "start the instance again");
        }
    }

    match &server.placement {
        _ if is_reported_failed(state, name, server) => {
            explanation.hint(format!("leaseward server logs {name}"), "see why it fails");
            if !state.has_disks(name) {
                explanation.hint(format!("leaseward server start {name}"), "retry at once");
            }
        }
        // The steps of a repair end with a start.
        Placement::Failed { .. } if state.has_disks(name) => {}
        Placement::Failed { .. } => {
            explanation.hint(format!("leaseward server start {name}"), "clear its failures and retry");
        }
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => {
            explanation.hint(format!("leaseward server start {name}"), "start the server");
        }
        Placement::Unplaced { .. } | Placement::Expired(Expired { fence: Some(_), .. }) => {
            for (machine, reason) in &choice.unfit {
                if matches!(reason, leaseward_failover::placement::Unfit::Cordoned(_))
                    && state.machine(machine).is_some_and(|machine| machine.cordoned.is_some())
                {
                    explanation
                        .hint(format!("leaseward machine resume {machine}"), "allow servers on the machine again");
                }
            }
            explanation.hint("leaseward machine ls -o wide", "list the machines");
        }
        Placement::Expired(expired) => {
            explanation
                .hint(format!("leaseward machine get {}", expired.machine), "check whether its agent reconnected");
        }
        Placement::Assigned(at) if at.status.is_stuck() => {
            explanation.hint(format!("leaseward server logs {name}"), "see the output of the failing step");
            explanation.hint("leaseward server apply -f FILE", "correct only that step's hook; the retry uses it");
        }
        Placement::Assigned(_) => {}
    }

    explanation.hint(format!("leaseward events --for server/{name}"), "show the server's events");
}
