//! Backs up the cluster to a file, and restores it after the loss of every voter's disk, with the production code.
//!
//! Agents and clients keep running, and the judge keeps its records. So every invariant also holds across a restore.
//! Simulated config versions have no content, and a backup omits them: a scenario with members must publish none.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leaseward_core::internal::back_up;
use leaseward_core::voter::backup::restore;
use leaseward_raft::net::wire::RpcRequest;
use leaseward_raft::runtime::simulation::SimDisk;
use leaseward_raft::storage::store::MemoryStore;
use leaseward_state::internal::LeaseCommand;

use super::{Errand, Stage};
use crate::clocks::SECOND;
use crate::host::Program;
use crate::judge::Judge;
use crate::world::address;

const BACKUP: &str = "cluster.lwb";

impl Stage {
    /// Sets `max_ttl` to the cast's TTL. With the default, a restored cluster grants no lease for a day.
    pub(crate) fn limit_ttl(&mut self) {
        let ttl_ms = self.cast.ttl.as_millis() as u64;
        self.errand(Errand::Write(LeaseCommand::SetMaxTtl { ttl_ms }.into()));
        self.until("max_ttl is set", 10 * SECOND, |stage| {
            stage.leader_state().is_some_and(|state| state.max_ttl_ms() == ttl_ms)
        });
    }

    /// Replaces the backup with one of the leader's state, if there is a leader.
    pub(crate) fn back_up_cluster(&self) {
        let Some(replica) = self.leader().and_then(|id| self.replica(id)) else { return };
        let state = Arc::clone(&replica.published().borrow().state);
        self.world.say(&format!("backup of revision {}", state.revision()));
        if let Err(error) = back_up(replica.cluster(), &state, Path::new("."), Path::new(BACKUP)) {
            self.judge.violated(self.world.now, &format!("the backup failed: {error}"));
        }
    }

    /// Erases every voter, restores the backup on the first one, and has the others join it.
    pub(crate) fn restore_cluster(&mut self) {
        // The restored cluster reuses node IDs, so a queued demotion would apply to one of its voters.
        let is_kept = |errand: &Errand| !matches!(errand, Errand::Ask(RpcRequest::Members(_)));
        self.errands.lock().expect("no holder of this lock panics").retain(is_kept);
        for id in self.voters() {
            self.crash(id, false);
            let host = &self.world.machines[id].host;
            std::fs::remove_dir_all(host.data()).ok();
            host.put_disk(SimDisk::default(), MemoryStore::default());
        }
        self.world.install(0, restorer(self.judge.clone()));
        self.boot(0);
        self.until_counted(&["restores"]);
        // The directory must be durable by now.
        self.crash(0, true);
        for id in self.voters() {
            self.install_voter(id, (id > 0).then(|| address(0)), false);
            self.boot(id);
        }
        self.until("all voters join the restored cluster", 60 * SECOND, |stage| stage.is_whole());
    }
}

fn restorer(judge: Judge) -> Program {
    Arc::new(move |host| {
        let judge = judge.clone();
        Box::pin(async move {
            match restore(BACKUP.into(), host.data().to_owned(), Duration::ZERO, None).await {
                Ok(_) => judge.restored(),
                Err(error) => judge.violated(host.now(), &format!("the restore failed: {error}")),
            }
        })
    })
}
