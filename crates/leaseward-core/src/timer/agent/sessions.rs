//! Records an agent's worker sessions in the run directory, so that the next agent can resume them.
//!
//! Invariants:
//! - A session's record shares a directory with the records of its jobs. So an agent that finds the one has the others.
//! - A session is resumed only within the same boot, and only if the machine's session was resumed too.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io};

use leaseward_machine::{JOBS_DIR, Job, boot_id};
use leaseward_os::{Durability, Replacement, spawn_blocking};
use leaseward_state::{FencingToken, SessionId, TimerName};
use serde::{Deserialize, Serialize};

/// The name of the record in a session's directory.
const RECORD: &str = "worker.json";

#[derive(Serialize, Deserialize)]
struct Record {
    session: SessionId,
    parent: SessionId,
    boot_id: String,
    /// The session has at least this TTL.
    ttl: Duration,
}

/// The worker sessions under one session of the machine.
#[derive(Clone)]
pub(super) struct Sessions {
    root: PathBuf,
    /// The machine's session.
    pub(super) parent: SessionId,
    /// The TTL that a new session has at least.
    pub(super) ttl: Duration,
    /// A record is written only once. If it is deleted, the records of its jobs may be gone too.
    recorded: Arc<Mutex<BTreeSet<SessionId>>>,
}

impl Sessions {
    pub(super) fn new(run_dir: &Path, parent: SessionId, ttl: Duration) -> Self {
        // A shim has another working directory.
        let root = std::path::absolute(run_dir).unwrap_or_else(|_| run_dir.to_owned()).join(JOBS_DIR);
        Self { root, parent, ttl, recorded: Arc::default() }
    }

    fn dir(&self, session: SessionId) -> PathBuf {
        self.root.join(session.0.to_string())
    }

    pub(super) fn job(&self, session: SessionId, timer: &TimerName, token: FencingToken) -> Job {
        Job::new(&self.dir(session), &timer.lease(), token)
    }

    /// Creates a session's directory and record, unless they exist.
    pub(super) async fn record(&self, session: SessionId) -> io::Result<()> {
        let (dir, Self { parent, ttl, recorded, .. }) = (self.dir(session), self.clone());
        let write = move || {
            let (mut recorded, path) = (recorded.lock().unwrap_or_else(PoisonError::into_inner), dir.join(RECORD));
            fs::create_dir_all(&dir)?;
            if !recorded.contains(&session) && !path.exists() {
                let record = serde_json::to_vec(&Record { session, parent, boot_id: boot_id()?, ttl })?;
                Replacement::new(&path, Durability::Volatile).write(&record)?;
            }
            recorded.insert(session);
            Ok(())
        };
        spawn_blocking(write).await?
    }

    /// Returns the sessions of earlier agents that may be resumed, with their TTLs, and removes the others.
    pub(super) async fn inherit(&self) -> Vec<(SessionId, Duration)> {
        let (root, parent) = (self.root.clone(), self.parent);
        let resumable = move |dir: PathBuf| {
            let record = fs::read(dir.join(RECORD)).ok().and_then(|text| serde_json::from_slice::<Record>(&text).ok());
            let record = record.filter(|it| it.parent == parent && boot_id().is_ok_and(|boot| boot == it.boot_id));
            if record.is_none() {
                remove(&dir);
            }
            record.map(|record| (record.session, record.ttl))
        };
        let list =
            move || fs::read_dir(root).into_iter().flatten().flatten().filter_map(|it| resumable(it.path())).collect();
        spawn_blocking(list).await.unwrap_or_default()
    }

    /// Removes what remains of a session that has ended, in the background.
    pub(super) fn remove(&self, session: SessionId) {
        let dir = self.dir(session);
        drop(spawn_blocking(move || remove(&dir)));
    }
}

/// The session's record goes first: with it, a job without records would count as never started.
fn remove(dir: &Path) {
    if fs::remove_file(dir.join(RECORD)).err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound) {
        fs::remove_dir_all(dir).ok();
    }
}
