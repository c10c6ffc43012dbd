//! Tells a config set how the servers that read it are doing, and whether they have the variables of their `env_file`.
//!
//! Invariant: a server's last failure outlasts its restarts and its token, so a caller that polls misses none.

use std::sync::{Arc, OnceLock};

use leaseward_os::{Account, spawn_blocking};
use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::server::ServerKind;
use tokio::time::{Instant, timeout};

use super::{Command, Owner};
use crate::files::{self, CauseRecord, Files, LiveRecord};
use crate::limits::CONTEXT_CALL_MARGIN;
use crate::os::clock::BootInstant;
use crate::os::env_file;
use crate::supervisor::entry::Entry;
use crate::supervisor::{Phase, ServerReport, Supervisor};
use crate::{Error, Result};

/// How a server is doing.
#[derive(Debug, Clone)]
pub struct Condition {
    /// Its phase and its last check.
    pub report: ServerReport,
    /// When it last crashed, hung or failed to start on this machine, and why. A requested stop is no failure.
    pub last_failure: Option<(Instant, Failure)>,
    /// Whether it is ready, but has failed its last check or awaits one that [`Supervisor::check_now`] asked for.
    pub is_in_doubt: bool,
    /// Whether it is starting, and has given no sign of being ready.
    pub is_warming_up: bool,
    /// Whether an operator has paused it.
    pub is_paused: bool,
    /// Whether its processes are stopped.
    pub is_suspended: bool,
    /// The `env_file` of its spec.
    pub env_file: Option<String>,
    user: Option<String>,
    first_variables: Arc<OnceLock<u64>>,
}

impl Supervisor {
    /// Returns the condition of a server, unless it is unknown here.
    pub async fn condition(&self, server: &ServerName) -> Option<Condition> {
        self.request(|reply| Command::Conditions(Some(server.clone()), reply)).await.ok()?.pop()
    }

    /// Returns the conditions of the servers that have an `env_file`.
    pub async fn with_env_files(&self) -> Vec<Condition> {
        self.request(|reply| Command::Conditions(None, reply)).await.unwrap_or_default()
    }

    /// Runs a ready server's health check now, if it has one. The server is in doubt until the check passes.
    pub async fn check_now(&self, server: &ServerName) {
        self.commands.send(Command::CheckNow(server.clone())).await.ok();
    }

    /// Returns whether a restart would give a running server other variables from its `env_file`.
    ///
    /// # Errors
    /// [`Error::Action`] if the file cannot be read, so that the server could not start again.
    pub async fn has_new_variables(&self, condition: &Condition) -> Result<bool> {
        let Condition { report, env_file: Some(path), user, first_variables, .. } = condition.clone() else {
            return Ok(false);
        };
        let record = Files::new(&self.config.run_dir, report.server.as_str()).live();
        let compare = move || {
            let now = env_file::read(Some(&path), &Account::lookup(user.as_deref())?)?.fingerprint();
            let Ok(LiveRecord { variables, .. }) = files::read(&record) else { return Ok(false) };
            Ok(now != variables.unwrap_or_else(|| *first_variables.get_or_init(|| now)))
        };

        let compared: Result<bool, String> = match timeout(CONTEXT_CALL_MARGIN, spawn_blocking(compare)).await {
            Ok(Ok(compared)) => compared,
            _ => Err("timed out reading its env_file".to_owned()),
        };
        compared.map_err(|why| Error::Action { server: report.server.to_string(), action: "restart", why })
    }
}

impl Owner {
    /// Returns the condition of one server, or else of all that have an `env_file`.
    pub(super) fn conditions(&self, only: Option<&ServerName>) -> Vec<Condition> {
        let condition = |(server, entry): (&ServerName, &Entry)| {
            let report = entry.report(server);
            let has_missed = matches!(entry.last_check, Some(Err(_)));
            // A server that was adopted counts as starting until its first check, although it may have run for long.
            let is_unchecked = entry.last_check.is_none() && entry.pause_unknown_until <= BootInstant::now();
            Condition {
                last_failure: self.failures.get(server).cloned(),
                is_in_doubt: report.phase == Phase::Ready && !entry.suspended && (has_missed || entry.awaits_check),
                is_warming_up: report.phase == Phase::Starting && (has_missed || is_unchecked),
                is_paused: self.is_paused(server),
                is_suspended: entry.suspended,
                env_file: entry.spec.env_file.clone(),
                user: entry.spec.user.clone(),
                first_variables: Arc::clone(&entry.first_variables),
                report,
            }
        };
        match only {
            Some(server) => self.entries.get_key_value(server).map(condition).into_iter().collect(),
            None => self.entries.iter().filter(|(_, entry)| entry.spec.env_file.is_some()).map(condition).collect(),
        }
    }

    pub(super) fn check_now(&mut self, server: &ServerName) {
        let has_check =
            |entry: &&mut Entry| entry.spec.check.is_some() || matches!(entry.spec.kind, ServerKind::Ocf(_));
        if let Some(entry) = self.entries.get_mut(server).filter(has_check) {
            entry.awaits_check = true;
            entry.check_now.notify_one();
        }
    }

    /// Remembers a failure, unless the end of the server's lease or a stop is behind it.
    pub(super) fn remember_failure(&mut self, server: &ServerName, why: &Failure) {
        let is_wanted = |entry: &Entry| entry.stop.is_none() && entry.deadline > BootInstant::now();
        if self.entries.get(server).is_some_and(is_wanted) && *why != CauseRecord::unrenewed().why {
            self.failures.insert(server.clone(), (Instant::now(), why.clone()));
        }
    }
}
