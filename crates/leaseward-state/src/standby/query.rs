//! Read-only queries about the results of standby and preference checks.

use std::fmt;
use std::time::Duration;

use super::spec::{CheckKind, StandbyCheck};
use crate::failure::Failure;
use crate::name::{MachineName, ServerName};
use crate::server::spec::ServerSpec;
use crate::state::State;

/// What is known of a server's check on one machine. Its text omits the check's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standby<'a> {
    /// The machine is fit.
    Passed,
    /// The machine is unfit.
    Failed(&'a Failure),
    /// The spec has just changed, and the first result is not due yet.
    Pending,
    /// The machine has reported no result in its session.
    Silent,
}

impl Standby<'_> {
    /// Describes it as the result of a check of this kind.
    #[must_use]
    pub fn describe(self, kind: CheckKind) -> String {
        let kind = kind.name();
        match self {
            Self::Passed => format!("the {kind} check passed"),
            Self::Failed(failure) => format!("the {kind} check failed: {}", failure.without_output()),
            Self::Pending => format!("waiting for the first result of the {kind} check"),
            Self::Silent => format!("the {kind} check has no result: the agent has just started, or needs an upgrade"),
        }
    }
}

impl fmt::Display for Standby<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(CheckKind::Standby))
    }
}

/// Returns the result of a server's check on a machine; `None` if the machine should not run it.
#[must_use]
pub fn check_result<'a>(
    state: &'a State,
    kind: CheckKind,
    server: &ServerName,
    machine: &MachineName,
) -> Option<Standby<'a>> {
    let status = state.standbys.status(kind, server).filter(|_| state.runs_check(kind, server, machine))?;
    let result = state.standbys.result(kind, server, machine);
    Some(match result.map(|result| result.failure.as_ref()) {
        Some(None) => Standby::Passed,
        Some(Some(failure)) => Standby::Failed(failure),
        None if state.elapsed() < status.due => Standby::Pending,
        None => Standby::Silent,
    })
}

impl State {
    /// Returns the result of a server's standby check on a machine; `None` if the machine should not run it.
    #[must_use]
    pub fn standby(&self, server: &ServerName, machine: &MachineName) -> Option<Standby<'_>> {
        check_result(self, CheckKind::Standby, server, machine)
    }

    /// Returns the servers that have a standby check.
    pub fn standby_checked(&self) -> impl Iterator<Item = &ServerName> {
        self.standbys.checks.keys()
    }

    /// Returns the cluster time until the next check's first results are due, or a stage of its flapping ends.
    #[must_use]
    pub fn standby_wait(&self) -> Option<Duration> {
        let preferences = self.standbys.preferences.values().map(|preference| &preference.status);
        let checks = self.standbys.checks.values().map(|status| &**status).chain(preferences);
        let flapping = self.standbys.preferences.values().flat_map(|preference| preference.flapping_deadlines());
        let left = checks.map(|status| status.due).chain(flapping).map(|due| due.0.saturating_sub(self.elapsed().0));
        left.filter(|left| *left > 0).min().map(Duration::from_millis)
    }

    /// Returns whether a machine should run a server's check: it is a connected candidate, and is not exempt.
    pub(super) fn runs_check(&self, kind: CheckKind, name: &ServerName, machine: &MachineName) -> bool {
        let (Some(server), Some(record)) = (self.server(name), self.machine(machine)) else { return false };
        self.standbys.status(kind, name).is_some_and(|status| !status.hosts.contains(machine))
            && record.session.is_some()
            && self.is_candidate(machine, &server.spec)
    }
}

impl CheckKind {
    /// Returns a server's check of this kind.
    #[must_use]
    pub fn of(self, spec: &ServerSpec) -> Option<&StandbyCheck> {
        match self {
            Self::Standby => spec.standby_check.as_ref(),
            Self::Preference => spec.preference_check.as_ref(),
        }
    }
}
