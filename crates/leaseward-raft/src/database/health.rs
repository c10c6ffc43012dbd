//! Tracks this node's problems with the database, and logs each once.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use leaseward_postgres::{BULK_WITHIN, Database, DatabaseError, Head, Tables, certificate_expiry, survey};
use leaseward_state::Code;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

/// How often a node checks for standbys and other risks.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);

/// How often a node that relies on certificates opens a connection, to see those that were replaced.
const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(600);

pub(super) async fn watch_certificates(database: &Database) {
    loop {
        sleep(HANDSHAKE_INTERVAL).await;
        if certificate_expiry(database).is_some() {
            Tables::new(database.clone(), BULK_WITHIN).head().await.ok();
        }
    }
}

#[derive(Default)]
pub(crate) struct Health(Mutex<HealthState>);

#[derive(Default)]
struct HealthState {
    outage: Option<DatabaseError>,
    stopped: Option<(Code, String)>,
    warnings: Vec<&'static str>,
    /// The warnings of the last survey.
    risks: Vec<String>,
    surveyed: Option<Instant>,
}

impl Health {
    fn lock(&self) -> MutexGuard<'_, HealthState> {
        self.0.lock().expect("lock is not poisoned")
    }

    /// Returns why the node refuses to use the database.
    pub(crate) fn stopped(&self) -> Option<(Code, String)> {
        self.lock().stopped.clone()
    }

    pub(crate) fn problem(&self) -> Option<(Code, String)> {
        self.stopped().or_else(|| self.lock().outage.as_ref().map(|error| (error.code(), error.to_string())))
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let state = self.lock();
        state.warnings.iter().map(|&warning| warning.to_owned()).chain(state.risks.iter().cloned()).collect()
    }

    /// Updates the risks, unless it was tried recently.
    pub(crate) async fn survey(&self, tables: &mut Tables) -> Result<(), DatabaseError> {
        if self.lock().surveyed.is_none_or(|at| at.elapsed() >= SURVEY_INTERVAL) {
            self.lock().surveyed = Some(Instant::now());
            let risks = survey(tables).await?;
            self.lock().risks = risks;
        }
        Ok(())
    }

    pub(super) fn failed(&self, error: &DatabaseError) {
        if self.lock().outage.replace(error.clone()).is_none_or(|before| before.code() != error.code()) {
            warn!(why = error.to_string(), "{}: cannot use the leasing database; retrying", error.code());
        }
    }

    /// Records that a write succeeded, here or on the leader. A read does not show that an outage is over.
    pub(super) fn record_success(&self) {
        if self.lock().outage.take().is_some() {
            info!("the leasing database is available again");
        }
    }

    pub(super) fn stop(&self, code: Code, why: String) {
        if self.lock().stopped.replace((code, why.clone())).is_none_or(|(_, before)| before != why) {
            error!(why, "{code}: this node has stopped serving; see `leaseward explain {code}`");
        }
    }

    pub(crate) fn verified(&self, database: &Database, head: &Head) {
        let mut state = self.lock();
        if state.stopped.take().is_some() {
            info!("the leasing database has this cluster's log again");
        }

        state.warnings.clear();
        if database.recovery_wait() < head.recovery_wait {
            state
                .warnings
                .push("leasing.max_ttl and max_grace are lower than a leader's were; set them alike on all nodes");
        }
        if !head.has_fsync {
            state.warnings.push("the database runs with fsync = off, so it can lose commits in a power failure");
        }
        if database.lossless_failover && !head.has_synchronous_standby {
            state.warnings.push("leasing.lossless_failover is set, but the database has no synchronous_standby_names");
        }
    }
}
