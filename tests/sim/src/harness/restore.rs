//! Backs up the cluster to a file, and restores it after the loss of every voter's disk, with the production code.
//!
//! Agents and clients keep running, and the checker keeps its records. So every invariant also holds across a restore.
//! Simulated config versions have no content, and a backup omits them: a scenario with members must publish none.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leaseward_core::internal::backup::{back_up, recover_in_place, rehearse, restore};
use leaseward_raft::net::wire::RpcRequest;
use leaseward_raft::runtime::simulation::SimDisk;
use leaseward_raft::storage::store::MemoryStore;
use leaseward_state::lease::LeaseCommand;

use super::{Harness, OperatorRequest};
use crate::checker::Checker;
use crate::clocks::SECOND;
use crate::host::Program;
use crate::voter;
use crate::world::address;

const BACKUP: &str = "cluster.lwb";

impl Harness {
    /// Sets `max_ttl` to the setup's TTL. With the default, a restored cluster grants no lease for a day.
    pub(crate) fn limit_ttl(&mut self) {
        let ttl_ms = self.setup.ttl.as_millis() as u64;
        self.submit(OperatorRequest::Write(LeaseCommand::SetMaxTtl { ttl_ms }.into()));
        self.until("max_ttl is set", 10 * SECOND, |harness| {
            harness.leader_state().is_some_and(|state| state.max_ttl_ms() == ttl_ms)
        });
    }

    /// Replaces the backup with one of the leader's state, if there is a leader.
    pub(crate) fn back_up_cluster(&self) {
        let Some(replica) = self.leader().and_then(|id| self.replica(id)) else { return };
        let state = Arc::clone(&replica.published().borrow().state);
        self.world.log(&format!("backup of revision {}", state.revision()));
        if let Err(error) = back_up(replica.cluster(), &state, Path::new("."), Path::new(BACKUP)) {
            self.checker.violated(self.world.now, &format!("the backup failed: {error}"));
        }
    }

    /// Erases every voter, restores the backup on the first one, and has the others join it.
    pub(crate) fn restore_cluster(&mut self) {
        self.voters().for_each(|id| self.erase(id));
        self.restore_first_voter();
        self.replace_voters(1..self.setup.voters);
    }

    /// As [`Harness::restore_cluster`], from a file on a voter's disk.
    pub(crate) fn restore_from(&mut self, file: &Path) {
        std::fs::copy(file, BACKUP).expect("the file exists");
        self.restore_cluster();
    }

    /// Restores the backup on the first voter, as a recovery does, and starts it alone.
    pub(crate) fn restore_first_voter(&mut self) {
        // The restored cluster reuses node IDs, so a queued demotion would apply to one of its voters.
        let is_kept = |request: &OperatorRequest| !matches!(request, OperatorRequest::Rpc(RpcRequest::Members(_)));
        self.requests.lock().expect("no holder of this lock panics").retain(is_kept);
        self.restore_on(0, false);
        self.install_voter(0, None, false);
        self.boot(0);
    }

    /// Stops a voter, tries to recover the cluster from it, and starts it again. The recovery must be refused.
    pub(crate) fn recover_by_mistake(&mut self, id: usize) {
        let checker = self.checker.clone();
        let program: Program = Arc::new(move |host| {
            let checker = checker.clone();
            Box::pin(async move {
                match recover_in_place(host.data().to_owned(), Duration::ZERO, None, drop).await {
                    Err(error) if error.code() == leaseward_state::Code::AlreadyExists => {
                        checker.count("refused recoveries");
                    }
                    other => {
                        checker.violated(host.now(), &format!("a recovery beside a majority: {:?}", other.map(drop)));
                    }
                }
            })
        });
        self.crash(id, false);
        self.world.install(id, program);
        self.boot(id);
        self.until_counted(&["refused recoveries"]);
        self.crash(id, false);
        self.install_voter(id, None, false);
        self.boot(id);
        self.until("the voter returns", 20 * SECOND, |harness| harness.all_voters_vote());
    }

    /// Recovers the cluster from a voter that is down, and leaves that voter ready to boot.
    pub(crate) fn recover_on(&mut self, id: usize) {
        let checker = self.checker.clone();
        let program: Program = Arc::new(move |host| {
            let checker = checker.clone();
            Box::pin(async move {
                match recover_in_place(host.data().to_owned(), Duration::ZERO, None, drop).await {
                    Ok(_) => checker.restored(),
                    Err(error) => checker.violated(host.now(), &format!("the recovery failed: {error}")),
                }
            })
        });
        self.world.install(id, program);
        self.boot(id);
        self.until_counted(&["restores"]);
        self.crash(id, true);
        // The simulated log is not among the files that the recovery has set aside.
        self.world.machines[id].host.put_disk(SimDisk::default(), MemoryStore::default());
        self.install_voter(id, None, false);
    }

    /// Replaces a voter with a rehearsal of the backup. The checker does not take it for a node of the cluster.
    pub(crate) fn rehearse_on(&mut self, id: usize) {
        self.restore_on(id, true);
        let (backend, (replicas, levels)) = (self.setup.backend.clone(), Default::default());
        self.world.install(id, voter::program(None, false, replicas, levels, None, Arc::new(|_, _| ()), backend));
        self.boot(id);
    }

    /// Erases these voters, and has them join again.
    pub(crate) fn replace_voters(&mut self, ids: impl IntoIterator<Item = usize>) {
        let ids = Vec::from_iter(ids);
        let join_address = self.voters().find(|id| !ids.contains(id)).map(address);
        let nodes = self.leader().and_then(|id| self.replica(id)).map(|it| it.status().membership.nodes.len());
        for id in ids {
            self.erase(id);
            self.install_voter(id, join_address, nodes == Some(self.setup.voters));
            self.boot(id);
        }
        self.until("all voters join the cluster", 60 * SECOND, |harness| harness.all_voters_vote());
    }

    fn erase(&mut self, id: usize) {
        self.crash(id, false);
        let host = &self.world.machines[id].host;
        std::fs::remove_dir_all(host.data()).ok();
        host.put_disk(SimDisk::default(), MemoryStore::default());
    }

    fn restore_on(&mut self, id: usize, is_rehearsal: bool) {
        self.erase(id);
        self.world.install(id, restorer(self.checker.clone(), is_rehearsal));
        self.boot(id);
        self.until_counted(&[if is_rehearsal { "rehearsals" } else { "restores" }]);
        // The directory must be durable by now.
        self.crash(id, true);
    }
}

fn restorer(checker: Checker, is_rehearsal: bool) -> Program {
    Arc::new(move |host| {
        let checker = checker.clone();
        Box::pin(async move {
            let (file, dir) = (BACKUP.into(), host.data().to_owned());
            let done = match is_rehearsal {
                true => rehearse(file, dir).await.map(|_| checker.count("rehearsals")),
                false => restore(file, dir, Duration::ZERO, None).await.map(|_| checker.restored()),
            };
            if let Err(error) = done {
                checker.violated(host.now(), &format!("the restore failed: {error}"));
            }
        })
    })
}
