//! Scenarios for a leader that replicates an entry while it syncs it.

use leaseward_state::Command;
use leaseward_state::rules::SafetyRule;

use super::aimed::{leader, transfer_leadership};
use super::divergence::{has_session, voters_only};
use super::{Scenario, Setup};
use crate::clocks::{MS, SECOND};
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant;
use crate::voter::Backend;

pub(super) const UNSYNCED_LEADER: Scenario =
    Scenario { name: "unsynced-leader", setup: voters_only, script: unsynced_leader, detects: &[] };

pub(super) const UNSYNCED_COMMIT: Scenario = Scenario {
    name: "unsynced-commit",
    setup: voters_only,
    script: unsynced_commit,
    detects: &[Mutant::Capability(SafetyRule::LeaderSync)],
};

pub(super) const UNSYNCED_FOLLOWER: Scenario = Scenario {
    name: "unsynced-follower",
    setup: voters_only,
    script: unsynced_follower,
    detects: &[Mutant::Capability(SafetyRule::LeaderSync)],
};

pub(super) const UNSYNCED_SOLE_VOTER: Scenario = Scenario {
    name: "unsynced-sole-voter",
    setup: || Setup { voters: 1, ..voters_only() },
    script: unsynced_sole_voter,
    detects: &[],
};

pub(super) const STALLED_WRITE: Scenario = Scenario {
    name: "stalled-write",
    setup: voters_only,
    script: stalled_write,
    detects: &[Mutant::Capability(SafetyRule::StalledSilence)],
};

pub(super) const DISTANT_SUCCESSORS: Scenario = Scenario {
    name: "distant-successors",
    setup: || Setup { backend: Backend::Raft, ..voters_only() },
    script: distant_successors,
    detects: &[Mutant::Capability(SafetyRule::StalledPreVote)],
};

pub(super) const BURSTS: Scenario = Scenario { name: "bursts", setup: voters_only, script: bursts, detects: &[] };

const WRITE: &str = "write";

fn write() -> Command {
    Command::OpenSession { name: WRITE.into(), ttl_ms: 600_000 }
}

/// Stalls the disk of voter 0, and sends it one write that is not retried. Returns the index before.
fn write_during_stall(harness: &mut Harness) -> u64 {
    // A cluster's first write takes two entries.
    harness.submit(OperatorRequest::Write(Command::OpenSession { name: "first".into(), ttl_ms: 600_000 }));
    harness.run_for(SECOND);
    let before = harness.last_index(0);
    harness.world.machines[0].host.stall_disk(harness.world.now + 60 * SECOND);
    harness.submit(OperatorRequest::WriteAt(0, write()));
    harness.run_for(100 * MS);
    harness.crash(harness.ops(), false);
    harness.boot(harness.ops());
    before
}

/// Cuts the power of voter 0. If it had applied the write, the next leader must have it.
fn lose_power(harness: &mut Harness) {
    let was_applied = has_session(harness, 0, WRITE);
    harness.crash(0, true);
    harness.world.machines[0].host.stall_disk(0);
    harness.boot(0);
    let next = leader(harness);
    if was_applied && !has_session(harness, next, WRITE) {
        harness.checker.violated(harness.world.now, "a committed write was lost");
    }
}

/// Only one follower's disk has an entry. The other two voters then continue without that follower.
fn unsynced_leader(harness: &mut Harness) {
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);
    harness.crash(2, false);
    let before = write_during_stall(harness);
    if harness.last_index(1) != before + 1 {
        harness.checker.violated(harness.world.now, "the leader did not replicate during its sync");
    }
    harness.isolate(1, [0, 2], true);
    harness.boot(2);
    lose_power(harness);
}

/// Both followers have an entry that the leader's disk lacks. The leader's power loss must not look like a rollback.
fn unsynced_commit(harness: &mut Harness) {
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);
    write_during_stall(harness);
    lose_power(harness);
    harness.until("the former leader is in service", 5 * SECOND, |harness| has_session(harness, 0, WRITE));
}

/// An entry commits without a follower whose disk has stalled. That follower must not apply it.
fn unsynced_follower(harness: &mut Harness) {
    transfer_leadership(harness, 1);
    harness.run_for(SECOND);
    write_during_stall(harness);
    harness.until("the write commits", SECOND, |harness| has_session(harness, 1, WRITE));
    harness.run_for(300 * MS);
    if has_session(harness, 0, WRITE) {
        harness.checker.violated(harness.world.now, "a node applied an entry that its disk lacks");
    }
}

fn unsynced_sole_voter(harness: &mut Harness) {
    harness.run_for(SECOND);
    write_during_stall(harness);
    lose_power(harness);
}

/// The leader's core stays responsive, because no second entry waits behind the stalled one.
fn stalled_write(harness: &mut Harness) {
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);
    write_during_stall(harness);
    harness.until("another voter leads", 4 * SECOND, |harness| harness.leader().is_some_and(|id| id != 0));
}

/// The followers reach their stalled leader at once. They reach each other only later, and over a slow link.
fn distant_successors(harness: &mut Harness) {
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);
    for (from, to) in [(1, 2), (2, 1)] {
        harness.world.net.link(from, to, |link| link.delay = (140 * MS, 141 * MS));
    }
    harness.isolate(1, [2], true);
    let terms = |harness: &Harness| [1, 2].map(|id| harness.replica(id).map(|replica| replica.status().term));
    let before = terms(harness);
    write_during_stall(harness);
    harness.run_for(2 * SECOND);
    if terms(harness) != before {
        harness.checker.violated(harness.world.now, "a node campaigned although no quorum could vote");
    }
    harness.isolate(1, [2], false);
    harness.until("another voter leads", 8 * SECOND, |harness| harness.leader().is_some_and(|id| id != 0));
}

/// The followers apply the last write of a burst without waiting for a heartbeat.
fn bursts(harness: &mut Harness) {
    const WRITES: usize = 200;
    let sessions = |harness: &Harness, id| {
        harness.replica(id).map_or(0, |node| node.published().borrow().state.sessions().count())
    };
    for _ in 0..4 {
        harness.run_for(SECOND);
        let leader = leader(harness);
        let all = sessions(harness, leader) + WRITES;
        harness.submit(OperatorRequest::Burst(leader, write(), WRITES));
        harness.step_until(5 * SECOND, |harness| sessions(harness, leader) == all);
        harness.run_for(15 * MS);
        if harness.voters().any(|id| sessions(harness, id) != all) {
            harness.checker.violated(harness.world.now, "a follower did not learn of a commit");
        }
    }
}
