//! Runs the standby and preference checks of the servers for which this machine is a candidate.
//!
//! Invariants:
//! - A result is reported only while it differs from what the cluster has recorded.
//! - A restarted agent continues from the recorded result.
//! - The checks are read only after the machine's orders have changed, so an idle agent sends nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_machine::Supervisor;
use leaseward_os::TaskSet;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::standby::{CheckKind, PreferencePoll, ReportStandby, StandbyCheck, StandbyOrder, StandbyPoll};
use leaseward_state::{Failure, ServerName};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::order_polls::OrderPolls;
use crate::client::keepalive::SessionStatus;
use crate::machine::reporter::Reporter;

/// A report is repeated if the orders do not reflect it after this time.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The task of one check, which ends when this is dropped.
struct Worker {
    order: watch::Sender<StandbyOrder>,
    _task: TaskSet<()>,
}

/// Keeps one worker for each of the machine's checks of one kind, until cancelled.
pub(super) async fn follow(
    kind: CheckKind,
    reporter: Reporter,
    supervisor: Supervisor,
    views: watch::Receiver<MachineView>,
    status: watch::Receiver<SessionStatus>,
) {
    let mut polls = OrderPolls::new(&reporter.client, views, status);
    let mut workers = BTreeMap::<ServerName, Worker>::new();
    while let Some(orders) = match kind {
        CheckKind::Standby => polls.next(StandbyPoll(reporter.machine.clone())).await,
        CheckKind::Preference => polls.next(PreferencePoll(reporter.machine.clone())).await,
    } {
        let mut old = std::mem::take(&mut workers);
        for order in orders {
            let worker = old.remove(&order.server);
            workers.insert(order.server.clone(), Worker::update(worker, kind, order, &reporter, &supervisor));
        }
    }
}

impl Worker {
    /// Passes an order to the old worker, or starts a new one if the check has changed.
    fn update(
        old: Option<Self>,
        kind: CheckKind,
        order: StandbyOrder,
        reporter: &Reporter,
        supervisor: &Supervisor,
    ) -> Self {
        let is_same = |old: &StandbyOrder| old.epoch == order.epoch && old.check == order.check;
        if let Some(old) = old.filter(|old| is_same(&old.order.borrow())) {
            old.order.send_replace(order);
            return old;
        }

        let (reporter, supervisor, mut task) = (reporter.clone(), supervisor.clone(), TaskSet::new());
        let (sender, orders) = watch::channel(order.clone());
        let (publish, results) = watch::channel(None);
        task.spawn(async move {
            tokio::join!(check(&supervisor, kind, &order, publish), report(&reporter, kind, orders, results));
        });
        Self { order: sender, _task: task }
    }
}

/// The result that counts, once a run has confirmed it.
type ConfirmedResult = Option<Result<(), Failure>>;

async fn check(
    supervisor: &Supervisor,
    kind: CheckKind,
    order: &StandbyOrder,
    publish: watch::Sender<ConfirmedResult>,
) {
    let mut verdict = Verdict { passed: order.passed, contradictions: 0 };
    loop {
        let before = verdict.passed;
        let result = supervisor.run_check(kind, order).await;
        // The first confirmed result is published, and after that only a change of the verdict.
        if verdict.count(result.is_ok(), &order.check) && (before != verdict.passed || publish.borrow().is_none()) {
            match &result {
                Ok(()) => info!(server = %order.server, "{} check passed", kind.name()),
                Err(why) => warn!(server = %order.server, why = why.public(), "{} check failed", kind.name()),
            }
            publish.send_replace(Some(result));
        }
        sleep(Duration::from_millis(order.check.interval_ms)).await;
    }
}

async fn report(
    reporter: &Reporter,
    kind: CheckKind,
    mut orders: watch::Receiver<StandbyOrder>,
    mut results: watch::Receiver<ConfirmedResult>,
) {
    loop {
        let StandbyOrder { server, epoch, passed, .. } = orders.borrow_and_update().clone();
        let result = results.borrow_and_update().clone();
        if let Some(result) = result.filter(|result| Some(result.is_ok()) != passed) {
            let (machine, session) = (reporter.machine.clone(), reporter.session);
            let command = ReportStandby { machine, session, server, epoch, failure: result.err(), kind };
            // Reports are rare, so the connection is not kept.
            if let Err(error) = reporter.client.another_at_same_node().write_negotiated(command.into()).await {
                debug!(%error, "failed to report a check; retrying");
            }

            // Only the orders confirm a report, so one rule repeats both a failed and a lost one.
            if let Ok(Err(_)) = timeout(CONFIRM_TIMEOUT, orders.changed()).await {
                return;
            }
        } else {
            tokio::select! {
                Ok(()) = orders.changed() => {}
                Ok(()) = results.changed() => {}
                else => return,
            }
        }
    }
}

/// Applies `rise` and `fall`. Without an earlier result, the first run decides.
struct Verdict {
    passed: Option<bool>,
    /// The consecutive runs that contradict `passed`.
    contradictions: u32,
}

impl Verdict {
    /// Counts a run, and returns whether the verdict now agrees with it.
    fn count(&mut self, passed: bool, check: &StandbyCheck) -> bool {
        self.contradictions += 1;
        let needed = if passed { check.rise } else { check.fall };
        let agrees = self.passed != Some(!passed) || self.contradictions >= needed;
        if agrees {
            *self = Self { passed: Some(passed), contradictions: 0 };
        }
        agrees
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_run_decides_and_only_consecutive_runs_change_the_verdict() {
        let check = StandbyCheck { command: Vec::new(), user: None, interval_ms: 1, timeout_ms: 1, rise: 2, fall: 3 };
        for (passed, runs, expected) in
            [(None, "+--+---+-++", "++++++----+"), (None, "-++", "--+"), (Some(true), "---", "++-")]
        {
            let mut verdict = Verdict { passed, contradictions: 0 };
            let verdicts = runs.chars().map(|run| {
                verdict.count(run == '+', &check);
                if verdict.passed == Some(true) { '+' } else { '-' }
            });
            assert_eq!(verdicts.collect::<String>(), expected);
        }
    }
}
