//! Work that never checks its lease, so the library alone must stop it: a timer handler, and a future in `hold`.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use leaseward::{Cluster, FencingToken, Misfire, TimerRun};
use leaseward_raft::runtime::random::between;
use tokio::time::Instant;

use super::pause;
use crate::checker::Checker;
use crate::host::Host;

/// The timer, and its interval.
pub(crate) const TIMER: &str = "tick";
pub(crate) const EVERY_MS: u64 = 500;

/// The timer's `retries`.
pub(crate) const RETRIES: u32 = 2;

/// The lease for `hold`.
pub(crate) const HELD: &str = "held";

pub(crate) async fn handle_timer(host: Arc<Host>, checker: Checker, cluster: Cluster, ttl: Duration) {
    let handler = move |run: TimerRun| {
        let (host, checker) = (Arc::clone(&host), checker.clone());
        async move {
            let due = run.due.and_then(|due| due.duration_since(SystemTime::UNIX_EPOCH).ok());
            let due = due.map(|due| due.as_millis() as u64);
            checker.attempt_began(host.now(), &run, due);
            work(&host, &checker, TIMER, run.token).await;
            checker.run_completed(due);
            Ok(())
        }
    };
    let timer = cluster.timer(TIMER).every(Duration::from_millis(EVERY_MS)).misfire(Misfire::RunAll);
    let timer = timer.retries(RETRIES).ttl(ttl);
    loop {
        if let Ok(_registered) = timer.clone().spawn(handler.clone()).await {
            pending::<()>().await;
        }
        pause(100, 200).await;
    }
}

pub(crate) async fn hold_lease(host: Arc<Host>, checker: Checker, cluster: Cluster, ttl: Duration) {
    while let Ok(request) = cluster.lease(HELD) {
        if let Ok(lease) = request.ttl(ttl).acquire_timeout(ttl * 4).await
            && lease.hold(work(&host, &checker, HELD, lease.token())).await.is_ok()
        {
            checker.count("holds completed");
        }
        pause(200, 1_000).await;
    }
}

async fn work(host: &Host, checker: &Checker, kind: &'static str, token: FencingToken) {
    host.log(&format!("works on {kind} under {token}"));
    let until = Instant::now() + between(Duration::from_millis(10), Duration::from_millis(250));
    while Instant::now() < until || checker.is_work_endless() {
        checker.worked(host, kind, token);
        pause(2, 2).await;
    }
}
