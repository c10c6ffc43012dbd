//! Checks that the service is active in one server at a time, under increasing tokens.

use std::collections::BTreeSet;

use leaseward::{FencingToken, ServerName};

use super::Checker;
use crate::clocks::WorldTime;

#[derive(Default)]
pub(super) struct Service {
    /// The instances in which `activate` has begun, and `deactivate` has not succeeded.
    pub(super) instances: BTreeSet<u64>,
    token: Option<FencingToken>,
}

impl Checker {
    pub(crate) fn activate(&self, now: WorldTime, instance: u64, token: FencingToken) {
        self.count("service activations");
        self.lock().service.instances.insert(instance);
        let before = self.lock().service.token.replace(token);
        if let Some(before) = before.filter(|before| *before >= token) {
            self.violated_unless_clocks_are_broken(
                now,
                &format!("the service is activated under {token} after {before}"),
            );
        }
    }

    /// Returns whether the service has stopped. On a stuck machine, it has not.
    pub(crate) fn deactivate(&self, instance: u64) -> bool {
        let mut inner = self.lock();
        let is_stuck = inner.shims.get(&instance).is_some_and(|shim| inner.stuck.contains(&shim.host.id()));
        inner.service.instances.retain(|other| is_stuck || *other != instance);
        drop(inner);
        self.count(if is_stuck { "failed deactivations" } else { "service deactivations" });
        !is_stuck
    }

    /// Returns the servers in which the service is active.
    pub(crate) fn active_in(&self, now: WorldTime) -> Vec<ServerName> {
        let inner = self.lock();
        let hosts = inner.service.instances.iter().filter_map(|instance| inner.shims.get(instance));
        hosts.filter(|shim| shim.is_active(now)).map(|shim| shim.server.clone()).collect()
    }

    pub(crate) fn check_service(&self, now: WorldTime) {
        if let [first, other, ..] = self.active_in(now).as_slice() {
            self.violated_unless_clocks_are_broken(now, &format!("the service is active in both {first} and {other}"));
        }
    }
}
