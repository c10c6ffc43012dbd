//! Scenarios for timers, services, groups, access tokens and restores.
//!
//! Each script waits for the situation that it needs, and fails if that does not occur. So every seed detects its
//! mutants.

use std::time::Duration;

use leaseward_raft::runtime::clock::ClockKind;
use leaseward_state::rules::SafetyRule::{
    GroupStart, GroupStop, GroupWith, RestoreLeases, RestoreServers, RestoreTokens, Resume, ServiceDeactivate,
    ServiceFence, TimerChange, TimerFence, TimerRetry, TimerRetryLimit, TokenRevoked, TokenRoles, TokenSessions,
};
use leaseward_state::server::Wanted;
use leaseward_state::timer::{Schedule, StopRun, TimerCommand, TimerExtension};
use leaseward_state::{Command, TimerName};

use super::{Scenario, contenders, full_cluster, machines};
use crate::chaos::Chaos;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest, Setup};
use crate::mutant::Mutant::Capability;
use crate::workload::services::move_to;
use crate::workload::work::{EVERY_MS, HELD, TIMER};
use crate::workload::{Workload, name};

pub(super) const TIMERS: Scenario = Scenario {
    name: "timers",
    setup: || Setup { leases: 0, workloads: &[Workload::Timers], ..contenders() },
    script: timers,
    detects: &[Capability(TimerFence), Capability(TimerRetry), Capability(TimerRetryLimit), Capability(Resume)],
};

pub(super) const TIMER_CHANGES: Scenario =
    Scenario { name: "timer-changes", setup: TIMERS.setup, script: timer_changes, detects: &[Capability(TimerChange)] };

pub(super) const HOLD_SLEEPS: Scenario = Scenario {
    name: "hold-sleeps",
    setup: || Setup { leases: 0, workloads: &[Workload::Holds], ..contenders() },
    script: hold_sleeps,
    detects: &[Capability(Resume)],
};

pub(super) const SERVICES: Scenario = Scenario {
    name: "services",
    setup: || Setup { servers: 2, workloads: &[Workload::Services], ..machines() },
    script: services,
    detects: &[Capability(ServiceDeactivate), Capability(ServiceFence)],
};

pub(super) const GROUPS: Scenario = Scenario {
    name: "groups",
    setup: || Setup { servers: 4, workloads: &[Workload::Groups], ..machines() },
    script: groups,
    detects: &[Capability(GroupWith), Capability(GroupStart), Capability(GroupStop)],
};

pub(super) const TOKENS: Scenario = Scenario {
    name: "tokens",
    setup: || Setup { clients: 0, leases: 0, workloads: &[Workload::Tokens], ..contenders() },
    script: tokens,
    detects: &[Capability(TokenRevoked), Capability(TokenRoles), Capability(TokenSessions)],
};

pub(super) const RESTORE_LEASES: Scenario = Scenario {
    name: "restore-leases",
    setup: || Setup { voters: 1, ttl: Duration::from_secs(8), ..contenders() },
    script: restore_leases,
    detects: &[Capability(RestoreLeases), Capability(RestoreTokens)],
};

pub(super) const RESTORE_SERVERS: Scenario = Scenario {
    name: "restore-servers",
    setup: || Setup { voters: 1, ttl: Duration::from_secs(3), ..machines() },
    script: restore_servers,
    detects: &[Capability(RestoreServers)],
};

pub(super) const ALL_WORKLOADS: Scenario = Scenario {
    name: "all-workloads",
    setup: || Setup {
        agents: 3,
        servers: 5,
        mounts: 1,
        registers: 0,
        workloads: &[Workload::Timers, Workload::Holds, Workload::Services, Workload::Groups, Workload::Tokens],
        ..full_cluster()
    },
    script: all_workloads,
    detects: &[],
};

/// The time limit of each step of a script.
const STEP_TIMEOUT: WorldTime = 30 * SECOND;

fn write(harness: &mut Harness, command: Command) {
    harness.submit(OperatorRequest::Write(command));
}

fn revoke_attempt() -> Command {
    Command::Revoke { lease: name::<TimerName>(TIMER).lease(), token: None }
}

/// Waits until a host other than `before` does this work, and returns that host.
fn next_worker(harness: &mut Harness, kind: &str, before: Option<usize>) -> usize {
    harness.until("the next worker begins", STEP_TIMEOUT, |harness| harness.checker.worker(kind) != before);
    harness.checker.worker(kind).unwrap_or_default()
}

/// Suspends a worker until its successor has begun. Twice, because a response that is in flight may stop it by chance.
fn suspend_workers(harness: &mut Harness, kind: &str) {
    for _ in 0..2 {
        let worker = next_worker(harness, kind, None);
        harness.world.machines[worker].sleep(harness.world.now, true);
        next_worker(harness, kind, Some(worker));
        harness.end_faults();
        harness.run_for(100 * MS);
    }
}

/// A worker does not learn that its attempt was revoked. Workers are suspended, which uses up the run's retries. Then runs
/// are stopped, and the leader dies.
fn timers(harness: &mut Harness) {
    harness.checker.make_work_endless(true);
    let worker = next_worker(harness, TIMER, None);
    harness.run_for(100 * MS);
    harness.isolate(worker, harness.voters(), true);
    write(harness, revoke_attempt());
    next_worker(harness, TIMER, Some(worker));
    harness.run_for(50 * MS);
    harness.end_faults();
    suspend_workers(harness, TIMER);
    stop_runs(harness);
    harness.checker.make_work_endless(false);
    harness.crash(harness.leader().unwrap_or_default(), true);
    harness.until_counted(&["timer runs completed"]);
}

/// Stops an endless run, and then one whose worker is cut off. A retry would never end, so a new run shows the stop.
fn stop_runs(harness: &mut Harness) {
    for is_cut in [false, true] {
        let worker = next_worker(harness, TIMER, None);
        harness.isolate(worker, harness.voters(), is_cut);
        write(harness, StopRun { timer: name(TIMER), run: None }.into());
        harness.until_counted(&["timer runs started"]);
        harness.run_for(100 * MS);
    }
    harness.end_faults();
}

/// Replaces the schedule, pauses and resumes, each behind a long run. The leader dies right after one of these changes.
fn timer_changes(harness: &mut Harness) {
    harness.until_counted(&["timer runs completed"]);
    // Every program has declared the timer by then.
    harness.run_for(SECOND);
    let (timer, fatal) = (name::<TimerName>(TIMER), harness.world.draw(0, 3));
    let other_ms = harness.world.draw(EVERY_MS + 1, 2 * EVERY_MS - 1);
    for (step, every_ms) in (0..).zip([Some(other_ms), None, Some(other_ms), Some(EVERY_MS)]) {
        harness.checker.make_work_endless(true);
        let wait = harness.world.draw(2_100, 3_000);
        harness.run_for(wait * MS);
        harness.until("a leader is elected", STEP_TIMEOUT, |harness| harness.leader_state().is_some());
        let Some(old) = harness.leader_state().and_then(|state| state.timer(&timer).cloned()) else { return };
        let command = match every_ms {
            Some(every_ms) if !old.paused => {
                let (mut spec, mut added) = (old.spec.as_ref().clone(), TimerExtension::default());
                (spec.schedule, added.random_delay_ms) = (Schedule::Every(every_ms), harness.world.draw(1, every_ms));
                Command::from(TimerCommand::Put(timer.clone(), spec.into(), None)).extended(added, None)
            }
            _ => TimerCommand::SetPaused(timer.clone(), every_ms.is_none()).into(),
        };
        let leader = harness.leader().unwrap_or_default();
        let sent = harness.world.machines[leader].host.clock_at(ClockKind::Wall, harness.world.now).as_millis() as u64;
        write(harness, command);
        harness.until("the timer changes", STEP_TIMEOUT, |harness| {
            let new = harness.leader_state().and_then(|state| state.timer(&timer).cloned());
            new.is_some_and(|new| (new.version, new.paused) != (old.version, old.paused))
        });
        let Some(state) = harness.leader_state() else { return };
        harness.checker.timer_changed(sent, &state, every_ms);
        if step == fatal {
            harness.crash(leader, true);
        }
        harness.run_for(SECOND);
        if every_ms.is_some() {
            harness.checker.make_work_endless(false);
            harness.until_counted(&["timer runs started"]);
        }
    }
}

fn hold_sleeps(harness: &mut Harness) {
    harness.checker.make_work_endless(true);
    suspend_workers(harness, HELD);
}

fn move_server(harness: &mut Harness, server: &str, to: usize) {
    let to = name(harness.world.machines[to].host.name());
    write(harness, Command::Move { server: name(server), to, rollback: false });
}

/// Returns the host of `s0`, and the other machine.
fn current_and_other_host(harness: &Harness) -> (usize, usize) {
    let origin = harness.checker.host_of(harness.world.now, "s0").unwrap_or_default();
    (origin, harness.agents().find(|id| *id != origin).unwrap_or_default())
}

/// Waits until all servers run and the leader knows it, with this one on `host`.
fn settle(harness: &mut Harness, server: &str, host: usize) {
    harness.until("the servers run where they should", STEP_TIMEOUT, |harness| {
        harness.checker.host_of(harness.world.now, server) == Some(host)
            && harness.leader_state().is_some_and(|state| state.servers().all(|(it, _)| state.ready_host(it).is_some()))
    });
}

fn until_active(harness: &mut Harness, server: &str) {
    harness.until("the service is active where it should be", STEP_TIMEOUT, |harness| {
        harness.checker.active_in(harness.world.now).iter().any(|host| host.as_str() == server)
    });
    // Until `activate` has ended.
    harness.run_for(200 * MS);
}

/// The service moves. Its machine loses its session without learning of it. Then it cannot be deactivated.
fn services(harness: &mut Harness) {
    let (origin, target) = current_and_other_host(harness);
    move_server(harness, "s1", target);
    settle(harness, "s1", target);
    for server in ["s0", "s1"] {
        write(harness, move_to(server));
        until_active(harness, server);
    }
    harness.isolate(target, harness.voters(), true);
    harness.end_session_of(target);
    until_active(harness, "s0");
    settle(harness, "s1", origin);
    // Last, because the backoff after this failure would delay a later activation.
    harness.checker.set_stuck(origin, true);
    write(harness, move_to("s1"));
    harness.until_counted(&["failed deactivations"]);
    harness.run_for(600 * MS);
    harness.checker.set_stuck(origin, false);
    until_active(harness, "s1");
}

/// A group with dependents moves while one member is slow to stop. Then its new machine fails.
fn groups(harness: &mut Harness) {
    let (origin, target) = current_and_other_host(harness);
    move_server(harness, "s2", origin);
    settle(harness, "s3", origin);
    harness.checker.set_stuck_server(Some(name("s1")));
    move_server(harness, "s0", target);
    harness.until("s0 stops", STEP_TIMEOUT, |harness| harness.checker.host_of(harness.world.now, "s0").is_none());
    harness.run_for(SECOND);
    harness.checker.set_stuck_server(None);
    settle(harness, "s1", target);
    harness.crash(target, true);
    settle(harness, "s1", origin);
}

/// Callers keep using a token after its revocation, under two leaders.
fn tokens(harness: &mut Harness) {
    harness.until_counted(&[
        "sessions of tokens renewed",
        "writes beyond a role refused",
        "writes of revoked tokens refused",
        "renewals of revoked tokens refused",
    ]);
    harness.crash(harness.leader().unwrap_or_default(), true);
}

/// A lease that the backup does not know outlasts the restore, and its holder is cut off.
fn restore_leases(harness: &mut Harness) {
    let (holder, rival) = (harness.clients().start, harness.clients().start + 1);
    harness.crash(holder, true);
    harness.crash(rival, true);
    harness.limit_ttl();
    harness.back_up_cluster();
    // More commits are lost than the restored cluster makes before its first grant.
    for _ in 0..40 {
        write(harness, revoke_attempt());
    }
    harness.run_for(500 * MS);
    harness.boot(holder);
    harness.until("the lease is granted", STEP_TIMEOUT, |harness| harness.checker.holder() == Some(holder));
    harness.isolate(holder, harness.voters(), true);
    harness.restore_cluster();
    harness.boot(rival);
    harness.until("the lease is granted again", STEP_TIMEOUT, |harness| harness.checker.holder() == Some(rival));
}

/// A server that is stopped in the backup runs on a machine that is cut off.
fn restore_servers(harness: &mut Harness) {
    let set = |wanted| Command::SetWanted { server: name("s0"), wanted };
    write(harness, set(Wanted::Stopped));
    harness.until("the server stops", STEP_TIMEOUT, |harness| harness.placed_on().is_none());
    harness.back_up_cluster();
    write(harness, set(Wanted::Running));
    harness.until_counted(&["servers started"]);
    let (origin, target) = current_and_other_host(harness);
    harness.isolate(origin, harness.voters(), true);
    harness.restore_cluster();
    write(harness, set(Wanted::Running));
    settle(harness, "s0", target);
}

/// Every workload under random faults, with a restore in the middle that some agents and clients do not see.
fn all_workloads(harness: &mut Harness) {
    harness.limit_ttl();
    harness.until_counted(&["timer runs completed"]);
    harness.back_up_cluster();
    disturb(harness);
    harness.end_faults();
    for id in harness.agents().chain(harness.clients()) {
        let is_cut = harness.world.draw(0, 3) == 0;
        harness.isolate(id, harness.voters(), is_cut);
    }
    harness.restore_cluster();
    disturb(harness);
}

/// Ten seconds of chaos, in which the operator also acts on the workloads.
fn disturb(harness: &mut Harness) {
    let mut chaos = Chaos::new(harness.world.draw(300, 3_000) * MS);
    for _ in 0..8 {
        match harness.world.draw(0, 5) {
            0 => harness.back_up_cluster(),
            1 => write(harness, revoke_attempt()),
            2 => write(harness, TimerCommand::Trigger(name(TIMER)).into()),
            _ => {
                let server = harness.world.draw(0, harness.setup.servers as u64 - 1);
                write(harness, move_to(&format!("s{server}")));
            }
        }
        chaos.run(harness, 1_250 * MS);
    }
}
