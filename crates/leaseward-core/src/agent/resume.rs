//! Persists the agent's session, so that a restarted agent resumes it and keeps its servers.
//!
//! Invariants:
//! - The session is resumed only within the same boot, under the same name and on the same host.
//! - The saved TTL is never longer than the session's.
//! - The supervisor's lock restricts the directory to one process.

use std::fs::{self};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leaseward_os::{Durability, Replacement, spawn_blocking};
use leaseward_raft::runtime::random;
use leaseward_state::session::{BootId, Incarnation};
use leaseward_state::{MachineName, SessionId};
use serde::{Deserialize, Serialize};

/// The session record on the agent's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedSession {
    pub(crate) session: u64,
    pub(crate) boot_id: BootId,
    pub(crate) instance: String,
    /// The session has at least this TTL.
    pub(crate) ttl_ms: u64,
    /// The TTL with which the session was opened, once an agent has requested another one.
    #[serde(default)]
    pub(crate) opened_ttl_ms: Option<u64>,
    /// The machine's name. Like `host`, it is missing in the records of agents below feature level 28.
    #[serde(default)]
    pub(crate) machine: Option<MachineName>,
    /// The ID of the host that wrote the record.
    #[serde(default)]
    pub(crate) host: Option<String>,
    /// The directory with the sockets and records of running servers. Servers of another directory are unknown.
    pub(crate) run_dir: PathBuf,
    /// Identifies that directory, so that a wiped or replaced one is noticed. Earlier releases omit it.
    #[serde(default)]
    pub(crate) run_mark: Option<String>,
    /// Whether the run directory was wiped or replaced in this boot, so that servers may be unaccounted for.
    #[serde(default)]
    pub(crate) lost_records: bool,
}

impl SavedSession {
    /// Returns the instance number of the agent's next run ([`leaseward_state::session::Incarnation::follows`]).
    pub(crate) fn next_instance(previous: Option<&Self>) -> u128 {
        let last = previous.and_then(|previous| u128::from_str_radix(&previous.instance, 16).ok());
        last.and_then(|last| last.checked_add(1)).unwrap_or_else(|| random::unique() & !u128::from(u64::MAX))
    }

    /// Returns the incarnation of the run that opened the saved session.
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        let instance = u128::from_str_radix(&self.instance, 16).ok()?;
        Some(Incarnation { boot_id: self.boot_id.clone(), instance })
    }

    /// Returns whether the record names a session. The first record is written before a session is opened.
    pub(crate) fn had_session(&self) -> bool {
        self.session != 0
    }

    /// Returns whether the record describes the run directory with this path and mark.
    pub(crate) fn is_of(&self, run_dir: &Path, mark: &str) -> bool {
        self.run_dir == run_dir && self.run_mark.as_ref().is_none_or(|known| known == mark)
    }

    pub(crate) fn session(&self) -> SessionId {
        SessionId(self.session)
    }

    /// Returns the TTL on which an agent with this setting may rely when it resumes the session.
    pub(crate) fn safe_ttl(&self, configured: Duration) -> Duration {
        configured.min(Duration::from_millis(self.ttl_ms))
    }

    /// Returns the TTL that a repeated `OpenMachine` must name. Any other would replace the session.
    pub(crate) fn opened_ttl_ms(&self) -> u64 {
        self.opened_ttl_ms.unwrap_or(self.ttl_ms)
    }
}

/// The file with the record. Clones write one at a time.
#[derive(Clone)]
pub(crate) struct SessionFile {
    path: PathBuf,
    writing: Arc<Mutex<()>>,
}

impl SessionFile {
    pub(crate) fn in_dir(data: &Path) -> Self {
        Self { path: data.join("session.json"), writing: Arc::default() }
    }

    /// Returns the record of any boot, if it is readable.
    pub(crate) fn read(&self) -> Option<SavedSession> {
        serde_json::from_slice(&fs::read(&self.path).ok()?).ok()
    }

    /// Returns the record of this boot.
    pub(crate) fn load(&self, boot_id: &BootId) -> Option<SavedSession> {
        self.read().filter(|saved| saved.boot_id == *boot_id)
    }

    /// Replaces the record, and makes all names in its directory durable.
    pub(crate) async fn save(&self, saved: SavedSession) -> io::Result<()> {
        self.replace(move |_| Some(saved)).await
    }

    /// Changes the record, unless it is about another session by now.
    pub(crate) async fn update(
        &self,
        session: SessionId,
        change: impl FnOnce(&mut SavedSession) + Send + 'static,
    ) -> io::Result<()> {
        let changed = move |old: Option<SavedSession>| {
            let mut saved = old.filter(|saved| saved.session() == session)?;
            change(&mut saved);
            Some(saved)
        };
        self.replace(changed).await
    }

    async fn replace(
        &self,
        new: impl FnOnce(Option<SavedSession>) -> Option<SavedSession> + Send + 'static,
    ) -> io::Result<()> {
        let this = self.clone();
        let write = move || {
            let _guard = this.writing.lock().unwrap_or_else(PoisonError::into_inner);
            let old = this.read();
            match new(old.clone()) {
                Some(saved) if Some(&saved) != old.as_ref() => this.write(&saved),
                _ => Ok(()),
            }
        };
        spawn_blocking(write).await?
    }

    fn write(&self, saved: &SavedSession) -> io::Result<()> {
        Replacement::new(&self.path, Durability::Durable).write(&serde_json::to_vec(saved)?)
    }
}

/// Returns the mark of a run directory, and creates one if there is none. Wiping the directory deletes the mark
/// together with the records of servers, so a new mark shows that those were lost.
///
/// # Errors
/// The mark cannot be read or written.
pub(crate) fn mark(run_dir: &Path) -> io::Result<String> {
    let path = run_dir.join("mark");
    match fs::read_to_string(&path) {
        Ok(mark) if !mark.is_empty() => return Ok(mark),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(_) | Err(_) => {}
    }
    let mark = format!("{:032x}", random::unique());
    fs::write(&path, &mark)?;
    Ok(mark)
}
