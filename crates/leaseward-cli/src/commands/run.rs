//! `leaseward run --lease NAME -- CMD`: runs a command only while a lease is held.
//!
//! Invariant: the command's entire process tree is dead before another client can acquire the lease, even if this
//! process is killed or stopped. The command runs under a shim whose kernel timer fires at the lease deadline.
//! `--allow-unfenced` gives this up on machines that forbid namespaces.

use std::ffi::OsString;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::pin;
use std::process::ExitCode;
use std::task::Poll;
use std::time::Duration;

use leaseward::{Cluster, Error, Lease, LeaseName, LeaseRequest};
use leaseward_core::internal::RestartBackoff;
use leaseward_machine::{BootInstant, GuardOrder, Guarded, SpawnError, fence};
use leaseward_state::Code;
use leaseward_state::server::{Certificate, Exit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::api::Api;
use crate::api::target::Target;
use crate::args::RunArguments;
use crate::commands::doctor::hangup_is_ignored;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{note, progress};

/// The lease was lost and the command stopped (EX_TEMPFAIL, so that queues and systemd try again).
const LOST: u8 = 75;

/// The lease was not granted within `--wait`.
const NOT_ACQUIRED: u8 = 76;

/// How long it may take to leave the queue.
const DEQUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an error waits for the name of the lease's holder.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

const PEER_PORT_HINT: &str = "leaseward status      check the quorum; `run` also needs the nodes' peer ports (7421)";

/// Delay before `--restart` requests the lease again during an outage.
const OUTAGE_RETRY: Duration = Duration::from_millis(250);

/// Leaseward itself failed.
pub(crate) const INTERNAL_ERROR: u8 = 125;

/// The command cannot be executed. Shells use the same code.
const NOT_EXECUTABLE: u8 = 126;

/// The command does not exist. Shells use the same code.
const NOT_FOUND: u8 = 127;

/// How long before the lease's deadline a grace period ends. Without a namespace, only a kill before the deadline proves
/// that the command is dead.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// Returns the command's exit code, or a Leaseward exit code such as [`LOST`].
pub(crate) async fn run(target: &Target, arguments: RunArguments) -> Result<ExitCode, Diagnostic> {
    let name = LeaseName::new(arguments.lease.clone())
        .map_err(|error| internal_error(Diagnostic::new(Code::Invalid, error.to_string())))?;
    let unfenced = is_unfenced(arguments.allow_unfenced).map_err(internal_error)?;
    let client = Api::new(target).peer_client().await.map_err(internal_error)?;

    let budget = arguments.grace.unwrap_or(arguments.ttl / 4);
    if budget > arguments.ttl / 2 {
        return Err(internal_error(
            Diagnostic::new(Code::BadValue, "--grace must be at most half of --ttl")
                .hint("lower --grace or raise --ttl: the lease must be renewed before the grace period begins"),
        ));
    }

    let cluster = Cluster::with_client(client);
    let request = cluster
        .lease(name.as_str())
        .map_err(|error| internal_error(error.into()))?
        .ttl(arguments.ttl)
        // If this runtime hangs, the command is killed at its deadline, so the lease must end then too.
        .stall_limit(Duration::ZERO)
        .stop_budget(budget);

    let mut signals = Signals::listen();
    let mut backoff = RestartBackoff::default();
    loop {
        let lease = match acquire(&cluster, request.clone(), &arguments, &mut signals).await? {
            Acquired::Lease(lease) => lease,
            Acquired::Interrupted(signal) => return Ok(code(Exit::Signal(signal)).into()),
        };

        let began = Instant::now();
        let (exit, is_dead) = run_term(lease, arguments.command.clone(), unfenced, budget, &mut signals).await?;
        // Without a proof of death, a restart could run beside a survivor.
        if !arguments.restart || signals.has_received || !is_dead {
            return Ok(exit.into());
        }

        let pause = backoff.after(began.elapsed());
        note!("leaseward: the run ended with code {exit}; queueing again in {pause:?}");
        if let Ok(signal) = timeout(pause, signals.next()).await {
            return Ok(code(Exit::Signal(signal)).into());
        }
    }
}

fn internal_error(error: Diagnostic) -> Diagnostic {
    error.exit(INTERNAL_ERROR)
}

enum Acquired {
    Lease(Lease),
    Interrupted(i32),
}

async fn acquire(
    cluster: &Cluster,
    request: LeaseRequest,
    arguments: &RunArguments,
    signals: &mut Signals,
) -> Result<Acquired, Diagnostic> {
    let wait = if arguments.restart { Duration::MAX } else { arguments.wait };
    if !wait.is_zero() {
        progress!("leaseward: waiting for {} …", arguments.lease);
    }

    let cancel = CancellationToken::new();
    let request = request.until_cancelled(cancel.clone());
    let mut acquiring = pin!(async {
        loop {
            match request.clone().acquire_timeout(wait).await {
                Err(error) if arguments.restart && error.is_retryable() && !cancel.is_cancelled() => {
                    note!("leaseward: {error}; retrying");
                    sleep(OUTAGE_RETRY).await;
                }
                acquired => return acquired,
            }
        }
    });

    let acquired = tokio::select! {
        acquired = &mut acquiring => acquired,
        signal = signals.next() => {
            // Give the cancelled request time to leave the queue.
            cancel.cancel();
            timeout(DEQUEUE_TIMEOUT, acquiring).await.ok();
            return Ok(Acquired::Interrupted(signal));
        }
    };

    match acquired {
        Ok(lease) => Ok(Acquired::Lease(lease)),
        Err(Error::NotGranted) => {
            let holder = timeout(HOLDER_TIMEOUT, cluster.holder(&arguments.lease)).await.ok().and_then(Result::ok);
            Err(not_acquired(&arguments.lease, wait, holder.flatten().map(|holder| holder.owner)))
        }
        Err(error @ Error::Unavailable(_)) => Err(internal_error(Diagnostic::from(error).hint(PEER_PORT_HINT))),
        Err(error) => Err(internal_error(error.into())),
    }
}

/// Runs the command once, and returns its exit code or [`LOST`], and whether all its processes are dead.
async fn run_term(
    lease: Lease,
    command: Vec<OsString>,
    unfenced: bool,
    budget: Duration,
    signals: &mut Signals,
) -> Result<(u8, bool), Diagnostic> {
    progress!("leaseward: acquired {}, token {}", lease.name(), lease.token());
    let order = guard_order(&lease, command);
    let (deadline, grace_ms) = (order.deadline, u64::try_from(budget.as_millis()).unwrap_or(u64::MAX));
    let guarded = match Guarded::spawn(order, unfenced, grace_ms).await {
        Ok(guarded) => guarded,
        Err(SpawnError { error, exec, .. }) => {
            lease.release().await.ok();
            let exit = match exec {
                Some(ErrorKind::NotFound) => NOT_FOUND,
                Some(ErrorKind::PermissionDenied) => NOT_EXECUTABLE,
                _ => INTERNAL_ERROR,
            };
            return Err(Diagnostic::new(error.code(), error.to_string()).exit(exit));
        }
    };

    let outcome = guard(&lease, &guarded, deadline, budget, signals).await;
    match outcome {
        Outcome::Ended(certificate) => {
            lease.release().await.ok();
            Ok((code(certificate.exit), true))
        }
        Outcome::Lost(reason) if unfenced => {
            note!("leaseward: error LW0201 {reason}; the command may have outlived the lease");
            // Without a proof of death the lease must expire, not be released.
            std::mem::forget(lease);
            Ok((LOST, !unfenced))
        }
        Outcome::Lost(reason) => {
            note!(
                "leaseward: error LW0201 {reason}; the command was stopped before another client could acquire the \
                 lease"
            );
            Ok((LOST, !unfenced))
        }
    }
}

/// Returns whether the command must run at fence level F0. Fails if so and that is not `allowed`.
fn is_unfenced(allowed: bool) -> Result<bool, Diagnostic> {
    let Some(forbidden) = fence::namespaces_forbidden() else { return Ok(false) };
    if !allowed {
        return Err(Diagnostic::new(Code::NamespacesForbidden, "cannot create a PID namespace to fence the command")
            .cause(forbidden.cause)
            .hint(forbidden.fix)
            .hint("--allow-unfenced      run at fence level F0, where the command can outlive its lease"));
    }
    note!("leaseward: warning: fence level F0, so the command can outlive its lease: {}", forbidden.cause);
    Ok(true)
}

/// The signals that stop this program. They are handled from the start, so that an interrupted wait leaves the queue.
struct Signals {
    streams: Vec<(i32, Signal)>,
    has_received: bool,
}

impl Signals {
    fn listen() -> Self {
        let kinds = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::hangup()];
        let handled = kinds.into_iter().filter(|kind| *kind != SignalKind::hangup() || !hangup_is_ignored());
        let streams =
            handled.map(|kind| (kind.as_raw_value(), signal(kind).expect("signal handlers can be installed")));
        Self { streams: streams.collect(), has_received: false }
    }

    /// Waits for the next signal, and returns its number. Cancel safe.
    async fn next(&mut self) -> i32 {
        poll_fn(|context| {
            let mut streams = self.streams.iter_mut();
            let received = streams.find_map(|(number, signal)| signal.poll_recv(context).is_ready().then_some(*number));
            self.has_received |= received.is_some();
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

enum Outcome {
    Ended(Certificate),
    Lost(String),
}

/// Passes each acknowledged renewal on to the shim, until the command ends or the lease is lost.
async fn guard(
    lease: &Lease,
    guarded: &Guarded,
    mut deadline: BootInstant,
    budget: Duration,
    signals: &mut Signals,
) -> Outcome {
    let mut session_status = lease.session_status();
    let ended = guarded.wait();
    tokio::pin!(ended);
    let mut not_extended = false;

    loop {
        tokio::select! {
            biased;
            end = &mut ended => {
                return match end {
                    // The shim's deadline may have ended the command before this process noticed the loss.
                    Ok(certificate) if lease.check().is_err() => {
                        Outcome::Lost(format!("{} was lost ({})", lease.name(), certificate.exit))
                    }
                    Ok(certificate) => Outcome::Ended(certificate),
                    Err(error) => Outcome::Lost(error.to_string()),
                };
            }
            lost = lease.lost() => {
                let left = deadline.saturating_since(BootInstant::now());
                let grace = budget.min(left.saturating_sub(DEADLINE_MARGIN.min(budget / 5)));
                note!("leaseward: {lost}: sending SIGTERM to the command, then SIGKILL within {budget:?} (--grace)");
                guarded.stop(grace).await.ok();
                (&mut ended).await.ok();
                return Outcome::Lost(lost.to_string());
            }
            changed = session_status.changed() => {
                if changed.is_err() {
                    // The renewals have stopped, so `lost` fires next.
                    continue;
                }
                let session_status = session_status.borrow_and_update().clone();
                if session_status.remaining().is_zero() {
                    continue;
                }
                let renewed = BootInstant::after(|| session_status.remaining());
                match guarded.extend(renewed).await {
                    Ok(()) => (deadline, not_extended) = (renewed, false),
                    // One failure is normal: the command may have just ended.
                    Err(error) if std::mem::replace(&mut not_extended, true) => {
                        note!("leaseward: cannot extend the command's deadline: {error}");
                    }
                    Err(_) => {}
                }
            }
            // The lease is still renewed, and the signal's sender has a timeout of its own.
            _ = signals.next() => { guarded.stop(Duration::MAX).await.ok(); }
        }
    }
}

fn guard_order(lease: &Lease, command: Vec<OsString>) -> GuardOrder {
    GuardOrder {
        shim_exe: std::env::current_exe().unwrap_or_else(|_| "leaseward".into()),
        shim_arguments: vec!["shim".into()],
        command,
        environment: std::env::vars_os().collect(),
        machine: None,
        lease: lease.name().clone(),
        token: lease.token(),
        deadline: BootInstant::after(|| lease.remaining()),
        real_time: true,
    }
}

fn code(exit: Exit) -> u8 {
    match exit {
        Exit::Code(code) => u8::try_from(code & 0xff).unwrap_or(INTERNAL_ERROR),
        Exit::Signal(signal) => u8::try_from(128 + signal).unwrap_or(INTERNAL_ERROR),
        Exit::Unseen => 137,
    }
}

/// Returns the error for a lease that was not granted within `wait`.
fn not_acquired(name: &str, wait: Duration, holder: Option<String>) -> Diagnostic {
    let message = match (wait.is_zero(), holder) {
        (true, holder) => format!("{name} is held by {}", holder.as_deref().unwrap_or("another client")),
        (false, None) => format!("timed out after {wait:?} waiting for lease {name}"),
        (false, Some(holder)) => format!("timed out after {wait:?} waiting for lease {name}, which {holder} holds"),
    };
    Diagnostic::new(Code::LeaseHeld, message)
        .hint(format!("leaseward lease get {name}      show the holder"))
        .hint("--wait 5m      set how long to wait for the lease")
        .exit(NOT_ACQUIRED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_expired_wait_is_reported_as_a_timeout() {
        assert_eq!(not_acquired("x", Duration::from_secs(5), None).message(), "timed out after 5s waiting for lease x");
        assert_eq!(not_acquired("x", Duration::ZERO, None).message(), "x is held by another client");
    }
}
