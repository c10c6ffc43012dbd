//! Scenarios in which a replica could come to differ from the others without notice.

use leaseward_raft::rules::Rule;
use leaseward_raft::storage::store::StateStore;
use leaseward_state::Command;
use leaseward_state::record::Record;

use super::aimed::{lead, leader};
use super::{Cast, Scenario, rivals};
use crate::clocks::SECOND;
use crate::mutant::Mutant;
use crate::stage::{Errand, Stage};

pub(super) const CORRUPT_ENTRY: Scenario = Scenario {
    name: "corrupt-entry",
    cast: voters_only,
    play: corrupt_entry,
    notices: &[Mutant::Lease(Rule::Checksum)],
};

/// No clients: the log stays short, and no client observes the write that `forked_log` loses.
pub(super) fn voters_only() -> Cast {
    Cast { clients: 0, leases: 0, ..rivals() }
}

pub(super) fn has(stage: &Stage, id: usize, name: &str) -> bool {
    stage.replica(id).is_some_and(|replica| {
        replica.published().borrow().state.sessions().any(|(_, session)| session.owner.name() == name)
    })
}

fn write(stage: &mut Stage, name: &str, on: [usize; 2]) {
    stage.errand(Errand::Write(Command::OpenSession { name: name.into(), ttl_ms: 600_000 }));
    stage.until("the write is applied", 30 * SECOND, |stage| on.iter().all(|id| has(stage, *id, name)));
}

fn refuses(stage: &Stage, id: usize, reason: &str) -> bool {
    stage.replica(id).and_then(|replica| replica.status().quarantined).is_some_and(|why| why.contains(reason))
}

fn replace(stage: &mut Stage, id: usize) {
    stage.replace(id, 1);
    stage.run_for(10 * SECOND);
}

/// A bit flips in an entry that the leader has to read back from disk for a follower.
fn corrupt_entry(stage: &mut Stage) {
    stage.crash(2, false);
    write(stage, "HOLDER-AAAA", [0, 1]);
    // A restart empties the cache of entries.
    for id in [0, 1] {
        stage.crash(id, false);
        stage.boot(id);
    }
    let leader = leader(stage);
    stage.corrupt_log(leader, "HOLDER-AAAA");
    stage.boot(2);
    stage.until("the follower has the intact entry", 30 * SECOND, |stage| has(stage, 2, "HOLDER-AAAA"));
}

/// A voter with a rolled-back disk and one that missed a write elect a leader. The voter that has the write stops.
pub(super) fn forked_log(stage: &mut Stage) {
    lead(stage, 0);
    stage.run_for(SECOND);
    stage.crash(2, false);
    let backup = stage.back_up(1);
    write(stage, "first", [0, 1]);
    stage.isolate(0, 1..=stage.ops(), true);
    stage.crash(1, true);
    stage.roll_back(1, backup);
    stage.boot(1);
    stage.boot(2);
    write(stage, "second", [1, 2]);
    stage.expect_divergence(0);
    stage.end_faults();
    stage.until("the old leader stops", 20 * SECOND, |stage| refuses(stage, 0, "lacks committed entry"));
    replace(stage, 0);
}

/// A voter starts with a wrong state that no checksum reveals, first beside one other voter and then beside both.
pub(super) fn wrong_state(stage: &mut Stage) {
    write(stage, "holder", [0, 1]);
    stage.run_for(2 * SECOND);
    stage.crash(2, false);
    stage.crash(0, false);
    let host = &stage.world.machines[0].host;
    let mut store = host.store();
    let Ok(Some((applied, mut records))) = store.load() else { panic!("the state was not stored") };
    for (_, record) in &mut records {
        if let Record::Session(session) = record {
            session.ttl_ms += 1;
        }
    }
    store.replace(&records, &applied).expect("memory does not fail");
    host.put_disk(host.disk(), store);
    stage.expect_divergence(0);
    stage.boot(0);
    stage.until("both refuse clients", 30 * SECOND, |stage| (0..2).all(|id| refuses(stage, id, "no quorum confirms")));
    stage.boot(2);
    let is_decided =
        |stage: &mut Stage| refuses(stage, 0, "a quorum of voters") && !refuses(stage, 1, "") && !refuses(stage, 2, "");
    stage.until("only the wrong one stops", 30 * SECOND, is_decided);
    write(stage, "later", [1, 2]);
    stage.crash(0, true);
    stage.isolate(0, [1, 2], true);
    stage.boot(0);
    stage.until("it stays stopped after a restart", 5 * SECOND, is_decided);
    stage.end_faults();
    replace(stage, 0);
}
