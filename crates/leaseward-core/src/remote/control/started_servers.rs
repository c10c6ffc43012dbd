//! A local, durable record of the servers that may be running on a remote machine, with their tokens.
//!
//! Invariants:
//! - A server is recorded before its start is requested, and removed only after the script reports it stopped.
//! - The environment of its start is recorded with it, because the script may need that to find the server.
//! - One process uses the record at a time.

use std::collections::BTreeMap;
use std::fs::{
    File, {self},
};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use leaseward_os::{Durability, Replacement};
use leaseward_state::{FencingToken, ServerName};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::remote::control::request::is_variable;

type Environment = BTreeMap<String, String>;

const ENVIRONMENTS: &str = "environments.json";

/// The servers that may be running. Clones share state.
#[derive(Debug, Clone)]
pub(crate) struct StartedServers {
    path: PathBuf,
    tokens: Arc<Mutex<BTreeMap<ServerName, FencingToken>>>,
    environments: Arc<Mutex<BTreeMap<ServerName, Environment>>>,
    _lock: Arc<File>,
}

impl StartedServers {
    /// Locks the directory and loads the record.
    ///
    /// # Errors
    /// An I/O error, a corrupt record, or a lock that another process holds.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let lock = leaseward_raft::runtime::private::open_lock(&dir.join("lock"))?;
        lock.try_lock().map_err(|_| io::Error::other(format!("another process has locked {}", dir.display())))?;
        let path = dir.join("may-live.json");
        let tokens = Arc::new(Mutex::new(load(&path)?));
        let environments = Arc::new(Mutex::new(load(&dir.join(ENVIRONMENTS))?));
        Ok(Self { path, tokens, environments, _lock: Arc::new(lock) })
    }

    pub(crate) fn tokens(&self) -> BTreeMap<ServerName, FencingToken> {
        self.tokens.lock().expect("the lock is not poisoned").clone()
    }

    pub(crate) fn token(&self, server: &ServerName) -> Option<FencingToken> {
        self.tokens.lock().expect("the lock is not poisoned").get(server).copied()
    }

    /// Durably records a server before it is started.
    ///
    /// # Errors
    /// An I/O error. The server must not be started then.
    pub(crate) fn add(&self, server: &ServerName, token: FencingToken) -> io::Result<()> {
        let mut tokens = self.tokens.lock().expect("the lock is not poisoned");
        tokens.insert(server.clone(), token);
        save(&self.path, &*tokens)
    }

    /// Removes the record of a server that the script has reported as stopped.
    pub(crate) fn remove(&self, server: &ServerName) {
        let mut tokens = self.tokens.lock().expect("the lock is not poisoned");
        if tokens.remove(server).is_some()
            && let Err(error) = save(&self.path, &*tokens)
        {
            // A stale record is harmless: it costs an extra call of the script after the next restart.
            tracing::warn!(%server, %error, "failed to remove the record of a stopped server");
        }
    }

    /// Returns the environment with which a recorded server was started.
    pub(crate) fn environment(&self, server: &ServerName) -> Option<Environment> {
        self.token(server)?;
        self.environments.lock().expect("the lock is not poisoned").get(server).cloned()
    }

    /// Durably records a server's environment, and drops those of stopped servers.
    pub(crate) fn record_environment(&self, server: &ServerName, mut environment: Environment) -> io::Result<()> {
        // A name that no shell accepts fails the start. It must not fail every later call too.
        environment.retain(|name, _| is_variable(name));
        let mut environments = self.environments.lock().expect("the lock is not poisoned");
        environments.retain(|server, _| self.token(server).is_some());
        environments.insert(server.clone(), environment);
        save(&self.path.with_file_name(ENVIRONMENTS), &*environments)
    }
}

fn load<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    match fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}

fn save(path: &Path, value: &impl Serialize) -> io::Result<()> {
    leaseward_raft::runtime::background::may_block(|| write(path, value))
}

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    // Environments may hold secrets.
    Replacement::new(path, Durability::Durable).mode(0o600).write(&serde_json::to_vec(value)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Retries the lock, because a child that another test has forked shares it until its `exec`.
    fn reopened(dir: &Path) -> StartedServers {
        let mut tries = (0..1_000).map(|_| std::thread::sleep(std::time::Duration::from_millis(5)));
        tries.find_map(|()| StartedServers::open(dir).ok()).expect("opened again")
    }

    #[test]
    fn record_survives_a_restart_and_is_locked_by_one_process() {
        let dir = tempfile::tempdir().expect("a directory");
        let pay = ServerName::new("pay").expect("a name");
        let started_servers = StartedServers::open(dir.path()).expect("opened");
        started_servers.add(&pay, FencingToken(7)).expect("recorded");
        assert!(StartedServers::open(dir.path()).is_err(), "two processes hold the lock");
        drop(started_servers);
        let started_servers = reopened(dir.path());
        assert_eq!(started_servers.token(&pay), Some(FencingToken(7)));
        started_servers.remove(&pay);
        drop(started_servers);
        assert!(reopened(dir.path()).tokens().is_empty());
    }
}
