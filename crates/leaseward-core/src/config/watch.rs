//! Typed, in-memory watches of config files. Start one with [`crate::Cluster::config`].
//!
//! Invariants:
//! - Content that does not parse or does not match its digest never reaches the program.
//! - Versions arrive in order, and the current value changes only when the program takes the next one.
//! - The config monitor shows only what the program reported.
//!
//! A program is not a machine. It gets the file as published, without overlays, and cannot watch a set with templates
//! or a key. During a rollout it stays on the previous version. A pin of all members applies to it; a pin of one
//! machine does not.

pub(crate) mod follow;
mod format;
mod newest;
mod progress;
pub(crate) mod reporter;

use std::fmt;
use std::sync::Arc;

use leaseward_os::Backoff;
use leaseward_raft_proto::net::wire::{SetView, VersionOrder};
use leaseward_state::config::program::{ProgramReport, RejectedVersion};
use leaseward_state::config::{Digest, check_path};
use leaseward_state::{Code, Failure, Revision, SetName};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use self::follow::{FileFollower, FileLookup};
use self::format::Format;
use self::newest::{FetchedVersion, Prefetcher};
use self::progress::VersionTracker;
use self::reporter::{Reporter, report_once};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::limits::{ATTEMPT, CONFIG_RETRY, REASON_CHARS_MAX, WRITE_WITHIN};

/// One parsed version of a config file. Clones share the value.
#[derive(Debug)]
pub struct ConfigVersion<T> {
    /// The version number of the config set.
    pub version: u64,
    /// The parsed content.
    pub value: Arc<T>,
}

impl<T> Clone for ConfigVersion<T> {
    fn clone(&self) -> Self {
        Self { version: self.version, value: Arc::clone(&self.value) }
    }
}

/// A watch of one config file, from [`crate::Cluster::config`].
///
/// The program appears in `leaseward config monitor` under a session that is renewed in the background. The entry
/// disappears when the watch is dropped, or 10 s after the program dies.
pub struct ConfigWatch<T> {
    newest: Prefetcher,
    format: Format,
    current: ConfigVersion<T>,
    /// The digest of the content that was delivered last.
    content: Digest,
    /// The content that last failed to parse, and the reason.
    unreadable: Option<(Digest, String)>,
    tracker: VersionTracker,
    target: WatchTarget,
    reporter: Reporter,
    /// The revision that created the set.
    created: Revision,
}

/// How a version changes the watched file.
enum FileUpdate<T> {
    /// The program already has this content.
    Unchanged,
    /// New content, with its digest.
    New(Digest, T),
    /// No usable content. Holds the file's digest, if there is a file, and the reason.
    Refused(Option<Digest>, String),
}

impl<T: fmt::Debug> fmt::Debug for ConfigWatch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigWatch")
            .field("about", &self.target)
            .field("current", &self.current)
            .finish_non_exhaustive()
    }
}

/// The watched set and file.
#[derive(Debug, Clone)]
struct WatchTarget {
    set: SetName,
    file: String,
}

impl WatchTarget {
    fn status_report(&self, applied: u64, rejected: Option<RejectedVersion>) -> ProgramReport {
        let rejected = rejected.map(|rejected| RejectedVersion { why: truncate_reason(&rejected.why), ..rejected });
        ProgramReport { set: self.set.clone(), file: self.file.clone(), applied, rejected }
    }

    /// Shows the monitor why a watch cannot start, and returns that as an error.
    async fn fail_start(&self, client: &Client, name: &str, code: &'static str, rejected: RejectedVersion) -> Error {
        let Self { set, file } = self;
        let why = format!("config/{set} v{} {file}: {}", rejected.version, rejected.why);
        let reported = report_once(client, name, self.status_report(0, Some(rejected)));
        if !matches!(client.within(ATTEMPT, reported).await, Some(Ok(()))) {
            debug!(%set, file, "failed to report the rejection of the initial version");
        }
        Error::Config { code, why }
    }
}

impl<T: DeserializeOwned> ConfigWatch<T> {
    pub(crate) async fn start(client: &Client, name: &str, set: &str, file: &str) -> Result<Self> {
        let target = WatchTarget { set: SetName::new(set)?, file: file.to_owned() };
        let format = Format::for_file(file)?;
        check_path(file).map_err(|bad| Error::Config { code: Code::Invalid.as_str(), why: bad.to_string() })?;
        // Long polls must not delay the program's renewals, or fail when those move to another node.
        let client = client.another();
        if let Err(error) = client.learn().await {
            debug!(%error, "failed to discover the other nodes");
        }
        let mut follow = FileFollower::new(client.clone(), target.set.clone(), target.file.clone());
        let (view, order) = first(&follow, &target.set).await?;

        let (tracker, (content, value)) = match first_value(&mut follow, format, &view, order).await? {
            Ok(first) => (VersionTracker::starting_at(order.number), first),
            // Running instances have kept an earlier version, so a restarted instance must be able to do the same.
            Err((code, why)) => {
                let Some((version, first)) = earlier_value(&mut follow, format, &view, order).await? else {
                    return Err(target
                        .fail_start(&client, name, code, RejectedVersion { version: order.number, why: why.into() })
                        .await);
                };
                warn!(set, file, rejected = order.number, version, why, "starting from an earlier config version");
                let mut tracker = VersionTracker::starting_at(version);
                tracker.unreadable(order.number, why);
                (tracker, first)
            }
        };

        follow.done(&view);
        let current = ConfigVersion { version: tracker.in_use(), value: Arc::new(value) };
        let closing = client.closing();
        let reporter =
            Reporter::start(client, name.to_owned(), target.status_report(tracker.in_use(), tracker.refused()));
        let newest = Prefetcher::start(follow, closing);
        Ok(Self {
            newest,
            format,
            current,
            content,
            unreadable: None,
            tracker,
            target,
            reporter,
            created: view.created,
        })
    }

    /// Waits until the file changes and parses, and returns the newest version. Intermediate versions are skipped.
    /// Report the outcome with [`ConfigWatch::applied`] or [`ConfigWatch::rejected`].
    ///
    /// While this call waits, it reports unreadable versions as rejected, with the parser's message. It reports a
    /// version with an unchanged file as applied, if the program has applied that file.
    ///
    /// The wait continues through outages, and after the set is deleted.
    ///
    /// # Errors
    /// [`Error::Failed`] with `LW0703` if the cluster uses an incompatible protocol version, or `LW0630` after
    /// [`Cluster::shutdown`](crate::Cluster::shutdown).
    ///
    /// # Cancel safety
    /// Cancel safe: the next call returns any pending version. Versions are fetched in the background, so short waits
    /// in a `select!` also make progress.
    pub async fn changed(&mut self) -> Result<ConfigVersion<T>> {
        loop {
            let FetchedVersion { created, version, file } = self.newest.next().await?;
            let is_recreated = std::mem::replace(&mut self.created, created) != created;
            if is_recreated {
                // The set was recreated, and the reports on the old set were deleted with it.
                self.tracker.set_recreated();
            }
            let update = file
                .map_or_else(|reason| FileUpdate::Refused(None, reason), |(digest, bytes)| self.read(digest, &bytes));
            let new = self.record_version(version, update);
            self.reporter
                .submit(self.target.status_report(self.tracker.in_use(), self.tracker.refused()), is_recreated);
            if let Some(new) = new {
                return Ok(new);
            }
        }
    }

    /// Parses a file, unless its content is already known.
    fn read(&self, digest: Digest, bytes: &[u8]) -> FileUpdate<T> {
        if digest == self.content {
            return FileUpdate::Unchanged;
        }
        let cached = self.unreadable.as_ref().filter(|(unreadable, _)| *unreadable == digest);
        match cached.map_or_else(|| self.format.read(bytes), |(_, reason)| Err(reason.clone())) {
            Ok(value) => FileUpdate::New(digest, value),
            Err(reason) => FileUpdate::Refused(Some(digest), reason),
        }
    }

    /// Records a version, and returns it if the program should receive it.
    fn record_version(&mut self, version: u64, update: FileUpdate<T>) -> Option<ConfigVersion<T>> {
        match update {
            FileUpdate::Unchanged => {
                self.tracker.unchanged(version);
                None
            }
            FileUpdate::Refused(digest, reason) => {
                self.unreadable = digest.map(|digest| (digest, reason.clone()));
                self.refuse(version, reason);
                None
            }
            FileUpdate::New(digest, value) => {
                self.tracker.deliver(version);
                self.content = digest;
                self.current = ConfigVersion { version, value: Arc::new(value) };
                info!(set = %self.target.set, file = self.target.file, version, "received a new config version");
                Some(self.current.clone())
            }
        }
    }

    fn refuse(&mut self, version: u64, why: String) {
        warn!(set = %self.target.set, file = self.target.file, version, why, "rejected a config version");
        self.tracker.unreadable(version, why);
    }
}

impl<T> ConfigWatch<T> {
    /// Returns the version last delivered by [`crate::Cluster::config`] or [`ConfigWatch::changed`], even if the
    /// program rejected it.
    #[must_use]
    pub fn current(&self) -> &ConfigVersion<T> {
        &self.current
    }

    /// Reports that the program applied `version`, and waits until the cluster records it. Idempotent.
    ///
    /// The initial version needs no report. A version older than the last one reported, or not yet delivered, is
    /// ignored.
    ///
    /// # Errors
    /// The watch remains usable after either error:
    /// - [`Error::Unavailable`] after 10 s without an acknowledgement. The report is retried in the background.
    /// - [`Error::Refused`] with `LW0105` if too many programs watch the set, or `LW0404` if the set was deleted.
    ///
    /// # Cancel safety
    /// Cancel safe: after the first poll, the report is sent even if the future is dropped, and again after an outage.
    pub async fn applied(&mut self, version: u64) -> Result<()> {
        self.tracker.applied(version);
        self.submit().await
    }

    /// Reports that the program rejected `version`. The monitor shows the first 1,000 characters of `reason`. Otherwise
    /// like [`ConfigWatch::applied`], including cancel safety.
    ///
    /// # Errors
    /// As [`ConfigWatch::applied`].
    pub async fn rejected(&mut self, version: u64, reason: impl fmt::Display) -> Result<()> {
        self.tracker.rejected(version, reason.to_string());
        self.submit().await
    }

    async fn submit(&self) -> Result<()> {
        self.reporter.submit(self.target.status_report(self.tracker.in_use(), self.tracker.refused()), false);
        self.reporter.acknowledged().await
    }

    /// Stops watching and waits for the program's removal from the monitor. Call it before exiting: dropping the watch
    /// does the same, but in the background. Cancel safe.
    pub async fn close(self) {
        self.reporter.close().await;
    }
}

/// Returns the current view of the set, and the version that programs get.
pub(crate) async fn first(follow: &FileFollower, set: &SetName) -> Result<(SetView, VersionOrder)> {
    let view = follow.now().await?;
    let missing = |why: String| Error::Config { code: Code::NotFound.as_str(), why };
    match view.version {
        Some(order) => Ok((view, order)),
        None if view.revision.0 == 0 => Err(missing(format!("config/{set} does not exist"))),
        None => Err(missing(format!("config/{set} has no fully rolled out version yet"))),
    }
}

/// Returns the initial value and its digest, or why there is none. Retries failed fetches for a limited time.
async fn first_value<T: DeserializeOwned>(
    follow: &mut FileFollower,
    format: Format,
    view: &SetView,
    order: VersionOrder,
) -> Result<Result<(Digest, T), (&'static str, String)>> {
    let deadline = Instant::now() + WRITE_WITHIN;
    let mut backoff = Backoff::new(CONFIG_RETRY.0, CONFIG_RETRY.1);
    loop {
        let fetched = match follow.find(view, order.manifest).await {
            Ok(FileLookup::Unusable(code, reason)) => return Ok(Err((code, reason))),
            Ok(FileLookup::File(file)) => follow.fetch(&file).await.map(|bytes| (file.digest, bytes)),
            Err(error) => Err(error),
        };

        match fetched {
            Ok((digest, bytes)) => {
                return Ok(format
                    .read(&bytes)
                    .map(|value| (digest, value))
                    .map_err(|reason| (Code::UnreadableConfig.as_str(), reason)));
            }
            Err(error) if Instant::now() + backoff.delay() >= deadline => return Err(error),
            Err(_) => sleep(backoff.fail()).await,
        }
    }
}

/// Returns the newest version before `order` that parses, with its digest and value.
async fn earlier_value<T: DeserializeOwned>(
    follow: &mut FileFollower,
    format: Format,
    view: &SetView,
    mut order: VersionOrder,
) -> Result<Option<(u64, (Digest, T))>> {
    while let Some(earlier) = follow.version_before(order.number).await? {
        order = earlier;
        match first_value(follow, format, view, order).await {
            Ok(Ok(found)) => return Ok(Some((order.number, found))),
            // A version that was published with a key does not match its manifest.
            Err(error) if error.code() != Code::DigestMismatch => return Err(error),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Ok(None)
}

pub(crate) fn truncate_reason(reason: &Failure) -> Failure {
    reason.truncated_chars(REASON_CHARS_MAX)
}
