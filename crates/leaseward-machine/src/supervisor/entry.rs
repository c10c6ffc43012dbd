//! The supervisor's state for one server under one token.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Certificate, Exit, ServerSpec};
use leaseward_state::token::FencingToken;
use tokio::sync::{Mutex, Notify, oneshot, watch};
use tokio::task::AbortHandle;

use super::dead_end::DeadEnd;
use super::upkeep::Upkeep;
use super::{Phase, ServerReport, Started, StopMode, SupervisorConfig, SupervisorEventKind};
use crate::error::Error;
use crate::hook::outcome::HookOutcome;
use crate::os::clock::BootInstant;
use crate::os::file_limit;
use crate::os::process::Pidfd;
use crate::resources::addresses::Kept;
use crate::resources::obstacle::Obstacle;
use crate::resources::{
    StepFailure, {self},
};
use crate::shim::launch::Running;
use crate::shim::link::Link;
use crate::shim::protocol::{Order, Work};
use crate::supervisor::state_file::{Line, NodeManagerState};
use crate::unit::downtime::Downtime;
use crate::{Result, files};

/// The effect of a health check's result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The first success, or the first after failures.
    Healthy,
    /// No change.
    Unchanged,
    /// The first failure after a success.
    FirstFailure(Failure),
    /// The server must be stopped. Repeated for each later failure.
    Hung(Failure),
    /// As [`Self::Hung`], and a restart on this machine would not help.
    Unfit(Failure),
    /// As [`Self::Hung`], and the stop must not be left to a unit that has no timeout.
    HungUnit(Failure),
    /// The server is out of service, but must not be stopped for that.
    Unavailable(Failure),
}

/// A background task's message to the event loop, about one run.
pub(super) enum Notice {
    Launched(Result<Running, StepFailure>),
    /// The result of `post_start`, which runs after the first successful health check.
    PostStartDone(Result<(), StepFailure>),
    /// `pre_stop` failed.
    PreStopFailed(StepFailure),
    /// The result of an attempt to tear down the server's resources, and what is behind a failure.
    TeardownDone(Result<(), StepFailure>, Option<Obstacle>),
    TeardownDue,
    Checked(Result<(), Failure>, Verdict),
    /// A round of work on the addresses has ended. `was_ready` is what the round knew of the server.
    AddressesKept {
        round: u64,
        was_ready: bool,
        kept: Kept,
    },
    /// A mount that had a fault is intact again.
    MountsRestored,
    /// A daemon has started, with this main process.
    MainProcess(u32),
    /// Init has begun or ended a wait for a stopped unit.
    Downtime(Downtime),
    /// The processes may be stopped from now on, or are known to run. The sender is dropped once that is recorded.
    Suspended(bool, oneshot::Sender<()>),
    /// A call to suspend or resume the server failed a moment ago.
    ResumeDue,
    /// Init has exited, but at fence level F0 other processes may remain.
    Unproven,
    Ended {
        at: BootInstant,
        exit: Exit,
    },
    RestartDue,
}

/// One server under one token.
pub(super) struct Entry {
    pub(super) token: FencingToken,
    pub(super) spec: ServerSpec,
    /// The systemd unit that the server is, if it is one.
    pub(super) unit: Option<String>,
    /// How often init has waited for that unit in this run, which `attempt` includes, and whether it does now.
    pub(super) downtime: Downtime,
    pub(super) deadline: BootInstant,
    pub(super) attempt: u32,
    pub(super) restarts: Vec<BootInstant>,
    /// The number of the current run. Notices with another number are ignored.
    pub(super) run: u64,
    pub(super) state: State,
    pub(super) last_check: Option<Result<(), Failure>>,
    /// Ends the pause between two health checks.
    pub(super) check_now: Arc<Notify>,
    /// Whether a check has been requested, and has not ended.
    pub(super) awaits_check: bool,
    /// The fingerprint of the `env_file` when it was first compared, for an adopted run whose shim has recorded none.
    pub(super) first_variables: Arc<OnceLock<u64>>,
    /// The proof of the last exit.
    pub(super) certificate: Option<Certificate>,
    /// Set once a caller has requested a stop. The server is not restarted then.
    pub(super) stop: Option<StopMode>,
    /// Why the supervisor stopped this run, or why the run failed.
    pub(super) failure_reason: Option<Failure>,
    /// Whether the server is hung but paused, and that has been reported.
    pub(super) hang_reported: bool,
    /// Whether a retry can succeed, after a start step or a health check has failed.
    pub(super) outcome: Option<HookOutcome>,
    /// The deadline for this run's setup and hooks. Zero cancels them.
    pub(super) until: watch::Sender<BootInstant>,
    /// Makes the server's hooks run one at a time.
    pub(super) hook_lock: Arc<Mutex<()>>,
    /// Makes a stuck teardown start again at once.
    pub(super) corrected: Arc<Notify>,
    /// Whether `pre_stop` was run, or is running.
    pub(super) pre_stop_started: bool,
    /// Whether `post_start` was begun for this run.
    pub(super) post_start_started: bool,
    /// Whether the server has been ready during this run.
    pub(super) has_been_ready: bool,
    /// The ID of the current run's init.
    pub(super) init_pid: u32,
    /// How long before the deadline the shim asks the server to stop.
    pub(super) stop_lead: Duration,
    pub(super) suspended: bool,
    /// An adopted server may be paused. Until the agent says so or this time passes, a failed check does not stop it.
    pub(super) pause_unknown_until: BootInstant,
    /// Held during a reload, so that the OCF `monitor` action does not run at the same time.
    pub(super) reloading: Arc<Mutex<()>>,
    /// Closes when the last call to suspend or resume the server has finished. True if that left a resume to be done.
    pub(super) suspension: Option<watch::Receiver<bool>>,
    /// Callers that asked for a restart in place, while the old process is stopping.
    pub(super) restarting: Vec<oneshot::Sender<Result<(), String>>>,
    /// The same callers, while the new process is starting.
    pub(super) restarted: Vec<oneshot::Sender<Result<(), String>>>,
    pub(super) stopped: Vec<oneshot::Sender<Certificate>>,
    pub(super) start_waiters: Vec<oneshot::Sender<Result<Started>>>,
    pub(super) mounts_fate: MountsFate,
    pub(super) dead_end: DeadEnd,
    pub(super) upkeep: Upkeep,
    /// Whether the server returns after a failed move.
    pub(super) is_rolled_back: bool,
}

/// What the cluster has decided on mounts that a teardown cannot release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MountsFate {
    Undecided,
    /// They are from an earlier instance, and a start under the entry's token takes them over.
    Passed,
    /// Another machine may have written to the disks since, so no instance may use them.
    Stale,
}

/// The lifecycle state of an entry.
pub(super) enum State {
    Launching,
    Running {
        pid: u32,
        ready: bool,
        link: Link,
        init: Option<Arc<Pidfd>>,
        checks: Option<AbortHandle>,
    },
    Waiting,
    /// Killed, but not proven dead. The supervisor has no connection to the run's shim.
    Dying,
    /// Proven dead. The server's resources are being torn down.
    Ending {
        exit_report: ExitReport,
        /// The last failure of the teardown.
        stuck: Option<StepFailure>,
        backoff: Backoff,
        /// Since when only mounts have been left.
        mounts_left_since: Option<BootInstant>,
        /// Whether the teardown waits for its next attempt.
        is_pausing: bool,
    },
    /// Dead and torn down, with the state for the state file, if that is known.
    Over(Option<NodeManagerState>),
}

/// What to report once a server's teardown is complete.
pub(super) struct ExitReport {
    /// The events to emit, in this order.
    pub(super) events: Vec<SupervisorEventKind>,
    /// Creates the error for the callers that wait for the server's start.
    pub(super) refuse: Box<dyn Fn() -> Error + Send + Sync>,
    pub(super) manager_state: Option<NodeManagerState>,
}

impl Entry {
    pub(super) fn new(token: FencingToken, spec: ServerSpec, deadline: BootInstant, attempt: u32) -> Self {
        Self {
            token,
            upkeep: Upkeep::new(&spec),
            is_rolled_back: false,
            spec,
            unit: None,
            downtime: Downtime::default(),
            deadline,
            attempt,
            restarts: Vec::new(),
            run: 0,
            state: State::Launching,
            last_check: None,
            check_now: Arc::default(),
            awaits_check: false,
            first_variables: Arc::default(),
            certificate: None,
            stop: None,
            failure_reason: None,
            hang_reported: false,
            outcome: None,
            until: watch::channel(deadline).0,
            hook_lock: Arc::default(),
            corrected: Arc::default(),
            pre_stop_started: false,
            post_start_started: false,
            has_been_ready: false,
            init_pid: 0,
            stop_lead: Duration::ZERO,
            suspended: false,
            pause_unknown_until: BootInstant(0),
            reloading: Arc::default(),
            suspension: None,
            restarting: Vec::new(),
            restarted: Vec::new(),
            stopped: Vec::new(),
            start_waiters: Vec::new(),
            mounts_fate: MountsFate::Undecided,
            dead_end: DeadEnd::default(),
        }
    }

    /// Returns whether the current run is being stopped, for any reason.
    pub(super) fn is_stopping(&self) -> bool {
        self.stop.is_some() || self.failure_reason.is_some() || !self.restarting.is_empty()
    }

    /// Returns the stop that the spec asks for.
    pub(super) fn graceful(&self) -> StopMode {
        StopMode::Graceful { grace: Duration::from_millis(self.spec.stop_grace_ms) }
    }

    pub(super) fn notify_stopped(&mut self, certificate: &Certificate) {
        for stopped in self.stopped.drain(..) {
            let _ = stopped.send(certificate.clone());
        }
    }

    /// Cancels this run's setup and hooks.
    pub(super) fn cancel_work(&self) {
        self.until.send_replace(BootInstant(0));
    }

    /// Returns the line for the server's state file, or `None` if the state is unknown.
    pub(super) fn line(&self) -> Option<Line> {
        let failed_line = || Line {
            manager_state: NodeManagerState::Failed,
            started: self.has_been_ready,
            failed: !self.has_been_ready,
        };
        let stop_state = match self.stop {
            None => None,
            Some(StopMode::Graceful { .. } | StopMode::InTime { .. }) => Some(NodeManagerState::ShuttingDown),
            Some(StopMode::Force) => Some(NodeManagerState::ForceShuttingDown),
        };
        let normal_line = |manager_state| Line { manager_state, started: self.has_been_ready, failed: false };
        Some(match (&self.state, stop_state) {
            (State::Over(Some(NodeManagerState::Shutdown)), _) => normal_line(NodeManagerState::Shutdown),
            (State::Over(manager_state), _) => Line { manager_state: (*manager_state)?, ..failed_line() },
            (_, Some(manager_state)) => normal_line(manager_state),
            (State::Launching, None) => normal_line(NodeManagerState::Starting),
            (State::Running { .. }, None) if self.failure_reason.is_some() => failed_line(),
            (State::Running { ready: true, .. }, None) => normal_line(NodeManagerState::Running),
            (State::Running { .. }, None) => normal_line(NodeManagerState::Starting),
            (State::Waiting, None) => Line { manager_state: NodeManagerState::FailedRestarting, ..failed_line() },
            (State::Dying | State::Ending { .. }, None) => failed_line(),
        })
    }

    /// Returns why the teardown of a dead server is failing, if it is.
    pub(super) fn stuck(&self) -> Option<Failure> {
        match &self.state {
            State::Ending { stuck, .. } => stuck.as_ref().map(StepFailure::describe),
            _ => None,
        }
    }

    pub(super) fn report(&self, server: &ServerName) -> ServerReport {
        let (phase, pid) = match &self.state {
            State::Launching => (Phase::Launching, None),
            State::Running { pid, .. } if self.is_stopping() => (Phase::Stopping, Some(*pid)),
            State::Running { pid, ready: true, .. } => (Phase::Ready, Some(*pid)),
            State::Running { pid, .. } => (Phase::Starting, Some(*pid)),
            State::Waiting => (Phase::Waiting, None),
            State::Dying | State::Ending { .. } => (Phase::Stopping, None),
            State::Over(_) => (Phase::Over, None),
        };
        // The certificate is withheld while a resource may remain, so that no caller acts on an incomplete stop.
        let complete = match &self.state {
            State::Over(_) => true,
            State::Waiting => !resources::has_resources(&self.spec, self.unit.as_deref()),
            _ => false,
        };
        ServerReport {
            server: server.clone(),
            token: self.token,
            phase,
            pid,
            attempt: self.attempt,
            deadline: self.deadline,
            last_check: self.last_check.clone(),
            certificate: self.certificate.clone().filter(|_| complete),
        }
    }
}

/// Returns the start request for an entry's shim.
pub(super) fn order(config: &SupervisorConfig, boot_id: &str, server: &ServerName, entry: &Entry) -> Order {
    Order {
        server: server.to_string(),
        machine: config.machine.to_string(),
        lease: server.lease().to_string(),
        token: entry.token,
        boot_id: boot_id.to_owned(),
        deadline: entry.deadline,
        attempt: entry.attempt,
        real_time: config.real_time,
        command_grace_ms: None,
        job: None,
        work: Work::Server {
            run_dir: config.run_dir.clone(),
            log: files::log_path(&config.log_dir, server),
            spec: Box::new(entry.spec.clone()),
            cgroup: None,
            files_open: file_limit::before(),
            stop_lead_ms: entry.stop_lead.as_millis() as u64,
            unit: entry.unit.clone(),
            unit_run: None,
        },
    }
}
