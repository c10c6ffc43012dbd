//! Periodic health checks of one server.
//!
//! A server is ready after its first successful check. It is hung after `misses` consecutive failures, or if no check
//! succeeds within `start_timeout_ms`. The verdict is pure; the loop around it only sleeps and probes.

pub(crate) mod unit;

use std::sync::Arc;
use std::time::Duration;

use leaseward_os::{Backoff, spawn_blocking};
use leaseward_state::Failure;
use leaseward_state::server::{HealthCheck, Probe, ServerKind, ServerSpec};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use self::unit::{Condition, TimedUnit};
use crate::limits::{MOUNT_CHECK_INTERVAL, STARTING_PAUSE};
use crate::resources::ServerResources;
use crate::supervisor::entry::{Notice, Verdict};
use crate::supervisor::probe::Prober;

/// Turns a sequence of check results into verdicts.
#[derive(Debug)]
pub(crate) struct HealthTracker {
    misses_max: u32,
    /// How long failures do not count before the first success; `None` if they always count.
    start_timeout: Option<Duration>,
    ready: bool,
    misses: u32,
}

impl HealthTracker {
    pub(crate) fn new(check: &HealthCheck, start_timeout: Option<Duration>) -> Self {
        Self { misses_max: check.misses.max(1), start_timeout, ready: false, misses: 0 }
    }

    /// Records the result of one check, made at `age` after the server's start.
    pub(crate) fn record(&mut self, check_result: Result<(), Failure>, age: Duration) -> Verdict {
        match check_result {
            Ok(()) => {
                let has_changed = !self.ready || self.misses > 0;
                (self.ready, self.misses) = (true, 0);
                if has_changed { Verdict::Healthy } else { Verdict::Unchanged }
            }
            Err(reason) if !self.ready && self.start_timeout.is_some() => {
                let limit = self.start_timeout.unwrap_or_default();
                if age < limit {
                    return Verdict::Unchanged;
                }
                Verdict::Hung(reason.context(format_args!(
                    "timed out after {} ms waiting for the server to become ready",
                    limit.as_millis()
                )))
            }
            Err(reason) => {
                self.misses += 1;
                match self.misses {
                    1 if self.misses_max == 1 => Verdict::Hung(reason.context("health check failed")),
                    n if n >= self.misses_max => {
                        Verdict::Hung(reason.context(format_args!("{n} consecutive health checks failed")))
                    }
                    1 => Verdict::FirstFailure(reason),
                    _ => Verdict::Unchanged,
                }
            }
        }
    }
}

/// What to check of one run.
pub(super) struct Plan {
    check: Option<HealthCheck>,
    start_timeout: Duration,
    /// What init waits for before the server counts as started, if anything.
    awaited: Option<String>,
    /// Whether the check may fail until `start_timeout`.
    is_warming_up: bool,
    unit: Option<TimedUnit>,
}

impl Plan {
    /// Returns `None` if a live process is a healthy one.
    pub(super) fn from_spec(spec: &ServerSpec, unit: Option<TimedUnit>, is_ready: bool) -> Option<Self> {
        let (kind, mut check) = (spec.kind.clone(), spec.check.clone());
        let awaited = match &kind {
            ServerKind::Simple | ServerKind::ResourcesOnly => {
                unit.as_ref().map(|unit| format!("{} to start", unit.name))
            }
            ServerKind::Forking { pid_file: None } => {
                Some("the command to exit, as `type = \"forking\"` expects".to_owned())
            }
            ServerKind::Forking { pid_file: Some(path) } => {
                Some(format!("the command to exit, and for {path} to name the daemon's top process"))
            }
            ServerKind::Ocf(resource) => {
                let (interval_ms, timeout_ms) = (resource.monitor_interval_ms, resource.monitor_timeout_ms);
                check = Some(HealthCheck { probe: Probe::Process, interval_ms, timeout_ms, misses: 1 });
                Some("the OCF start action".to_owned())
            }
        };
        let (start_timeout, is_warming_up) =
            (Duration::from_millis(spec.start_timeout_ms), !is_ready && (kind.has_command() || unit.is_some()));
        (check.is_some() || awaited.is_some()).then_some(Self { check, start_timeout, awaited, is_warming_up, unit })
    }
}

/// Checks a server until it is cancelled. A paused server that has failed is still checked, because it may recover.
pub(super) async fn watch(plan: Plan, mut prober: Prober, check_now: Arc<Notify>, mut notify: impl AsyncFnMut(Notice)) {
    let mut started_at = Instant::now();
    while let Some(awaited) = &plan.awaited {
        if let Ok(pid) = timeout(plan.start_timeout.max(STARTING_PAUSE), prober.started()).await {
            notify(Notice::MainProcess(pid)).await;
            break;
        }
        if plan.unit.as_ref().is_some_and(|unit| unit.inherited().start) {
            continue;
        }
        let reason =
            Failure::from(format!("timed out after {} ms waiting for {awaited}", plan.start_timeout.as_millis()));
        notify(Notice::Checked(Err(reason.clone()), Verdict::Hung(reason))).await;
    }
    let Some(check) = plan.check else {
        notify(Notice::Checked(Ok(()), Verdict::Healthy)).await;
        loop {
            notify(Notice::MainProcess(prober.main_replaced().await)).await;
        }
    };

    let mut warm_up = plan.start_timeout;
    if let Some(unit) = &plan.unit
        && let Some(unit_warm_up) = unit.warm_up().await
    {
        (started_at, warm_up) = (Instant::now(), warm_up.max(unit_warm_up));
    }
    let mut tracker = HealthTracker::new(&check, plan.is_warming_up.then_some(warm_up));
    let interval = Duration::from_millis(check.interval_ms.max(1));
    // A starting server is checked more often, so that it does not wait an interval to become ready.
    let mut backoff = Backoff::new((STARTING_PAUSE * 2).min(interval), interval);
    loop {
        let result = prober.probe(&check).await;
        let verdict = match (tracker.record(result.clone(), started_at.elapsed()), &plan.unit) {
            (Verdict::Hung(reason), _) if prober.failed_permanently => Verdict::Unfit(reason),
            (Verdict::Hung(reason), Some(unit)) => match unit.condition().await {
                // The daemon that systemd starts next needs its time too.
                Condition::InTransition => {
                    (started_at, tracker) = (Instant::now(), HealthTracker::new(&check, Some(warm_up)));
                    Verdict::Unavailable(reason)
                }
                Condition::HungWithEndlessStop => Verdict::HungUnit(reason),
                Condition::Hung => Verdict::Hung(reason),
            },
            (verdict, _) => verdict,
        };
        notify(Notice::Checked(result, verdict)).await;
        let pause = if tracker.ready || !plan.is_warming_up { interval } else { backoff.fail() };
        let replaced = tokio::select! {
            replaced = timeout(pause, prober.main_replaced()) => replaced.ok(),
            () = check_now.notified() => None,
        };
        if let Some(pid) = replaced {
            notify(Notice::MainProcess(pid)).await;
        }
    }
}

/// Checks a server's mounts until it is cancelled. A restart in place would keep a faulty mount, so none follows.
pub(super) async fn watch_mounts(resources: ServerResources, mut notify: impl AsyncFnMut(Notice)) {
    let (resources, mut had_fault) = (Arc::new(resources), false);
    loop {
        sleep(MOUNT_CHECK_INTERVAL).await;
        let resources = Arc::clone(&resources);
        let fault = spawn_blocking(move || resources.mount_fault()).await.unwrap_or_default().map(Failure::from);
        match (std::mem::replace(&mut had_fault, fault.is_some()), fault) {
            (_, Some(reason)) => notify(Notice::Checked(Err(reason.clone()), Verdict::Unfit(reason))).await,
            (true, None) => notify(Notice::MountsRestored).await,
            (false, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {

    use std::assert_matches;

    use super::*;

    #[test]
    fn server_is_ready_once_unhealthy_at_the_first_miss_and_hung_at_the_last() {
        let check = HealthCheck { probe: Probe::Process, interval_ms: 1, timeout_ms: 1, misses: 3 };
        let mut starting = HealthTracker::new(&check, Some(Duration::from_secs(1)));
        let bad = || Err("no".into());
        let early = Duration::ZERO;
        assert_eq!(starting.record(bad(), early), Verdict::Unchanged);
        assert_eq!(starting.record(Ok(()), early), Verdict::Healthy);
        assert_eq!(starting.record(Ok(()), early), Verdict::Unchanged);
        assert_eq!(starting.record(bad(), early), Verdict::FirstFailure("no".into()));
        assert_eq!(starting.record(bad(), early), Verdict::Unchanged);
        assert_eq!(starting.record(Ok(()), early), Verdict::Healthy);
        assert_eq!(starting.record(bad(), early), Verdict::FirstFailure("no".into()));
        assert_eq!(starting.record(bad(), early), Verdict::Unchanged);
        assert_matches!(starting.record(bad(), early), Verdict::Hung(_));
        let mut timed_out = HealthTracker::new(&check, Some(Duration::from_secs(1)));
        assert_matches!(timed_out.record(bad(), Duration::from_secs(1)), Verdict::Hung(_));
    }
}
