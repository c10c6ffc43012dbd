//! Starts the log of either backend.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use leaseward_state::Term;
use openraft::errors::{InitializeError, RaftError};
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::Raft;
use crate::consensus::confirm::{Confirmer, Rounds};
use crate::consensus::disk_speed::DiskSpeed;
use crate::consensus::election::{
    Elections, {self},
};
use crate::consensus::leader_contact::Ballots;
use crate::consensus::leader_probe::LeaderProbe;
use crate::consensus::leader_ready;
use crate::consensus::network::{CoreMetrics, Network};
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::workers::Workers;
use crate::database::{DatabaseLog, Node};
use crate::limits::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, DISK_WAIT_MIN, FRAME_BYTES_MAX, VOTE_WITHIN};
use crate::net::Executors;
use crate::replica::health::Health;
use crate::replica::housekeeping;
use crate::replica::local::LocalNode;
use crate::replica::log::{Log, RaftLog};
use crate::replica::open::OpenedStores;
use crate::replica::view::NodeView;
use crate::storage::snapshot::Snapshots;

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
        // A restarted leader must win a new term. With other voters, it begins with a pre-vote, so that it does not disturb
        // a successor.
        let needs_pre_vote = election::has_other_voters(self.node.id(), &membership);
        if needs_pre_vote && log.vote().is_some_and(|vote| vote.committed && vote.node == self.node.id()) {
            self.view.leader_contact().lost_leader();
        }
        let config = config(self.node.settings().timing.heartbeat, !needs_pre_vote)?;

        let metrics = CoreMetrics::default();
        let Executors { consensus, general } = self.node.executors();
        let (workers, disk_speed) = (Workers::new(general.clone()), DiskSpeed::default());
        let network = Network {
            links: self.node.links().clone(),
            ballots: self.ballots.clone(),
            outgoing: self.outgoing.clone(),
            metrics: Arc::clone(&metrics),
            sync: log.sync().clone(),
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
        Ok((Log::Raft(Arc::new(RaftLog { raft, log, elections, disk_speed })), confirmer))
    }
}

/// Returns openraft's settings. `docs/design/consensus.md` has the reasons.
fn config(heartbeat: Duration, campaigns_at_restart: bool) -> Result<Arc<Config>, String> {
    /// openraft refuses writes once no quorum has responded for this long. Confirmation rounds decide that instead.
    const LEADER_LEASE: Duration = Duration::from_secs(365 * 86_400);
    const { assert!(APPEND_BYTES_MAX < FRAME_BYTES_MAX, "an append fits a frame") };

    let config = Config {
        cluster_name: "leaseward".into(),
        heartbeat_interval: heartbeat.as_millis() as u64,
        // `election.rs` starts the elections. That leaves these two as the timeout of a vote, and the leader's lease.
        enable_elect: false,
        election_timeout_min: (heartbeat + VOTE_WITHIN).as_millis() as u64,
        election_timeout_max: LEADER_LEASE.as_millis() as u64,
        enable_leader_restore: Some(campaigns_at_restart),
        // A leader hands over before it is removed.
        removed_leader_step_down: StepDownPolicy::Never,
        // A follower that has lost uncommitted entries gets them again. One that has lost more is quarantined.
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::Never,
        // Only housekeeping.rs purges the log.
        max_in_snapshot_log_to_keep: u64::MAX,
        install_snapshot_timeout: 60_000,
        max_payload_entries: APPEND_ENTRIES_MAX,
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| format!("invalid openraft configuration: {error}"))
}
