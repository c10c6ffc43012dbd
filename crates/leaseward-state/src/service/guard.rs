//! Halts a service whose spec kills the servers that host it, before it reaches the next one.
//!
//! One dead host does not show whether the host or the spec is at fault. So a spec that has never worked is halted once
//! it has cost one host, and any other spec once it has cost two without a stable minute in between.
//!
//! Invariant: only an operator ends a halt, by a move or a changed spec.

use crate::doc::document;
use crate::feature::SAFEGUARDS;
use crate::name::ServerName;

document! {
    /// What the current spec of a service has cost. The default is a spec that has worked, and has cost nothing.
    pub(super) struct ServiceGuard {
        /// Whether no activation of this spec has worked yet.
        pub(super) is_untried: bool = since SAFEGUARDS,
        /// The hosts that died since the last stable activation.
        pub(super) lost: Vec<ServerName> = since SAFEGUARDS,
        pub(super) is_halted: bool = since SAFEGUARDS,
    }
}

impl ServiceGuard {
    pub(super) fn of_new_spec() -> Self {
        Self { is_untried: true, ..Self::default() }
    }

    /// Records that a host is killed, because the service failed there and `deactivate` failed too.
    pub(super) fn host_killed(&mut self, host: &ServerName) {
        self.host_crashed(host);
        self.is_halted |= self.is_untried;
    }

    /// Records that a host crashed during or soon after `activate`. One crash may be chance, and a host that crashes
    /// repeatedly under a spec that has worked is probably at fault itself.
    pub(super) fn host_crashed(&mut self, host: &ServerName) {
        self.is_halted |= self.lost.iter().any(|earlier| self.is_untried || earlier != host);
        if !self.lost.contains(host) {
            self.lost.push(host.clone());
        }
    }

    pub(super) fn resume(&mut self) {
        (self.is_halted, self.lost) = (false, Vec::new());
    }
}
