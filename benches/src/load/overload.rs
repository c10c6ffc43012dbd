//! Measures useful throughput under thousands of concurrent writes.
//!
//! A response counts only if its client is still waiting. Without backpressure, a cluster works on abandoned requests
//! and its throughput falls as load rises.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward::client::Client;
use leaseward_state::command::Acquire;
use leaseward_state::{Command, LeaseName, Reply, SessionId};
use leaseward_tests::Lab;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Connections that the writes share.
const CONNECTIONS: usize = 64;

/// How long a client waits after a refusal.
const PAUSE: Duration = Duration::from_millis(50);

/// How long it goes on; the first part does not count, in which queues fill up.
const SPAN: Duration = Duration::from_secs(20);
const WARM: Duration = Duration::from_secs(8);

/// What was done.
pub(super) struct Goodput {
    at_a_time: usize,
    /// Writes that were answered in time.
    pub(super) per_second: f64,
    given_up_per_second: f64,
    /// The errors of the other writes, with their counts.
    told: BTreeMap<String, u64>,
}

impl Goodput {
    pub(super) fn line(&self) -> Value {
        json!({
            "writes_at_a_time": self.at_a_time, "done_per_second": self.per_second.round(),
            "refused_or_given_up_per_second": self.given_up_per_second.round(), "told": self.told,
        })
    }
}

#[derive(Default)]
struct Counted {
    done: AtomicU64,
    given_up: AtomicU64,
    told: Mutex<BTreeMap<String, u64>>,
}

/// Writes with so many clients at a time, each as soon as its last one was answered.
pub(super) async fn press(lab: &Lab, at_a_time: usize) -> Goodput {
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let client = Arc::new(lab.client());
        let ttl_ms = 3_600_000;
        match client.write(Command::OpenSession { name: "overload".into(), ttl_ms }).await {
            Ok(Reply::Session(session)) => connections.push((client, session)),
            other => panic!("{other:?}"),
        }
    }
    let counted = Arc::<Counted>::default();
    let began = Instant::now();
    let mut writers = JoinSet::new();
    for (connection, (client, session)) in connections.iter().enumerate() {
        for writer in 0..at_a_time / CONNECTIONS {
            let lease = LeaseName::new(format!("overload/{connection}/{writer}")).expect("a name");
            let work = Work { client: Arc::clone(client), session: *session, lease };
            writers.spawn(work.until(began + SPAN, Arc::clone(&counted)));
        }
    }
    sleep(WARM).await;
    let (from, since) = (counted.now(), Instant::now());
    sleep((began + SPAN).saturating_duration_since(since)).await;
    let (to, counted_for) = (counted.now(), since.elapsed().as_secs_f64());
    while let Some(writer) = writers.join_next().await {
        writer.expect("no panic");
    }
    // Its leases go with it.
    for (client, session) in connections {
        client.write(Command::EndSession { session }).await.expect("it can be ended");
    }
    let told = std::mem::take(&mut *counted.told.lock().expect("no holder of this lock panics"));
    let rate = |from: u64, to: u64| (to - from) as f64 / counted_for;
    Goodput { at_a_time, per_second: rate(from.0, to.0), given_up_per_second: rate(from.1, to.1), told }
}

impl Counted {
    fn now(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.given_up.load(Ordering::Relaxed))
    }

    fn gave_up(&self, why: &str) {
        self.given_up.fetch_add(1, Ordering::Relaxed);
        let why = why.chars().take(80).collect();
        *self.told.lock().expect("no holder of this lock panics").entry(why).or_default() += 1;
    }
}

/// One writer.
struct Work {
    client: Arc<Client>,
    session: SessionId,
    lease: LeaseName,
}

impl Work {
    /// Takes a lease and gives it back, again and again.
    async fn until(self, until: Instant, counted: Arc<Counted>) {
        let acquire = Command::Acquire(Acquire {
            lease: self.lease.clone(),
            session: self.session,
            holder: "overload".to_owned(),
            wait: false,
            priority: 0,
            lock_delay_ms: 0,
            meta: BTreeMap::new(),
        });
        let mut next = acquire.clone();
        while Instant::now() < until {
            match self.client.write(next.clone()).await {
                Ok(Reply::Granted { grant, .. }) => {
                    next = Command::Release { lease: self.lease.clone(), token: grant.token };
                    counted.done.fetch_add(1, Ordering::Relaxed);
                }
                Ok(_) => {
                    next = acquire.clone();
                    counted.done.fetch_add(1, Ordering::Relaxed);
                }
                // A retried acquire is granted again, and a retried release is refused.
                Err(error) => {
                    next = acquire.clone();
                    counted.gave_up(&error.to_string());
                    sleep(PAUSE).await;
                }
            }
        }
    }
}
