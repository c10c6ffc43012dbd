//! Keeps the daemon's voter running, beside the machine's part. `docs/design/agent-and-voter.md` has the design.
//!
//! Invariants:
//! - Each run of the voter has its own threads. The next run begins only after they have all ended.
//! - A voter that is opening or has failed refuses its callers with the reason.
//! - A data directory that loses its identity while the daemon runs never becomes a new node or a new cluster.

mod run;

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use leaseward_core::internal::OwnNode;
use leaseward_os::{Backoff, TaskSet};
use leaseward_raft::Replica;
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error};

use self::run::Run;
use super::ports::Ports;
use crate::output::diagnostic::Diagnostic;
use crate::settings::Settings;

/// Callers wait this long for a voter that is opening, before they are refused.
const OPENING_REPORTED_AFTER: Duration = Duration::from_millis(500);

/// The first pause before a failed voter is started again. It doubles up to [`RETRY_MAX`].
const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// A run that lasts this long resets the pause.
const STEADY_AFTER: Duration = Duration::from_secs(60);

/// What the voter is doing.
#[derive(Clone)]
pub(super) enum Phase {
    /// The voter is opening its data directory or joining its cluster.
    Opening,
    /// The voter is listening, but may still wait for its peers.
    Running(Replica),
    /// The voter's last run failed, and the next one has not begun to listen.
    Down(Failure),
}

/// Why a voter is down.
#[derive(Clone)]
pub(super) struct Failure {
    pub(super) error: Diagnostic,
    /// Whether the settings or the deployment are wrong, so that only an operator can help.
    pub(super) is_setup: bool,
    /// Whether the voter has run in this process.
    pub(super) has_run: bool,
}

impl Failure {
    /// Returns the cause with its code, on one line.
    pub(super) fn summary(&self) -> String {
        format!("{} ({})", self.error.message(), self.error.code)
    }
}

/// The daemon's handle to its voter.
pub(super) struct LocalVoter {
    pub(super) phase: watch::Receiver<Phase>,
    shared: Arc<Shared>,
    _task: TaskSet<()>,
}

/// What the runs of a voter share.
struct Shared {
    settings: Settings,
    tls: Tls,
    own_node: OwnNode,
    phase: watch::Sender<Phase>,
    /// Cancelled when the daemon begins to stop. The voter still serves its machine's last renewal.
    draining: CancellationToken,
    stop: CancellationToken,
    stopped: CancellationToken,
}

impl LocalVoter {
    /// Starts the voter in the background. A new node refuses no caller while it opens, because it may be forming a
    /// cluster on its peer port.
    pub(super) fn start(
        settings: Settings,
        tls: Tls,
        own_node: OwnNode,
        draining: CancellationToken,
        inherited: Vec<TcpListener>,
    ) -> Self {
        let (sender, phase) = watch::channel(Phase::Opening);
        let (stop, stopped) = Default::default();
        let shared = Arc::new(Shared { settings, tls, own_node, phase: sender, draining, stop, stopped });
        Self { phase, _task: TaskSet::from_iter([keep_running(Arc::clone(&shared), inherited)]), shared }
    }

    /// Waits until the first run listens or has failed. Cancel safe.
    #[expect(clippy::result_large_err, reason = "it is returned once")]
    pub(super) async fn first_run(&self) -> Result<(), Failure> {
        match self.phase.clone().wait_for(|phase| !matches!(phase, Phase::Opening)).await.as_deref() {
            Ok(Phase::Down(failure)) if !failure.has_run => Err(failure.clone()),
            _ => Ok(()),
        }
    }

    /// Waits until the voter is down. Cancel safe.
    pub(super) async fn failure(&self) -> Failure {
        let mut phases = self.phase.clone();
        loop {
            if let Phase::Down(failure) = &*phases.borrow_and_update() {
                return failure.clone();
            }
            phases.changed().await.ok();
        }
    }

    /// As [`Replica::prepare_stop`], if the voter is running.
    pub(super) async fn prepare_stop(&self) {
        let phase = self.phase.borrow().clone();
        if let Phase::Running(replica) = phase {
            replica.prepare_stop().await;
        }
    }

    /// Stops the voter, and waits for it if it is running. Cancel safe.
    pub(super) async fn stop(&self) {
        self.shared.stop.cancel();
        if matches!(*self.phase.borrow(), Phase::Running(_)) {
            self.shared.stopped.cancelled().await;
        }
    }
}

/// Returns whether the node has been given an identity. A damaged one counts.
pub(super) fn has_identity(settings: &Settings) -> bool {
    !matches!(Identity::read(&settings.node.data), Ok(None))
}

async fn keep_running(shared: Arc<Shared>, mut inherited: Vec<TcpListener>) {
    let (mut ports, mut refusals, mut backoff) = (None, Refusals::default(), Backoff::new(RETRY_FIRST, RETRY_MAX));
    let mut had_identity = false;
    while !shared.stop.is_cancelled() {
        let began = Instant::now();
        if ports.is_none() {
            let bound = Ports::bind(&shared.settings, &shared.tls, &mut inherited).await;
            ports = bound.map_err(|error| shared.fail(error, true)).ok().map(Arc::new);
        }

        let mut opened_in = Duration::ZERO;
        if let Some(ports) = &ports {
            had_identity |= has_identity(&shared.settings);
            let run = Run { shared: Arc::clone(&shared), ports: Arc::clone(ports), had_identity };
            opened_in = refusals.follow_run(run.start(), &shared, ports, had_identity).await;
            had_identity |= !opened_in.is_zero();
        }

        // A large state that fails soon after it opens must not keep a processor busy.
        if began.elapsed() > STEADY_AFTER + opened_in {
            backoff.reset();
        }
        sleep(backoff.fail() + (opened_in * 2).min(RETRY_MAX)).await;
    }
}

impl Shared {
    /// Publishes a failure. A repeated failure is logged only once.
    fn fail(&self, error: Diagnostic, is_setup: bool) {
        let (has_run, before) = match &*self.phase.borrow() {
            Phase::Opening => (false, None),
            Phase::Running(_) => (true, Some(String::new())),
            Phase::Down(failure) => (failure.has_run, Some(failure.summary())),
        };
        let failure = Failure { error, is_setup, has_run };
        match before {
            Some(before) if before != failure.summary() && self.settings.is_machine() => report(&failure),
            // The daemon itself reports a failure with which it may exit.
            _ => debug!(why = failure.summary(), "the voter cannot start"),
        }
        self.phase.send_replace(Phase::Down(failure));
    }
}

/// Logs a failure that the daemon outlives.
pub(super) fn report(failure: &Failure) {
    error!(why = failure.summary(), "{}: the voter is down; starting it again until it works", Code::NodeFailed);
}

/// The tasks that refuse requests while the voter is down.
#[derive(Default)]
struct Refusals {
    tasks: TaskSet<()>,
    /// The failure that they report.
    failure: String,
}

impl Refusals {
    /// Follows one run to its end. Returns how long it took to listen, or zero if it never did.
    async fn follow_run(&mut self, run: impl Future, shared: &Shared, ports: &Ports, has_identity: bool) -> Duration {
        let (began, mut opened_in, mut phases) = (Instant::now(), Duration::ZERO, shared.phase.subscribe());
        let refuse = |code, reason: &str| ports.refuse(&shared.settings, &shared.tls, code, reason).unwrap_or_default();
        if !has_identity {
            self.tasks.shutdown().await;
        }
        let mut run = std::pin::pin!(run);
        loop {
            let is_silent = self.tasks.is_empty() && has_identity && matches!(*phases.borrow(), Phase::Opening);
            tokio::select! {
                biased;
                _ = phases.changed() => match &*phases.borrow_and_update() {
                    // New tasks would drop the requests in progress, such as a liveness probe, at every retry.
                    Phase::Down(failure) if !self.tasks.is_empty() && self.failure == failure.summary() => {}
                    Phase::Down(failure) => {
                        self.failure = failure.summary();
                        self.tasks = refuse(Code::NodeFailed, &self.failure);
                    }
                    _ => (self.tasks, opened_in) = (TaskSet::new(), began.elapsed()),
                },
                _ = &mut run => return opened_in,
                () = sleep(OPENING_REPORTED_AFTER), if is_silent => {
                    self.tasks = refuse(Code::NodeOpening, &format!("it is opening its data directory ({})", Code::NodeOpening));
                }
            }
        }
    }
}
