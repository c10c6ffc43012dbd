//! Keeps a service that brings down its hosts from taking every candidate in turn.
//!
//! A spec that has never worked is probably wrong, so the service is halted. With a spec that has worked, the cause is
//! probably the load, which passes. The guard then only counts the crashes, and the leader delays each retry.
//!
//! Invariant: only an operator ends a halt, by a move or a changed spec.

use crate::doc::document;
use crate::feature::{SAFEGUARDS, WATCHED_REPLICAS};
use crate::name::ServerName;

document! {
    /// What the current spec of a service has cost. The default is a spec that has worked, and has cost nothing.
    pub(super) struct ServiceGuard {
        /// Whether no activation of this spec has worked yet.
        pub(super) is_untried: bool = since SAFEGUARDS,
        /// The hosts that died since the last stable activation.
        pub(super) lost: Vec<ServerName> = since SAFEGUARDS,
        pub(super) is_halted: bool = since SAFEGUARDS,
        /// How often a host died since the last stable activation.
        pub(super) crashes: u32 = since WATCHED_REPLICAS,
    }
}

impl ServiceGuard {
    pub(super) fn for_new_spec() -> Self {
        Self { is_untried: true, ..Self::default() }
    }

    /// Returns whether the service is halted. Earlier feature levels also halt a spec that has worked.
    pub(super) fn halts(&self, level: u32) -> bool {
        self.is_halted && (self.is_untried || level < WATCHED_REPLICAS)
    }

    /// Drops what a cluster of this feature level does not store.
    pub(super) fn restrict_to(&mut self, level: u32) {
        self.is_halted = self.halts(level);
        if level < SAFEGUARDS {
            *self = Self::default();
        } else if level < WATCHED_REPLICAS {
            self.crashes = 0;
        }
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
        self.crashes = self.crashes.saturating_add(1);
        if !self.lost.contains(host) {
            self.lost.push(host.clone());
        }
    }

    pub(super) fn clear_crashes(&mut self) {
        (self.lost, self.crashes) = (Vec::new(), 0);
    }

    pub(super) fn resume(&mut self) {
        self.is_halted = false;
        self.clear_crashes();
    }
}
