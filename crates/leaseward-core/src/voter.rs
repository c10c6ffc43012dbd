//! A cluster node: a Raft replica, its content store, and the leader loop of each capability.

mod audit_log;
pub(crate) mod backup;
pub(crate) mod embedded;
mod log_filter;
pub(crate) mod security;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::runtime::BoxedFuture;
use leaseward_raft::runtime::private::restrict_dir;
use leaseward_raft::{Hosting, Replica, Settings, Start, StartError, StartOptions};
use leaseward_state::Code;
use leaseward_sync::BlobStore;
use tokio::sync::watch;

use crate::capabilities;
use crate::content::QuorumContent;
use crate::error::{Error, Result};
use crate::leader::LeaderContext;
use crate::limits::BLOB_PIN_DURATION;
use crate::server::leader::FENCE_DIR;

/// A running cluster node. [`crate::Builder`] starts one with the common settings. Dropping it aborts its background
/// tasks.
pub struct Voter {
    replica: Replica,
    content: Arc<QuorumContent>,
    /// Ends with the voter.
    _tasks: TaskSet<()>,
}

impl Voter {
    /// Starts a voter and returns once it listens. [`Replica::ready`] waits until it participates in the cluster.
    ///
    /// # Errors
    /// [`Error::Start`] if the data directory cannot be opened or the replica fails to start.
    pub async fn start(settings: Settings, start: Start) -> Result<Self> {
        Self::start_keeping(settings, start, BLOB_PIN_DURATION).await
    }

    /// Like [`Voter::start`], but pins unreferenced content for `content_kept` (and less than twice that). A publish
    /// that takes longer may have to resend its first blobs.
    ///
    /// # Errors
    /// As [`Voter::start`].
    pub fn start_keeping(
        settings: Settings,
        start: Start,
        content_kept: Duration,
    ) -> BoxedFuture<'static, Result<Self>> {
        Self::start_with(settings, start, StartOptions::default(), content_kept)
    }

    /// Like [`Voter::start_keeping`], with TLS or cluster formation.
    ///
    /// # Errors
    /// As [`Voter::start`].
    pub fn start_with(
        settings: Settings,
        start: Start,
        options: StartOptions,
        content_kept: Duration,
    ) -> BoxedFuture<'static, Result<Self>> {
        Box::pin(async move {
            let store = open_store(&settings.data.join("blobs"))?;
            let settings_data = settings.data.clone();
            let replica = Replica::start(settings, start, options).await.map_err(|error| start_error(&error))?;
            // They hold private config files, and the output of hooks.
            for dir in ["blobs", FENCE_DIR].map(|name| settings_data.join(name)) {
                restrict_dir(&dir, 0o700).map_err(|error| Error::Start {
                    code: Code::Io.into(),
                    why: format!("cannot create or protect {}: {error}", dir.display()),
                })?;
            }

            let content = QuorumContent::new(replica.clone(), store).keeping(content_kept);
            let shared = Arc::new(content.clone());
            replica.check_publications(Arc::<QuorumContent>::downgrade(&shared));
            replica.serve_blobs(Arc::new(content.local()));

            let mut tasks = TaskSet::new();
            tasks.spawn(content.clone().catch_up());
            tasks.spawn(content.clone().maintain_durable_store());
            tasks.spawn(audit_log::run(replica.published(), settings_data.clone()));
            let (hosting, fence_dir) = (Hosting::of(&settings_data), settings_data.join(FENCE_DIR));
            tasks.spawn(crate::problems::local::run(replica.clone(), hosting, fence_dir));
            tasks.spawn(crate::problems::links::watch_links(replica.clone()));
            tasks.spawn(crate::problems::quorum::watch_quorum(replica.clone(), settings_data.clone()));
            tasks.spawn(lead(replica.clone(), content, settings_data));
            Ok(Self { replica, content: shared, _tasks: tasks })
        })
    }

    /// Returns the Raft replica.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns this voter's handle to config content and backups.
    #[must_use]
    pub fn content(&self) -> &QuorumContent {
        &self.content
    }

    /// Stops the replica. Acknowledged writes are already durable.
    pub async fn stop(&self) {
        self.replica.stop().await;
    }
}

pub(crate) fn start_error(error: &StartError) -> Error {
    let why = if let StartError::Refused { why, .. } = error { why.clone() } else { error.to_string() };
    Error::Start { code: error.code().to_owned(), why }
}

/// Returns the error of a start that failed on a file.
pub(crate) fn file_error(path: &Path, error: &std::io::Error) -> Error {
    Error::Start { code: Code::Io.into(), why: format!("cannot write {}: {error}", path.display()) }
}

fn open_store(dir: &Path) -> Result<Arc<BlobStore>> {
    let opened = BlobStore::open(dir);
    opened.map(Arc::new).map_err(|error| Error::Start { code: error.code().to_owned(), why: error.to_string() })
}

async fn lead(replica: Replica, content: QuorumContent, data: PathBuf) {
    replica.ready().await;
    let Some(leadership) = replica.leadership() else { return };
    let mut objects = replica.objects();
    let (publish, states) = watch::channel(objects.state());
    let node = LeaderContext { replica, content, states, leadership, data };
    let follow = async move {
        while objects.changed().await {
            publish.send_replace(objects.state());
        }
    };
    tokio::select! {
        () = follow => {}
        () = capabilities::run_leaders(&node) => {}
    }
}
