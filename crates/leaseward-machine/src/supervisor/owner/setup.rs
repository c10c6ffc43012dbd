//! Drives a server's resources from the supervisor: setup before a run, hooks during it, and teardown after it.
//!
//! Invariants:
//! - An exit is finalised only when the record in the run directory shows no remaining resource.
//! - A failed teardown is retried indefinitely, and reported whenever the cause changes.
//! - A hook that belongs to a run is killed when the run ends.

use std::path::Path;
use std::sync::Arc;

use leaseward_os::{Backoff, spawn};
use leaseward_state::Code;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Announce, FenceLevel, HookStep, InheritedTimeouts, ServerSpec};
use leaseward_state::token::FencingToken;
use tokio::sync::watch;
use tracing::{info, warn};

use super::Owner;
use crate::error::Error;
use crate::files::{
    Files, {self},
};
use crate::hook::outcome::HookOutcome;
use crate::limits::{SHIM_LOG_BYTES_MAX, STUCK_PAUSE, STUCK_PAUSE_MAX};
use crate::os::clock::BootInstant;
use crate::resources::correction::corrected;
use crate::resources::obstacle::Obstacle;
use crate::resources::{
    DeadlineWatch, Record, ServerResources, StepFailure, {self},
};
use crate::shim::launch::shim_pool::ShimPool;
use crate::shim::launch::{
    Running, {self},
};
use crate::shim::protocol::{Order, Work};
use crate::supervisor::SupervisorEventKind;
use crate::supervisor::entry::{Entry, ExitReport, Notice, State, order};
use crate::supervisor::state_file::StateFile;
use crate::unit::run::UnitRun;

impl Owner {
    /// Returns the resources of a server's current run.
    pub(super) fn resources_of(&self, server: &ServerName) -> Option<ServerResources> {
        let entry = self.entries.get(server)?;
        let order = order(&self.config, &self.boot_id, server, entry);
        ServerResources::new(order, entry.hook_lock.clone(), self.addresses.clone(), self.shim_pool.program.clone())
    }

    /// Tears down the resources of a server that is proven dead, then reports its exit.
    pub(super) fn tear_down(&mut self, server: &ServerName, exit_report: ExitReport) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        let files = Files::new(&self.config.run_dir, server.as_str());
        // An unreadable record means that resources may still be set up.
        let record = resources::record(&files);
        if matches!(record, Ok(None)) {
            self.report_exit(server, exit_report);
            return;
        }
        let (backoff, mounts_left_since) = (Backoff::new(STUCK_PAUSE, STUCK_PAUSE_MAX), only_mounts_left(record));
        entry.state = State::Ending { exit_report, stuck: None, backoff, mounts_left_since, is_pausing: false };
        self.start_teardown(server);
    }

    /// Starts or retries the teardown.
    pub(super) fn start_teardown(&mut self, server: &ServerName) {
        let Some(resources) = self.resources_of(server) else {
            return;
        };
        if let Some(State::Ending { is_pausing, .. }) = self.entries.get_mut(server).map(|entry| &mut entry.state) {
            *is_pausing = false;
        }
        self.continue_teardown(server, async move {
            let outcome = resources.down().await;
            let obstacle = match &outcome {
                Ok(()) => None,
                Err(failure) => resources.obstacle(failure).await,
            };
            Notice::TeardownDone(outcome, obstacle)
        });
    }

    /// Runs an attempt or a pause, until a correction interrupts it. The next attempt kills an interrupted hook.
    fn continue_teardown(&mut self, server: &ServerName, work: impl Future<Output = Notice> + Send + 'static) {
        let Some(entry) = self.entries.get(server) else { return };
        let (run, corrected) = (entry.run, Arc::clone(&entry.corrected));
        self.send_later(server, run, async move {
            tokio::select! {
                biased;
                () = corrected.notified() => Notice::TeardownDue,
                notice = work => notice,
            }
        });
    }

    /// Retries a stuck teardown with the hook of a newer spec.
    pub(super) fn correct(&mut self, server: &ServerName, token: FencingToken, newer: &ServerSpec) {
        let Some(entry) = self.entries.get_mut(server).filter(|entry| entry.token == token) else { return };
        let State::Ending { stuck: Some(stuck), backoff, .. } = &mut entry.state else { return };
        let record = resources::record(&Files::new(&self.config.run_dir, server.as_str()));
        let spec = corrected(&entry.spec, newer, stuck, record.ok().flatten().and_then(|record| record.failed_setup));
        if spec != entry.spec && newer.check_runnable().is_ok() {
            info!(%server, %token, "retrying the teardown with the corrected spec");
            entry.spec = spec;
            backoff.reset();
            entry.corrected.notify_one();
        }
    }

    pub(super) fn teardown_done(
        &mut self,
        server: &ServerName,
        outcome: Result<(), StepFailure>,
        obstacle: Option<Obstacle>,
    ) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        let State::Ending { stuck, backoff, mounts_left_since, is_pausing, .. } = &mut entry.state else {
            return;
        };
        // The cluster takes no status for an instance whose lease has ended, so the machine reports it.
        let orphaned = outcome.as_ref().err().filter(|_| entry.deadline <= BootInstant::now());
        let record = Files::new(&self.config.run_dir, server.as_str()).resources_record();
        self.leftovers.send_if_modified(|leftovers| match orphaned {
            Some(failure)
                if leftovers.contains_key(&record) && stuck.as_ref().is_some_and(|last| last.step == failure.step) =>
            {
                false
            }
            Some(failure) => {
                leftovers.insert(record, format!("the cleanup of server {server} is stuck at {}", failure.describe()));
                true
            }
            None => leftovers.remove(&record).is_some(),
        });

        let Err(failure) = outcome else {
            if let State::Ending { exit_report, .. } = std::mem::replace(&mut entry.state, State::Over(None)) {
                self.report_exit(server, exit_report);
            }
            return;
        };

        let files = Files::new(&self.config.run_dir, server.as_str());
        // A volume under a mount that cannot be released passes to the next instance like that mount.
        let volume_left =
            || resources::mount::neighbours::Neighbours::of(&files).is_volume_held().then(BootInstant::now);
        *mounts_left_since =
            mounts_left_since.or_else(|| only_mounts_left(resources::record(&files))).or_else(volume_left);
        *is_pausing = true;

        let wait = backoff.fail();
        let has_changed = stuck.as_ref() != Some(&failure);
        *stuck = Some(failure.clone());
        entry.dead_end.record_teardown(obstacle);
        if has_changed && entry.dead_end.obstacle().is_none() {
            self.emit_stuck(server, failure);
        }
        self.continue_teardown(server, async move {
            tokio::time::sleep(wait).await;
            Notice::TeardownDue
        });
    }

    pub(super) fn emit_stuck(&self, server: &ServerName, failure: StepFailure) {
        let step = failure.step.unwrap_or(HookStep::PostStop);
        warn!(%server, step = step.name(), why = failure.why.public(), "server stop step failed");
        self.emit(server, SupervisorEventKind::Stuck { step, why: failure.why });
    }

    /// Reports the end of a run whose teardown is complete.
    fn report_exit(&mut self, server: &ServerName, exit_report: ExitReport) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        entry.state = State::Over(exit_report.manager_state);
        (entry.restarting, entry.restarted) = (Vec::new(), Vec::new());
        for waiter in entry.start_waiters.drain(..) {
            let _ = waiter.send(Err((exit_report.refuse)()));
        }
        if let Some(certificate) = entry.certificate.clone() {
            entry.notify_stopped(&certificate);
        }
        for event in exit_report.events {
            self.emit(server, event);
        }
    }

    /// Runs `post_start` after a server's first successful check. The server is ready afterwards.
    pub(super) fn run_post_start(&mut self, server: &ServerName) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        if std::mem::replace(&mut entry.post_start_started, true) {
            return;
        }
        if !entry.spec.hooks.contains_key(&HookStep::PostStart) {
            self.post_start_done(server, Ok(()));
            return;
        }
        let (run, until, stopping) = (entry.run, entry.until.subscribe(), entry.stop.is_some());
        let Some(resources) = self.resources_of(server).filter(|_| !stopping) else {
            return;
        };
        self.send_later(server, run, async move { Notice::PostStartDone(resources.run_post_start(&until).await) });
    }

    pub(super) fn post_start_done(&mut self, server: &ServerName, outcome: Result<(), StepFailure>) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        let State::Running { pid, ready, .. } = &mut entry.state else {
            return;
        };
        let pid = *pid;
        match outcome {
            Ok(()) => {
                (*ready, entry.has_been_ready) = (true, true);
                entry.restarted.drain(..).for_each(|caller| drop(caller.send(Ok(()))));
                if entry.spec.addresses.iter().any(|address| address.announce == Announce::AfterReady) {
                    self.addresses.announce(server);
                }
                self.emit(server, SupervisorEventKind::Ready { pid });
            }
            // The hook was cancelled.
            Err(_) if entry.is_stopping() => {}
            Err(failure) => {
                let mode = entry.graceful();
                self.record_failure(server, failure);
                self.end(server, mode);
            }
        }
    }

    /// Records and reports why a run failed.
    pub(super) fn record_failure(&mut self, server: &ServerName, failure: StepFailure) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        entry.failure_reason = Some(failure.describe());
        let StepFailure { step, outcome, why } = failure;
        warn!(%server, token = %entry.token, why = why.public(), "server start step failed");
        entry.outcome = Some(outcome);
        match step {
            Some(step) => self.emit(server, SupervisorEventKind::HookFailed { step, outcome, why }),
            None => self.emit(server, SupervisorEventKind::Failed { why }),
        }
    }

    /// Runs `pre_stop` once, before a graceful stop. The future completes when none of the server's hooks is running.
    pub(super) fn pre_stop(&mut self, server: &ServerName) -> impl Future<Output = ()> + Send + 'static {
        let resources = self.resources_of(server);
        let notices = self.notices.clone();
        let name = server.clone();
        let entry = self.entries.get_mut(server).map(|entry| {
            let first = !std::mem::replace(&mut entry.pre_stop_started, true);
            if first {
                // A running `post_start` is no longer needed.
                entry.cancel_work();
                entry.until = watch::channel(entry.deadline).0;
            }
            (first, entry.run, entry.until.subscribe())
        });
        async move {
            let (Some(resources), Some((first, run, until))) = (resources, entry) else { return };
            if let Err(failure) = resources.run_pre_stop(first, &until).await {
                let _ = notices.send((name, run, Notice::PreStopFailed(failure))).await;
            }
        }
    }

    /// Updates each server's state file.
    pub(super) fn write_state_files(&mut self) {
        for (server, entry) in self.entries.iter().filter(|(_, entry)| entry.spec.state_file.is_some()) {
            if let Some(line) = entry.line() {
                self.state_files.entry(server.clone()).or_insert_with(StateFile::new).set(&entry.spec, line);
            }
        }
    }
}

/// Returns the present if a record shows that nothing but mounts may remain.
fn only_mounts_left(record: Result<Option<Record>, String>) -> Option<BootInstant> {
    record.ok()??.has_only_mounts().then(BootInstant::now)
}

/// Returns the error for the callers that wait for a failed start.
pub(super) fn refusal(
    server: &ServerName,
    entry: &Entry,
    failure: StepFailure,
) -> Box<dyn Fn() -> Error + Send + Sync> {
    let (server, stopping) = (server.to_string(), entry.stop.is_some());
    Box::new(move || {
        let server = server.clone();
        let StepFailure { step, outcome, why } = failure.clone();
        match step {
            _ if stopping => Error::Stopping { server },
            Some(step) => Error::Hook { server, step, outcome, why },
            None => Error::Launch { server, why: why.to_string() },
        }
    })
}

/// Sets up a server's resources, and starts its shim.
pub(super) async fn launch_in(
    shim_pool: &Arc<ShimPool>,
    mut order: Order,
    shim_log: &Path,
    resources: Option<ServerResources>,
    until: &DeadlineWatch,
    inherited: InheritedTimeouts,
) -> Result<Running, StepFailure> {
    if let Work::Server { spec, .. } = &order.work
        && shim_pool.program.unfenced
        && spec.requires_fence > FenceLevel::F0
    {
        let (required, code) = (spec.requires_fence, Code::NamespacesForbidden.as_str());
        let reason =
            format!("the server requires fence level {required}, but this machine forbids namespaces ({code})");
        return Err(StepFailure { outcome: HookOutcome::WrongHere, ..StepFailure::launch(reason) });
    }

    // Set up the resources before the server starts. A failure leaves their teardown to the event loop.
    if let Some(resources) = resources {
        let setup = resources.up(until).await?;
        if let Work::Server { cgroup, unit_run, .. } = &mut order.work {
            let run = setup.unit_run.map(|run| UnitRun { inherits_start_timeout: inherited.start, ..run });
            (*cgroup, *unit_run) = (setup.cgroup, run.map(Box::new));
        }
    }

    let log = files::open_log_or_discard(shim_log, SHIM_LOG_BYTES_MAX).await;
    let log = log.map_err(|e| StepFailure::launch(format!("open /dev/null: {e}")))?;

    // The deadline may have been extended meanwhile.
    order.deadline = *until.borrow();
    if order.deadline == BootInstant(0) {
        return Err(StepFailure::launch("the start was cancelled"));
    }
    let pool = Arc::clone(shim_pool);
    spawn(async move { pool.refill_soon().await });
    launch::server(shim_pool, &order, log).await.map_err(StepFailure::launch)
}
