//! Models executing servers: shims, kernel timers, addresses and file systems.
//!
//! An address responds until it is removed or its kernel lifetime expires, whichever processes are alive. A file system
//! or an OCF resource stays attached until it is released or the machine is reset. Only its timer kills a stuck instance.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leaseward::{FencingToken, ServerName};
use leaseward_raft::runtime::clock::ClockKind;
use leaseward_state::server::ServerSpec;

use super::Checker;
use crate::clocks::WorldTime;
use crate::host::Host;
use crate::mutant::Mutant;

/// An instance of a server under its shim, with its resources.
#[derive(Clone)]
pub struct Shim {
    /// The server.
    pub server: ServerName,
    /// The token.
    pub token: FencingToken,
    /// The spec, which a later agent finds.
    pub spec: Arc<ServerSpec>,
    /// The host.
    pub host: Arc<Host>,
    /// The boot in which it started.
    pub boot: u64,
    /// When its kernel timer kills it and its address expires, on the boot clock. `None` if the timer is not armed.
    pub deadline: Option<Duration>,
    /// The kernel's delay after the deadline.
    pub kill_delay: Duration,
    /// Whether it has a file system or a resource of its own.
    pub mounts: bool,
    /// The rule of the kernel's that is switched off.
    pub broken: Option<Mutant>,
    /// Whether it executes. Its resources exist before and after that.
    pub executes: bool,
}

/// An instance on a host, as its agent finds it.
#[derive(Debug, Clone)]
pub struct LocalInstance {
    /// The server.
    pub server: ServerName,
    /// The token.
    pub token: FencingToken,
    /// The spec.
    pub spec: Arc<ServerSpec>,
    /// Whether it executes. If not, some of its resources remain.
    pub executes: bool,
}

/// What happens to the next server that a host's supervisor looks at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerFault {
    Crash,
    /// It fails its checks until it is killed.
    Hang,
}

impl Shim {
    /// Returns whether its machine is still in the boot that started it.
    fn is_current_boot(&self) -> bool {
        self.host.boots() == self.boot && self.host.is_on()
    }

    fn is_in_time(&self, now: WorldTime) -> bool {
        // Both clocks count from the boot.
        let counted = if self.broken == Some(Mutant::Timer) { ClockKind::Monotonic } else { ClockKind::Boot };
        let now = self.host.clock_at(counted, now);
        self.deadline.is_none_or(|deadline| now < deadline + self.kill_delay)
    }

    fn is_alive(&self, now: WorldTime) -> bool {
        self.executes && self.is_current_boot() && self.is_in_time(now)
    }

    /// Returns whether it does anything at this instant.
    pub(super) fn is_active(&self, now: WorldTime) -> bool {
        self.is_alive(now) && self.host.has_power()
    }

    /// Returns the exclusive resources that it has at this instant. A suspended machine does nothing.
    fn resources(&self, now: WorldTime) -> impl Iterator<Item = &'static str> {
        let is_active = self.is_current_boot() && self.host.has_power();
        let resources = [
            ("executes", self.is_alive(now)),
            ("has its address", self.is_in_time(now) || self.broken == Some(Mutant::Address)),
            ("has its disk or resource attached", self.mounts),
        ];
        resources.into_iter().filter(move |(_, is_held)| is_active && *is_held).map(|(resource, _)| resource)
    }
}

impl Checker {
    /// Sets up the resources of an instance that is about to start. Returns its number.
    pub fn set_up(&self, shim: Shim) -> u64 {
        let mut inner = self.lock();
        inner.next += 1;
        let number = inner.next;
        inner.shims.insert(number, Shim { executes: false, ..shim });
        number
    }

    /// Starts an instance.
    pub fn start(&self, number: u64) {
        let Some(shim) = self.lock().shims.get_mut(&number).map(|shim| {
            shim.executes = true;
            shim.clone()
        }) else {
            return;
        };
        let now = shim.host.now();
        shim.host.log(&format!("starts {} under {}", shim.server, shim.token));
        self.count("servers started");
        self.check_unfenced_start(now, shim.host.id(), &shim.server);
        let before = self.lock().started.insert(shim.server.clone(), (shim.token, shim.host.id()));
        if let Some((token, host)) = before
            && (token > shim.token || (token == shim.token && host != shim.host.id()))
        {
            let (server, token_now, name) = (&shim.server, shim.token, shim.host.name());
            let violation = format!("{name} starts {server} under {token_now} after {token} on host {host}");
            self.violated_unless_clocks_are_broken(now, &violation);
            self.lock().started.insert(server.clone(), (token, host));
        }
    }

    /// Extends the timers of those instances on a host that `selects` selects. It never shortens them.
    pub fn extend(&self, host: usize, deadline: Duration, selects: impl Fn(&ServerName, FencingToken) -> bool) {
        for shim in self.lock().shims.values_mut().filter(|shim| shim.host.id() == host) {
            if let Some(armed) = shim.deadline.as_mut().filter(|_| selects(&shim.server, shim.token)) {
                *armed = (*armed).max(deadline);
            }
        }
    }

    /// Arms the timer of one instance.
    pub fn arm(&self, number: u64, deadline: Duration) {
        if let Some(shim) = self.lock().shims.get_mut(&number) {
            shim.deadline.get_or_insert(deadline);
        }
    }

    /// Sets whether a host is stuck: kills then have no effect there, and nothing is unmounted.
    pub fn set_stuck(&self, host: usize, stuck: bool) {
        let mut inner = self.lock();
        if stuck {
            inner.stuck.insert(host);
        } else {
            inner.stuck.remove(&host);
        }
    }

    /// Sets whether the servers of a host run until they are killed.
    pub(crate) fn set_ignores_stop_signals(&self, host: usize, ignores: bool) {
        self.lock().ignores_stop_signals.insert(host, ignores);
    }

    pub(crate) fn ignores_stop_signals(&self, host: usize) -> bool {
        self.lock().ignores_stop_signals.get(&host) == Some(&true)
    }

    pub(crate) fn set_server_fault(&self, host: usize, fault: ServerFault) {
        self.lock().server_faults.insert(host, fault);
    }

    pub(crate) fn take_server_fault(&self, host: usize) -> Option<ServerFault> {
        let fault = self.lock().server_faults.remove(&host)?;
        self.count(if fault == ServerFault::Crash { "servers that crash" } else { "servers that hang" });
        Some(fault)
    }

    pub(crate) fn executes(&self, number: u64, now: WorldTime) -> bool {
        self.lock().shims.get(&number).is_some_and(|shim| shim.is_alive(now))
    }

    /// Replaces the spec of a running instance.
    pub(crate) fn revise(&self, number: u64, spec: ServerSpec) {
        if let Some(shim) = self.lock().shims.get_mut(&number) {
            shim.spec = Arc::new(spec);
        }
    }

    /// Returns the spec with which a server executes.
    pub(crate) fn running_spec(&self, now: WorldTime, server: &ServerName) -> Option<Arc<ServerSpec>> {
        let inner = self.lock();
        inner.shims.values().find(|shim| shim.server == *server && shim.is_active(now)).map(|it| Arc::clone(&it.spec))
    }

    /// Makes one server ignore kills, or none.
    pub(crate) fn set_stuck_server(&self, server: Option<ServerName>) {
        self.lock().stuck_server = server;
    }

    /// Returns the host on which a server executes.
    pub(crate) fn host_of(&self, now: WorldTime, server: &str) -> Option<usize> {
        self.lock()
            .shims
            .values()
            .find(|shim| shim.server.as_str() == server && shim.is_active(now))
            .map(|shim| shim.host.id())
    }

    /// Kills an instance. Returns whether it is dead.
    pub fn kill(&self, number: u64, now: WorldTime) -> bool {
        let mut inner = self.lock();
        let (stuck, stuck_server) = (inner.stuck.clone(), inner.stuck_server.clone());
        let Some(shim) = inner.shims.get_mut(&number) else { return true };
        if shim.is_alive(now) && (stuck.contains(&shim.host.id()) || stuck_server.as_ref() == Some(&shim.server)) {
            return false;
        }
        shim.executes = false;
        true
    }

    /// Tears down the resources of a dead instance. Returns whether nothing is left.
    pub fn tear_down(&self, number: u64) -> bool {
        let mut inner = self.lock();
        let Some(shim) = inner.shims.get(&number) else { return true };
        let (host, site) = (shim.host.id(), &inner.site);
        let is_held = inner.stuck.contains(&host) || site.busy.contains(&host);
        if shim.mounts && (is_held || site.dead_storage == Some((host, shim.boot))) {
            return false;
        }
        inner.shims.remove(&number);
        true
    }

    /// Gives the file system of a dead instance to its successor, which has it mounted from now on.
    pub(crate) fn take_over(&self, now: WorldTime, number: u64) {
        let mut inner = self.lock();
        let Some(Shim { server, host, token, .. }) = inner.shims.remove(&number) else { return };
        // An instance can mount and then stop before it executes. A run before that does not make its mount old.
        let is_stale = inner.started.get(&server).is_some_and(|(last, on)| *on != host.id() && *last > token);
        drop(inner);
        self.count("mounts taken over");
        if is_stale {
            self.violated(now, &format!("{server} uses an old mount on {}, after it ran elsewhere", host.name()));
        }
    }

    /// Returns the instances that execute or have resources on a host, with their numbers.
    #[must_use]
    pub fn instances_on(&self, host: usize, now: WorldTime) -> BTreeMap<u64, LocalInstance> {
        let inner = self.lock();
        let local = inner.shims.iter().filter(|(_, shim)| shim.host.id() == host && shim.is_current_boot());
        let found = |shim: &Shim| LocalInstance {
            server: shim.server.clone(),
            token: shim.token,
            spec: Arc::clone(&shim.spec),
            executes: shim.is_alive(now),
        };
        local.map(|(number, shim)| (*number, found(shim))).collect()
    }

    /// Returns whether an instance on a host has outlived its deadline.
    #[must_use]
    pub fn is_overdue(&self, host: usize, boot: Duration) -> bool {
        let inner = self.lock();
        let mut local = inner.shims.values().filter(|shim| shim.host.id() == host && shim.is_current_boot());
        local.any(|shim| shim.deadline.is_some_and(|deadline| deadline <= boot))
    }

    /// Returns a host that executed a server a moment ago.
    #[must_use]
    pub fn runner(&self) -> Option<usize> {
        self.lock().runner
    }

    /// Returns how many servers execute.
    #[must_use]
    pub fn executing(&self) -> usize {
        self.lock().executing
    }

    /// Checks what executes at this instant, which host has each address, and what is mounted where.
    pub fn check_executions(&self, now: WorldTime) {
        let mut inner = self.lock();
        inner.shims.retain(|_, shim| shim.is_current_boot());
        let active = inner.shims.values().filter(|shim| shim.is_active(now));
        let hosts: Vec<usize> = active.map(|shim| shim.host.id()).collect();
        (inner.runner, inner.executing) = (hosts.last().copied(), hosts.len());
        let mut owners: BTreeMap<(&str, &ServerName), &Shim> = BTreeMap::new();
        let mut violations = Vec::new();
        for shim in inner.shims.values() {
            for violation in shim.resources(now) {
                if let Some(other) = owners.insert((violation, &shim.server), shim) {
                    let (server, first_host, second_host) = (&shim.server, other.host.name(), shim.host.name());
                    let (before, token) = (other.token, shim.token);
                    violations.push(format!(
                        "{server} {violation} twice: on {first_host} under {before} and on {second_host} under {token}"
                    ));
                }
            }
        }
        drop(inner);
        for violation in violations {
            self.violated_unless_clocks_are_broken(now, &violation);
        }
    }
}
