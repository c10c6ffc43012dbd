//! Runs `follow`, `follow_check` and `position` in the candidates on this machine.
//!
//! Invariants:
//! - A command starts only after its order was read, and after the service's previous command there has exited.
//! - `follow` never runs in a server that was activated after the primary that it names.
//! - An unchanged result is not reported again, except for a failed check.

use std::sync::Arc;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_state::service::{Duty, DutyResult, Position, ReplicaAction, ReplicaOrder, ReplicaPoll};
use leaseward_state::{Failure, Revision};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, info, warn};

use super::{Services, command, variables};
use crate::limits::REPORT_RESEND_AFTER;
use crate::service::hosts::{HostCommand, ServiceHost, ServiceHosts};

/// The first pause between two runs. A target usually catches up within milliseconds. Each pause is half as long again.
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// The longest pause in a round, during which the service is down.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The longest pause before another command is retried.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The shortest time between two reports of failures, whose output may differ each time.
const FAILURES_APART: Duration = Duration::from_secs(30);

/// The shortest time between two reports of a follower's lag, which changes all the time under load.
const LAGS_APART: Duration = Duration::from_secs(10);

/// Characters of malformed output that a report quotes.
const QUOTED_MAX: usize = 100;

/// Keeps one task for each duty, until the session ends. Cancelling kills their commands.
pub(super) async fn run<H: ServiceHosts>(services: &Arc<Services<H>>) {
    let mut status = services.status.clone();
    let (mut seen_revision, mut tasks) = (Revision(0), TaskSet::new());
    let mut duties: Vec<(ReplicaOrder, DropGuard)> = Vec::new();
    loop {
        let Ok(announced) = status.wait_for(|status| status.orders > seen_revision).await.map(|status| status.orders)
        else {
            return;
        };

        // Duties run inside servers, so a machine without any needs no poll.
        let has_servers = status.borrow().held.keys().any(|lease| lease.server().is_some());
        let poll = ReplicaPoll(services.machine.clone(), announced);
        let view = if has_servers { services.polls.replica_view(poll).await.map(Some) } else { Ok(None) };
        let orders;
        (seen_revision, orders) = match view {
            Ok(None) => (announced, Vec::new()),
            Ok(Some(view)) if view.revision >= announced => (view.revision, [view.orders, view.checks].concat()),
            // The poll failed or its voter lags. The current duties continue until newer orders are read.
            other => {
                debug!(error = ?other.err(), "cannot read the orders of replicas; retrying");
                sleep(REPORT_RESEND_AFTER).await;
                continue;
            }
        };

        // Dropping a guard cancels its duty, so a changed order replaces the old task.
        duties.retain(|(order, _)| orders.contains(order));
        for order in orders {
            if duties.iter().all(|(running, _)| *running != order) {
                let cancel = CancellationToken::new();
                tasks.spawn(execute_order(Arc::clone(services), order.clone(), cancel.clone()));
                duties.push((order, cancel.drop_guard()));
            }
        }
        while tasks.try_join_next().is_some() {}
    }
}

/// Runs and reports a duty until it is done. Returns `None` if it was cancelled.
async fn execute_order<H: ServiceHosts>(
    services: Arc<Services<H>>,
    order: ReplicaOrder,
    cancel: CancellationToken,
) -> Option<()> {
    let mut progress =
        Progress { pause: PAUSE_MIN, misses: 0, has_succeeded: false, reported: None, is_repeated: false };
    loop {
        let result = execute(&services, &order, &cancel).await.filter(|_| !cancel.is_cancelled())?;
        if progress.observe(&order, &result) {
            cancel.run_until_cancelled(report(&services, &order, result.clone())).await?;
            progress.is_repeated = progress.reported.as_ref().is_some_and(|(last, _)| *last == result);
            progress.reported = Some((result, Instant::now()));
        }
        cancel.run_until_cancelled(sleep(progress.next_pause(&order)?)).await?;
    }
}

/// What a duty's command has returned so far.
struct Progress {
    pause: Duration,
    /// The number of consecutive failures.
    misses: u32,
    has_succeeded: bool,
    reported: Option<(DutyResult, Instant)>,
    /// Whether that report was the same as the one before.
    is_repeated: bool,
}

impl Progress {
    /// Counts a result, and returns whether to report it.
    fn observe(&mut self, order: &ReplicaOrder, result: &DutyResult) -> bool {
        let has_failed = matches!(result, DutyResult::Failed(_));
        self.misses = if has_failed { self.misses.saturating_add(1) } else { 0 };
        self.has_succeeded |= !has_failed;

        match (&self.reported, result) {
            _ if has_failed && order.repeat.is_some_and(|repeat| self.misses < repeat.misses) => false,
            // A round holds the replicas to the report before the last, so a primary that falls idle reports once more.
            _ if !has_failed && matches!(order.duty, Duty::Record(_)) && !self.is_repeated => true,
            // The leader repairs a follower that was paused only when its check fails again.
            (Some((last, _)), _) if last == result && !(has_failed && matches!(order.duty, Duty::Check(_))) => false,
            (Some((DutyResult::Failed(_), at)), DutyResult::Failed(_)) => at.elapsed() >= FAILURES_APART,
            (Some((DutyResult::Healthy(_), at)), DutyResult::Healthy(_)) => at.elapsed() >= LAGS_APART,
            _ => true,
        }
    }

    /// Returns the time until the next run, or `None` if the duty is done.
    fn next_pause(&mut self, order: &ReplicaOrder) -> Option<Duration> {
        let longest = match (order.duty, order.repeat) {
            (Duty::Compete(_), _) => ROUND_PAUSE_MAX,
            // In a frozen primary, each run would keep the health check waiting for a whole timeout.
            (Duty::Record(_), _) if self.has_succeeded && self.misses > 0 => return Some(FAILURES_APART),
            (Duty::Follow(_) | Duty::Record(_), _) if self.misses > 0 => RETRY_PAUSE_MAX,
            (_, repeat) => return repeat.map(|repeat| Duration::from_millis(repeat.interval_ms)),
        };
        let pause = self.pause;
        self.pause = (pause * 3 / 2).min(longest);
        Some(pause)
    }
}

/// Repeats a report until it is accepted. After a refusal, new orders cancel the duty.
async fn report<H: ServiceHosts>(services: &Services<H>, order: &ReplicaOrder, result: DutyResult) {
    let (service, server) = (&order.service, &order.run.server);
    loop {
        let command = ReplicaAction::Report(order.run.clone(), order.duty, result.clone()).on(service);
        match services.client().write(command).await {
            Ok(_) => break,
            Err(error) => debug!(%service, %server, %error, "the replica's report was not accepted"),
        }
        sleep(REPORT_RESEND_AFTER).await;
    }
    if let DutyResult::Failed(error) = result {
        warn!(%service, %server, error = error.public(), "a command of the service failed; retrying");
    }
}

/// Runs a duty's command once. Returns `None` if the duty is outdated.
async fn execute<H: ServiceHosts>(
    services: &Services<H>,
    order: &ReplicaOrder,
    cancel: &CancellationToken,
) -> Option<DutyResult> {
    let ReplicaOrder { service, run, hook, primary, .. } = order;

    // Checked under the lock, because the server may be activated during the wait for it. It must then not follow an
    // older primary.
    let activated = services.lock(service, &run.server).lock_owned().await;
    if cancel.is_cancelled() || primary.as_ref().is_some_and(|(primary, _)| *activated > Some(primary.token)) {
        return None;
    }

    let host = ServiceHost { server: run.server.clone(), token: run.token };
    let mut env = variables(service, &host, &order.environment);
    if let Some((primary, address)) = primary {
        env.insert("LEASEWARD_TOKEN".to_owned(), primary.token.to_string());
        env.insert("LEASEWARD_PRIMARY".to_owned(), primary.run.server.to_string());
        env.insert("LEASEWARD_PRIMARY_ADDRESS".to_owned(), address.clone());
    }

    let (is_check, cancel) = (!matches!(order.duty, Duty::Follow(_)), cancel.clone());
    let command = HostCommand { is_check, env, cancel, ..command(&hook.command, hook.timeout_ms) };
    let result = services.hosts.run_command(&host, run.attempt, command).await;

    Some(match (order.duty, result) {
        (Duty::Follow(_), Ok(_)) => {
            let primary = primary.as_ref().map(|(primary, _)| primary.run.server.as_str());
            info!(%service, server = %run.server, primary, "the replica follows the primary");
            DutyResult::Followed
        }
        (Duty::Follow(_), Err(reason)) => DutyResult::Failed(format!("follow failed: {reason}").into()),
        // The exit code decides. Other output, such as that of a monitoring plugin, only leaves the lag unknown.
        (Duty::Check(_), Ok(output)) => DutyResult::Healthy(String::from_utf8_lossy(&output).trim().parse().ok()),
        (Duty::Check(_), Err(reason)) => DutyResult::Failed(format!("follow_check failed: {reason}").into()),
        (_, Ok(output)) => read_position(&String::from_utf8_lossy(&output)),
        (_, Err(reason)) => DutyResult::Failed(format!("position failed: {reason}").into()),
    })
}

fn read_position(output: &str) -> DutyResult {
    let result = match output.trim_end().strip_suffix(" diverged") {
        Some(fork) => Position::parse(fork).map(DutyResult::Diverged),
        None => Position::parse(output).map(DutyResult::At),
    };
    result.unwrap_or_else(|| {
        let quoted: String = output.trim().escape_debug().take(QUOTED_MAX).collect();
        DutyResult::Failed(Failure::from("position must print one or two non-negative integers").with_output(&quoted))
    })
}
