//! Scenarios for timers, services, groups, access tokens and restores.
//!
//! Each script waits for the situation that it needs, and fails if that does not occur. So every seed detects its
//! mutants.

use std::time::Duration;

use leaseward_raft::runtime::clock::ClockKind;
use leaseward_state::internal::SafetyRule::{
    GroupStart, GroupStop, GroupWith, RestoreLeases, RestoreServers, RestoreTokens, Resume, ServiceDeactivate,
    ServiceFence, TimerChange, TimerFence, TimerRetry, TokenRevoked, TokenRoles, TokenSessions,
};
use leaseward_state::internal::{StopRun, TimerExtension};
use leaseward_state::server::Wanted;
use leaseward_state::timer::{Schedule, TimerCommand};
use leaseward_state::{Command, TimerName};

use super::{Scenario, everybody, machines, rivals};
use crate::chaos::Chaos;
use crate::clocks::{At, MS, SECOND};
use crate::mutant::Mutant::Capability;
use crate::stage::{Cast, Errand, Stage};
use crate::workload::services::move_to;
use crate::workload::work::{EVERY_MS, HELD, TIMER};
use crate::workload::{Workload, name};

pub(super) const TIMERS: Scenario = Scenario {
    name: "timers",
    cast: || Cast { leases: 0, workloads: &[Workload::Timers], ..rivals() },
    play: timers,
    notices: &[Capability(TimerFence), Capability(TimerRetry), Capability(Resume)],
};

pub(super) const TIMER_CHANGES: Scenario =
    Scenario { name: "timer-changes", cast: TIMERS.cast, play: timer_changes, notices: &[Capability(TimerChange)] };

pub(super) const HOLD_SLEEPS: Scenario = Scenario {
    name: "hold-sleeps",
    cast: || Cast { leases: 0, workloads: &[Workload::Holds], ..rivals() },
    play: hold_sleeps,
    notices: &[Capability(Resume)],
};

pub(super) const SERVICES: Scenario = Scenario {
    name: "services",
    cast: || Cast { servers: 2, workloads: &[Workload::Services], ..machines() },
    play: services,
    notices: &[Capability(ServiceDeactivate), Capability(ServiceFence)],
};

pub(super) const GROUPS: Scenario = Scenario {
    name: "groups",
    cast: || Cast { servers: 4, workloads: &[Workload::Groups], ..machines() },
    play: groups,
    notices: &[Capability(GroupWith), Capability(GroupStart), Capability(GroupStop)],
};

pub(super) const TOKENS: Scenario = Scenario {
    name: "tokens",
    cast: || Cast { clients: 0, leases: 0, workloads: &[Workload::Tokens], ..rivals() },
    play: tokens,
    notices: &[Capability(TokenRevoked), Capability(TokenRoles), Capability(TokenSessions)],
};

pub(super) const RESTORE_LEASES: Scenario = Scenario {
    name: "restore-leases",
    cast: || Cast { voters: 1, ttl: Duration::from_secs(8), ..rivals() },
    play: restore_leases,
    notices: &[Capability(RestoreLeases), Capability(RestoreTokens)],
};

pub(super) const RESTORE_SERVERS: Scenario = Scenario {
    name: "restore-servers",
    cast: || Cast { voters: 1, ttl: Duration::from_secs(3), ..machines() },
    play: restore_servers,
    notices: &[Capability(RestoreServers)],
};

pub(super) const ALL_WORKLOADS: Scenario = Scenario {
    name: "all-workloads",
    cast: || Cast {
        agents: 3,
        servers: 5,
        mounts: 1,
        registers: 0,
        workloads: &[Workload::Timers, Workload::Holds, Workload::Services, Workload::Groups, Workload::Tokens],
        ..everybody()
    },
    play: all_workloads,
    notices: &[],
};

/// The time limit of each step of a script.
const WITHIN: At = 30 * SECOND;

fn write(stage: &mut Stage, command: Command) {
    stage.errand(Errand::Write(command));
}

fn revoke_attempt() -> Command {
    Command::Revoke { lease: name::<TimerName>(TIMER).lease(), token: None }
}

/// Waits until a host other than `before` does this work, and returns that host.
fn next_worker(stage: &mut Stage, what: &str, before: Option<usize>) -> usize {
    stage.until("the next worker begins", WITHIN, |stage| stage.judge.worker(what) != before);
    stage.judge.worker(what).unwrap_or_default()
}

/// Suspends a worker until its successor has begun. Twice, because a response that is in flight may stop it by chance.
fn suspend_workers(stage: &mut Stage, what: &str) {
    for _ in 0..2 {
        let worker = next_worker(stage, what, None);
        stage.world.machines[worker].sleep(stage.world.now, true);
        next_worker(stage, what, Some(worker));
        stage.end_faults();
        stage.run_for(100 * MS);
    }
}

/// A worker does not learn that its attempt was revoked. Workers are suspended, runs are stopped, and the leader dies.
fn timers(stage: &mut Stage) {
    stage.judge.make_work_endless(true);
    let worker = next_worker(stage, TIMER, None);
    stage.run_for(100 * MS);
    stage.isolate(worker, stage.voters(), true);
    write(stage, revoke_attempt());
    next_worker(stage, TIMER, Some(worker));
    stage.run_for(50 * MS);
    stage.end_faults();
    suspend_workers(stage, TIMER);
    stop_runs(stage);
    stage.judge.make_work_endless(false);
    stage.crash(stage.leader().unwrap_or_default(), true);
    stage.until_counted(&["timer runs completed"]);
}

/// Stops an endless run, and then one whose worker is cut off. A retry would never end, so a new run shows the stop.
fn stop_runs(stage: &mut Stage) {
    for is_cut in [false, true] {
        let worker = next_worker(stage, TIMER, None);
        stage.isolate(worker, stage.voters(), is_cut);
        write(stage, StopRun { timer: name(TIMER), run: None }.into());
        stage.until_counted(&["timer runs started"]);
        stage.run_for(100 * MS);
    }
    stage.end_faults();
}

/// Replaces the schedule, pauses and resumes, each behind a long run. The leader dies right after one of these changes.
fn timer_changes(stage: &mut Stage) {
    stage.until_counted(&["timer runs completed"]);
    // Every program has declared the timer by then.
    stage.run_for(SECOND);
    let (timer, fatal) = (name::<TimerName>(TIMER), stage.world.draw(0, 3));
    let other_ms = stage.world.draw(EVERY_MS + 1, 2 * EVERY_MS - 1);
    for (step, every_ms) in (0..).zip([Some(other_ms), None, Some(other_ms), Some(EVERY_MS)]) {
        stage.judge.make_work_endless(true);
        let wait = stage.world.draw(2_100, 3_000);
        stage.run_for(wait * MS);
        stage.until("a leader is elected", WITHIN, |stage| stage.leader_state().is_some());
        let Some(old) = stage.leader_state().and_then(|state| state.timer(&timer).cloned()) else { return };
        let command = match every_ms {
            Some(every_ms) if !old.paused => {
                let (mut spec, mut added) = (old.spec.as_ref().clone(), TimerExtension::default());
                (spec.schedule, added.random_delay_ms) = (Schedule::Every(every_ms), stage.world.draw(1, every_ms));
                Command::from(TimerCommand::Put(timer.clone(), spec.into(), None)).extended(added, None)
            }
            _ => TimerCommand::SetPaused(timer.clone(), every_ms.is_none()).into(),
        };
        let leader = stage.leader().unwrap_or_default();
        let sent = stage.world.machines[leader].host.clock_at(ClockKind::Wall, stage.world.now).as_millis() as u64;
        write(stage, command);
        stage.until("the timer changes", WITHIN, |stage| {
            let new = stage.leader_state().and_then(|state| state.timer(&timer).cloned());
            new.is_some_and(|new| (new.version, new.paused) != (old.version, old.paused))
        });
        let Some(state) = stage.leader_state() else { return };
        stage.judge.timer_changed(sent, &state, every_ms);
        if step == fatal {
            stage.crash(leader, true);
        }
        stage.run_for(SECOND);
        if every_ms.is_some() {
            stage.judge.make_work_endless(false);
            stage.until_counted(&["timer runs started"]);
        }
    }
}

fn hold_sleeps(stage: &mut Stage) {
    stage.judge.make_work_endless(true);
    suspend_workers(stage, HELD);
}

fn move_server(stage: &mut Stage, server: &str, to: usize) {
    let to = name(stage.world.machines[to].host.name());
    write(stage, Command::Move { server: name(server), to, rollback: false });
}

/// Returns the host of `s0`, and the other machine.
fn here_and_there(stage: &Stage) -> (usize, usize) {
    let here = stage.judge.host_of(stage.world.now, "s0").unwrap_or_default();
    (here, stage.agents().find(|id| *id != here).unwrap_or_default())
}

/// Waits until all servers run and the leader knows it, with this one on `host`.
fn settle(stage: &mut Stage, server: &str, host: usize) {
    stage.until("the servers run where they should", WITHIN, |stage| {
        stage.judge.host_of(stage.world.now, server) == Some(host)
            && stage.leader_state().is_some_and(|state| state.servers().all(|(it, _)| state.ready_host(it).is_some()))
    });
}

fn until_active(stage: &mut Stage, server: &str) {
    stage.until("the service is active where it should be", WITHIN, |stage| {
        stage.judge.active_in(stage.world.now).iter().any(|host| host.as_str() == server)
    });
    // Until `activate` has ended.
    stage.run_for(200 * MS);
}

/// The service moves. Its machine loses its session without learning of it. Then it cannot be deactivated.
fn services(stage: &mut Stage) {
    let (here, there) = here_and_there(stage);
    move_server(stage, "s1", there);
    settle(stage, "s1", there);
    for server in ["s0", "s1"] {
        write(stage, move_to(server));
        until_active(stage, server);
    }
    stage.isolate(there, stage.voters(), true);
    stage.ends_session_of(there);
    until_active(stage, "s0");
    settle(stage, "s1", here);
    // Last, because the backoff after this failure would delay a later activation.
    stage.judge.stick(here, true);
    write(stage, move_to("s1"));
    stage.until_counted(&["failed deactivations"]);
    stage.run_for(600 * MS);
    stage.judge.stick(here, false);
    until_active(stage, "s1");
}

/// A group with dependents moves while one member is slow to stop. Then its new machine fails.
fn groups(stage: &mut Stage) {
    let (here, there) = here_and_there(stage);
    move_server(stage, "s2", here);
    settle(stage, "s3", here);
    stage.judge.stick_server(Some(name("s1")));
    move_server(stage, "s0", there);
    stage.until("s0 stops", WITHIN, |stage| stage.judge.host_of(stage.world.now, "s0").is_none());
    stage.run_for(SECOND);
    stage.judge.stick_server(None);
    settle(stage, "s1", there);
    stage.crash(there, true);
    settle(stage, "s1", here);
}

/// Callers keep using a token after its revocation, under two leaders.
fn tokens(stage: &mut Stage) {
    stage.until_counted(&[
        "sessions of tokens renewed",
        "writes beyond a role refused",
        "writes of revoked tokens refused",
        "renewals of revoked tokens refused",
    ]);
    stage.crash(stage.leader().unwrap_or_default(), true);
}

/// A lease that the backup does not know outlasts the restore, and its holder is cut off.
fn restore_leases(stage: &mut Stage) {
    let (holder, rival) = (stage.clients().start, stage.clients().start + 1);
    stage.crash(holder, true);
    stage.crash(rival, true);
    stage.limit_ttl();
    stage.back_up_cluster();
    // More commits are lost than the restored cluster makes before its first grant.
    for _ in 0..40 {
        write(stage, revoke_attempt());
    }
    stage.run_for(500 * MS);
    stage.boot(holder);
    stage.until("the lease is granted", WITHIN, |stage| stage.judge.holder() == Some(holder));
    stage.isolate(holder, stage.voters(), true);
    stage.restore_cluster();
    stage.boot(rival);
    stage.until("the lease is granted again", WITHIN, |stage| stage.judge.holder() == Some(rival));
}

/// A server that is stopped in the backup runs on a machine that is cut off.
fn restore_servers(stage: &mut Stage) {
    let set = |wanted| Command::SetWanted { server: name("s0"), wanted };
    write(stage, set(Wanted::Stopped));
    stage.until("the server stops", WITHIN, |stage| stage.placed_on().is_none());
    stage.back_up_cluster();
    write(stage, set(Wanted::Running));
    stage.until_counted(&["servers started"]);
    let (here, there) = here_and_there(stage);
    stage.isolate(here, stage.voters(), true);
    stage.restore_cluster();
    write(stage, set(Wanted::Running));
    settle(stage, "s0", there);
}

/// Every workload under random faults, with a restore in the middle that some agents and clients do not see.
fn all_workloads(stage: &mut Stage) {
    stage.limit_ttl();
    stage.until_counted(&["timer runs completed"]);
    stage.back_up_cluster();
    disturb(stage);
    stage.end_faults();
    for id in stage.agents().chain(stage.clients()) {
        let is_cut = stage.world.draw(0, 3) == 0;
        stage.isolate(id, stage.voters(), is_cut);
    }
    stage.restore_cluster();
    disturb(stage);
}

/// Ten seconds of chaos, in which the operator also acts on the workloads.
fn disturb(stage: &mut Stage) {
    let mut chaos = Chaos::new(stage.world.draw(300, 3_000) * MS);
    for _ in 0..8 {
        match stage.world.draw(0, 5) {
            0 => stage.back_up_cluster(),
            1 => write(stage, revoke_attempt()),
            2 => write(stage, TimerCommand::Trigger(name(TIMER)).into()),
            _ => {
                let server = stage.world.draw(0, stage.cast.servers as u64 - 1);
                write(stage, move_to(&format!("s{server}")));
            }
        }
        chaos.run(stage, 1_250 * MS);
    }
}
