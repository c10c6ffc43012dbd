//! Runs `follow` and `position` in the candidates on this machine.
//!
//! Invariants:
//! - A command starts only after its order was read, and after the service's previous command there has exited.
//! - `follow` never runs in a server that was activated after the primary that it names.
//! - An unchanged result is not reported again.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::Revision;
use leaseward_state::feature::REPLICAS;
use leaseward_state::internal::{
    Duty, DutyResult, Position, ReplicaAction, ReplicaOrder, ReplicaPoll, join_hook_output,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, info, warn};

use super::{Services, command, variables};
use crate::client::negotiate::Negotiator;
use crate::limits::REPORTED_AGAIN_AFTER;
use crate::service::hosts::{HostCommand, ServiceHost, ServiceHosts};

/// The first pause between two runs. A target usually catches up within milliseconds. Each pause is half as long again.
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// The longest pause in a round, during which the service is down.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The longest pause before another command is retried.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The shortest time between two reports of failures, whose output may differ each time.
const FAILURES_APART: Duration = Duration::from_secs(30);

/// Characters of malformed output that a report quotes.
const QUOTED_MAX: usize = 100;

/// Keeps one task for each duty, until the session ends. Cancelling kills their commands.
pub(super) async fn run<H: ServiceHosts>(services: &Arc<Services<H>>) {
    let (mut status, mut negotiator) = (services.status.clone(), Negotiator::of_level(REPLICAS));
    let (mut known, mut tasks) = (Revision(0), JoinSet::new());
    let mut duties: Vec<(ReplicaOrder, DropGuard)> = Vec::new();
    loop {
        let Ok(wanted) = status.wait_for(|it| it.orders > known).await.map(|it| it.orders) else { return };
        let has_servers = status.borrow().held.keys().any(|lease| lease.server().is_some());
        let poll = ReplicaPoll(services.machine.clone(), wanted);
        let view = if has_servers { services.polls.replica_view(&mut negotiator, poll).await } else { Ok(None) };
        let orders;
        (known, orders) = match view {
            Ok(None) => (wanted, Vec::new()),
            Ok(Some(view)) if view.revision >= wanted => (view.revision, view.orders),
            other => {
                debug!(error = ?other.err(), "cannot read the orders of replicas; retrying");
                sleep(REPORTED_AGAIN_AFTER).await;
                continue;
            }
        };
        duties.retain(|(order, _)| orders.contains(order));
        for order in orders {
            if duties.iter().all(|(running, _)| *running != order) {
                let cancel = CancellationToken::new();
                tasks.spawn(carry_out(Arc::clone(services), order.clone(), cancel.clone()));
                duties.push((order, cancel.drop_guard()));
            }
        }
        while tasks.try_join_next().is_some() {}
    }
}

/// Runs and reports a duty until it is done. Returns `None` if it was cancelled.
async fn carry_out<H: ServiceHosts>(
    services: Arc<Services<H>>,
    order: ReplicaOrder,
    cancel: CancellationToken,
) -> Option<()> {
    let (service, server) = (&order.service, &order.run.server);
    let is_round = matches!(order.duty, Duty::Compete(_));
    let (mut pause, mut reported) = (PAUSE_MIN, None::<(DutyResult, Instant)>);
    loop {
        let result = execute(&services, &order, &cancel).await.filter(|_| !cancel.is_cancelled())?;
        let is_news = match (&reported, &result) {
            (Some((last, _)), _) if *last == result => false,
            (Some((DutyResult::Failed(_), at)), DutyResult::Failed(_)) => at.elapsed() >= FAILURES_APART,
            _ => true,
        };
        if is_news {
            let report = ReplicaAction::Report(order.run.clone(), order.duty, result.clone()).on(service);
            // After a refusal, new orders cancel this duty.
            while let Err(error) = cancel.run_until_cancelled(services.client().write(report.clone())).await? {
                debug!(%service, %server, %error, "the replica's report was not accepted");
                cancel.run_until_cancelled(sleep(REPORTED_AGAIN_AFTER)).await?;
            }
            match &result {
                DutyResult::Failed(error) => {
                    warn!(%service, %server, error, "a command of the service failed; retrying");
                }
                _ if !is_round => return Some(()),
                _ => {}
            }
            reported = Some((result, Instant::now()));
        }
        cancel.run_until_cancelled(sleep(pause)).await?;
        pause = (pause * 3 / 2).min(if is_round { ROUND_PAUSE_MAX } else { RETRY_PAUSE_MAX });
    }
}

/// Runs a duty's command once. Returns `None` if the duty is outdated.
async fn execute<H: ServiceHosts>(
    services: &Services<H>,
    order: &ReplicaOrder,
    cancel: &CancellationToken,
) -> Option<DutyResult> {
    let ReplicaOrder { service, run, hook, primary, .. } = order;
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
    let (is_check, cancel) = (primary.is_none(), cancel.clone());
    let command = HostCommand { is_check, env, cancel, ..command(&hook.command, hook.timeout_ms) };
    Some(match (services.hosts.run_command(&host, run.attempt, command).await, primary) {
        (Ok(_), Some((primary, _))) => {
            info!(%service, server = %run.server, primary = %primary.run.server, "the replica follows the primary");
            DutyResult::Followed
        }
        (Ok(output), None) => read_position(&String::from_utf8_lossy(&output)),
        (Err(why), Some(_)) => DutyResult::Failed(format!("follow failed: {why}")),
        (Err(why), None) => DutyResult::Failed(format!("position failed: {why}")),
    })
}

fn read_position(output: &str) -> DutyResult {
    let malformed = || {
        let quoted: String = output.trim().escape_debug().take(QUOTED_MAX).collect();
        DutyResult::Failed(join_hook_output("position must print one or two non-negative integers".into(), &quoted))
    };
    Position::parse(output).map_or_else(malformed, DutyResult::At)
}
