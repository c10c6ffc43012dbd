//! Halts a service whose spec kills the servers that host it, before it reaches the next one.
//!
//! One dead host does not show whether the host or the spec is at fault. So a spec that has never worked is halted once
//! it has cost one host, and any other spec once it has cost two without a stable minute in between.
//!
//! Invariant: only an operator ends a halt, by a move or a changed spec.

use serde::{Deserialize, Serialize};

use crate::name::ServerName;

/// What the current spec of a service has cost. The default is a spec that has worked, and has cost nothing.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceGuard {
    /// Whether no activation of this spec has worked yet.
    pub(crate) is_untried: bool,
    /// The hosts that died since the last stable activation.
    pub(crate) lost: Vec<ServerName>,
    pub(crate) is_halted: bool,
}

impl ServiceGuard {
    pub(crate) fn of_new_spec() -> Self {
        Self { is_untried: true, ..Self::default() }
    }

    /// Records that a host is killed, because the service failed there and `deactivate` failed too.
    pub(crate) fn host_killed(&mut self, host: &ServerName) {
        self.host_crashed(host);
        self.is_halted |= self.is_untried;
    }

    /// Records that a host crashed during or soon after `activate`. One crash may be chance, and a host that crashes
    /// repeatedly under a spec that has worked is probably at fault itself.
    pub(crate) fn host_crashed(&mut self, host: &ServerName) {
        self.is_halted |= self.lost.iter().any(|earlier| self.is_untried || earlier != host);
        if !self.lost.contains(host) {
            self.lost.push(host.clone());
        }
    }

    pub(crate) fn resume(&mut self) {
        (self.is_halted, self.lost) = (false, Vec::new());
    }
}
