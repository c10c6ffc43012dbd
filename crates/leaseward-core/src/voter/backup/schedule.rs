//! Takes a node's scheduled backups, copies them elsewhere, and reports them for the list of problems.
//!
//! Invariants:
//! - The files are the only record of the schedule, so a restart neither skips nor repeats a backup.
//! - Only a state that a leader has confirmed is backed up. A node that is cut off keeps its last good backups.
//! - Files are used on a thread of low priority, so a slow or hung directory delays nothing else.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_machine::run_piped;
use leaseward_os::Backoff;
use leaseward_raft::Replica;
use leaseward_raft::runtime::background::detached;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::machine::{BackupFile, BackupReport};
use leaseward_state::tls::Authority;
use leaseward_state::{Failure, Revision, State, UnixMillis};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error};

use super::backup_dir::{BackupDir, PartialBackup, is_ahead};
use super::create::Backup;
use crate::content::QuorumContent;

/// The first backup waits this long, so that it does not slow the node's start.
const FIRST_AFTER: Duration = Duration::from_secs(20);

/// Each further node of a group of this size waits one more step, so that a majority is not busy at the same time.
const STAGGER_STEP: Duration = Duration::from_secs(5);
const STAGGER_NODES: u64 = 5;

/// How often the directory is read.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The longest pause after repeated failures.
const RETRY_MAX: Duration = Duration::from_secs(15 * 60);

/// Returns a CA with its key, encrypted, or why it cannot. It may block.
pub type SealCa = Arc<dyn Fn(&Authority) -> Result<Vec<u8>, String> + Send + Sync>;

/// When and where a node takes backups.
#[derive(Clone)]
pub struct BackupSchedule {
    /// Whether to take backups.
    pub is_enabled: bool,
    /// The time between two backups.
    pub every: Duration,
    /// The absolute path of their directory.
    pub dir: PathBuf,
    /// Whether that directory is created if it is missing.
    pub creates_dir: bool,
    /// How many of the newest to keep. `None` keeps five, and three more that reach back a week.
    pub keep: Option<usize>,
    /// The limit on the backups' total size, in bytes. `None` stands for a tenth of the file system.
    pub max_bytes: Option<u64>,
    /// The free space below which the node refuses writes.
    pub free_bytes_min: u64,
    /// The command that copies the file in `LEASEWARD_BACKUP`. It may be empty.
    pub copy: Vec<String>,
    /// The time limit of that command.
    pub copy_timeout: Duration,
    /// Set if backups include the CA.
    pub seal_ca: Option<SealCa>,
}

impl BackupSchedule {
    /// The default time between two backups.
    pub const EVERY_DEFAULT: Duration = Duration::from_secs(12 * 3_600);

    /// The accepted times between two backups.
    pub const EVERY: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(366 * 86_400);

    /// The accepted counts of backups. They bound the list that a node reports.
    pub const KEEP: RangeInclusive<usize> = 1..=100;

    /// Below this, a size limit is probably a number that lacks its unit.
    pub const MAX_BYTES_MIN: u64 = 64 << 10;

    /// Runs until it is dropped. Cancel safe: the next start removes a partial file.
    pub async fn run(self, content: QuorumContent) {
        self.run_with(content.replica().clone(), move |state| content.backup_of(state, true)).await;
    }

    /// As [`BackupSchedule::run`], with another source of backups.
    pub async fn run_with(self, replica: Replica, stream: impl Fn(Arc<State>) -> Backup + Send + Sync) {
        // A node that joins has no state to back up yet.
        replica.published().wait_for(|published| published.state.revision() > Revision(0)).await.ok();
        let (stem, dir) = (format!("{}-{}-", replica.cluster_name(), replica.status().name), self.dir.clone());
        let Self { creates_dir, keep, max_bytes, free_bytes_min, .. } = self;
        let backup_dir =
            BackupDir { dir, stem, creates_dir, keep, max_bytes, free_bytes_min, hosting: replica.hosting() };

        let report = BackupReport {
            every_ms: self.is_enabled.then_some(self.every.as_millis() as u64),
            since: UnixMillis(wall_millis()),
            dir: self.dir.display().to_string(),
            ..BackupReport::default()
        };
        replica.set_backups(report.clone());
        if self.is_enabled {
            Scheduler { schedule: self, replica, backup_dir, report }.run(&stream).await;
        }
    }
}

type Stream<'a> = &'a (dyn Fn(Arc<State>) -> Backup + Send + Sync);

struct Scheduler {
    schedule: BackupSchedule,
    replica: Replica,
    backup_dir: BackupDir,
    report: BackupReport,
}

impl Scheduler {
    async fn run(mut self, stream: Stream<'_>) {
        let (every, index) = (self.schedule.every, (self.replica.node() - 1) % STAGGER_NODES);
        let poll_interval = POLL_INTERVAL.min(every / 4);
        let mut backups = Attempts::after((FIRST_AFTER + STAGGER_STEP * index as u32).min(every), poll_interval, every);
        let mut copies = Attempts::after(Duration::ZERO, poll_interval, every);

        loop {
            let mut outcome = self.list().await;
            if backups.is_time() {
                if outcome.is_ok() {
                    outcome = self.take_if_due(stream).await;
                }
                let failure = backups.ended(outcome.map_err(Failure::from));
                if failure.is_some() && failure != self.report.failure {
                    error!(
                        dir = self.report.dir,
                        why = failure.as_ref().map(Failure::public),
                        "a scheduled backup failed; trying again"
                    );
                }
                self.report.failure = failure;
                self.list().await.ok();
            }

            if copies.is_time() {
                self.report.copy_failure = copies.ended(self.copy_all().await);
            }

            self.replica.set_backups(self.report.clone());
            sleep(poll_interval).await;
        }
    }

    async fn list(&mut self) -> Result<(), String> {
        let backup_dir = self.backup_dir.clone();
        let files = on_disk(move || backup_dir.list()).await;
        self.report.files = files.map_err(|error| format!("cannot read {}: {error}", self.report.dir))?;
        self.replica.set_backups(self.report.clone());
        Ok(())
    }

    async fn take_if_due(&self, stream: Stream<'_>) -> Result<(), String> {
        let (newest, every) = (self.report.files.first(), self.schedule.every);
        let seal = self.schedule.seal_ca.clone();
        let needs = |state: &State| {
            let lacks_ca = seal.is_some() && state.authority().is_ok() && newest.is_none_or(|file| !file.has_ca);
            (is_due(newest, state, every, wall_millis()), lacks_ca)
        };
        if needs(&self.replica.published().borrow().state) == (false, false) {
            return Ok(());
        }

        // The lack of a leader is a problem of its own.
        let Ok(state) = self.replica.read().await.map(|published| published.state) else { return Ok(()) };
        let (is_due, lacks_ca) = needs(&state);
        let sealed = match seal.zip(state.authority().ok().cloned()) {
            Some((seal, ca)) => on_disk(move || seal(&ca).map_err(io::Error::other)).await.map(Some),
            None => Ok(None),
        };

        // A backup without the CA is better than none, but no reason to push out an older one early.
        if is_due || lacks_ca && sealed.is_ok() {
            let ca = sealed.as_ref().ok().cloned().flatten();
            save(&self.backup_dir, stream(state), ca)
                .await
                .map_err(|error| format!("cannot write a backup to {}: {error}", self.report.dir))?;
        }
        sealed.map(drop).map_err(|error| format!("cannot include the CA: {error}"))
    }

    /// Copies the backups that have not been copied yet, newest first.
    async fn copy_all(&mut self) -> Result<(), Failure> {
        let BackupSchedule { copy, copy_timeout, dir, .. } = &self.schedule;
        for file in self.report.files.iter_mut().filter(|file| !copy.is_empty() && !file.is_copied && file.at.0 > 0) {
            let variables = vec![("LEASEWARD_BACKUP".to_owned(), dir.join(&file.name).display().to_string())];
            let failure = match timeout(*copy_timeout, run_piped(copy.clone(), variables, b"")).await {
                Ok(Ok((status, _))) if status.success() => None,
                Ok(Ok((status, output))) => Some((format!("the command failed with {status}"), output)),
                Ok(Err(error)) => Some((format!("cannot start the command: {error}"), String::new())),
                Err(_) => Some((format!("the command timed out after {copy_timeout:?}"), String::new())),
            };
            if let Some((why, output)) = failure {
                error!(file = file.name, why, "cannot copy a backup; trying again");
                return Err(Failure::from(why).with_output(&leaseward_os::one_line(output.as_bytes())));
            }

            let (backup_dir, name) = (self.backup_dir.clone(), file.name.clone());
            on_disk(move || backup_dir.mark_copied(&name))
                .await
                .map_err(|error| format!("cannot record a copy: {error}"))?;
            file.is_copied = true;
            debug!(file = file.name, "backup copied");
        }
        Ok(())
    }
}

/// Returns whether the newest backup is too old, or would restore the cluster with an earlier generation or CA.
fn is_due(newest: Option<&BackupFile>, state: &State, every: Duration, now_ms: u64) -> bool {
    let trust = &state.tls().trust;
    newest.is_none_or(|file| {
        is_ahead(file)
            || u128::from(now_ms.saturating_sub(file.at.0)) >= every.as_millis()
            || file.generation != state.generation().0
            || file.revision < trust.revision && !trust.is_rotating()
    })
}

async fn save(backup_dir: &BackupDir, mut backup: Backup, sealed_ca: Option<Vec<u8>>) -> io::Result<()> {
    let backup_dir = backup_dir.clone();
    let mut partial = on_disk(move || backup_dir.begin()).await?;
    loop {
        let chunk = backup.pieces.recv().await;
        let began = Instant::now();
        let ca = sealed_ca.clone().filter(|_| chunk.is_none());
        let Some(next) = on_disk(move || advance(partial, chunk, ca.as_deref())).await? else { return Ok(()) };
        partial = next;

        // The log gets the disk for at least half of the time.
        sleep(began.elapsed()).await;
    }
}

/// Appends a chunk, or finishes the backup after the last one. Returns the backup while it needs more.
fn advance(
    mut partial: PartialBackup,
    chunk: Option<io::Result<Vec<u8>>>,
    ca: Option<&[u8]>,
) -> io::Result<Option<PartialBackup>> {
    let needs_more = match chunk {
        Some(chunk) => chunk.and_then(|chunk| partial.append(&chunk)).map(|()| true),
        None => partial.finish(ca).map(|()| false),
    };
    match needs_more {
        Ok(needs_more) => Ok(needs_more.then_some(partial)),
        Err(error) => {
            partial.discard();
            Err(error)
        }
    }
}

async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    detached("backup", work).await?
}

/// Spaces out the attempts at work that keeps failing.
struct Attempts {
    next: Instant,
    backoff: Backoff,
}

impl Attempts {
    fn after(wait: Duration, first_pause: Duration, every: Duration) -> Self {
        Self { next: Instant::now() + wait, backoff: Backoff::new(first_pause, every.min(RETRY_MAX)) }
    }

    fn is_time(&self) -> bool {
        Instant::now() >= self.next
    }

    /// Returns the cause of a failure.
    fn ended(&mut self, outcome: Result<(), Failure>) -> Option<Failure> {
        if outcome.is_err() {
            self.next = Instant::now() + self.backoff.fail();
        } else {
            self.backoff.reset();
        }
        outcome.err()
    }
}
