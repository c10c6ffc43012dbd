//! Scenarios in which a replica could come to differ from the others without notice.

use leaseward_raft::rules::Rule;
use leaseward_raft::storage::store::StateStore;
use leaseward_state::Command;
use leaseward_state::record::Record;

use super::aimed::{leader, transfer_leadership};
use super::{Scenario, Setup, contenders};
use crate::clocks::SECOND;
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant;

pub(super) const CORRUPT_ENTRY: Scenario = Scenario {
    name: "corrupt-entry",
    setup: voters_only,
    script: corrupt_entry,
    detects: &[Mutant::Lease(Rule::Checksum)],
};

/// No clients: the log stays short, and no client observes the write that `forked_log` loses.
pub(super) fn voters_only() -> Setup {
    Setup { clients: 0, leases: 0, ..contenders() }
}

pub(super) fn has_session(harness: &Harness, id: usize, name: &str) -> bool {
    harness.replica(id).is_some_and(|replica| {
        replica.published().borrow().state.sessions().any(|(_, session)| session.owner.name() == name)
    })
}

fn write(harness: &mut Harness, name: &str, on: [usize; 2]) {
    harness.submit(OperatorRequest::Write(Command::OpenSession { name: name.into(), ttl_ms: 600_000 }));
    harness.until("the write is applied", 30 * SECOND, |harness| on.iter().all(|id| has_session(harness, *id, name)));
}

fn refuses(harness: &Harness, id: usize, reason: &str) -> bool {
    harness.replica(id).and_then(|replica| replica.status().quarantined).is_some_and(|why| why.contains(reason))
}

fn replace(harness: &mut Harness, id: usize) {
    harness.replace(id, 1);
    harness.run_for(10 * SECOND);
}

/// A bit flips in an entry that the leader has to read back from disk for a follower.
fn corrupt_entry(harness: &mut Harness) {
    harness.crash(2, false);
    write(harness, "HOLDER-AAAA", [0, 1]);
    // A restart empties the cache of entries.
    for id in [0, 1] {
        harness.crash(id, false);
        harness.boot(id);
    }
    let leader = leader(harness);
    harness.corrupt_log(leader, "HOLDER-AAAA");
    harness.boot(2);
    harness.until("the follower has the intact entry", 30 * SECOND, |harness| has_session(harness, 2, "HOLDER-AAAA"));
}

/// A voter with a rolled-back disk and one that missed a write elect a leader. The voter that has the write stops.
pub(super) fn forked_log(harness: &mut Harness) {
    transfer_leadership(harness, 0);
    harness.run_for(SECOND);
    harness.crash(2, false);
    let backup = harness.back_up(1);
    write(harness, "first", [0, 1]);
    harness.isolate(0, 1..=harness.ops(), true);
    harness.crash(1, true);
    harness.roll_back(1, backup);
    harness.boot(1);
    harness.boot(2);
    write(harness, "second", [1, 2]);
    harness.expect_divergence(0);
    harness.end_faults();
    harness.until("the old leader stops", 20 * SECOND, |harness| refuses(harness, 0, "lacks committed entry"));
    replace(harness, 0);
}

/// A voter starts with a wrong state that no checksum reveals, first beside one other voter and then beside both.
pub(super) fn wrong_state(harness: &mut Harness) {
    write(harness, "holder", [0, 1]);
    harness.run_for(2 * SECOND);
    harness.crash(2, false);
    harness.crash(0, false);
    let host = &harness.world.machines[0].host;
    let mut store = host.store();
    let Ok(Some((applied, mut records))) = store.load() else { panic!("the state was not stored") };
    for (_, record) in &mut records {
        if let Record::Session(session) = record {
            session.ttl_ms += 1;
        }
    }
    store.replace(&records, &applied).expect("memory does not fail");
    host.put_disk(host.disk(), store);
    harness.expect_divergence(0);
    harness.boot(0);
    harness.until("both refuse clients", 30 * SECOND, |harness| {
        (0..2).all(|id| refuses(harness, id, "no quorum confirms"))
    });
    harness.boot(2);
    let is_decided = |harness: &mut Harness| {
        refuses(harness, 0, "a quorum of voters") && !refuses(harness, 1, "") && !refuses(harness, 2, "")
    };
    harness.until("only the wrong one stops", 30 * SECOND, is_decided);
    write(harness, "later", [1, 2]);
    harness.crash(0, true);
    harness.isolate(0, [1, 2], true);
    harness.boot(0);
    harness.until("it stays stopped after a restart", 5 * SECOND, is_decided);
    harness.end_faults();
    replace(harness, 0);
}
