//! Read-only queries about the results of standby checks.

use std::fmt;
use std::time::Duration;

use crate::legacy::error_text::split_hook_output;
use crate::name::{MachineName, ServerName};
use crate::state::State;

/// What is known of a server's standby check on one machine. Its text omits the check's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standby<'a> {
    /// The machine is fit.
    Passed,
    /// The machine is unfit, for this reason and with this output.
    Failed(&'a str, &'a str),
    /// The spec has just changed, and the first result is not due yet.
    Pending,
    /// The machine has reported no result in its session.
    Silent,
}

impl fmt::Display for Standby<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed => f.write_str("the standby check passed"),
            Self::Failed(reason, _) => write!(f, "the standby check failed: {reason}"),
            Self::Pending => f.write_str("waiting for the first result of the standby check"),
            Self::Silent => {
                f.write_str("the standby check has no result: the agent has just started, or needs an upgrade")
            }
        }
    }
}

impl State {
    /// Returns the result of a server's standby check on a machine; `None` if the machine should not run it.
    #[doc(hidden)]
    #[must_use]
    pub fn standby(&self, server: &ServerName, machine: &MachineName) -> Option<Standby<'_>> {
        let status = self.standbys.checks.get(server).filter(|_| self.is_standby(server, machine))?;
        let result = self.standbys.results.get(&(server.clone(), machine.clone()));
        Some(match result.map(|result| result.failure.as_deref().map(split_hook_output)) {
            Some(None) => Standby::Passed,
            Some(Some((reason, output))) => Standby::Failed(reason, output),
            None if self.elapsed() < status.due => Standby::Pending,
            None => Standby::Silent,
        })
    }

    /// Returns the servers that have a standby check.
    #[doc(hidden)]
    pub fn standby_checked(&self) -> impl Iterator<Item = &ServerName> {
        self.standbys.checks.keys()
    }

    /// Returns the cluster time until the next check's first results are due.
    #[doc(hidden)]
    #[must_use]
    pub fn standby_wait(&self) -> Option<Duration> {
        let left = self.standbys.checks.values().map(|status| status.due.0.saturating_sub(self.elapsed().0));
        left.filter(|left| *left > 0).min().map(Duration::from_millis)
    }

    /// Returns whether a machine is a connected, idle candidate of a server that has a standby check.
    pub(super) fn is_standby(&self, name: &ServerName, machine: &MachineName) -> bool {
        let (Some(server), Some(record)) = (self.server(name), self.machine(machine)) else { return false };
        let spec = &server.spec;
        let listed = if spec.candidates.is_empty() { &self.policy().candidates } else { &spec.candidates };
        self.standbys.checks.get(name).is_some_and(|status| !status.hosts.contains(machine))
            && record.session.is_some()
            && (listed.is_empty() || listed.contains(machine))
            && spec.labels.iter().all(|(key, value)| record.profile.labels.get(key) == Some(value))
    }
}
