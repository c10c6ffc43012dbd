//! A simulated host with its own runtime, time, clocks and disk. It can crash, suspend and stall.
//!
//! A crash drops the runtime, ending every task at its current await. What survives depends on whether the machine lost
//! power. A stalled host is not stepped, and its clocks have advanced when it resumes.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use leaseward::SetName;
use leaseward_raft::BoxedFuture;
use leaseward_raft::net::Socket;
use leaseward_raft::net::transport::Duplex;
use leaseward_raft::runtime::clock::ClockKind;
use leaseward_raft::runtime::disk::Disk;
use leaseward_raft::runtime::simulation::{
    Accept, SimDisk, {self},
};
use leaseward_raft::storage::store::{MemoryStore, StateStore};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::runtime::Runtime;
use tokio::time::{Instant, advance, sleep};

use crate::clocks::{Clocks, MS, WorldTime};
use crate::files::Files;
use crate::member;
use crate::net::{
    Net, {self},
};
use crate::trace::Trace;

/// What a host runs.
pub type Program = Arc<dyn Fn(Arc<Host>) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// Why a process ends at a write to the network.
pub const AT_NETWORK: &str = "as it writes to the network";

/// What a host loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// Its process alone.
    Process,
    /// Its power.
    Power,
}

/// A host as its programs see it. The world keeps it through crashes.
pub struct Host {
    this: Weak<Self>,
    id: usize,
    name: String,
    address: SocketAddr,
    data: PathBuf,
    net: Net,
    trace: Trace,
    inner: Mutex<Inner>,
}

struct Inner {
    clocks: Clocks,
    /// The step that is made, from and to in true time, and where the runtime's clock was when it began.
    step: Option<(WorldTime, WorldTime, Instant)>,
    now: WorldTime,
    powered: bool,
    running: bool,
    died: Option<String>,
    asleep: bool,
    stalled_until: WorldTime,
    are_workers_stuck: bool,
    /// How long its disk takes for each write to the log.
    write_latency: Duration,
    disk: SimDisk,
    store: MemoryStore,
    files: Files,
    sets: BTreeMap<SetName, member::Disk>,
    boots: u64,
    /// How many more writes to the network it lives for, and whether its power fails then.
    writes_left: Option<(u64, bool)>,
    /// Whether a crash at a disk operation kills only the process.
    disk_kills: bool,
    /// The crashes at a disk operation since [`Host::reset_disk_crashes`].
    disk_crashes: usize,
    /// When its watchdog resets it. As a separate device, it counts true time through any suspend or stall.
    resets_at: Option<WorldTime>,
}

impl Host {
    /// Returns a host that is off.
    #[must_use]
    pub fn new(id: usize, name: String, address: SocketAddr, data: PathBuf, net: Net, trace: Trace) -> Arc<Self> {
        let inner = Inner {
            clocks: Clocks::new((id as u64 + 1) * 1_000_000 * MS),
            step: None,
            now: 0,
            powered: false,
            running: false,
            died: None,
            asleep: false,
            stalled_until: 0,
            are_workers_stuck: false,
            write_latency: Duration::from_millis(1),
            disk: SimDisk::default(),
            store: MemoryStore::default(),
            files: Files::new(&data),
            sets: BTreeMap::new(),
            boots: 0,
            writes_left: None,
            disk_kills: false,
            disk_crashes: 0,
            resets_at: None,
        };
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            id,
            name,
            address,
            data,
            net,
            trace,
            inner: Mutex::new(inner),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no holder of this lock panics")
    }

    /// Returns which host it is.
    #[must_use]
    pub fn id(&self) -> usize {
        self.id
    }

    /// Returns its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the directory of its data.
    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Returns the network.
    #[must_use]
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// Returns the true time, as exact as this host's steps are.
    #[must_use]
    pub fn now(&self) -> WorldTime {
        let inner = self.lock();
        match inner.step {
            Some((from, to, began)) => (from + began.elapsed().as_nanos() as u64).min(to),
            None => inner.now,
        }
    }

    /// Returns whether its process can still send anything.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        let inner = self.lock();
        inner.powered && inner.running && inner.died.is_none()
    }

    /// Returns whether its machine is on, and does not sleep.
    #[must_use]
    pub fn has_power(&self) -> bool {
        let inner = self.lock();
        inner.powered && !inner.asleep
    }

    /// Returns whether its machine is on; it may sleep.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.lock().powered
    }

    /// Has its watchdog reset it after this, unless it is petted again before.
    pub fn pet(&self, timeout: Duration) {
        let at = self.now() + timeout.as_nanos() as WorldTime;
        self.lock().resets_at = Some(at);
    }

    /// Returns whether its watchdog resets it now.
    #[must_use]
    pub fn is_reset(&self) -> bool {
        let inner = self.lock();
        inner.resets_at.is_some_and(|at| at <= inner.now)
    }

    /// Returns how often it was booted.
    #[must_use]
    pub fn boots(&self) -> u64 {
        self.lock().boots
    }

    /// Ends the process.
    pub fn die(&self, reason: &str) {
        let now = self.now();
        let mut inner = self.lock();
        if inner.died.is_none() {
            inner.died = Some(reason.to_owned());
            self.trace.line(now, &format!("{} dies: {reason}", self.name));
        }
    }

    /// Returns why its process has ended, once.
    pub fn take_exit_reason(&self) -> Option<String> {
        self.lock().died.take()
    }

    /// Returns whether the power or only the process failed at a disk operation, if that ended the process. In the
    /// second case, the disk keeps all writes, durable or not.
    #[must_use]
    pub fn take_disk_crash(&self) -> Option<Lost> {
        let mut inner = self.lock();
        if !inner.disk.is_dead() {
            return None;
        }
        inner.disk_crashes += 1;
        if !inner.disk_kills {
            return Some(Lost::Power);
        }
        inner.disk.only_the_process_died();
        Some(Lost::Process)
    }

    /// Counts the crashes at a disk operation, including one that the harness has not handled yet.
    pub(crate) fn disk_crashes(&self) -> usize {
        let inner = self.lock();
        inner.disk_crashes + usize::from(inner.disk.is_dead())
    }

    pub(crate) fn reset_disk_crashes(&self) {
        self.lock().disk_crashes = 0;
    }

    /// Adds a line to the trace.
    pub fn log(&self, text: &str) {
        self.trace.line(self.now(), &format!("{}: {text}", self.name));
    }

    /// Reads a clock at a true instant.
    #[must_use]
    pub fn clock_at(&self, kind: ClockKind, at: WorldTime) -> Duration {
        self.lock().clocks.read(kind, at)
    }

    /// Changes its clocks.
    pub fn change_clocks(&self, change: impl FnOnce(&mut Clocks, WorldTime)) {
        let mut inner = self.lock();
        let now = inner.now;
        change(&mut inner.clocks, now);
    }

    /// Its disk writes nothing until then.
    pub fn stall_disk(&self, until: WorldTime) {
        self.lock().stalled_until = until;
    }

    /// Blocks or frees the workers of its voter. The consensus thread keeps running.
    pub fn set_workers_stuck(&self, is_stuck: bool) {
        self.lock().are_workers_stuck = is_stuck;
    }

    /// Sets the write latency of its disk.
    pub fn slow_disk(&self, write_latency: Duration) {
        self.lock().write_latency = write_latency;
    }

    /// Returns the disk of its log.
    #[must_use]
    pub fn disk(&self) -> SimDisk {
        self.lock().disk.clone()
    }

    /// Puts another disk into it, with the state that was materialised on it.
    pub fn put_disk(&self, disk: SimDisk, store: MemoryStore) {
        let mut inner = self.lock();
        inner.disk = disk;
        inner.store = store;
        inner.files.reset();
    }

    /// Calls `act` on its copy of a config set.
    pub fn member_disk<T>(&self, set: &SetName, act: impl FnOnce(&mut member::Disk) -> T) -> T {
        act(self.lock().sets.entry(set.clone()).or_default())
    }

    /// Returns any violation that a reader of its config sets would find.
    #[must_use]
    pub fn config_violation(&self) -> Option<String> {
        let inner = self.lock();
        let found = inner.sets.iter().find_map(|(set, disk)| Some((set, disk.read().err()?)));
        found.map(|(set, violation)| format!("a reader of {set} on {} finds {violation}", self.name))
    }

    /// After so many more operations of its disk its process dies at the next one, or its power fails.
    pub fn die_after_operations(&self, operations: u64, loses_power: bool) {
        let mut inner = self.lock();
        inner.disk_kills = !loses_power;
        inner.disk.fail_after(operations);
    }

    /// After so many more writes to the network its process dies at the next one, or its power fails.
    pub fn die_after_writes(&self, writes: u64, loses_power: bool) {
        self.lock().writes_left = Some((writes, loses_power));
    }

    /// Cancels [`Host::die_after_writes`].
    pub fn clear_write_fault(&self) {
        self.lock().writes_left = None;
    }

    /// Counts a write to the network. Returns whether it is still done.
    pub fn count_write(&self) -> bool {
        let left = self.lock().writes_left;
        match left {
            Some((0, loses_power)) => {
                self.clear_write_fault();
                if loses_power {
                    self.lock().disk_kills = false;
                    self.disk().fail();
                }
                self.die(AT_NETWORK);
            }
            Some((left, loses_power)) => self.lock().writes_left = Some((left - 1, loses_power)),
            None => {}
        }
        self.is_alive()
    }

    /// Returns the store of its state.
    #[must_use]
    pub fn store(&self) -> MemoryStore {
        self.lock().store.clone()
    }
}

impl simulation::Host for Host {
    fn clock(&self, kind: ClockKind) -> Duration {
        self.clock_at(kind, self.now())
    }

    fn connect(&self, address: &str) -> BoxedFuture<'static, io::Result<Box<dyn Duplex>>> {
        let socket = self.connect_socket(address);
        Box::pin(async move { socket.await.map(|socket| socket as Box<dyn Duplex>) })
    }

    fn connect_socket(&self, address: &str) -> BoxedFuture<'static, io::Result<Box<dyn Socket>>> {
        let this = self.this.upgrade().expect("the world keeps its hosts");
        let stream = net::connect(&this, address);
        Box::pin(async move { stream.await.map(|stream| Box::new(stream) as Box<dyn Socket>) })
    }

    fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Accept>> {
        let this = self.this.upgrade().expect("the world keeps its hosts");
        Ok(Box::new(net::listen(&this)?))
    }

    fn log_disk(&self, _: &Path) -> Arc<dyn Disk> {
        Arc::new(self.disk())
    }

    fn log_written(&self) -> BoxedFuture<'static, ()> {
        let this = self.this.upgrade().expect("the world keeps its hosts");
        Box::pin(async move {
            let latency = this.lock().write_latency;
            sleep(latency).await;
            while this.now() < this.lock().stalled_until {
                sleep(Duration::from_millis(5)).await;
            }
        })
    }

    fn workers_run(&self) -> BoxedFuture<'static, ()> {
        let this = self.this.upgrade().expect("the world keeps its hosts");
        Box::pin(async move {
            while this.lock().are_workers_stuck {
                sleep(Duration::from_millis(5)).await;
            }
        })
    }

    fn state_store(&self, _: &Path) -> Box<dyn StateStore> {
        Box::new(self.store())
    }

    fn sync_names(&self, dir: &Path) -> io::Result<()> {
        self.disk().another()?;
        self.lock().files.synced(dir);
        Ok(())
    }
}

/// A host as the world drives it.
pub struct Machine {
    /// What its programs see.
    pub host: Arc<Host>,
    program: Program,
    runtime: Option<Runtime>,
    /// How far the runtime's clock is, in milliseconds of the disciplined clock.
    local_ms: u64,
    held: bool,
    asleep: bool,
    paused: bool,
    jump: bool,
    /// Steps that were made.
    pub steps: u64,
}

impl Machine {
    /// Returns a machine that is off.
    #[must_use]
    pub fn new(host: Arc<Host>, program: Program) -> Self {
        Self {
            host,
            program,
            runtime: None,
            local_ms: 0,
            held: false,
            asleep: false,
            paused: false,
            jump: false,
            steps: 0,
        }
    }

    /// Returns whether a process runs on it.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.runtime.is_some()
    }

    /// Returns whether it is stalled or suspended.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.held || self.asleep || self.paused
    }

    /// Starts its process; with power, if it had none.
    pub fn boot(&mut self, now: WorldTime) {
        if self.runtime.is_some() {
            return;
        }
        let had_power = {
            let mut inner = self.host.lock();
            inner.now = now;
            inner.died = None;
            inner.running = true;
            if !inner.powered {
                inner.boots += 1;
            }
            std::mem::replace(&mut inner.powered, true)
        };
        if !had_power {
            self.host.net.power(self.host.id, true);
        }
        self.host.trace.line(now, &format!("{} starts", self.host.name));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without drivers can be made");
        self.local_ms = self.host.clock_at(ClockKind::Monotonic, now).as_millis() as u64;
        self.jump = false;
        let _entered = simulation::enter(Arc::clone(&self.host) as Arc<dyn simulation::Host>);
        runtime.spawn((self.program)(Arc::clone(&self.host)));
        self.runtime = Some(runtime);
    }

    /// Ends its process at once. Without power what was not synced is lost, as `seed` decides.
    pub fn crash(&mut self, now: WorldTime, power_lost: Option<u64>) {
        if self.runtime.is_none() && power_lost.is_none() {
            return;
        }
        let event = if power_lost.is_some() { "loses its power" } else { "is killed" };
        self.host.trace.line(now, &format!("{} {event}", self.host.name));
        if let Some(seed) = power_lost {
            // Before anything is dropped, so that no stream is closed.
            self.host.net.power(self.host.id, false);
            let mut inner = self.host.lock();
            (inner.powered, inner.resets_at) = (false, None);
            inner.disk = inner.disk.after_power_cut(seed);
            inner.store = inner.store.after_power_cut(seed);
        }
        {
            let mut inner = self.host.lock();
            inner.now = now;
            (inner.running, inner.writes_left) = (false, None);
            inner.asleep = false;
            inner.stalled_until = 0;
        }
        (self.held, self.asleep, self.paused) = (false, false, false);
        self.host.change_clocks(|clocks, now| clocks.pause(now, false));
        let entered = simulation::enter(Arc::clone(&self.host) as Arc<dyn simulation::Host>);
        self.runtime = None;
        drop(entered);
        if let Some(seed) = power_lost {
            // Nothing writes to the disk any more.
            let mut random = SmallRng::seed_from_u64(seed);
            let mut inner = self.host.lock();
            inner.files.lose_power(&mut random);
            inner.sets.values_mut().for_each(|disk| disk.lose_power(&mut random));
        }
    }

    /// Stalls or resumes the process.
    pub fn hold(&mut self, held: bool) {
        self.jump |= self.held && !held;
        self.held = held;
    }

    /// The machine sleeps, or wakes.
    pub fn sleep(&mut self, now: WorldTime, asleep: bool) {
        if self.asleep != asleep && !self.paused {
            self.asleep = asleep;
            let mut inner = self.host.lock();
            (inner.now, inner.asleep) = (now, asleep);
            inner.clocks.suspend(now, asleep);
        }
    }

    /// Pauses or resumes the virtual machine.
    pub fn pause(&mut self, now: WorldTime, paused: bool) {
        if self.paused != paused && !self.asleep {
            self.paused = paused;
            let mut inner = self.host.lock();
            inner.now = now;
            inner.clocks.pause(now, paused);
        }
    }

    /// Lets it run from one true instant to another.
    pub fn step(&mut self, from: WorldTime, to: WorldTime) {
        self.host.lock().now = from;
        if self.is_held() {
            return;
        }
        let Some(runtime) = &self.runtime else { return };
        self.steps += 1;
        let at_from = self.host.clock_at(ClockKind::Monotonic, from).as_millis() as u64;
        let at_to = self.host.clock_at(ClockKind::Monotonic, to).as_millis() as u64;
        let stalled_ms = if std::mem::take(&mut self.jump) { at_from.saturating_sub(self.local_ms) } else { 0 };
        let forward = at_to.saturating_sub(self.local_ms + stalled_ms);
        let host = &self.host;
        let _entered = simulation::enter(Arc::clone(host) as Arc<dyn simulation::Host>);
        let _logged = tracing::error_span!("host", name = %host.name, ms = from / crate::clocks::MS).entered();
        runtime.block_on(async {
            if stalled_ms > 0 {
                // It was stalled: all clocks kept running, and it sees only the last moment.
                advance(Duration::from_millis(stalled_ms)).await;
            }
            host.lock().step = Some((from, to, Instant::now()));
            if forward > 0 {
                sleep(Duration::from_millis(forward)).await;
            } else {
                tokio::task::yield_now().await;
            }
        });
        self.local_ms += stalled_ms + forward;
        let mut inner = self.host.lock();
        inner.step = None;
        inner.now = to;
    }
}
