//! The highest fencing token of each server. The event loop decides from memory, and other tasks write the files.
//!
//! Invariants:
//! - A shim starts only after its token is in the file.
//! - One write or removal happens at a time, and no write lowers the token in a file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use leaseward_os::{spawn, spawn_blocking};
use leaseward_state::name::ServerName;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinHandle;

use crate::Result;
use crate::error::{Error, io_error};
use crate::files::{
    Files, TokenRecord, {self},
};

/// A write of a token's file. It continues when the handle is dropped.
pub(in crate::supervisor) struct PendingWrite(JoinHandle<Result<()>>);

impl PendingWrite {
    pub(in crate::supervisor) async fn done(self) -> Result<()> {
        self.0.await.map_err(|_| Error::Closed)?
    }
}

pub(super) struct Tokens {
    run_dir: PathBuf,
    /// The highest known token of each server, which may not be written yet.
    highest: BTreeMap<ServerName, TokenRecord>,
    writing: Arc<Mutex<()>>,
}

impl Tokens {
    pub(super) fn new(run_dir: PathBuf) -> Self {
        Self { run_dir, highest: BTreeMap::new(), writing: Arc::default() }
    }

    fn path(&self, server: &ServerName) -> PathBuf {
        Files::new(&self.run_dir, server.as_str()).token()
    }

    /// Returns the highest token that this supervisor or an earlier one has seen for a server.
    pub(super) fn highest(&mut self, server: &ServerName) -> Result<Option<TokenRecord>> {
        if let Some(highest) = self.highest.get(server) {
            return Ok(Some(*highest));
        }
        let path = self.path(server);
        if !path.try_exists().map_err(io_error("read", &path))? {
            return Ok(None);
        }
        let highest = files::read(&path).map_err(io_error("read", &path))?;
        self.highest.insert(server.clone(), highest);
        Ok(Some(highest))
    }

    /// Raises a server's record to at least `record`, and begins to write it for later supervisors.
    pub(super) fn raise(&mut self, server: &ServerName, record: TokenRecord) -> Result<PendingWrite> {
        let record = self.highest(server)?.map_or(record, |highest| highest.max(record));
        self.highest.insert(server.clone(), record);

        let (path, writing) = (self.path(server), Arc::clone(&self.writing));
        let write = move || match files::read::<TokenRecord>(&path) {
            Ok(written) if written >= record => Ok(()),
            _ => files::write(&path, &record).map_err(io_error("write", &path)),
        };
        Ok(PendingWrite(spawn(async move {
            let _lock = writing.lock().await;
            spawn_blocking(write).await.map_err(|_| Error::Closed)?
        })))
    }

    /// Holds back all writes, and so all starts, until the guard is dropped. Returns `None` during a write.
    pub(super) fn pause(&self) -> Option<OwnedMutexGuard<()>> {
        Arc::clone(&self.writing).try_lock_owned().ok()
    }

    /// Drops the tokens of the servers whose files are about to be removed.
    pub(super) fn remove_where(&mut self, is_removed: impl Fn(&ServerName) -> bool) {
        self.highest.retain(|server, _| !is_removed(server));
    }
}
