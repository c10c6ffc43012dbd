//! Scenarios for a leader that cannot serve, a copied machine and a changed TTL.

use std::time::Duration;

use leaseward::MachineName;
use leaseward_state::Command;
use leaseward_state::command::OpenMachine;
use leaseward_state::internal::{MachineCommand, SafetyRule};
use leaseward_state::machine::MachineProfile;
use leaseward_state::session::Incarnation;

use super::aimed::lead;
use super::divergence::voters_only;
use super::fencing::{moves_on, runner};
use super::{Cast, Scenario, machines};
use crate::clocks::{MS, SECOND};
use crate::mutant::Mutant;
use crate::stage::{Errand, Stage};
use crate::voter::Backend;

pub(super) const STUCK_LEADER: Scenario = Scenario {
    name: "stuck-leader",
    cast: voters_only,
    play: stuck_leader,
    notices: &[Mutant::Capability(SafetyRule::StuckSilence)],
};

pub(super) const STUCK_CANDIDATE: Scenario = Scenario {
    name: "stuck-candidate",
    cast: voters_only,
    play: stuck_candidate,
    notices: &[Mutant::Capability(SafetyRule::StuckCampaign)],
};

pub(super) const SLOW_LEADER: Scenario = Scenario {
    name: "slow-leader",
    cast: || Cast { backend: Backend::Raft, ..voters_only() },
    play: slow_leader,
    notices: &[Mutant::Capability(SafetyRule::SlowLeader)],
};

pub(super) const COPIED_MACHINE: Scenario = Scenario {
    name: "copied-machine",
    cast: || Cast { mounts: 1, ..machines() },
    play: copied_machine,
    notices: &[Mutant::Capability(SafetyRule::OtherHost)],
};

pub(super) const SHORTER_TTL: Scenario = Scenario {
    name: "shorter-ttl",
    cast: || Cast { ttl: Duration::from_secs(6), ..machines() },
    play: shorter_ttl,
    notices: &[Mutant::Capability(SafetyRule::TtlWait)],
};

fn write(stage: &mut Stage) {
    stage.errand(Errand::WriteAt(0, Command::OpenSession { name: "write".into(), ttl_ms: 600_000 }));
}

/// The leader's workers block, while its consensus thread and its disk are healthy.
fn stuck_leader(stage: &mut Stage) {
    lead(stage, 0);
    stage.run_for(SECOND);
    stage.world.machines[0].host.stick_workers(true);
    stage.until("another voter leads", 3 * SECOND, |stage| stage.elected().is_some_and(|id| id != 0));
}

/// The follower with the longer log is stuck when the leader dies, so it would win an election.
fn stuck_candidate(stage: &mut Stage) {
    lead(stage, 0);
    stage.run_for(SECOND);
    stage.isolate(2, [0], true);
    write(stage);
    stage.run_for(100 * MS);
    stage.world.machines[1].host.stick_workers(true);
    stage.crash(0, false);
    if stage.happens(3 * SECOND, |stage| stage.elected() == Some(1)) {
        stage.judge.violated(stage.world.now, "a node whose workers are stuck was elected");
    }
}

/// Each sync takes less than a heartbeat interval, so the leader never counts as stalled.
fn slow_leader(stage: &mut Stage) {
    let slow_down = |stage: &Stage, id: usize, ms| stage.world.machines[id].host.slow_disk(Duration::from_millis(ms));
    let leader_after_writes = |stage: &mut Stage| {
        for _ in 0..15 {
            write(stage);
            stage.run_for(300 * MS);
        }
        stage.leader()
    };
    lead(stage, 0);
    stage.run_for(SECOND);

    // Another leader would have to wait for a slow disk too.
    [0, 1].into_iter().for_each(|id| slow_down(stage, id, 70));
    if leader_after_writes(stage) != Some(0) {
        stage.judge.violated(stage.world.now, "the leader gave way although no quorum is faster");
    }

    slow_down(stage, 1, 1);
    if leader_after_writes(stage) == Some(0) {
        stage.judge.violated(stage.world.now, "the leader with the slow disk still leads");
    }
}

/// A copy claims the name of the machine that runs the server. That machine is then cut off with its mount stuck.
fn copied_machine(stage: &mut Stage) {
    let original = runner(stage);
    let machine = MachineName::new(stage.world.machines[original].host.name()).expect("a name");
    let incarnation = Incarnation { boot_id: "copy".into(), instance: 1 << 64 };
    let claim =
        MachineCommand::Identify { machine: machine.clone(), incarnation: incarnation.clone(), host: "h".into() };
    stage.errand(Errand::Write(claim.into()));
    stage.run_for(2 * SECOND);

    stage.judge.stick(original, true);
    stage.isolate(original, stage.voters(), true);
    let profile = MachineProfile { capacity: Some(0), ..MachineProfile::default() };
    let open = OpenMachine { machine, incarnation, profile, swept: true, ttl_ms: 1_000 };
    for _ in 0..40 {
        stage.errand(Errand::Write(Command::OpenMachine(open.clone())));
        stage.run_for(50 * MS);
    }
    moves_on(stage, original);
}

/// An agent restarts with a shorter TTL. One machine is then cut off while its server has the old, long deadline.
fn shorter_ttl(stage: &mut Stage) {
    let restart = |stage: &mut Stage| {
        let id = runner(stage);
        stage.crash(id, false);
        stage.install_agent(id, Duration::from_secs(1));
        stage.boot(id);
        id
    };
    let first = restart(stage);
    stage.run_for(500 * MS);
    stage.isolate(first, stage.voters(), true);
    moves_on(stage, first);
    stage.end_faults();

    // Undisturbed, the session survives the change, and gets the new TTL.
    stage.run_for(2 * SECOND);
    stage.judge.keep_sessions(true);
    let second = restart(stage);
    let name = MachineName::new(stage.world.machines[second].host.name()).expect("a name");
    stage.until("the session has the new TTL", 8 * SECOND, |stage| {
        let ttl_ms = |state: &leaseward_state::State| Some(state.session(state.machine(&name)?.session?)?.ttl_ms);
        stage.leader_state().is_some_and(|state| ttl_ms(&state) == Some(1_000))
    });
    stage.judge.keep_sessions(false);
}
