//! Scenarios for a leader that cannot serve, a copied machine and a changed TTL.

use std::time::Duration;

use leaseward::MachineName;
use leaseward_state::Command;
use leaseward_state::command::OpenMachine;
use leaseward_state::machine::{MachineCommand, MachineProfile};
use leaseward_state::rules::SafetyRule;
use leaseward_state::session::Incarnation;

use super::aimed::transfer_leadership;
use super::divergence::voters_only;
use super::fencing::{runner, wait_for_failover};
use super::{Scenario, Setup, machines};
use crate::clocks::{MS, SECOND};
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant;
use crate::voter::Backend;

pub(super) const STUCK_LEADER: Scenario = Scenario {
    name: "stuck-leader",
    setup: voters_only,
    script: stuck_leader,
    detects: &[Mutant::Capability(SafetyRule::StuckSilence)],
};

pub(super) const STUCK_CANDIDATE: Scenario = Scenario {
    name: "stuck-candidate",
    setup: voters_only,
    script: stuck_candidate,
    detects: &[Mutant::Capability(SafetyRule::StuckCampaign)],
};

pub(super) const SLOW_LEADER: Scenario = Scenario {
    name: "slow-leader",
    setup: || Setup { backend: Backend::Raft, ..voters_only() },
    script: slow_leader,
    detects: &[Mutant::Capability(SafetyRule::SlowLeader)],
};

pub(super) const COPIED_MACHINE: Scenario = Scenario {
    name: "copied-machine",
    setup: || Setup { mounts: 1, ..machines() },
    script: copied_machine,
    detects: &[Mutant::Capability(SafetyRule::OtherHost)],
};

pub(super) const SHORTER_TTL: Scenario = Scenario {
    name: "shorter-ttl",
    setup: || Setup { ttl: Duration::from_secs(6), ..machines() },
    script: shorter_ttl,
    detects: &[Mutant::Capability(SafetyRule::TtlWait)],
};

fn write(harness: &mut Harness) {
    harness.submit(OperatorRequest::WriteAt(0, Command::OpenSession { name: "write".into(), ttl_ms: 600_000 }));
}

/// The leader's workers block, while its consensus thread and its disk are healthy.
fn stuck_leader(harness: &mut Harness) {
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);
    harness.world.machines[0].host.set_workers_stuck(true);
    harness.until("another voter leads", 3 * SECOND, |harness| harness.elected().is_some_and(|id| id != 0));
}

/// The follower with the longer log is stuck when the leader dies, so it would win an election.
fn stuck_candidate(harness: &mut Harness) {
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);
    harness.isolate(2, [0], true);
    write(harness);
    harness.run_for(100 * MS);
    harness.world.machines[1].host.set_workers_stuck(true);
    harness.crash(0, false);
    if harness.poll_until(3 * SECOND, |harness| harness.elected() == Some(1)) {
        harness.checker.violated(harness.world.now, "a node whose workers are stuck was elected");
    }
}

/// Each sync takes less than a heartbeat interval, so the leader never counts as stalled.
fn slow_leader(harness: &mut Harness) {
    let slow_down =
        |harness: &Harness, id: usize, ms| harness.world.machines[id].host.slow_disk(Duration::from_millis(ms));
    let leader_after_writes = |harness: &mut Harness| {
        for _ in 0..15 {
            write(harness);
            harness.run_for(300 * MS);
        }
        harness.leader()
    };
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);

    // Another leader would have to wait for a slow disk too.
    [0, 1].into_iter().for_each(|id| slow_down(harness, id, 70));
    if leader_after_writes(harness) != Some(0) {
        harness.checker.violated(harness.world.now, "the leader gave way although no quorum is faster");
    }

    slow_down(harness, 1, 1);
    if leader_after_writes(harness) == Some(0) {
        harness.checker.violated(harness.world.now, "the leader with the slow disk still leads");
    }
}

/// A copy claims the name of the machine that runs the server. That machine is then cut off with its mount stuck.
fn copied_machine(harness: &mut Harness) {
    let original = runner(harness);
    let machine = MachineName::new(harness.world.machines[original].host.name()).expect("a name");
    let incarnation = Incarnation { boot_id: "copy".into(), instance: 1 << 64 };
    let claim =
        MachineCommand::Identify { machine: machine.clone(), incarnation: incarnation.clone(), host: "h".into() };
    harness.submit(OperatorRequest::Write(claim.into()));
    harness.run_for(2 * SECOND);

    harness.checker.set_stuck(original, true);
    harness.isolate(original, harness.voters(), true);
    let profile = MachineProfile { capacity: Some(0), ..MachineProfile::default() };
    let open = OpenMachine { machine, incarnation, profile, swept: true, ttl_ms: 1_000 };
    for _ in 0..40 {
        harness.submit(OperatorRequest::Write(Command::OpenMachine(open.clone())));
        harness.run_for(50 * MS);
    }
    wait_for_failover(harness, original);
}

/// An agent restarts with a shorter TTL. One machine is then cut off while its server has the old, long deadline.
fn shorter_ttl(harness: &mut Harness) {
    let restart = |harness: &mut Harness| {
        let id = runner(harness);
        harness.crash(id, false);
        harness.install_agent(id, Duration::from_secs(1));
        harness.boot(id);
        id
    };
    let first = restart(harness);
    harness.run_for(500 * MS);
    // The agent would stop the server before its timer does.
    harness.checker.set_stuck(first, true);
    harness.isolate(first, harness.voters(), true);
    wait_for_failover(harness, first);
    harness.end_faults();

    // Undisturbed, the session survives the change, and gets the new TTL.
    harness.run_for(2 * SECOND);
    harness.checker.keep_sessions(true);
    let second = restart(harness);
    let name = MachineName::new(harness.world.machines[second].host.name()).expect("a name");
    harness.until("the session has the new TTL", 8 * SECOND, |harness| {
        let ttl_ms = |state: &leaseward_state::State| Some(state.session(state.machine(&name)?.session?)?.ttl_ms);
        harness.leader_state().is_some_and(|state| ttl_ms(&state) == Some(1_000))
    });
    harness.checker.keep_sessions(false);
}
