//! Standby checks, which show whether each idle candidate machine is fit to take a server, and preference checks, which
//! show whether any candidate is a good place for it.
//!
//! Invariants:
//! - A result ends with its machine's session, and with a change of the check's command, user or variables.
//! - The server's own machine runs no standby check, so that check never affects a running instance or its restart.
//! - A change to a machine's checks or results wakes its agent, at the latest when it reports. The agent reports only
//!   when its result differs from the recorded one, so it also corrects a delayed report.
//!
//! `spec.rs` defines the check. `apply.rs` follows the specs and assignments, and records the reports of `command.rs`.
//! `poll.rs` gives an agent its checks, and `query.rs` gives the planner their results. `flapping.rs` spaces out the moves
//! that a preference check causes.

pub(crate) mod apply;
pub(crate) mod command;
mod flapping;
pub(crate) mod poll;
pub(crate) mod query;
pub(crate) mod spec;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::doc::document;
use crate::failure::Failure;
use crate::feature::{PREFERENCES, PROOFS, REPLICAS};
use crate::name::{MachineName, ServerName};
use crate::table::Table;
use crate::token::{ClusterMillis, Revision};

pub use command::ReportStandby;
pub use poll::{PreferencePoll, StandbyOrder, StandbyPoll, check_orders};
pub use query::{Standby, check_result};
pub use spec::{CheckKind, StandbyCheck};

document! {
    /// The check of one server.
    struct CheckStatus {
        /// The entry that last changed `command`, `user` or `variables`.
        epoch: Revision = since REPLICAS,
        command: Vec<String> = since REPLICAS,
        user: Option<String> = since REPLICAS,
        variables: BTreeMap<String, String> = since REPLICAS,
        /// When every candidate should have reported, counted from the last change of the spec.
        due: ClusterMillis = since REPLICAS,
        /// The machine that runs the server, and the one to which a restart or a rollback would return it.
        hosts: BTreeSet<MachineName> = since REPLICAS,
    }
}

document! {
    /// The result of one check on one machine.
    struct CheckResult {
        failure: Option<Failure> = since REPLICAS,
    }
}

document! {
    /// A server's preference check, and its results.
    struct Preference {
        status: CheckStatus = since PREFERENCES,
        results: BTreeMap<MachineName, CheckResult> = since PREFERENCES,
        /// The number of moves in the latest series that the check has caused.
        moves: u32 = since PROOFS,
        /// When the last of them began.
        moved_at: ClusterMillis = since PROOFS,
    }
}

/// The checks and their results.
#[derive(Debug, Clone, Default)]
pub(crate) struct Standbys {
    checks: Table<ServerName, Arc<CheckStatus>>,
    results: Table<(ServerName, MachineName), Arc<CheckResult>>,
    preferences: Table<ServerName, Arc<Preference>>,
}

impl Standbys {
    fn status(&self, kind: CheckKind, server: &ServerName) -> Option<&CheckStatus> {
        match kind {
            CheckKind::Standby => self.checks.get(server).map(Arc::as_ref),
            CheckKind::Preference => self.preferences.get(server).map(|preference| &preference.status),
        }
    }

    fn result(&self, kind: CheckKind, server: &ServerName, machine: &MachineName) -> Option<&CheckResult> {
        match kind {
            CheckKind::Standby => self.results.get(&(server.clone(), machine.clone())).map(Arc::as_ref),
            CheckKind::Preference => self.preferences.get(server)?.results.get(machine),
        }
    }

    /// Returns the servers that have a check of this kind.
    fn servers(&self, kind: CheckKind) -> Vec<&ServerName> {
        match kind {
            CheckKind::Standby => self.checks.keys().collect(),
            CheckKind::Preference => self.preferences.keys().collect(),
        }
    }

    /// Replaces a check, and keeps its results.
    fn set_status(&mut self, kind: CheckKind, server: &ServerName, status: CheckStatus) {
        match kind {
            CheckKind::Standby => self.checks.insert(server.clone(), Arc::new(status)),
            CheckKind::Preference => {
                let old = self.preferences.get(server).map(|old| Preference::clone(old)).unwrap_or_default();
                // A changed check may no longer flap.
                let moves = if old.status.epoch == status.epoch { old.moves } else { 0 };
                self.preferences.set(server, Preference { status, moves, ..old });
            }
        }
    }

    /// Removes a check with its results. Returns whether there was one.
    fn remove(&mut self, kind: CheckKind, server: &ServerName) -> bool {
        if kind == CheckKind::Preference {
            return self.preferences.remove(server).is_some();
        }
        let existed = self.checks.remove(server).is_some();
        if existed {
            self.results.remove_where(|(other, _), _| other == server);
        }
        existed
    }

    fn set_result(&mut self, kind: CheckKind, server: &ServerName, machine: &MachineName, result: CheckResult) {
        match kind {
            CheckKind::Standby => self.results.insert((server.clone(), machine.clone()), Arc::new(result)),
            CheckKind::Preference => {
                if let Some(preference) = self.preferences.get_mut(server) {
                    Arc::make_mut(preference).results.insert(machine.clone(), result);
                }
            }
        }
    }

    /// Returns whether there was a result.
    fn remove_result(&mut self, kind: CheckKind, server: &ServerName, machine: &MachineName) -> bool {
        match kind {
            _ if self.result(kind, server, machine).is_none() => false,
            CheckKind::Standby => self.results.remove(&(server.clone(), machine.clone())).is_some(),
            CheckKind::Preference => {
                self.preferences.get_mut(server).and_then(|it| Arc::make_mut(it).results.remove(machine)).is_some()
            }
        }
    }
}
