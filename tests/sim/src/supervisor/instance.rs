//! The life of one instance in the model of a machine: launch, run and teardown, with the faults of its server.

use std::time::Duration;

use leaseward::ServerName;
use leaseward_core::internal::Supervise;
use leaseward_machine::supervisor::Phase;
use leaseward_machine::{Error, HeldMounts, StartOrder, SupervisorEvent, SupervisorEventKind};
use leaseward_raft::runtime::random::between;
use leaseward_state::server::{Certificate, Exit, HookStep, StuckStep};
use tokio::time::{Instant, sleep, timeout};

use super::{Entry, MountsFate, POLL, Shared, Supervisor};
use crate::checker::ServerFault;
use crate::mutant::Mutant;
use crate::workload::Workload;

/// The longest time to set up or tear down a server's resources.
const RESOURCE_SETUP_MAX: Duration = Duration::from_millis(15);

/// How long the supervisor tries to unmount before it lets the agent report that.
const PATIENCE: Duration = Duration::from_millis(300);

/// How long a server hangs before its checks have failed, and how long it then takes to restart.
const RESTART_DELAY: Duration = Duration::from_millis(200);

/// The restarts in place after which the supervisor gives a server up.
const RESTARTS_MAX: u32 = 2;

/// Why an instance no longer executes.
enum End {
    Stopped,
    DeadlinePassed,
    GaveUp,
}

impl Supervisor {
    pub(super) async fn launch(self, order: StartOrder, number: u64) -> Result<(), Error> {
        let Shared { host, config, checker, .. } = &*self.0;
        let StartOrder { server, token, deadline, .. } = order;
        sleep(between(Duration::ZERO, RESOURCE_SETUP_MAX)).await;

        let is_stopped = self.entry(&server, number).is_none_or(|entry| entry.kill_at.is_some());
        if is_stopped || deadline <= self.now() {
            self.tear_down(&server, number).await;
            let server = server.to_string();
            return Err(if is_stopped {
                Error::Stopping { server }
            } else {
                Error::DeadlinePassed { server, deadline }
            });
        }

        checker.check_start(host.now(), &server, token);
        checker.start(number);
        if config.mutant == Some(Mutant::Arm) {
            sleep(Duration::from_millis(30)).await;
            checker.arm(number, Duration::from_nanos(deadline.0));
        }
        tokio::spawn(self.clone().supervise(server, number));
        Ok(())
    }

    /// Follows an instance until nothing of it remains.
    pub(super) async fn supervise(self, server: ServerName, number: u64) {
        let Some(Entry { token, .. }) = self.entry(&server, number) else { return };
        let end = self.run(&server, number).await;
        self.0.host.log(&format!("{server} has ended under {token}"));

        // Nothing is reported of an instance whose mounts were passed on.
        if self.tear_down(&server, number).await.is_some_and(|entry| entry.token == token) {
            let certificate = self.certificate(token);
            let event = match end {
                End::Stopped => exited(certificate, None),
                End::DeadlinePassed => SupervisorEventKind::DeadlinePassed { certificate },
                End::GaveUp => SupervisorEventKind::GaveUp { why: "it keeps crashing".into(), certificate },
            };
            self.emit(&server, event);
        }
    }

    async fn run(&self, server: &ServerName, number: u64) -> End {
        let Shared { host, config, checker, changes, .. } = &*self.0;
        let (mut changes, mut store_attempt) = (changes.subscribe(), self.attempt_of(number).0);
        let (mut ready_at, mut is_announced) = (Instant::now(), false);
        loop {
            changes.mark_unchanged();
            let entry = self.entry(server, number).filter(|_| checker.executes(number, host.now()));
            let Some(entry) = entry else { return End::DeadlinePassed };

            if let Some(kill_at) = entry.kill_at {
                if kill_at <= Instant::now() || !checker.ignores_stop_signals(host.id()) {
                    if checker.kill(number, host.now()) {
                        return End::Stopped;
                    }
                    checker.count("copies that stay");
                    if config.mutant == Some(Mutant::Certificate) {
                        self.update(server, number, |entry| entry.phase = Phase::Over);
                        return std::future::pending().await;
                    }
                }
                timeout(POLL, changes.changed()).await.ok();
                continue;
            }

            // The store has a model of its own, which says when an instance has crashed.
            let (attempt, is_store_ready) = self.attempt_of(number);
            let fault = checker.take_server_fault(host.id());
            if fault.is_some() {
                self.0.crashes.lock().expect("no panic").insert(server.clone(), Instant::now());
            }
            if fault == Some(ServerFault::Hang) {
                self.emit(server, SupervisorEventKind::Unhealthy { why: "the check timed out".into() });
                sleep(RESTART_DELAY).await;
            }
            if fault.is_some() && entry.attempt >= RESTARTS_MAX && checker.kill(number, host.now()) {
                return End::GaveUp;
            }
            if fault.is_some() || std::mem::replace(&mut store_attempt, attempt) < attempt {
                self.emit(server, exited(self.certificate(entry.token), Some(RESTART_DELAY)));
                self.update(server, number, |entry| {
                    (entry.phase, entry.attempt) = (Phase::Waiting, attempt.max(entry.attempt + 1));
                });
                ready_at = Instant::now() + fault.map_or(Duration::ZERO, |_| RESTART_DELAY);
                is_announced = false;
            } else if entry.phase != Phase::Ready && ready_at <= Instant::now() {
                if !std::mem::replace(&mut is_announced, true) {
                    self.emit(server, SupervisorEventKind::Started { pid: 1 });
                }
                if is_store_ready {
                    self.emit(server, SupervisorEventKind::Ready { pid: 1 });
                    self.update(server, number, |entry| entry.phase = Phase::Ready);
                }
            }
            timeout(POLL, changes.changed()).await.ok();
        }
    }

    /// Releases the resources of a dead instance. Returns its entry, unless another instance has taken them over.
    async fn tear_down(&self, server: &ServerName, number: u64) -> Option<Entry> {
        self.update(server, number, |entry| entry.phase = Phase::Stopping)?;
        sleep(between(Duration::ZERO, RESOURCE_SETUP_MAX)).await;
        while !self.0.checker.tear_down(number) {
            if self.entry(server, number)?.stuck_since.is_none() {
                self.0.checker.count("copies that stay");
                self.update(server, number, |entry| entry.stuck_since = Some(Instant::now()));
                let host = &self.0.host;
                if self.0.checker.site(|site| site.dead_storage == Some((host.id(), host.boots()))) {
                    // No later instance may use a dead file system.
                    self.update(server, number, |entry| entry.mounts = MountsFate::Stale);
                    let step = StuckStep::DeadStorage;
                    self.emit(server, SupervisorEventKind::NeedsReset { step, why: "I/O error".into() });
                } else {
                    self.emit(server, SupervisorEventKind::Stuck { step: HookStep::Unmount, why: "busy".into() });
                }
            }
            self.publish_held_mounts();
            sleep(POLL).await;
        }

        self.update(server, number, |entry| (entry.phase, entry.stuck_since) = (Phase::Over, None));
        self.publish_held_mounts();
        self.entry(server, number)
    }

    /// Only the servers of the liveness mode have their mounts in their specs, which the cluster needs to pass them on.
    pub(super) fn publish_held_mounts(&self) {
        let held = |(server, entry): (&ServerName, &Entry)| {
            let since = entry.stuck_since.filter(|_| entry.mounts != MountsFate::Stale)?;
            let is_due = since.elapsed() >= PATIENCE && (entry.mounts != MountsFate::Passed || entry.kill_at.is_some());
            Some((server.clone(), HeldMounts { token: entry.token, why: is_due.then(|| "busy".into()), failure: None }))
        };
        if self.0.config.workloads.contains(&Workload::Liveness) {
            let held = self.entries().iter().filter_map(held).collect();
            self.0.held_mounts.send_if_modified(|old| std::mem::replace(old, held) != *old);
        }
    }

    /// Returns the attempt of an instance of the store, and whether it is ready. Any other is always ready.
    pub(super) fn attempt_of(&self, number: u64) -> (u32, bool) {
        let Shared { host, config, checker, .. } = &*self.0;
        let has_store = config.workloads.contains(&Workload::Store);
        if has_store { checker.attempt(host.now(), host.id(), number) } else { (0, true) }
    }

    fn entry(&self, server: &ServerName, number: u64) -> Option<Entry> {
        self.entries().get(server).filter(|entry| entry.number == number).cloned()
    }

    fn update(&self, server: &ServerName, number: u64, change: impl FnOnce(&mut Entry)) -> Option<()> {
        self.change(server, |entry| entry.number == number, change)
    }

    fn emit(&self, server: &ServerName, what: SupervisorEventKind) {
        let Entry { token, attempt, .. } = self.entries()[server];
        self.0.events.try_send(SupervisorEvent { server: server.clone(), token, attempt, what }).ok();
    }
}

fn exited(certificate: Certificate, restarts_in: Option<Duration>) -> SupervisorEventKind {
    SupervisorEventKind::Exited { exit: Exit::Signal(9), certificate, restarts_in }
}
