//! Runs one attempt of a timer's command, so that it outlives its agent as a server does.
//!
//! The job has a server's shim, socket and records, and a server's clean environment and log. It has no restarts. The
//! end of its output is also kept apart, for the timer's history.
//!
//! Invariant: the shim records the job before its first instruction, and only if its agent is still connected. One
//! record remains until [`Job::remove`]. So a job without a record has not started, and no earlier agent can start it.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_os::spawn_blocking;
use leaseward_state::server::{Exit, ServerSpec};
use leaseward_state::timer::TimerSpec;
use leaseward_state::{FencingToken, LeaseName};
use tokio::time::{sleep, timeout};

use crate::Result;
use crate::files::{
    ExitRecord, Files, LiveRecord, {self},
};
use crate::guarded::{GuardOrder, Guarded};
use crate::limits::{LOG_FLUSH_POLL, LOG_FLUSH_WAIT};
use crate::os::clock::{BootInstant, boot_id};
use crate::os::file_limit;
use crate::shim::protocol::{JobOrder, Work};
use crate::shim::{launch, unfenced};

/// One attempt's job, whether or not it has started.
#[derive(Debug, Clone)]
pub struct Job {
    dir: PathBuf,
    files: Files,
}

/// The shim's record that every process of a job has exited.
#[derive(Debug, Clone, Copy)]
pub struct JobExit {
    /// How the command exited.
    pub exit: Exit,
    /// When the last process was gone.
    pub at: BootInstant,
    /// Whether the command was asked to stop, so that its exit code says nothing about its work.
    pub was_stopped: bool,
}

/// The files of a job besides its records.
#[derive(Debug, Clone, Copy)]
pub struct JobFiles<'a> {
    /// As a server's `env_file`.
    pub env_file: Option<&'a str>,
    /// The absolute path of the directory with the logs.
    pub log_dir: &'a Path,
    /// The line that precedes the job's output in its log.
    pub heading: &'a str,
}

impl Job {
    /// Returns the job of a grant, with its records in `dir`.
    #[must_use]
    pub fn new(dir: &Path, lease: &LeaseName, token: FencingToken) -> Self {
        Self { dir: dir.to_owned(), files: Files::of_job(dir, lease.as_str(), token) }
    }

    /// Starts the order's command, with the user, directory and `stop_grace` of the spec. The command and its variables
    /// must be UTF-8. Without an extension, the shim asks it to stop `stop_lead` before its deadline.
    ///
    /// # Errors
    /// As [`Guarded::spawn`]. [`Self::started`] tells whether the command may have run.
    pub async fn start(
        &self,
        order: GuardOrder,
        timer: &TimerSpec,
        JobFiles { env_file, log_dir, heading }: JobFiles<'_>,
        stop_lead: Duration,
        unfenced: bool,
    ) -> Result<Guarded> {
        let text = |text: &OsString| text.to_string_lossy().into_owned();
        let spec = ServerSpec {
            environment: order.environment.iter().map(|(name, value)| (text(name), text(value))).collect(),
            env_file: env_file.map(str::to_owned),
            user: timer.user.clone(),
            directory: timer.directory.clone(),
            stop_grace_ms: timer.stop_grace_ms,
            ..ServerSpec::new(order.command.iter().map(text))
        };
        let stop_lead_ms = stop_lead.as_millis() as u64;
        let (log, heading) = (files::job_log_path(log_dir, order.lease.as_str()), heading.to_owned());
        let job = JobOrder { dir: self.dir.clone(), started: BootInstant::now(), stop_lead_ms, log, heading };
        let work = Work::Captured { spec: spec.into(), files_open: file_limit::before() };
        Guarded::start(order, unfenced, Some((work, job)), timer.stop_grace_ms).await.map_err(|failure| failure.error)
    }

    /// Connects to the job of an earlier agent, or returns `None` if its shim is gone or does not respond.
    pub async fn adopt(&self) -> Option<Guarded> {
        let unfenced = unfenced::may_run(&self.files);
        Some(Guarded::watch(launch::find(&self.files, &boot_id().ok()?).await.ok()?, unfenced))
    }

    /// Returns when the job started, or `None` if it provably did not. Unreadable records count as a start just now.
    pub async fn started(&self) -> Option<BootInstant> {
        // The shim writes the second record before it removes the first.
        let read = |files: &Files| match files::read::<LiveRecord>(&files.live()) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                files::read(&files.exit()).map(|it: ExitRecord| it.order)
            }
            live => live.map(|live| live.order),
        };
        match self.on_disk(read).await {
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => None,
            order => Some(order.and_then(|order| order.ok()?.job).map_or_else(BootInstant::now, |job| job.started)),
        }
    }

    /// Returns the record of the job's exit, if its shim has written one.
    pub async fn exit(&self) -> Option<JobExit> {
        let ExitRecord { exit, at, was_stopped, .. } = self.on_disk(|files| files::read(&files.exit()).ok()).await??;
        Some(JobExit { exit, at, was_stopped })
    }

    /// Returns the end of the output of a job that has ended, or nothing if that does not reach the disk in time.
    pub async fn output(&self) -> String {
        let written = async {
            loop {
                match self.on_disk(|files| files::read(&files.output()).ok()).await.flatten() {
                    Some(output) => return output,
                    None => sleep(20 * LOG_FLUSH_POLL).await,
                }
            }
        };
        timeout(LOG_FLUSH_WAIT, written).await.unwrap_or_default()
    }

    /// Removes the job's files in the background. Call it only when the cluster has recorded the attempt's end.
    pub fn remove(self) {
        let files = self.files;
        drop(spawn_blocking(move || {
            files.remove_live();
            for path in [files.exit(), files.output(), files.cause(), files.unfenced(), files.lock()] {
                let _ = std::fs::remove_file(path);
            }
        }));
    }

    /// Reads records, or returns `None` if the disk has stalled.
    async fn on_disk<T: Send + 'static>(&self, read: fn(&Files) -> T) -> Option<T> {
        let files = self.files.clone();
        timeout(LOG_FLUSH_WAIT, spawn_blocking(move || read(&files))).await.ok()?.ok()
    }
}
