//! What a node tells the layers above about its backend.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_postgres::{BULK_WITHIN, Database, Tables, can_authenticate, certificate_expiry, exemption};
use leaseward_state::{Code, UnixMillis};

use crate::database::exemption::inherit_exemption;
use crate::database::verify::{VerifyError, verify};
use crate::database::{Health, allowance, mark, resumes_within};
use crate::replica::Replica;
use crate::replica::local::LocalNode;
use crate::replica::view::NodeView;
use crate::settings::Settings;
use crate::storage::identity::{Backend, Identity};
use crate::types::NodeId;

/// The backend of a node, and its condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeasingStatus {
    /// Where the log is.
    pub backend: Backend,
    /// The database's URL, without the password.
    pub database: Option<String>,
    /// The schema of the cluster's tables.
    pub schema: Option<String>,
    /// Why this node cannot use the database now.
    pub problem: Option<(Code, String)>,
    /// Settings of the database that put commits or servers at risk.
    pub warnings: Vec<String>,
    /// How long after a database outage renewals succeed again, at worst.
    pub resumes_within: Option<Duration>,
    /// How long each commit of the database may take. Zero with Raft.
    pub commit_allowance: Duration,
    /// The first expiry among the certificates that the connection to the database relies on.
    pub certificate_expires: Option<UnixMillis>,
}

impl LeasingStatus {
    fn new(
        database: Option<&Database>,
        health: Option<&Health>,
        settings: &Settings,
        commit_allowance: Duration,
    ) -> Self {
        Self {
            backend: database.map_or(Backend::Raft, |_| Backend::Postgres),
            database: database.map(ToString::to_string),
            schema: database.map(|database| database.schema_name().to_owned()),
            problem: health.and_then(Health::problem),
            warnings: health.map(Health::warnings).unwrap_or_default(),
            resumes_within: database.map(|database| resumes_within(database, settings.timing, commit_allowance)),
            commit_allowance,
            certificate_expires: database.and_then(certificate_expiry),
        }
    }

    pub(super) fn current(node: &LocalNode, view: &NodeView) -> Self {
        Self::new(
            node.database(),
            view.core().and_then(|core| core.log.health()),
            node.settings(),
            view.commit_allowance(),
        )
    }

    /// Returns what a node with these settings would find in the database. It only reads, whether or not the node runs.
    pub async fn probe(database: &Database, settings: &Settings) -> Self {
        Self::probe_for_ttl(database, settings, None).await
    }

    /// As [`LeasingStatus::probe`], with the timeouts of a cluster whose machines have this TTL.
    pub async fn probe_for_ttl(database: &Database, settings: &Settings, ttl: Option<Duration>) -> Self {
        let health = Health::default();
        let is_exempt = inherit_exemption(&settings.data, database);
        let problem = inspect(database, settings, &health).await.err();
        let mut status = Self::new(Some(database), Some(&health), settings, allowance(database, ttl));
        if is_exempt && problem.is_none() && !can_authenticate(database).await {
            status.warnings.extend(exemption(database).map(|why| format!("the upgrade cannot be finished: {why}")));
        }
        Self { problem, ..status }
    }
}

async fn inspect(database: &Database, settings: &Settings, health: &Health) -> Result<(), (Code, String)> {
    let data = &settings.data;
    let cluster = Identity::read(data).ok().flatten().map(|identity| identity.cluster);
    if cluster.is_some() && Backend::of(data).is_ok_and(|backend| backend == Backend::Raft) {
        return Err((Code::BackendMismatch, format!("{} belongs to a raft cluster", data.display())));
    }

    let last_committed = cluster.and_then(|cluster| mark::read(data, cluster));
    let mut tables = Tables::new(database.clone(), BULK_WITHIN);
    let poll = tables.poll(last_committed.map_or(0, |at| at.index), None).await;
    let poll = poll.map_err(|error| (error.code(), error.to_string()))?;
    health.survey(&mut tables).await.ok();
    if let Some(poll) = &poll {
        health.verified(database, &poll.head);
    }

    match cluster.and_then(|cluster| verify(poll, cluster, last_committed, database.lossless_failover).err()) {
        None | Some(VerifyError::Recovered) => Ok(()),
        Some(
            VerifyError::VisibleToAll(reason) | VerifyError::VisibleLocally(_, reason) | VerifyError::Behind(_, reason),
        ) => Err((Code::DatabaseLostCommits, reason)),
        Some(VerifyError::Newer(version)) => {
            Err((Code::NewerFormat, format!("the database has the newer schema version {version}")))
        }
    }
}

impl Replica {
    /// Describes the backend. Needs no leader.
    #[must_use]
    pub fn leasing(&self) -> LeasingStatus {
        LeasingStatus::current(&self.parts.node, &self.parts.view)
    }

    /// Returns how many of `voters` must be up for the cluster to commit.
    #[must_use]
    pub fn voters_needed(&self, voters: usize) -> usize {
        self.parts.node.voters_needed(voters)
    }

    /// Returns whether enough voters agree on something. Those that are `silent` count against it only if commits need
    /// a majority too.
    #[must_use]
    pub fn is_agreed(&self, agreeing: &BTreeSet<NodeId>, silent: &BTreeSet<NodeId>) -> bool {
        self.parts.view.core().is_some_and(|core| core.log.is_agreed(&self.status().membership, agreeing, silent))
    }
}
