//! Starts the log of either backend.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use leaseward_state::Term;
use openraft::error::{InitializeError, RaftError};
use openraft::{Config, SnapshotPolicy};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::confirm::{Confirmer, Rounds};
use crate::consensus::disk_speed::DiskSpeed;
use crate::consensus::election::{
    Elections, {self},
};
use crate::consensus::leader_contact::Ballots;
use crate::consensus::leader_probe::LeaderProbe;
use crate::consensus::leader_ready;
use crate::consensus::network::Network;
use crate::consensus::network::commit_notice::Readers;
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::workers::Workers;
use crate::database::{DatabaseLog, Node};
use crate::limits::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, DISK_WAIT_MIN, FRAME_BYTES_MAX};
use crate::net::Executors;
use crate::replica::health::Health;
use crate::replica::housekeeping;
use crate::replica::local::LocalNode;
use crate::replica::log::{Log, RaftLog};
use crate::replica::open::OpenedStores;
use crate::replica::view::NodeView;
use crate::storage::snapshot::Snapshots;
use crate::types::Raft;

pub(super) struct LogStarter<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) view: &'a NodeView,
    pub(super) health: &'a Health,
    pub(super) snapshots: &'a Snapshots,
    pub(super) outgoing: &'a Outgoing,
    pub(super) ballots: &'a Ballots,
    pub(super) bootstrap: bool,
}

impl LogStarter<'_> {
    /// Starts the log, which announces in `leadership` when this node leads. With a database, the ballots stay empty,
    /// so a new leader gives every session a full TTL (rule R4).
    pub(super) async fn start(
        &self,
        opened: OpenedStores,
        leadership: watch::Sender<Option<Term>>,
    ) -> Result<(Log, Confirmer), String> {
        let Some(database) = self.node.database().cloned() else {
            return self.start_raft(opened, leadership).await;
        };
        let node = Node {
            database,
            settings: self.node.settings().clone(),
            identity: self.node.identity().clone(),
            links: self.node.links().clone(),
            leader_contact: Arc::clone(self.view.leader_contact()),
            fresh: Arc::clone(self.view.freshness()),
            snapshots: self.snapshots.clone(),
            sync_times: Arc::clone(&self.view.log_store().writer().sync_times),
            published: self.view.published(),
            leadership,
        };
        let log = Arc::new(DatabaseLog::new(node, opened.machine));
        let (confirmer, waiters) = Confirmer::queue();
        let (run, fatal) = (AssertUnwindSafe(Arc::clone(&log).run(waiters)), Arc::clone(&self.node.settings().fatal));
        self.health.spawn_until_halted(async move {
            run.catch_unwind().await.unwrap_or_else(|_| fatal("the database log panicked"));
        });
        Ok((Log::Database(log), confirmer))
    }

    async fn start_raft(
        &self,
        opened: OpenedStores,
        leadership: watch::Sender<Option<Term>>,
    ) -> Result<(Log, Confirmer), String> {
        let OpenedStores { log, machine, membership, .. } = opened;
        if election::has_other_voters(self.node.id(), &membership) && log.resign(self.node.id()) {
            self.view.leader_contact().lost_leader();
        }

        let heartbeat = self.node.settings().timing.heartbeat.as_millis() as u64;
        let config = Config {
            cluster_name: "leaseward".into(),
            heartbeat_interval: heartbeat,
            election_timeout_min: heartbeat + 1,
            election_timeout_max: heartbeat + 2,
            enable_elect: false,
            snapshot_policy: SnapshotPolicy::Never,
            // Only housekeeping.rs purges the log.
            max_in_snapshot_log_to_keep: u64::MAX,
            install_snapshot_timeout: 60_000,
            max_payload_entries: APPEND_ENTRIES_MAX,
            ..Config::default()
        };
        const { assert!(APPEND_BYTES_MAX < FRAME_BYTES_MAX, "an append fits a frame") };
        let config = match config.validate() {
            // With its election timer off, openraft uses these only to refuse votes after an append, and pre-vote makes
            // that unnecessary. Validation assumes that the timer is on, and would require more than a heartbeat.
            Ok(config) => Arc::new(Config { election_timeout_min: 1, election_timeout_max: 2, ..config }),
            Err(error) => return Err(format!("invalid openraft configuration: {error}")),
        };

        let (metrics, readers) = (log.sync().core_metrics(), Readers::default());
        let Executors { consensus, general } = self.node.executors();
        let (workers, disk_speed) = (Workers::new(general.clone()), DiskSpeed::default());
        let network = Network {
            links: self.node.links().clone(),
            ballots: self.ballots.clone(),
            outgoing: self.outgoing.clone(),
            promised_vote: log.promised_vote(),
            samples: log.samples(),
            metrics: Arc::clone(&metrics),
            sync: log.sync().clone(),
            readers: readers.clone(),
            general: general.clone(),
            workers: workers.clone(),
            disk_speed: disk_speed.clone(),
        };
        let raft = match consensus.run(Box::pin(Raft::new(self.node.id(), config, network, log.clone(), machine))).await
        {
            Ok(raft) => raft,
            Err(error) => return Err(format!("cannot start the consensus core: {error}")),
        };
        metrics.get_or_init(|| raft.metrics());

        if self.bootstrap {
            let members = BTreeMap::from([(self.node.id(), self.node.settings().node_info())]);
            match raft.initialize(members).await {
                Ok(()) => {}
                // An earlier run bootstrapped the cluster, and ended before it recorded that.
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => return Err(format!("cannot bootstrap the cluster: {error}")),
            }
        }

        let rounds = Rounds {
            node: self.node.id(),
            raft: raft.clone(),
            log: log.clone(),
            time_limit: self.node.settings().timing.election_max.max(DISK_WAIT_MIN),
            links: self.node.links().clone(),
            peer_acks: Arc::clone(self.view.peer_acks()),
        };
        let elections = Elections {
            node: self.node.id(),
            raft: raft.clone(),
            log: log.clone(),
            links: self.node.links().clone(),
            leader_contact: Arc::clone(self.view.leader_contact()),
            timing: self.node.settings().timing,
            started: Instant::now(),
            workers,
        };
        let (links, contact) = (elections.links.clone(), Arc::clone(&elections.leader_contact));
        let probe = LeaderProbe { node: elections.node, links, contact, timing: elections.timing };

        let confirmer = consensus.enter(|| {
            self.health.spawn_until_halted(probe.run(raft.metrics()));
            self.node.spawn(leader_ready::follow(raft.clone(), Arc::clone(&elections.leader_contact), leadership));
            self.health.spawn_until_halted(elections.clone().run());
            Confirmer::start(rounds)
        });
        self.node.spawn(housekeeping::watchdog(raft.clone(), self.node.settings().fatal.clone()));
        Ok((Log::Raft(Arc::new(RaftLog { raft, log, elections, readers, disk_speed })), confirmer))
    }
}
