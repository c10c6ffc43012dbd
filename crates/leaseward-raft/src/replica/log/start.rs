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

use super::{Log, RaftLog};
use crate::consensus::confirm::{Confirmer, Rounds};
use crate::consensus::election::{self, Elections};
use crate::consensus::leader_contact::Ballots;
use crate::consensus::leader_ready;
use crate::consensus::network::{CoreMetrics, Network};
use crate::database::{DatabaseLog, Node};
use crate::limits::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, DISK_WAIT_MIN, FRAME_BYTES_MAX};
use crate::replica::housekeeping;
use crate::replica::open::Opened;
use crate::replica::shared::Shared;
use crate::types::Raft;

impl Shared {
    /// Starts the log, which announces in `reign` when this node leads. With a database, `ballots` stays empty, so a new
    /// leader gives every session a full TTL (rule R4).
    pub(crate) async fn start_log(
        &self,
        opened: Opened,
        bootstrap: bool,
        ballots: &Ballots,
        reign: watch::Sender<Option<Term>>,
    ) -> Result<(Log, Confirmer), String> {
        let Some(database) = self.database.clone() else {
            return self.start_raft(opened, bootstrap, ballots, reign).await;
        };
        let node = Node {
            database,
            settings: self.settings.clone(),
            identity: self.identity.clone(),
            links: self.links.clone(),
            heard: Arc::clone(&self.heard),
            fresh: Arc::clone(&self.fresh),
            snapshots: self.snapshots.clone(),
            sync_times: Arc::clone(&self.log.writer().sync_times),
            published: self.published(),
            reign,
        };
        let (log, (confirmer, waiters)) = (Arc::new(DatabaseLog::new(node, opened.machine)), Confirmer::queue());
        let (run, fatal) = (AssertUnwindSafe(Arc::clone(&log).run(waiters)), Arc::clone(&self.settings.fatal));
        self.spawn_until_halted(async move {
            run.catch_unwind().await.unwrap_or_else(|_| fatal("the database log panicked"));
        });
        Ok((Log::Database(log), confirmer))
    }

    async fn start_raft(
        &self,
        opened: Opened,
        bootstrap: bool,
        ballots: &Ballots,
        reign: watch::Sender<Option<Term>>,
    ) -> Result<(Log, Confirmer), String> {
        let Opened { log, machine, membership, .. } = opened;
        if election::has_rivals(self.identity.node, &membership) && log.resign(self.identity.node) {
            self.heard.lost_leader();
        }
        let heartbeat = self.settings.timing.heartbeat.as_millis() as u64;
        let config = Config {
            cluster_name: "leaseward".into(),
            heartbeat_interval: heartbeat,
            election_timeout_min: heartbeat + 1,
            election_timeout_max: heartbeat + 2,
            enable_elect: false,
            snapshot_policy: SnapshotPolicy::Never,
            // housekeeping.rs purges.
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
        let metrics = CoreMetrics::default();
        let network = Network {
            links: self.links.clone(),
            ballots: ballots.clone(),
            outgoing: self.outgoing.clone(),
            promise: log.promise(),
            metrics: Arc::clone(&metrics),
        };
        let raft = match Raft::new(self.identity.node, config, network, log.clone(), machine).await {
            Ok(raft) => raft,
            Err(error) => return Err(format!("cannot start the consensus core: {error}")),
        };
        metrics.get_or_init(|| raft.metrics());
        if bootstrap {
            let members = BTreeMap::from([(self.identity.node, self.info())]);
            match raft.initialize(members).await {
                Ok(()) => {}
                // It has begun, and its process ended before that was said.
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => return Err(format!("cannot bootstrap the cluster: {error}")),
            }
        }
        let confirmer = Confirmer::start(Rounds {
            node: self.identity.node,
            raft: raft.clone(),
            log: log.clone(),
            patience: self.settings.timing.election_max.max(DISK_WAIT_MIN),
            links: self.links.clone(),
            memory: Arc::clone(&self.memory),
        });
        let elections = Elections {
            node: self.identity.node,
            raft: raft.clone(),
            log: log.clone(),
            links: self.links.clone(),
            heard: Arc::clone(&self.heard),
            timing: self.settings.timing,
            started: Instant::now(),
        };
        self.spawn(leader_ready::follow(raft.clone(), reign));
        self.spawn_until_halted(elections.clone().run());
        self.spawn(housekeeping::watchdog(raft.clone(), self.settings.fatal.clone()));
        Ok((Log::Raft(Arc::new(RaftLog { raft, log, elections })), confirmer))
    }
}
