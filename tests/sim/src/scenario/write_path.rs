//! Scenarios for a leader that replicates an entry while it syncs it, and that defers the commit index.

use leaseward_state::Command;
use leaseward_state::internal::SafetyRule;

use super::aimed::{lead, leader};
use super::divergence::{has, voters_only};
use super::{Cast, Scenario};
use crate::clocks::{MS, SECOND};
use crate::mutant::Mutant;
use crate::stage::{Errand, Stage};
use crate::voter::Backend;

pub(super) const UNSYNCED_LEADER: Scenario = Scenario {
    name: "unsynced-leader",
    cast: voters_only,
    play: unsynced_leader,
    notices: &[Mutant::Capability(SafetyRule::LeaderSync)],
};

pub(super) const UNSYNCED_SOLE_VOTER: Scenario = Scenario {
    name: "unsynced-sole-voter",
    cast: || Cast { voters: 1, ..voters_only() },
    play: unsynced_sole_voter,
    notices: &[Mutant::Capability(SafetyRule::SoleVoterSync)],
};

pub(super) const STALLED_WRITE: Scenario = Scenario {
    name: "stalled-write",
    cast: voters_only,
    play: stalled_write,
    notices: &[Mutant::Capability(SafetyRule::StalledSilence)],
};

pub(super) const DISTANT_SUCCESSORS: Scenario = Scenario {
    name: "distant-successors",
    cast: || Cast { backend: Backend::Raft, ..voters_only() },
    play: distant_successors,
    notices: &[Mutant::Capability(SafetyRule::StalledPreVote)],
};

pub(super) const BURSTS: Scenario = Scenario {
    name: "bursts",
    cast: voters_only,
    play: bursts,
    notices: &[Mutant::Capability(SafetyRule::CommitNotice)],
};

const WRITE: &str = "write";

fn write() -> Command {
    Command::OpenSession { name: WRITE.into(), ttl_ms: 600_000 }
}

/// Stalls the disk of voter 0, which leads, and sends it one write that is not retried. Returns the index before.
fn write_during_stall(stage: &mut Stage) -> u64 {
    // A cluster's first write takes two entries.
    stage.errand(Errand::Write(Command::OpenSession { name: "first".into(), ttl_ms: 600_000 }));
    stage.run_for(SECOND);
    let before = stage.last_index(0);
    stage.world.machines[0].host.stall_disk(stage.world.now + 60 * SECOND);
    stage.errand(Errand::WriteAt(0, write()));
    stage.run_for(100 * MS);
    stage.crash(stage.ops(), false);
    stage.boot(stage.ops());
    before
}

/// Cuts the power of voter 0. If it had applied the write, the next leader must have it.
fn lose_power(stage: &mut Stage) {
    let was_applied = has(stage, 0, WRITE);
    stage.crash(0, true);
    stage.world.machines[0].host.stall_disk(0);
    stage.boot(0);
    let next = leader(stage);
    if was_applied && !has(stage, next, WRITE) {
        stage.judge.violated(stage.world.now, "a committed write was lost");
    }
}

/// Only one follower's disk has an entry. The other two voters then continue without that follower.
fn unsynced_leader(stage: &mut Stage) {
    lead(stage, 0);
    stage.run_for(SECOND);
    stage.crash(2, false);
    let before = write_during_stall(stage);
    if stage.last_index(1) != before + 1 {
        stage.judge.violated(stage.world.now, "the leader did not replicate during its sync");
    }
    stage.isolate(1, [0, 2], true);
    stage.boot(2);
    lose_power(stage);
}

fn unsynced_sole_voter(stage: &mut Stage) {
    stage.run_for(SECOND);
    write_during_stall(stage);
    lose_power(stage);
}

/// The leader's core stays responsive, because no second entry waits behind the stalled one.
fn stalled_write(stage: &mut Stage) {
    lead(stage, 0);
    stage.run_for(SECOND);
    write_during_stall(stage);
    stage.until("another voter leads", 4 * SECOND, |stage| stage.leader().is_some_and(|id| id != 0));
}

/// The followers reach their stalled leader at once. They reach each other only later, and over a slow link.
fn distant_successors(stage: &mut Stage) {
    lead(stage, 0);
    stage.run_for(SECOND);
    for (from, to) in [(1, 2), (2, 1)] {
        stage.world.net.link(from, to, |link| link.delay = (140 * MS, 141 * MS));
    }
    stage.isolate(1, [2], true);
    let terms = |stage: &Stage| [1, 2].map(|id| stage.replica(id).map(|replica| replica.status().term));
    let before = terms(stage);
    write_during_stall(stage);
    stage.run_for(2 * SECOND);
    if terms(stage) != before {
        stage.judge.violated(stage.world.now, "a node campaigned although no quorum could vote");
    }
    stage.isolate(1, [2], false);
    stage.until("another voter leads", 8 * SECOND, |stage| stage.leader().is_some_and(|id| id != 0));
}

/// The followers apply the last write of a burst without waiting for a heartbeat.
fn bursts(stage: &mut Stage) {
    const WRITES: usize = 200;
    let sessions =
        |stage: &Stage, id| stage.replica(id).map_or(0, |node| node.published().borrow().state.sessions().count());
    for _ in 0..4 {
        stage.run_for(SECOND);
        let leader = leader(stage);
        let all = sessions(stage, leader) + WRITES;
        stage.errand(Errand::Burst(leader, write(), WRITES));
        stage.meets(5 * SECOND, |stage| sessions(stage, leader) == all);
        stage.run_for(15 * MS);
        if stage.voters().any(|id| sessions(stage, id) != all) {
            stage.judge.violated(stage.world.now, "a follower did not learn of a commit");
        }
    }
}
