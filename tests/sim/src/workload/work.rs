//! Work that never checks its lease, so the library alone must stop it: a timer handler, and a future in `hold`.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use leaseward::{Cluster, FencingToken, Misfire, TimerRun};
use leaseward_raft::runtime::random::between;
use tokio::time::Instant;

use super::pause;
use crate::host::Host;
use crate::judge::Judge;

/// The timer, and its interval.
pub(crate) const TIMER: &str = "tick";
pub(crate) const EVERY_MS: u64 = 500;

/// The lease for `hold`.
pub(crate) const HELD: &str = "held";

pub(crate) async fn handle_timer(host: Arc<Host>, judge: Judge, cluster: Cluster, ttl: Duration) {
    let handler = move |run: TimerRun| {
        let (host, judge) = (Arc::clone(&host), judge.clone());
        async move {
            let due = run.due.and_then(|due| due.duration_since(SystemTime::UNIX_EPOCH).ok());
            let due = due.map(|due| due.as_millis() as u64);
            judge.attempt_began(host.now(), &run, due);
            work(&host, &judge, TIMER, run.token).await;
            judge.run_completed(due);
            Ok(())
        }
    };
    let timer = cluster.timer(TIMER).every(Duration::from_millis(EVERY_MS)).misfire(Misfire::RunAll).ttl(ttl);
    loop {
        if let Ok(_registered) = timer.clone().spawn(handler.clone()).await {
            pending::<()>().await;
        }
        pause(100, 200).await;
    }
}

pub(crate) async fn hold_lease(host: Arc<Host>, judge: Judge, cluster: Cluster, ttl: Duration) {
    while let Ok(request) = cluster.lease(HELD) {
        if let Ok(lease) = request.ttl(ttl).acquire_timeout(ttl * 4).await
            && lease.hold(work(&host, &judge, HELD, lease.token())).await.is_ok()
        {
            judge.count("holds completed");
        }
        pause(200, 1_000).await;
    }
}

async fn work(host: &Host, judge: &Judge, what: &'static str, token: FencingToken) {
    host.say(&format!("works on {what} under {token}"));
    let until = Instant::now() + between(Duration::from_millis(10), Duration::from_millis(250));
    while Instant::now() < until || judge.is_work_endless() {
        judge.worked(host, what, token);
        pause(2, 2).await;
    }
}
