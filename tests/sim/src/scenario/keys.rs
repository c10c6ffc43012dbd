//! Scenarios for the key-value store.

use leaseward_raft::postgres::DatabaseModel;
use leaseward_state::kv::{KvCommand, KvStore};
use leaseward_state::rules::SafetyRule::{
    KeyCompacted, KeyCompare, KeyLeaseEnd, KeyOutage, KeyRestoreLeases, KeyRestoreRevision,
};

use super::{Scenario, chaos, contenders};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest, Setup};
use crate::mutant::Mutant::Capability;
use crate::voter::Backend;
use crate::workload::Workload;
use crate::workload::keys::put;

pub(super) const RAFT: Scenario = Scenario {
    name: "keys",
    setup,
    script,
    detects: &[Capability(KeyCompare), Capability(KeyLeaseEnd), Capability(KeyCompacted)],
};

pub(super) const DATABASE: Scenario = Scenario {
    name: "keys-database",
    setup: || Setup { backend: Backend::Database(DatabaseModel::default()), ..setup() },
    script,
    detects: &[],
};

pub(super) const CHAOS: Scenario = Scenario { name: "keys-chaos", setup, script: chaos, detects: &[] };

pub(super) const RESTORE: Scenario = Scenario {
    name: "restore-keys",
    setup: || Setup { voters: 1, workloads: &[], ..setup() },
    script: restore,
    detects: &[Capability(KeyRestoreLeases), Capability(KeyRestoreRevision)],
};

pub(super) const OUTAGE: Scenario = Scenario {
    name: "keys-outage",
    setup: || Setup { workloads: &[], ..setup() },
    script: outage,
    detects: &[Capability(KeyOutage)],
};

/// The time limit of each step of a script.
const STEP_TIMEOUT: WorldTime = 30 * SECOND;

fn setup() -> Setup {
    Setup { clients: 1, leases: 0, workloads: &[Workload::Keys], ..contenders() }
}

fn write(harness: &mut Harness, command: KvCommand) {
    harness.submit(OperatorRequest::Write(command.into()));
}

fn until_store(harness: &mut Harness, description: &str, condition: impl Fn(&KvStore) -> bool) {
    harness
        .until(description, STEP_TIMEOUT, |harness| harness.leader_state().is_some_and(|state| condition(state.kv())));
}

/// The leader is cut off from all but its clients. The next one is down while the history of its watcher is compacted.
fn script(harness: &mut Harness) {
    harness.run_for(1_500 * MS);
    harness.check_keys();
    for crashes in [false, true] {
        let old = harness.leader().unwrap_or_default();
        let revision = harness.checker.key_cursor(old) + 10;
        if crashes {
            harness.crash(old, true);
        } else {
            harness.isolate(old, 0..=harness.ops(), true);
        }
        until_store(harness, "the next leader writes keys", |store| store.revision() > revision);
        if crashes {
            write(harness, KvCommand::Compact { revision });
            until_store(harness, "the history is compacted", |store| store.compacted() >= revision);
        }
        harness.end_faults();
        harness.check_keys();
    }
}

/// The holder of a lock and a watcher outlive the cluster. The watcher has seen revisions that the backup lacks.
fn restore(harness: &mut Harness) {
    let (id, ttl, seen) = (7, 10, 12);
    write(harness, KvCommand::Grant { id, ttl });
    write(harness, KvCommand::Txn(put("lock", "", id).into()));
    until_store(harness, "the lock is taken", |store| store.get(b"lock").is_some());
    harness.back_up_cluster();
    (0..seen).for_each(|_| write(harness, KvCommand::Txn(put("lost", "", 0).into())));
    until_store(harness, "later writes commit", |store| store.revision() > seen);
    // The holder may have renewed at this moment.
    let valid_until = harness.world.now + ttl as WorldTime * SECOND;
    harness.restore_cluster();
    if harness.leader_state().is_some_and(|state| state.kv().revision() <= seen || state.kv().history(seen).is_ok()) {
        harness.checker.violated(harness.world.now, "a watcher can resume across a restore");
    }
    until_store(harness, "the lock expires", |store| store.get(b"lock").is_none());
    if harness.world.now < valid_until {
        harness.checker.violated(harness.world.now, "a restore freed a lock whose holder may still use it");
    }
}

/// The leader loses its followers for twice a lease's TTL. The lease has the rest of its time afterwards, and then
/// ends.
fn outage(harness: &mut Harness) {
    // The leader notices at once that a process is back, and stays. After a power loss, an election may come first.
    lose_quorum(harness, 7, false);
    lose_quorum(harness, 8, true);
}

fn lose_quorum(harness: &mut Harness, lease: i64, loses_power: bool) {
    write(harness, KvCommand::Grant { id: lease, ttl: 4 });
    write(harness, KvCommand::Txn(put("lock", "", lease).into()));
    until_store(harness, "the lock is taken", |store| store.get(b"lock").is_some());
    let leader = harness.leader();
    let followers = harness.voters().filter(|id| Some(*id) != leader);
    followers.clone().for_each(|id| harness.crash(id, loses_power));
    harness.run_for(8 * SECOND);

    let returned = harness.world.now;
    followers.for_each(|id| harness.boot(id));
    until_store(harness, "the lock expires", |store| store.get(b"lock").is_none());
    if harness.world.now < returned + 3 * SECOND {
        harness.checker.violated(harness.world.now, "the loss of the quorum ended a key lease");
    }
}
