//! Models a replicated store with one instance on each machine, and checks its writes and its address.
//!
//! The primary appends writes to its log without pause. A replica acknowledges those that it receives while their
//! primary is active. A deactivated primary feeds only the replicas that were connected. A log survives a power loss.
//! A replica that is promoted by hand receives nothing more, and must not become the primary until `follow` has
//! repaired it.

use std::collections::BTreeMap;

use leaseward::{FencingToken, ServerName};
use leaseward_raft::runtime::clock::ClockKind;
use leaseward_state::service::Position;

use super::{Checker, Inner, Shim};
use crate::clocks::WorldTime;
use crate::net::Net;

/// The per-machine server, and the companion of its service.
pub(crate) const STORE: &str = "store";
pub(crate) const ADDRESS: &str = "address";

/// The entries that a replica receives while the primary appends one.
const BATCH: usize = 16;

/// The writes that a primary appends between two reports of its position, with a margin for the report itself.
const UNREPORTED: u64 = 300;

#[derive(Default)]
pub(super) struct Store {
    /// By host.
    nodes: BTreeMap<usize, Node>,
    /// The host of each activation, from the end of `activate` to the start of `deactivate`.
    serving: BTreeMap<FencingToken, Option<usize>>,
    /// The service's `max_lag`, or the writes that the default allows a promotion to lose.
    max_lag: Option<u64>,
    /// The last write of a primary.
    newest: Position,
}

/// The faults of the store on one machine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StoreFaults {
    /// It receives no entries.
    pub(crate) lags: bool,
    /// Its `position` hangs.
    pub(crate) is_mute: bool,
}

#[derive(Default)]
struct Node {
    /// The history of each entry: the token of the activation that wrote it.
    log: Vec<u64>,
    /// The last write that it acknowledged as a replica.
    acknowledged: Option<Position>,
    /// Its last write before a planned `deactivate`, until the next activation or a fault.
    handed_over: Option<Position>,
    /// Whether it was promoted by hand. Like the log, this survives a restart.
    is_diverged: bool,
    process: Process,
    faults: StoreFaults,
}

#[derive(Default)]
struct Process {
    shim: Option<u64>,
    attempt: u32,
    ready_at: WorldTime,
    role: Role,
    has_stop_order: bool,
}

/// A stream is named by the history with which its primary began it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Role {
    #[default]
    Idle,
    Primary(u64),
    Demoted(u64),
    Replica(u64),
}

impl Node {
    fn position(&self) -> Position {
        Position(self.log.last().copied().unwrap_or_default(), self.log.len() as u64)
    }

    fn has(&self, Position(history, offset): Position) -> bool {
        self.log.get(offset as usize - 1) == Some(&history)
    }

    fn stream(&self) -> Option<u64> {
        let (Role::Primary(stream) | Role::Demoted(stream)) = self.process.role else { return None };
        Some(stream)
    }

    fn is_primary(&self) -> bool {
        matches!(self.process.role, Role::Primary(_))
    }
}

fn is_instance(server: &ServerName) -> bool {
    server.as_str().starts_with(STORE)
}

fn is_connected(net: &Net, first: usize, other: usize) -> bool {
    !net.is_cut(first, other) && !net.is_cut(other, first)
}

impl Inner {
    /// Returns a host's node, with the process that executes there now.
    fn node(&mut self, host: usize) -> &mut Node {
        let found = self.shims.iter().find(|(_, it)| it.host.id() == host && it.executes && is_instance(&it.server));
        let (shim, node) = (found.map(|(number, _)| *number), self.store.nodes.entry(host).or_default());
        if node.process.shim != shim {
            node.handed_over.take_if(|_| node.process.shim.is_some() && !node.process.has_stop_order);
            node.process = Process { shim, ..Process::default() };
        }
        node
    }

    fn shim_of(&self, node: &Node) -> Option<&Shim> {
        self.shims.get(&node.process.shim?)
    }

    /// Returns the hosts whose instances act at this instant.
    fn active_hosts(&mut self, now: WorldTime) -> Vec<usize> {
        let mut hosts: Vec<usize> = self.store.nodes.keys().copied().collect();
        hosts.retain(|host| self.node(*host).process.shim.is_some_and(|number| self.shims[&number].is_active(now)));
        hosts
    }

    fn primary(&mut self, now: WorldTime) -> Option<usize> {
        self.active_hosts(now).into_iter().find(|host| self.store.nodes[host].is_primary())
    }

    fn address(&self, now: WorldTime) -> Option<&Shim> {
        self.shims.values().find(|it| it.server.as_str() == ADDRESS && it.is_active(now))
    }

    fn lost_write(&self, now: WorldTime, winner: &Node) -> Option<String> {
        let is_overdue = |shim: &Shim| shim.deadline <= Some(shim.host.clock_at(ClockKind::Boot, now));
        let (Position(_, offset), newest) = (winner.position(), self.store.newest);
        if self.store.max_lag.is_some_and(|max_lag| offset + max_lag + UNREPORTED < newest.1) {
            return Some(format!("the writes up to {newest}, which exceed the lag limit"));
        }
        self.store.nodes.iter().find_map(|(host, node)| {
            if let Some(write) = node.acknowledged.filter(|write| !winner.has(*write)) {
                return Some(format!("write {write}, which host {host} acknowledged"));
            }
            let write =
                node.handed_over.filter(|it| !winner.has(*it) && !self.shim_of(node).is_some_and(is_overdue))?;
            Some(format!("write {write}, in a planned move from host {host}"))
        })
    }
}

impl Checker {
    /// Returns a server's start attempt, and whether that has finished starting.
    pub(crate) fn attempt(&self, now: WorldTime, host: usize, shim: u64) -> (u32, bool) {
        let mut inner = self.lock();
        let process = &inner.node(host).process;
        if process.shim == Some(shim) { (process.attempt, process.ready_at <= now) } else { (0, true) }
    }

    /// Crashes a host's instance. It restarts in place at `ready_at`.
    pub(crate) fn crash_instance(&self, host: usize, ready_at: WorldTime, loses_data: bool) {
        self.count(if loses_data { "store logs lost" } else { "store crashes" });
        let mut inner = self.lock();
        let node = inner.node(host);
        let Process { shim, attempt, .. } = node.process;
        (node.process, node.handed_over) =
            (Process { shim, attempt: attempt + 1, ready_at, ..Process::default() }, None);
        if loses_data {
            (node.log, node.acknowledged, node.is_diverged) = (Vec::new(), None, false);
        }
        inner.service.instances.retain(|other| Some(*other) != shim);
    }

    /// Promotes a replica without `activate`.
    pub(crate) fn promote_by_hand(&self, host: usize) {
        self.count("promotions by hand");
        let mut inner = self.lock();
        let node = inner.node(host);
        (node.is_diverged, node.process.role) = (true, Role::Idle);
    }

    pub(crate) fn is_diverged(&self, host: usize) -> bool {
        self.lock().node(host).is_diverged
    }

    /// Records that an operator has chosen a host, whatever was done to it.
    pub(crate) fn accept_divergence(&self, host: usize) {
        self.lock().node(host).is_diverged = false;
    }

    pub(crate) fn limit_lag(&self, max_lag: u64) {
        self.lock().store.max_lag = Some(max_lag);
    }

    /// Returns how far a host is behind `server`, if it replicates from that server.
    pub(crate) fn lag(&self, now: WorldTime, net: &Net, host: usize, server: &str) -> Option<u64> {
        let from = self.host_of(now, server).filter(|from| is_connected(net, *from, host))?;
        let mut inner = self.lock();
        let (stream, end) = (inner.node(from).stream()?, inner.node(from).log.len());
        let node = inner.node(host);
        (node.process.role == Role::Replica(stream)).then(|| end.saturating_sub(node.log.len()) as u64)
    }

    pub(crate) fn store_faults<T>(&self, host: usize, with: impl FnOnce(&mut StoreFaults) -> T) -> T {
        with(&mut self.lock().node(host).faults)
    }

    /// Records an order to stop a server. Unlike a crash, it excuses no loss.
    pub(crate) fn record_stop_order(&self, host: usize, server: &ServerName) {
        self.lock().node(host).process.has_stop_order |= is_instance(server);
    }

    pub(crate) fn position(&self, host: usize) -> Position {
        self.lock().node(host).position()
    }

    /// Makes a host the primary, and checks that it has every write that must survive.
    pub(crate) fn promote(&self, now: WorldTime, host: usize, token: FencingToken) {
        let mut inner = self.lock();
        inner.active_hosts(now);
        let (position, lost) = (inner.node(host).position(), inner.lost_write(now, &inner.store.nodes[&host]));
        inner.store.nodes.values_mut().for_each(|node| node.handed_over = None);
        inner.store.serving.insert(token, None);
        let node = inner.node(host);
        node.process.role = Role::Primary(node.stream().unwrap_or(token.0));
        node.log.push(token.0);
        let was_diverged = std::mem::take(&mut node.is_diverged);
        drop(inner);
        if was_diverged {
            self.violated(now, &format!("host {host} is activated, although it was promoted by hand"));
        }
        if let Some(lost) = lost {
            self.violated(now, &format!("host {host} is promoted at {position} without {lost}"));
        }
    }

    /// Sets where the address may be during an activation.
    pub(crate) fn set_serving(&self, token: FencingToken, host: Option<usize>) {
        self.lock().store.serving.insert(token, host);
    }

    pub(crate) fn demote(&self, host: usize, is_planned: bool) {
        let mut inner = self.lock();
        let node = inner.node(host);
        if let Role::Primary(stream) = node.process.role {
            (node.process.role, node.handed_over) = (Role::Demoted(stream), is_planned.then(|| node.position()));
        }
    }

    /// Rewinds a host's log and connects it to `server`. Returns false unless that is the primary, and is reachable.
    pub(crate) fn follow(&self, now: WorldTime, net: &Net, host: usize, server: &str) -> bool {
        if self.primary(now) == Some(host) {
            self.violated(now, &format!("the primary on host {host} is told to follow {server}"));
        }
        let from =
            self.host_of(now, server).filter(|it| self.primary(now) == Some(*it) && is_connected(net, *it, host));
        let Some(from) = from else { return false };
        let mut inner = self.lock();
        let (source, own) = (&inner.store.nodes[&from], &inner.store.nodes[&host]);
        let common = source.log.iter().zip(&own.log).take_while(|(first, other)| first == other).count();
        let role = source.stream().map_or(Role::Idle, Role::Replica);
        let node = inner.node(host);
        node.log.truncate(common);
        (node.process.role, node.is_diverged) = (role, false);
        true
    }

    /// Appends one write, and feeds the replicas.
    pub(crate) fn step_store(&self, now: WorldTime, net: &Net) {
        let inner = &mut *self.lock();
        let active = inner.active_hosts(now);
        for &from in &active {
            let nodes = &mut inner.store.nodes;
            let Some(stream) = nodes[&from].stream() else { continue };
            let mut source = nodes.remove(&from).unwrap_or_default();
            let history = source.is_primary().then(|| source.position().0);
            source.log.extend(history);
            if history.is_some() {
                inner.store.newest = source.position();
            }
            for (to, node) in nodes.iter_mut().filter(|(_, it)| it.process.role == Role::Replica(stream)) {
                if active.contains(to) && !node.faults.lags && is_connected(net, from, *to) {
                    node.log.extend(source.log[node.log.len()..].iter().take(BATCH));
                    if Some(node.position().0) == history {
                        node.acknowledged = Some(node.position());
                        *inner.counts.entry("store writes acknowledged").or_default() += 1;
                    }
                }
            }
            nodes.insert(from, source);
        }
    }

    /// Checks the address against the activation for which it was assigned. It may outlast only a crash of that host.
    pub(crate) fn check_address(&self, now: WorldTime) {
        let inner = self.lock();
        let Some((token, host)) = inner.address(now).map(|it| (it.token, it.host.id())) else { return };
        let serving = inner.store.serving.range(..token).next_back().and_then(|(_, host)| *host);
        drop(inner);
        if serving != Some(host) {
            self.violated(now, &format!("the address is on host {host}, where its service is not active"));
        }
    }

    pub(crate) fn primary(&self, now: WorldTime) -> Option<usize> {
        self.lock().primary(now)
    }

    /// Returns the primary, if the address was started for its activation.
    pub(crate) fn addressed_primary(&self, now: WorldTime) -> Option<usize> {
        let mut inner = self.lock();
        let host = inner.primary(now)?;
        (inner.address(now)?.token.0 > inner.store.nodes[&host].position().0).then_some(host)
    }

    /// Returns the token of a host's instance, if that has been activated or has followed a primary.
    pub(crate) fn working_instance(&self, host: usize) -> Option<FencingToken> {
        let mut inner = self.lock();
        let Process { shim, role, .. } = inner.node(host).process;
        shim.filter(|_| role != Role::Idle).map(|number| inner.shims[&number].token)
    }
}
