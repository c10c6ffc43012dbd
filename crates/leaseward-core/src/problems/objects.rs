//! Finds the problems of machines, config sets, timers, keys and receivers, and of the cluster's modes.

use leaseward_raft::Replica;
use leaseward_state::config::SyncState;
use leaseward_state::feature::SAFE_DEFAULTS;
use leaseward_state::machine::{HostConflict, host_conflicts};
use leaseward_state::notify::{Problem, Receiver, ReceiverName, Urgency};
use leaseward_state::state::ConfigSet;
use leaseward_state::timer::{HistoryEntry, Outcome, Timer};
use leaseward_state::{SetName, State, TimerName};

use super::kinds;
use super::text::{and_others, duration_text, time};
use crate::leader::awaited_names;
use crate::limits::{CLAIM_REPORTED_FOR, KV_QUOTA_WARN_PERCENT, TAKEOVER_REPORTED_FOR};

/// A run that is this many milliseconds late for no other reason points to the leader's clock.
pub const OVERDUE_MS: u64 = 10_000;

pub(super) fn machines(replica: &Replica, state: &State) -> Vec<Problem> {
    let mut problems = Vec::new();
    let awaited = awaited_names(replica, state);
    for (name, machine) in state.machines() {
        if machine.session.is_none() {
            let mut text = format!("machine {name} has been lost since {}", time(machine.since));
            if awaited.contains(&name) {
                text += &format!(
                    "; an agent with a new host or disk gets the name once the old servers are fenced. If they have \
                     stopped, and their disks are unmounted, run `leaseward machine confirm-dead {name}`"
                );
            }
            problems.push(Problem { since: Some(machine.since), ..kinds::MACHINE_LOST.of("machine", name, text) });
        }
        if let Some(cordon) = machine.cordoned.as_ref().filter(|cordon| cordon.quarantine) {
            let text = format!("machine {name} is quarantined: {}", cordon.why);
            problems.push(kinds::MACHINE_QUARANTINED.of("machine", name, text));
        }
        if let Some(fault) = state.disk_fault(name) {
            let text = format!("machine {name} may be unable to start servers: {fault}");
            problems.push(kinds::MACHINE_DISK.of("machine", name, text));
        }
    }

    for (name, _) in state.drains().filter(|(_, drain)| drain.has_failed) {
        problems.push(kinds::DRAIN_FAILED.of(
            "machine",
            name,
            format!("the drain of machine {name} could not move every server"),
        ));
    }

    for (name, report) in state.network_reports() {
        let faults = state.service_faults(name, report).into_values().map(|link| link.to_string());
        let texts: Vec<_> = faults.chain(report.alerts.clone()).map(|text| format!("machine {name}: {text}")).collect();
        problems.extend((!texts.is_empty()).then(|| kinds::MACHINE_NETWORK.of("machine", name, texts.join("; "))));

        let untested = Vec::from_iter(state.untested_links(name, report).into_values().map(|link| link.to_string()));
        if !untested.is_empty() {
            let text = format!("machine {name} cannot notice a link that forwards nothing: {}", untested.join("; "));
            problems.push(kinds::LINK_UNTESTED.of("machine", name, text));
        }
    }

    problems.extend(host_conflicts(state).filter_map(|(name, conflict)| {
        let fix = "its own name and an empty data directory";
        match conflict {
            HostConflict::Waiting(..) => None,
            HostConflict::Claimed(at, revision) => (replica.age_of(at, revision) < CLAIM_REPORTED_FOR).then(|| {
                let text = format!(
                    "another host claims the name of machine {name}, probably with a copy of its disk; stop that \
                     host's agent, or give it {fix}"
                );
                kinds::MACHINE_CLAIMED.of("machine", name, text)
            }),
            HostConflict::TakenOver(at, revision) => {
                (replica.age_of(at, revision) < TAKEOVER_REPORTED_FOR).then(|| {
                    let text = format!(
                        "a copy of machine {name} has had its name since {}; give one of the two hosts {fix}",
                        time(at)
                    );
                    Problem { since: Some(at), ..kinds::MACHINE_TAKEN_OVER.of("machine", name, text) }
                })
            }
        }
    }));
    problems
}

pub(super) fn config(state: &State, lost_versions: &[(SetName, u64)]) -> Vec<Problem> {
    let mut problems: Vec<_> = state.sets().flat_map(|(name, set)| set_problems(state, name, set)).collect();
    for versions in lost_versions.chunk_by(|a, b| a.0 == b.0) {
        let (name, numbers) = (&versions[0].0, Vec::from_iter(versions.iter().map(|(_, number)| format!("v{number}"))));
        let fix = "publish the same files again, or lower keep_versions to drop old versions (LW0801)";
        let text = format!("the content of config {name} {} is lost: {fix}", numbers.join(", "));
        problems.push(kinds::CONFIG_LOST.of("config", name, text).then("leaseward explain LW0801"));
    }
    problems
}

/// One bad version can reach thousands of members, so a set has at most one problem of each kind.
fn set_problems(state: &State, name: &SetName, set: &ConfigSet) -> Vec<Problem> {
    let (mut rejections, mut drifted) = (Vec::new(), Vec::new());
    for (machine, _) in state.members_of(name, set) {
        match state.sync(name, machine).map(|sync| &sync.state) {
            Some(SyncState::Rejected { version, why }) => rejections.push((machine, version, why)),
            Some(SyncState::Drifted { .. }) => drifted.push(machine),
            _ => {}
        }
    }

    let (monitor, mut problems) = (format!("leaseward config monitor {name}"), Vec::new());
    if let Some(((machine, version, why), others)) = rejections.split_first() {
        let text = format!("config {name} v{version} was rejected by {}: {why}", and_others(machine, others.len()));
        problems.push(kinds::CONFIG_REJECTED.of("config", name, text).then(&monitor));
    } else if let Some(text) = rejection_by_programs(state, name, set) {
        problems.push(kinds::CONFIG_REJECTED.of("config", name, text).then(&monitor));
    }
    if let Some((machine, others)) = drifted.split_first() {
        let text = format!("config {name} has drifted on {}", and_others(machine, others.len()));
        problems.push(kinds::CONFIG_DRIFTED.of("config", name, text).then(&monitor));
    }
    let misplaced = state.misplaced_members(name, set);
    if let Some((machine, description)) = misplaced.first_key_value().filter(|_| set.head > 0) {
        let members = and_others(machine, misplaced.len() - 1);
        let text = format!("programs probably do not read config {name} on {members}: {machine} {description}");
        problems.push(kinds::CONFIG_MISPLACED.of("config", name, text).then(&monitor));
    }
    if let Some((version, why)) =
        set.rollout.as_ref().and_then(|rollout| Some((rollout.version, rollout.halted.as_ref()?)))
    {
        // Every member still has a version that works.
        let text = format!("the rollout of config {name} v{version} is halted: {why}");
        problems.push(Problem { degrades: false, ..kinds::ROLLOUT_HALTED.of("config", name, text) });
    }
    problems
}

fn rejection_by_programs(state: &State, name: &SetName, set: &ConfigSet) -> Option<String> {
    // A program reports again only when it takes the next version, so it may have rejected a superseded version.
    let version = set.for_programs()?.number;
    let mut rejections = state.programs_of(name).filter_map(|(session, sync)| {
        let rejected = sync.report.rejected.as_ref().filter(|rejection| rejection.version == version)?;
        Some((state.session(session)?.owner.name(), &rejected.why))
    });
    let (program, reason) = rejections.next()?;
    let others = match rejections.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!("config {name} v{version} was rejected by program {program}{others}: {reason}"))
}

pub(crate) fn others(state: &State, now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(pause) = &state.policy().maintenance {
        let until = pause.until.map_or_else(String::new, |until| format!(" until {}", time(until)));
        let text = format!("maintenance{until}: nothing is moved or restarted: {}", pause.why);
        problems.push(kinds::MAINTENANCE.of_cluster("policy", text, "leaseward maintenance off"));
    }
    problems.extend(restore_wait(state).map(|text| {
        let problem = kinds::RESTORE_WAIT.of_cluster("leases", text, "leaseward lease resume");
        if blocks_clients(state) { problem } else { Problem { severity: Urgency::Info, degrades: false, ..problem } }
    }));

    for (name, timer) in state.timers().filter(|(_, timer)| !timer.paused) {
        if timer.failing {
            problems.push(kinds::TIMER_FAILED.of("timer", name, timer_failure(state, name)));
        }
        if overdue_ms(state, name, timer, now_ms) > OVERDUE_MS {
            problems.push(kinds::TIMER_OVERDUE.of("timer", name, format!("timer {name} is overdue")));
        }
    }

    for (name, timer) in state.timers().filter(|_| state.feature_level() < SAFE_DEFAULTS) {
        let text = format!(
            "once the upgrade is finished, a lost or interrupted attempt of timer {name} uses up one of its {} \
             `retries`, and the run is given up when none is left; if the job is safe to repeat, set `retries` to \
             cover the loss of a worker",
            timer.spec.retries
        );
        problems.push(kinds::DEFAULT_CHANGES.of("timer", name, text));
    }

    problems.extend(keys(state));
    problems.extend(key_leases(state));
    problems.extend(state.receivers().filter_map(|(name, receiver)| receiver_problem(state, name, receiver)));
    problems
}

/// Says why a timer is failing.
fn timer_failure(state: &State, name: &TimerName) -> String {
    let last = state.timer_history(name).rev().find_map(|entry| match entry {
        HistoryEntry::Attempt { attempt, result, retried: false } if !state.is_attempt_stopped(name, attempt.token) => {
            Some((attempt, result))
        }
        _ => None,
    });
    let failed = format!("timer {name} failed in its last run");
    match last {
        Some((_, result)) if result.outcome.is_failure() => failed,
        Some((_, result)) if !result.may_have_started() => format!("{failed}: no worker could start it"),
        Some((attempt, result)) if result.outcome != Outcome::Succeeded => format!(
            "{failed}: the attempt on {} was {}, and no retry is left; check how much of the work was done",
            attempt.worker,
            result.outcome.as_str()
        ),
        // Only a restore leaves a failing timer without an attempt that failed.
        _ if state.generation().0 > 0 => format!(
            "timer {name} has no `retries`, so a restore skipped the runs that may have started after the backup; \
             check whether they ran"
        ),
        _ => failed,
    }
}

fn keys(state: &State) -> Option<Problem> {
    if state.kv().check_ready().is_err() {
        let fix = "if it was interrupted, run `leaseward kv import` again, or with --abort";
        let text = format!("the key-value store refuses clients until its import ends: {fix}");
        return Some(kinds::KEYS_IMPORTING.of_cluster("keys", text, "leaseward kv status"));
    }
    let usage = state.kv().usage();
    let percent = usage.bytes * 100 / usage.quota.max(1);
    (percent >= KV_QUOTA_WARN_PERCENT).then(|| {
        let text =
            format!("the key-value store uses {percent}% of its quota: delete keys, or run `leaseward kv quota SIZE`");
        kinds::KEYS_NEAR_QUOTA.of_cluster("keys", text, "leaseward kv status")
    })
}

fn key_leases(state: &State) -> Option<Problem> {
    let (count, limit) = (state.kv().usage().leases, leaseward_state::kv::KEY_LEASES_MAX as u64);
    (count * 100 / limit >= KV_QUOTA_WARN_PERCENT).then(|| {
        let top_holder = state.kv().most_leases().map(|(token, held)| format!(", {held} of them of token {token}"));
        let text = format!(
            "etcd clients hold {count} leases{}, and the limit is {limit}: shorten their TTLs, or share one among keys",
            top_holder.unwrap_or_default()
        );
        kinds::KEY_LEASES_NEAR_LIMIT.of_cluster("keys", text, "leaseward kv status")
    })
}

fn receiver_problem(state: &State, name: &ReceiverName, receiver: &Receiver) -> Option<Problem> {
    let description = match &receiver.failure {
        Some(failure) => format!("is failing: {}", failure.error),
        None if state.next_delivery(name)?.dropped > 0 => "is too slow".to_owned(),
        None => return None,
    };
    let text = format!(
        "notification receiver {name} {description} ({} pending, {} dropped)",
        receiver.pending(),
        receiver.dropped()
    );
    let problem = kinds::RECEIVER_FAILING.of("receiver", name, text).then(format!("leaseward notify test {name}"));
    Some(Problem { since: receiver.failure.as_ref().map(|failure| failure.since), ..problem })
}

/// Describes the wait after a restore.
#[must_use]
pub fn restore_wait(state: &State) -> Option<String> {
    let left = duration_text(state.restore_wait()?.as_secs().saturating_add(1) * 1_000);
    Some(format!(
        "clients get no leases for another {left}, because holders from before the restore may still use theirs; once \
         they have all stopped, run `leaseward lease resume`"
    ))
}

/// Returns whether a client or a program's timer is held up by the wait after a restore.
fn blocks_clients(state: &State) -> bool {
    state.restore_wait().is_some()
        && (state.leases().any(|(_, lease)| !lease.waiters.is_empty())
            || state.timer_workers().any(|worker| state.session_machine(worker.id).is_none()))
}

/// Returns how long a run has been due, beyond its random delay, while no attempt is in progress.
#[must_use]
pub fn overdue_ms(state: &State, name: &TimerName, timer: &Timer, now_ms: u64) -> u64 {
    let next = timer.next.filter(|_| timer.running().is_none());
    next.map_or(0, |next| now_ms.saturating_sub(next.0).saturating_sub(state.timer_delay_ms(name, timer)))
}
