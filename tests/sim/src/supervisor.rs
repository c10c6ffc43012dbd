//! The model of a machine on which the agent runs servers: the supervisor, its shims and their resources.
//!
//! It keeps the promises of the real supervisor's methods. A timer is armed before its instance executes. Nothing starts
//! under a retired token, or beside what is left of another instance. A certificate is given only once nothing of the
//! instance remains. The instances and the retired tokens outlast the agent's process, in the checker.

mod instance;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use leaseward::{FencingToken, ServerName};
use leaseward_core::internal::Supervise;
use leaseward_machine::limits::STUCK_TIMEOUT;
use leaseward_machine::supervisor::{Phase, ServerReport};
use leaseward_machine::{Adopted, BootInstant, Error, HeldMounts, StartOrder, StopMode, SupervisorEvent};
use leaseward_raft::runtime::clock::{ClockKind, read};
use leaseward_raft::runtime::random::between;
use leaseward_state::server::{Certificate, Exit, ServerSpec};
use leaseward_sync::member::servers::{Health, Servers, ServersFuture};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::agent::Config;
use crate::checker::{Checker, Shim};
use crate::host::Host;
use crate::mutant::Mutant;

/// The kernel's longest delay in killing after a deadline: less than the grace period of its level.
const KILL_DELAY_MAX: Duration = Duration::from_millis(80);

/// The longest time that a start takes to reach the supervisor.
const START_MAX: Duration = Duration::from_millis(150);

/// The interval at which the supervisor looks at an instance, and retries a kill or a teardown.
const POLL: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(crate) struct Supervisor(Arc<Shared>);

struct Shared {
    host: Arc<Host>,
    config: Config,
    checker: Checker,
    entries: Mutex<BTreeMap<ServerName, Entry>>,
    /// Notified after each change of the entries.
    changes: watch::Sender<()>,
    /// When each server last crashed.
    crashes: Mutex<BTreeMap<ServerName, Instant>>,
    events: mpsc::Sender<SupervisorEvent>,
    held_mounts: watch::Sender<BTreeMap<ServerName, HeldMounts>>,
}

/// A server's latest instance.
#[derive(Debug, Clone)]
struct Entry {
    token: FencingToken,
    /// The instance's number in the checker.
    number: u64,
    phase: Phase,
    attempt: u32,
    /// Set once it is being stopped: when the grace period ends.
    kill_at: Option<Instant>,
    /// Set while its file system cannot be unmounted.
    stuck_since: Option<Instant>,
    mounts: MountsFate,
}

/// The cluster's decision on a file system that cannot be unmounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MountsFate {
    Undecided,
    /// A start under the entry's token takes it over.
    Passed,
    Stale,
}

impl Entry {
    fn new(token: FencingToken, number: u64, phase: Phase, attempt: u32) -> Self {
        Self { token, number, phase, attempt, kill_at: None, stuck_since: None, mounts: MountsFate::Undecided }
    }
}

impl Supervisor {
    /// Adopts the instances that an earlier process of this boot has left.
    pub(crate) fn open(
        host: &Arc<Host>,
        config: &Config,
        checker: &Checker,
    ) -> (Self, Vec<Adopted>, mpsc::Receiver<SupervisorEvent>) {
        let (events, receiver) = mpsc::channel(4_096);
        let (host, config, checker) = (Arc::clone(host), config.clone(), checker.clone());
        let found = checker.instances_on(host.id(), host.now());
        let (entries, changes, crashes, held_mounts) = Default::default();
        let supervisor =
            Self(Arc::new(Shared { host, config, checker, entries, changes, crashes, events, held_mounts }));

        let mut adopted = Vec::new();
        for (number, found) in found {
            let (server, token) = (found.server, found.token);
            let attempt = supervisor.attempt_of(number).0;
            supervisor.entries().insert(server.clone(), Entry::new(token, number, Phase::Starting, attempt));
            if found.executes {
                let (server, spec, deadline) = (server.clone(), (*found.spec).clone(), supervisor.now());
                adopted.push(Adopted { server, token, pid: 1, deadline, attempt, spec });
            }
            tokio::spawn(supervisor.clone().supervise(server, number));
        }
        (supervisor, adopted, receiver)
    }

    pub(crate) fn boot_id(&self) -> String {
        format!("{}-{}", self.0.host.name(), self.0.host.boots())
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<ServerName, Entry>> {
        self.0.entries.lock().expect("no panic")
    }

    /// Changes a server's entry, if `selects` selects it.
    fn change<T>(
        &self,
        server: &ServerName,
        selects: impl FnOnce(&Entry) -> bool,
        change: impl FnOnce(&mut Entry) -> T,
    ) -> Option<T> {
        let result = self.entries().get_mut(server).filter(|entry| selects(entry)).map(change);
        self.0.changes.send_replace(());
        result
    }

    fn certificate(&self, token: FencingToken) -> Certificate {
        Certificate { token, boot_id: self.boot_id(), proven_at_boottime_ns: 0, exit: Exit::Signal(9) }
    }

    /// Checks an order, and sets up its resources. Returns the new instance's number, or `None` if it already runs.
    fn admit(&self, order: &StartOrder) -> Result<Option<u64>, Error> {
        let Shared { host, config, checker, .. } = &*self.0;
        let (name, token, server) = (&order.server, order.token, order.server.to_string());
        if order.deadline <= self.now() {
            return Err(Error::DeadlinePassed { server, deadline: order.deadline });
        }

        let old = self.entries().get(name).cloned();
        let remains = old.as_ref().filter(|old| old.phase != Phase::Over);
        match remains {
            Some(old) if old.token != token && old.stuck_since.is_some() => {
                return Err(Error::Remains { server, token: old.token, why: "busy".into() });
            }
            Some(old) if old.token != token => return Err(Error::OtherTokenLives { server, token: old.token }),
            Some(old) if old.kill_at.is_some() => return Err(Error::Stopping { server }),
            Some(old) if old.mounts == MountsFate::Passed => checker.take_over(host.now(), old.number),
            Some(old) if old.phase == Phase::Stopping => return Err(Error::Stopping { server }),
            Some(_) => return Ok(None),
            None if checker.retired(host.id(), host.boots(), name) >= Some(token) => {
                checker.count("starts that came too late");
                return Err(Error::Retired { server, token });
            }
            None => {}
        }

        let (has_disk, is_missing) =
            checker.site(|site| (site.disk_servers.contains(name), site.without_disks.contains(&host.id())));
        if has_disk && is_missing && remains.is_none() {
            checker.count("starts without a disk");
            return Err(Error::Launch { server, why: "no such device".into() });
        }

        let number = checker.set_up(Shim {
            server: name.clone(),
            token,
            spec: Arc::new(order.spec.clone()),
            host: Arc::clone(host),
            boot: host.boots(),
            deadline: (config.mutant != Some(Mutant::Arm)).then_some(Duration::from_nanos(order.deadline.0)),
            kill_delay: between(Duration::ZERO, KILL_DELAY_MAX),
            mounts: has_disk || config.mounts.contains(name),
            broken: config.mutant,
            executes: false,
        });
        let repeated = old.filter(|old| old.token == token && old.mounts != MountsFate::Passed);
        let attempt = repeated.map_or(0, |old| old.attempt + 1);
        self.entries().insert(name.clone(), Entry::new(token, number, Phase::Launching, attempt));
        self.publish_held_mounts();
        Ok(Some(number))
    }
}

impl std::fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0.host.name())
    }
}

impl Servers for Supervisor {
    fn health<'a>(&'a self, server: &'a ServerName) -> ServersFuture<'a, Health> {
        let phase = self.entries().get(server).map_or(Phase::Over, |entry| entry.phase);
        let last_failure = self.0.crashes.lock().expect("no panic").get(server).map(|at| (*at, "it crashed".into()));
        let (is_active, is_ready) = (phase != Phase::Over, phase == Phase::Ready);
        Box::pin(async move { Health { is_active, is_ready, is_in_doubt: false, last_failure } })
    }
}

impl Supervise for Supervisor {
    fn now(&self) -> BootInstant {
        BootInstant(read(ClockKind::Boot).as_nanos() as u64)
    }

    async fn start(&self, order: StartOrder) -> Result<(), Error> {
        // Half of the starts have no delay, as on an idle machine. A dependent that does not wait for its prerequisite
        // must overtake it.
        let delay = between(Duration::ZERO, START_MAX * 2).saturating_sub(START_MAX);
        sleep(if self.0.checker.is_prerequisite(&order.server) { delay + START_MAX * 2 } else { delay }).await;

        let Some(number) = self.admit(&order)? else { return Ok(()) };
        // The launch goes on if this call is cancelled.
        tokio::spawn(self.clone().launch(order, number)).await.unwrap_or(Err(Error::Closed))
    }

    async fn stop(&self, server: &ServerName, token: FencingToken, mode: StopMode) -> Result<Certificate, Error> {
        let Shared { host, checker, changes, .. } = &*self.0;
        let kill_at = match mode {
            StopMode::Graceful { grace } | StopMode::InTime { grace } => Instant::now() + grace,
            StopMode::Force => Instant::now(),
        };
        let is_own = |entry: &Entry| entry.token == token;
        let stop = |entry: &mut Entry| {
            entry.kill_at = Some(entry.kill_at.map_or(kill_at, |before| before.min(kill_at)));
            entry.number
        };
        let number = self.change(server, is_own, stop).ok_or_else(|| Error::NotHere { server: server.to_string() })?;

        if checker.executes(number, host.now()) {
            match mode {
                StopMode::Graceful { .. } => {
                    checker.check_stop(host.now(), host.id(), server, token);
                    checker.record_stop_order(host.id(), server);
                }
                StopMode::InTime { .. } => checker.count("stops before the deadline"),
                StopMode::Force => {}
            }
        }

        let (mut changes, began) = (changes.subscribe(), Instant::now());
        loop {
            // If the entry has another token, its mounts were passed on.
            let entry = self.entries().get(server).filter(|entry| is_own(entry) && entry.phase != Phase::Over).cloned();
            let Some(entry) = entry else { return Ok(self.certificate(token)) };
            if mode == StopMode::Force && entry.stuck_since.is_some_and(|at| at.max(began).elapsed() > STUCK_TIMEOUT) {
                return Err(Error::Remains { server: server.to_string(), token, why: "busy".into() });
            }
            timeout(POLL, changes.changed()).await.ok();
        }
    }

    async fn extend(&self, held: BTreeMap<ServerName, FencingToken>, deadline: BootInstant) {
        let is_held = |server: &ServerName, token| held.get(server) == Some(&token);
        self.0.checker.extend(self.0.host.id(), Duration::from_nanos(deadline.0), is_held);
    }

    async fn retire(&self, server: &ServerName, token: FencingToken) {
        self.0.checker.retire(self.0.host.id(), self.0.host.boots(), server, token);
    }

    async fn retire_if_over(&self, server: &ServerName, token: FencingToken) -> bool {
        let is_over = self.entries().get(server).is_none_or(|entry| entry.token != token || entry.phase == Phase::Over);
        if is_over {
            self.retire(server, token).await;
        }
        is_over
    }

    async fn status(&self) -> Result<Vec<ServerReport>, Error> {
        let report = |(server, entry): (&ServerName, &Entry)| ServerReport {
            server: server.clone(),
            token: entry.token,
            phase: entry.phase,
            pid: None,
            attempt: entry.attempt,
            deadline: self.now(),
            last_check: None,
            certificate: (entry.phase == Phase::Over).then(|| self.certificate(entry.token)),
        };
        Ok(self.entries().iter().map(report).collect())
    }

    fn held_mounts(&self) -> watch::Receiver<BTreeMap<ServerName, HeldMounts>> {
        self.0.held_mounts.subscribe()
    }

    async fn pass_mounts(&self, server: ServerName, token: FencingToken, successor: Option<FencingToken>) {
        let pass = |entry: &mut Entry| match successor {
            Some(successor) => (entry.token, entry.kill_at, entry.mounts) = (successor, None, MountsFate::Passed),
            None => entry.mounts = MountsFate::Stale,
        };
        self.change(&server, |entry| entry.token == token && entry.stuck_since.is_some(), pass);
        self.publish_held_mounts();
    }

    async fn revise(&self, server: &ServerName, token: FencingToken, spec: ServerSpec, _: Option<u64>) {
        if let Some(number) = self.change(server, |entry| entry.token == token, |entry| entry.number) {
            self.0.checker.revise(number, spec);
        }
    }
}
