//! Server lifecycle transitions: launch, health check results, exit and restart.
//!
//! Invariants:
//! - An entry leaves `Running` only with the kernel's proof of exit.
//! - A caller that waits for an exit receives the certificate of that same exit.
//! - A stop takes precedence over a restart.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::Failure;
use leaseward_state::limits::STOP_GRACE_MS;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Certificate, Exit, HookStep, IdleCause, ServerSpec};
use leaseward_state::token::FencingToken;
use tracing::{debug, error, info, warn};

use super::Owner;
use super::setup::refusal;
use crate::error::Error;
use crate::files::{
    CauseRecord, Files, {self},
};
use crate::hook::outcome::HookOutcome;
use crate::limits::{SHIM_LINGER, TRY_LATER_PAUSE};
use crate::os::clock::BootInstant;
use crate::os::process::{Pidfd, ProcessId};
use crate::resources::{
    StepFailure, {self},
};
use crate::shim::context::Context;
use crate::shim::launch::{
    Running, {self},
};
use crate::shim::protocol::{Order, Request};
use crate::shim::unfenced;
use crate::supervisor::entry::{Entry, ExitReport, Notice, State, Verdict, order};
use crate::supervisor::health::unit::TimedUnit;
use crate::supervisor::health::{self};
use crate::supervisor::probe::Prober;
use crate::supervisor::restart::{
    Next, {self},
};
use crate::supervisor::state_file::NodeManagerState;
use crate::supervisor::{Started, StopMode, SupervisorEventKind};
use crate::unit::downtime::Downtime;
use crate::unit::names::Lease;

impl Owner {
    /// Handles a task's notice, unless it concerns an earlier run.
    pub(super) fn handle_notice(&mut self, server: &ServerName, run: u64, notice: Notice) {
        if self.entries.get(server).is_none_or(|entry| entry.run != run) {
            return;
        }
        match notice {
            Notice::Launched(Ok(running)) => self.launched(server, running),
            Notice::Launched(Err(failure)) => self.not_launched(server, failure),
            Notice::PostStartDone(outcome) => self.post_start_done(server, outcome),
            Notice::PreStopFailed(failure) => self.emit_stuck(server, failure),
            Notice::TeardownDone(outcome, obstacle) => self.teardown_done(server, outcome, obstacle),
            Notice::TeardownDue => self.start_teardown(server),
            Notice::Checked(check_result, verdict) => self.checked(server, check_result, verdict),
            Notice::AddressesKept { round, was_ready, kept } => self.addresses_kept(server, round, was_ready, kept),
            Notice::MountsRestored => self.start_checks(server),
            Notice::MainProcess(main) => self.record_main_process(server, main),
            Notice::Downtime(new) => self.record_downtime(server, new),
            Notice::Suspended(suspended, _recorded) => self.record_suspended(server, suspended),
            Notice::ResumeDue => self.retry_resume(server),
            Notice::Unproven => self.unproven(server),
            Notice::Ended { at, exit } => self.ended(server, at, exit),
            Notice::RestartDue => self.restart(server),
        }
    }

    /// Begins to supervise a running server that was just launched or adopted.
    fn launched(&mut self, server: &ServerName, running: Running) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        let Running { status, link, exit_rx, init, shim } = running;
        let pid = status.server_pid;
        let files = Files::new(&self.config.run_dir, server.as_str());
        (entry.init_pid, entry.suspended) = (status.init.pid, files.suspended().exists());
        let started = Started { pid, attempt: entry.attempt, already: false };
        for waiter in entry.start_waiters.drain(..) {
            let _ = waiter.send(Ok(started));
        }
        entry.state = State::Running { pid, ready: false, link: link.clone(), init: init.clone(), checks: None };
        debug!(%server, token = %entry.token, pid, attempt = entry.attempt, "supervising the server's process");

        // Extensions that arrived during the launch were only recorded, so the shim gets the latest one now.
        if entry.deadline > status.deadline {
            let (token, deadline, boot_id) = (entry.token, entry.deadline, self.boot_id.clone());
            let name = server.clone();
            self.tasks.spawn(async move {
                if let Err(error) = link.request(Request::Extend { token, deadline, boot_id }).await {
                    warn!(server = %name, %error, "failed to extend the deadline of a newly started server");
                }
            });
        }

        let (run, stop) = (entry.run, entry.stop);
        self.emit(server, SupervisorEventKind::Started { pid });

        // Wait for the proof of death in the background.
        let (notices, name) = (self.notices.clone(), server.clone());
        self.send_later(server, run, async move {
            if let Some(init) = &init {
                launch::proven_end(init).await;
            }
            if tokio::time::timeout(SHIM_LINGER, unfenced::proven_dead(&files)).await.is_err() {
                let _ = notices.send((name, run, Notice::Unproven)).await;
            }
            let (at, exit) =
                launch::wait_for_exit(Some(&files), &status, init.as_deref(), shim.as_deref(), exit_rx).await;
            Notice::Ended { at, exit }
        });

        self.start_checks(server);
        self.watch_mounts(server);
        self.watch_downtime(server);
        self.keep_addresses(server);

        // A stop that arrived during the launch takes effect now.
        if let Some(mode) = stop {
            self.end(server, mode);
        }
    }

    fn record_main_process(&mut self, server: &ServerName, main: u32) {
        let Some(entry) = self.entries.get_mut(server) else { return };
        let is_healthy = !entry.is_stopping() && !matches!(entry.last_check, Some(Err(_)));
        if let State::Running { pid, ready, .. } = &mut entry.state
            && std::mem::replace(pid, main) != main
            && *ready
            && is_healthy
            && entry.unit.is_some()
        {
            self.emit(server, SupervisorEventKind::Ready { pid: main });
        }
    }

    /// Watches the mounts of a running server until its run ends.
    fn watch_mounts(&mut self, server: &ServerName) {
        let Some(entry) = self.entries.get(server).filter(|entry| !entry.spec.mounts.is_empty()) else { return };
        let Some(resources) = self.resources_of(server) else { return };
        let (notices, name, run) = (self.notices.clone(), server.clone(), entry.run);
        let watch =
            health::watch_mounts(resources, async move |notice| drop(notices.send((name.clone(), run, notice)).await));
        self.while_running(server, watch);
    }

    /// Starts the health checks of a running server's spec, replacing any earlier ones.
    pub(super) fn start_checks(&mut self, server: &ServerName) {
        let is_serving = |entry: &&mut Entry| !entry.is_stopping() && entry.downtime.wait.is_none();
        let Some(entry) = self.entries.get_mut(server).filter(is_serving) else { return };
        let order = order(&self.config, &self.boot_id, server, entry);
        let State::Running { pid, checks, ready, .. } = &mut entry.state else { return };

        if let Some(before) = checks.take() {
            before.abort();
        }
        (entry.hang_reported, entry.awaits_check) = (false, false);
        if entry.suspended {
            self.tolerated.send_if_modified(|servers| servers.remove(server));
            return self.emit(server, SupervisorEventKind::Idle { cause: IdleCause::Suspended });
        }

        // Without a plan there is nothing to check, so a live process counts as healthy.
        let unit = entry.unit.clone().map(|name| TimedUnit { name, inherited: self.inherited.subscribe() });
        let Some(plan) = health::Plan::from_spec(&entry.spec, unit, *ready) else {
            let (pid, is_ready) = (*pid, *ready);
            entry.last_check = None;
            match is_ready {
                // The result of a removed check no longer counts.
                true => self.emit(server, SupervisorEventKind::Ready { pid }),
                false => self.run_post_start(server),
            }
            return;
        };

        let context =
            Context { socket: Files::new(&self.config.run_dir, server.as_str()).context(), token: entry.token };
        let prober =
            Prober::new(order, entry.spec.clone(), context, entry.init_pid, *pid, Arc::clone(&entry.reloading));
        let (notices, name, run) = (self.notices.clone(), server.clone(), entry.run);
        let notify = async move |notice| drop(notices.send((name.clone(), run, notice)).await);
        let watch = health::watch(plan, prober, Arc::clone(&entry.check_now), notify);
        *checks = Some(self.tasks.spawn(watch));
    }

    /// Applies a new spec to a server, unless the change needs a restart.
    pub(super) fn revise(
        &mut self,
        server: &ServerName,
        token: FencingToken,
        spec: ServerSpec,
        address_version: Option<u64>,
    ) {
        let Some(entry) = self.entries.get_mut(server).filter(|entry| entry.token == token) else { return };
        let fits =
            entry.spec.runs_alike(&spec) || address_version.is_some() && entry.spec.changes_only_addresses(&spec);
        let is_overtaken = address_version.is_some() && address_version < entry.upkeep.version;
        if matches!(entry.state, State::Over(_)) || !fits || is_overtaken || spec.check_runnable().is_err() {
            return;
        }
        info!(%server, %token, "server spec updated without a restart");

        let mut spec = spec;
        for (setup_step, teardown_step) in
            [(HookStep::Mount, HookStep::Unmount), (HookStep::AddressAdd, HookStep::AddressDel)]
        {
            if entry.spec.hooks.get(&setup_step) != spec.hooks.get(&setup_step) {
                // Resources must be torn down with the settings that set them up.
                for step in [setup_step, teardown_step] {
                    match entry.spec.hooks.get(&step) {
                        Some(hook) => drop(spec.hooks.insert(step, hook.clone())),
                        None => drop(spec.hooks.remove(&step)),
                    }
                }
            }
        }

        let before = std::mem::replace(&mut entry.spec, spec);
        if before.check != entry.spec.check || before.kind != entry.spec.kind {
            self.start_checks(server);
        }
        if let Some(version) = address_version {
            self.change_addresses(server, version);
        }
    }

    fn not_launched(&mut self, server: &ServerName, failure: StepFailure) {
        // 127 is the shell's exit code for a command that was not found.
        let certificate = self.certificate(server, BootInstant::now(), Exit::Code(127));
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        warn!(%server, token = %entry.token, why = failure.why.public(), "server could not be started");
        entry.certificate = Some(certificate.clone());
        if entry.start_waiters.is_empty() {
            self.record_failure(server, failure);
            self.after_end(server, certificate);
            return;
        }
        // The caller that ordered the start gets the error, and decides what follows.
        let why = failure.describe();
        let refuse = refusal(server, entry, failure);
        self.remember_failure(server, &why);
        self.tear_down(
            server,
            ExitReport { events: Vec::new(), refuse, manager_state: Some(NodeManagerState::FailedNotRestartable) },
        );
    }

    fn checked(&mut self, server: &ServerName, check_result: Result<(), Failure>, verdict: Verdict) {
        let is_paused = self.is_paused(server);
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        (entry.last_check, entry.awaits_check) = (Some(check_result), false);
        let State::Running { pid, ready, .. } = entry.state else {
            return;
        };
        if entry.is_stopping() || entry.suspended || entry.downtime.wait.is_some() {
            return;
        }
        let is_permanent = matches!(verdict, Verdict::Unfit(_));
        let may_stop = !is_paused && entry.pause_unknown_until <= BootInstant::now();
        let mode = match verdict {
            Verdict::HungUnit(_) => StopMode::Graceful { grace: Duration::from_millis(STOP_GRACE_MS) },
            _ => entry.graceful(),
        };
        if verdict == Verdict::Healthy {
            entry.hang_reported = false;
        }

        match verdict {
            Verdict::Unchanged => {}
            Verdict::Healthy if ready => {
                info!(%server, token = %entry.token, pid, "server healthy again");
                self.emit(server, SupervisorEventKind::Ready { pid });
            }
            Verdict::Healthy => self.run_post_start(server),
            Verdict::FirstFailure(why) => {
                warn!(%server, token = %entry.token, why = why.public(), "server unhealthy");
                self.tolerated.send_if_modified(|servers| servers.insert(server.clone()));
                self.emit(server, SupervisorEventKind::Unhealthy { why });
            }

            Verdict::Hung(why) | Verdict::HungUnit(why) | Verdict::Unfit(why) if may_stop => {
                warn!(%server, token = %entry.token, why = why.public(), "health check failed; stopping the server");
                entry.outcome = is_permanent.then_some(HookOutcome::WrongHere);
                entry.failure_reason = Some(why.clone());
                self.emit_untolerated(server, why);
                self.end(server, mode);
            }
            Verdict::Hung(why) | Verdict::HungUnit(why) | Verdict::Unfit(why) | Verdict::Unavailable(why) => {
                if !std::mem::replace(&mut entry.hang_reported, true) {
                    self.emit_untolerated(server, why);
                }
            }
        }
    }

    fn emit_untolerated(&mut self, server: &ServerName, why: Failure) {
        self.remember_failure(server, &why);
        self.tolerated.send_if_modified(|servers| servers.remove(server));
        self.emit(server, SupervisorEventKind::Unhealthy { why });
    }

    /// Reports an unfenced run that has lost its init without a proof of death. Nothing restarts until there is one.
    fn unproven(&mut self, server: &ServerName) {
        self.leave_addresses(server);
        let Some(entry) = self.entries.get_mut(server) else { return };
        if let State::Running { checks: Some(checks), .. } = std::mem::replace(&mut entry.state, State::Dying) {
            checks.abort();
        }
        let why = unfenced::advice(&Files::new(&self.config.run_dir, server.as_str()));
        error!(%server, token = %entry.token, "{why}");
        self.emit(server, SupervisorEventKind::Stuck { step: HookStep::PostStop, why: why.into() });
    }

    fn ended(&mut self, server: &ServerName, at: BootInstant, exit: Exit) {
        self.leave_addresses(server);
        let certificate = self.certificate(server, at, exit);
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        if let State::Running { checks: Some(checks), .. } = &entry.state {
            checks.abort();
        }
        info!(%server, token = %entry.token, %exit, "server exited");
        entry.cancel_work();
        entry.certificate = Some(certificate.clone());
        entry.dead_end.record_survivors(None, at);

        let cause = Files::new(&self.config.run_dir, server.as_str()).cause();
        if !entry.is_stopping()
            && let Ok(CauseRecord { why, is_permanent }) = files::read(&cause)
        {
            (entry.failure_reason, entry.outcome) = (Some(why.clone()), is_permanent.then_some(HookOutcome::WrongHere));
            self.emit(server, SupervisorEventKind::Failed { why });
        }
        self.after_end(server, certificate);
    }

    /// Decides what follows a proven exit.
    fn after_end(&mut self, server: &ServerName, certificate: Certificate) {
        let is_paused = self.is_paused(server);
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        let now = BootInstant::now();
        let exit = certificate.exit;
        let exited = |restarts_in| SupervisorEventKind::Exited { exit, certificate: certificate.clone(), restarts_in };
        let name = server.to_string();
        let refuse = Box::new(move || Error::Stopping { server: name.clone() });
        let report_with = |events, manager_state| ExitReport { events, refuse, manager_state: Some(manager_state) };

        // The order of these cases matters. A stop or a passed deadline rules out any restart, even a requested one.
        if entry.stop.is_some() {
            self.tear_down(server, report_with(vec![exited(None)], NodeManagerState::Shutdown));
            return;
        }
        if entry.deadline <= now {
            warn!(%server, token = %entry.token, "server stopped: its lease deadline passed");
            let events = vec![exited(None), SupervisorEventKind::DeadlinePassed { certificate }];
            self.tear_down(server, report_with(events, NodeManagerState::FailedMigratable));
            return;
        }

        // A requested restart does not count against the restart limit.
        if !entry.restarting.is_empty() {
            entry.restarted.append(&mut entry.restarting);
            entry.attempt += 1;
            return self.launch(server);
        }

        // The server has failed, so its restart policy decides.
        let last = entry.failure_reason.clone().unwrap_or_else(|| exit.to_string().into());
        self.remember_failure(server, &last);
        let Some(entry) = self.entries.get_mut(server) else { return };
        entry.restarted.drain(..).for_each(|caller| drop(caller.send(Err(last.to_string()))));
        let next = match entry.outcome {
            _ if is_paused => Next::GiveUp,
            Some(HookOutcome::TryLater) => Next::Restart(TRY_LATER_PAUSE),
            Some(outcome) if outcome.is_permanent_here() => Next::GiveUp,
            _ => restart::next(&entry.spec.restart, &mut entry.restarts, now),
        };

        match next {
            Next::Restart(wait) => {
                entry.state = State::Waiting;
                let run = entry.run;
                self.emit(server, exited(Some(wait)));
                self.send_later(server, run, async move {
                    // Even a zero sleep takes a millisecond.
                    if !wait.is_zero() {
                        tokio::time::sleep(wait).await;
                    }
                    Notice::RestartDue
                });
            }
            Next::GiveUp => {
                let why = match entry.restarts.len() {
                    0 => last,
                    restarts => format!("{last}, after {restarts} restarts in place").into(),
                };
                warn!(%server, token = %entry.token, why = why.public(), "server failed; not restarting in place");
                let events = vec![exited(None), SupervisorEventKind::GaveUp { why, certificate }];
                self.tear_down(server, report_with(events, NodeManagerState::FailedNotRestartable));
            }
        }
    }

    fn restart(&mut self, server: &ServerName) {
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        if !matches!(entry.state, State::Waiting) {
            return;
        }
        if entry.deadline <= BootInstant::now() {
            let (deadline, name) = (entry.deadline, server.to_string());
            let refuse = Box::new(move || Error::DeadlinePassed { server: name.clone(), deadline });
            let certificate = entry.certificate.clone();
            let events = certificate
                .map(|certificate| SupervisorEventKind::DeadlinePassed { certificate })
                .into_iter()
                .collect();
            self.tear_down(
                server,
                ExitReport { events, refuse, manager_state: Some(NodeManagerState::FailedMigratable) },
            );
            return;
        }
        entry.attempt += 1;
        self.launch(server);
    }

    /// Adopts a server that was found alive or dying.
    pub(super) fn adopt(&mut self, server: &ServerName, recorded_order: &Order, spec: ServerSpec, running: Running) {
        self.runs += 1;
        let deadline = running.status.deadline;
        let mut entry = Entry::new(recorded_order.token, spec, deadline, recorded_order.attempt);
        entry.unit = recorded_order.unit().map(str::to_owned);
        let stops = recorded_order
            .unit()
            .and_then(|unit| Downtime::read(&Lease::on(unit)))
            .map_or(0, |downtime| downtime.stops);
        (entry.attempt, entry.downtime.stops) = (entry.attempt + stops, stops);
        entry.pause_unknown_until = BootInstant::now() + Duration::from_millis(entry.spec.start_timeout_ms);
        entry.run = self.runs;
        self.entries.insert(server.clone(), entry);
        self.launched(server, running);
    }

    /// Adopts a killed server whose init or shim has not exited yet. The shim no longer responds.
    pub(super) fn adopt_dying(
        &mut self,
        server: &ServerName,
        (token, attempt): (FencingToken, u32),
        spec: &ServerSpec,
        init: ProcessId,
        dying: &[Option<Arc<Pidfd>>; 2],
    ) {
        warn!(%server, %token, "server has not exited after SIGKILL");
        self.runs += 1;
        // The last deadline is unknown. A guess could postpone the watchdog's reset beyond the leader's wait.
        let mut entry = Entry::new(token, spec.clone(), BootInstant(0), attempt);
        (entry.run, entry.state, entry.stop) = (self.runs, State::Dying, Some(StopMode::Force));
        let run = entry.run;
        self.entries.insert(server.clone(), entry);
        let files = Files::new(&self.config.run_dir, server.as_str());
        if unfenced::may_run(&files) {
            self.unproven(server);
        } else {
            let why = "the server's processes have not exited after SIGKILL; check for hung storage".to_owned();
            self.emit(server, SupervisorEventKind::Stuck { step: HookStep::PostStop, why: why.into() });
        }

        let (dying, boot_id) = (dying.clone(), self.boot_id.clone());
        self.send_later(server, run, async move {
            for process in dying.iter().flatten() {
                launch::proven_end(process).await;
            }
            unfenced::proven_dead(&files).await;
            let exit = files.exit_of(init, &boot_id).map_or(Exit::Unseen, |record| record.exit);
            files.remove_live();
            Notice::Ended { at: BootInstant::now(), exit }
        });
    }

    /// Adopts an exit that the previous agent may not have reported.
    pub(super) fn adopt_end(&mut self, server: &ServerName, spec: ServerSpec, attempt: u32, certificate: Certificate) {
        let exited =
            SupervisorEventKind::Exited { exit: certificate.exit, certificate: certificate.clone(), restarts_in: None };
        self.adopt_as(server, spec, attempt, certificate, exited);
    }

    /// Adopts an exit, and reports it as `event` after the teardown.
    pub(super) fn adopt_as(
        &mut self,
        server: &ServerName,
        spec: ServerSpec,
        attempt: u32,
        certificate: Certificate,
        event: SupervisorEventKind,
    ) {
        self.runs += 1;
        let mut entry = Entry::new(certificate.token, spec, BootInstant(0), attempt);
        entry.run = self.runs;
        entry.state = State::Over(None);
        entry.certificate = Some(certificate);
        self.entries.insert(server.clone(), entry);
        // Remaining resources show that the exit was never reported.
        let files = Files::new(&self.config.run_dir, server.as_str());
        let manager_state =
            (!matches!(resources::record(&files), Ok(None))).then_some(NodeManagerState::FailedMigratable);
        let name = server.to_string();
        let refuse = Box::new(move || Error::Stopping { server: name.clone() });
        self.tear_down(server, ExitReport { events: vec![event], refuse, manager_state });
    }
}
