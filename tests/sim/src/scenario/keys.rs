//! Scenarios for the key-value store.

use leaseward_raft::postgres::internal::DatabaseModel;
use leaseward_state::internal::SafetyRule::{
    KeyCompacted, KeyCompare, KeyLeaseEnd, KeyOutage, KeyRestoreLeases, KeyRestoreRevision,
};
use leaseward_state::internal::kv::{KvCommand, KvStore};

use super::{Scenario, chaos, rivals};
use crate::clocks::{At, MS, SECOND};
use crate::mutant::Mutant::Capability;
use crate::stage::{Cast, Errand, Stage};
use crate::voter::Backend;
use crate::workload::Workload;
use crate::workload::keys::put;

pub(super) const RAFT: Scenario = Scenario {
    name: "keys",
    cast,
    play,
    notices: &[Capability(KeyCompare), Capability(KeyLeaseEnd), Capability(KeyCompacted)],
};

pub(super) const DATABASE: Scenario = Scenario {
    name: "keys-database",
    cast: || Cast { backend: Backend::Database(DatabaseModel::default()), ..cast() },
    play,
    notices: &[],
};

pub(super) const CHAOS: Scenario = Scenario { name: "keys-chaos", cast, play: chaos, notices: &[] };

pub(super) const RESTORE: Scenario = Scenario {
    name: "restore-keys",
    cast: || Cast { voters: 1, workloads: &[], ..cast() },
    play: restore,
    notices: &[Capability(KeyRestoreLeases), Capability(KeyRestoreRevision)],
};

pub(super) const OUTAGE: Scenario = Scenario {
    name: "keys-outage",
    cast: || Cast { workloads: &[], ..cast() },
    play: outage,
    notices: &[Capability(KeyOutage)],
};

/// The time limit of each step of a script.
const WITHIN: At = 30 * SECOND;

fn cast() -> Cast {
    Cast { clients: 1, leases: 0, workloads: &[Workload::Keys], ..rivals() }
}

fn write(stage: &mut Stage, command: KvCommand) {
    stage.errand(Errand::Write(command.into()));
}

fn until_store(stage: &mut Stage, what: &str, holds: impl Fn(&KvStore) -> bool) {
    stage.until(what, WITHIN, |stage| stage.leader_state().is_some_and(|state| holds(state.kv())));
}

/// The leader is cut off from all but its clients. The next one is down while the history of its watcher is compacted.
fn play(stage: &mut Stage) {
    stage.run_for(1_500 * MS);
    stage.check_keys();
    for crashes in [false, true] {
        let old = stage.leader().unwrap_or_default();
        let revision = stage.judge.key_cursor(old) + 10;
        if crashes {
            stage.crash(old, true);
        } else {
            stage.isolate(old, 0..=stage.ops(), true);
        }
        until_store(stage, "the next leader writes keys", |store| store.revision() > revision);
        if crashes {
            write(stage, KvCommand::Compact { revision });
            until_store(stage, "the history is compacted", |store| store.compacted() >= revision);
        }
        stage.end_faults();
        stage.check_keys();
    }
}

/// The holder of a lock and a watcher outlive the cluster. The watcher has seen revisions that the backup lacks.
fn restore(stage: &mut Stage) {
    let (id, ttl, seen) = (7, 10, 12);
    write(stage, KvCommand::Grant { id, ttl });
    write(stage, KvCommand::Txn(put("lock", "", id).into()));
    until_store(stage, "the lock is taken", |store| store.get(b"lock").is_some());
    stage.back_up_cluster();
    (0..seen).for_each(|_| write(stage, KvCommand::Txn(put("lost", "", 0).into())));
    until_store(stage, "later writes commit", |store| store.revision() > seen);
    // The holder may have renewed at this moment.
    let valid_until = stage.world.now + ttl as At * SECOND;
    stage.restore_cluster();
    if stage.leader_state().is_some_and(|state| state.kv().revision() <= seen || state.kv().history(seen).is_ok()) {
        stage.judge.violated(stage.world.now, "a watcher can resume across a restore");
    }
    until_store(stage, "the lock expires", |store| store.get(b"lock").is_none());
    if stage.world.now < valid_until {
        stage.judge.violated(stage.world.now, "a restore freed a lock whose holder may still use it");
    }
}

/// The leader loses its followers for twice a lease's TTL. The lease has the rest of its time afterwards, and then
/// ends.
fn outage(stage: &mut Stage) {
    write(stage, KvCommand::Grant { id: 7, ttl: 4 });
    write(stage, KvCommand::Txn(put("lock", "", 7).into()));
    until_store(stage, "the lock is taken", |store| store.get(b"lock").is_some());
    let leader = stage.leader();
    let (followers, power) = (stage.voters().filter(|id| Some(*id) != leader), stage.world.draw(0, 1) == 0);
    followers.clone().for_each(|id| stage.crash(id, power));
    stage.run_for(8 * SECOND);

    let returned = stage.world.now;
    followers.for_each(|id| stage.boot(id));
    until_store(stage, "the lock expires", |store| store.get(b"lock").is_none());
    if stage.world.now < returned + 3 * SECOND {
        stage.judge.violated(stage.world.now, "the loss of the quorum ended a key lease");
    }
}
