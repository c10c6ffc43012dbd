//! Measures how long after their due times the handlers of 1,000 timers start, on three library workers.

use std::time::{Duration, SystemTime};

use leaseward::Cluster;
use leaseward_raft::runtime::clock::{ClockKind, read};
use leaseward_state::Command;
use leaseward_tests::{Lab, Plan};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::figures::micros;

const TIMERS: usize = 1_000;
const ROUNDS: usize = 6;

/// Each timer is due every five seconds: all at the same instant, or a fifth of them each second.
pub(crate) async fn start_delay() -> Value {
    json!({ "all_at_once": measure(1).await, "staggered": measure(5).await })
}

async fn measure(groups: usize) -> Value {
    let lab = Lab::start(Plan { log: "warn", ..Plan::default() }).await;
    let (leader, mut commits) = (lab.client_of(lab.leader().await), Vec::new());
    for _ in 0..100 {
        let start = Instant::now();
        leader.write(Command::OpenSession { name: "bench".into(), ttl_ms: 3_600_000 }).await.expect("committed");
        commits.push(start.elapsed());
    }
    let ((sender, mut starts), mut handles) = (mpsc::unbounded_channel(), Vec::new());
    for program in [0, 1, 2].map(|voter| Cluster::with_client(lab.client_of(voter))) {
        let register = |timer: usize| {
            let (sender, cron) = (sender.clone(), format!("{}-59/5 * * * * *", timer % groups));
            program
                .timer(format!("t{timer}"))
                .cron(cron)
                .spawn(move |run| std::future::ready(sender.send((run.due, now())).map_err(Into::into)))
        };
        let registered = (0..TIMERS).map(register).collect::<JoinSet<_>>().join_all().await;
        handles.extend(registered.into_iter().map(|handle| handle.expect("registered")));
    }
    let (settled, mut delays) = (now() + Duration::from_secs(2), Vec::new());
    while delays.len() < TIMERS * ROUNDS {
        let (due, started) = starts.recv().await.expect("the workers run");
        delays.extend(due.filter(|due| *due > settled).map(|due| started.duration_since(due).expect("not early")));
    }
    drop(handles);
    let (commit, delay) = (micros(commits), micros(delays));
    let ratio = delay["p99_us"].as_f64().unwrap_or(0.0) / commit["p50_us"].as_f64().unwrap_or(1.0);
    json!({ "commit": commit, "start_delay": delay, "start_delay_p99_to_commit_p50": ratio })
}

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + read(ClockKind::Wall)
}
