//! Measures a planned hand-over: from `stop` in one program until `run` begins in another, on different voters.

use std::time::Duration;

use leaseward::{BoxError, Cluster, Lease, Singleton};
use leaseward_state::Command;
use leaseward_tests::{Lab, Plan};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::figures::micros;

/// Lets the standby queue, and precedes each measurement, so that commits and hand-overs find equally idle voters.
const SETTLE: Duration = Duration::from_millis(30);

struct Stopwatch(mpsc::Sender<Instant>);

impl Singleton for Stopwatch {
    async fn run(&self, term: Lease) -> Result<(), BoxError> {
        self.0.send(Instant::now()).await?;
        term.lost().await;
        Ok(())
    }
}

/// Alternates hand-overs with single commits that are sent directly to the leader.
pub(crate) async fn hand_over() -> Value {
    let lab = Lab::start(Plan { log: "warn", ..Plan::default() }).await;
    let leader = lab.client_of(lab.leader().await);
    let programs = [0, 1, 2].map(|voter| Cluster::with_client(lab.client_of(voter)));
    let (began, mut terms) = mpsc::channel(1);
    let mut active = programs[2].singleton("bench", Stopwatch(began.clone()));
    terms.recv().await;
    let (mut commits, mut hand_overs) = (Vec::new(), Vec::new());
    for program in programs.iter().cycle().take(150) {
        let standby = program.singleton("bench", Stopwatch(began.clone()));
        sleep(SETTLE).await;
        let start = Instant::now();
        leader.write(Command::OpenSession { name: "bench".into(), ttl_ms: 3_600_000 }).await.expect("committed");
        commits.push(start.elapsed());
        sleep(SETTLE).await;
        let start = Instant::now();
        std::mem::replace(&mut active, standby).stop().await.expect("released");
        hand_overs.push(terms.recv().await.expect("the next term") - start);
    }
    active.stop().await.expect("released");
    let (commit, hand_over) = (micros(commits), micros(hand_overs));
    let ratio = hand_over["p50_us"].as_f64().unwrap_or(0.0) / commit["p50_us"].as_f64().unwrap_or(1.0);
    json!({ "commit": commit, "hand_over": hand_over, "hand_over_p50_to_commit_p50": ratio })
}
