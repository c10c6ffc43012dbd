//! Models what surrounds the machines in the liveness mode: shared disks, other users of a mount, and power switches.

use std::collections::{BTreeMap, BTreeSet};

use leaseward::ServerName;
use leaseward_raft::net::wire::VersionOrder;
use leaseward_state::notify::Problem;

use super::Checker;
use crate::clocks::{MS, WorldTime};

/// A machine counts as back once the cluster has known of it for this long.
const RETURN_KNOWN_AFTER: WorldTime = 300 * MS;

/// A run of a fence hook. It goes on if only the process of its node dies.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HookRun {
    /// The voter that started it.
    pub(crate) node: usize,
    pub(crate) target: usize,
    /// When it switches the target off.
    pub(crate) due: WorldTime,
}

/// What `status` says.
#[derive(Debug, Clone)]
pub(crate) struct Status {
    pub(crate) problems: Vec<Problem>,
    /// How many voters may fail.
    pub(crate) spare: usize,
}

#[derive(Default)]
pub(crate) struct Site {
    /// The servers that attach a shared disk or a resource, which stays until it is released.
    pub(crate) disk_servers: BTreeSet<ServerName>,
    /// The hosts that cannot reach the disks.
    pub(crate) without_disks: BTreeSet<usize>,
    /// The hosts on which another program keeps every mount busy.
    pub(crate) busy: BTreeSet<usize>,
    /// The host that cannot release anything, and the boot for which that lasts.
    pub(crate) dead_storage: Option<(usize, u64)>,
    /// The host on which an operator repairs every disk.
    pub(crate) repairing: Option<usize>,
    /// The hosts whose power switch does not respond.
    pub(crate) broken_switches: BTreeSet<usize>,
    /// How long a fence hook takes.
    pub(crate) hook_time: WorldTime,
    pub(crate) hooks: BTreeMap<u64, HookRun>,
    /// The hooks that have switched their target off.
    pub(crate) finished_hooks: BTreeSet<u64>,
    /// The hosts without a fault, from the end of the random faults on.
    pub(crate) repaired: BTreeSet<usize>,
    /// Since when the cluster has known of the current boot of each agent's host, unless it has been lost since.
    pub(crate) known_since: BTreeMap<usize, WorldTime>,
    /// The voter that sends content to the others.
    pub(crate) sender: Option<usize>,
    /// The voter that should take the status next, and its response.
    pub(crate) status_request: Option<usize>,
    pub(crate) status: Option<Status>,
    /// The config version whose files each host has, and since when.
    pub(crate) config: BTreeMap<usize, (VersionOrder, WorldTime)>,
    /// The host whose server each config version has crashed first.
    pub(crate) crashed_by: BTreeMap<u64, usize>,
}

impl Checker {
    pub(crate) fn site<T>(&self, act: impl FnOnce(&mut Site) -> T) -> T {
        act(&mut self.lock().site)
    }

    /// Starts a fence hook. Returns its number.
    pub(crate) fn start_hook(&self, now: WorldTime, node: usize, target: usize) -> u64 {
        let mut inner = self.lock();
        inner.next += 1;
        let (number, due) = (inner.next, now + inner.site.hook_time);
        inner.site.hooks.insert(number, HookRun { node, target, due });
        number
    }

    /// Checks a hook that switches its target off now. Only a node that works can end its hooks.
    pub(crate) fn check_power_off(&self, now: WorldTime, hook: HookRun) {
        let is_back = self.site(|site| {
            let since = site.known_since.get(&hook.target);
            site.repaired.is_superset(&[hook.node, hook.target].into())
                && site.dead_storage.is_none_or(|(host, _)| host != hook.target)
                && since.is_some_and(|since| since + RETURN_KNOWN_AFTER <= now)
        });
        if is_back {
            self.violated(now, &format!("a fence hook switches off host {}, which has come back", hook.target));
        }
    }

    /// Checks a member that switches to a config version now, in a rollout with one canary.
    pub(crate) fn switch_config(&self, now: WorldTime, host: usize, version: VersionOrder) {
        let victim = self.site(|site| {
            site.config.insert(host, (version, now));
            site.crashed_by.get(&version.number).copied()
        });
        if let Some(victim) = victim.filter(|victim| *victim != host) {
            let number = version.number;
            self.violated(
                now,
                &format!("host {host} gets version {number}, which has crashed a server on host {victim}"),
            );
        }
    }

    /// Checks a server that starts on a host now.
    pub(crate) fn check_unfenced_start(&self, now: WorldTime, host: usize, server: &ServerName) {
        if self.site(|site| site.hooks.values().any(|hook| hook.target == host)) {
            self.violated(now, &format!("{server} starts on host {host}, while a fence hook runs against it"));
        }
    }
}
