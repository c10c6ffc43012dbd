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

/// The length of a run. The warm-up, in which queues fill, is not measured.
const SPAN: Duration = Duration::from_secs(20);
const WARM_UP: Duration = Duration::from_secs(8);

/// The result of one run.
pub(super) struct Goodput {
    concurrency: usize,
    /// Writes that completed in time.
    pub(super) per_second: f64,
    failed_per_second: f64,
    /// The errors of the other writes, with their counts.
    errors: BTreeMap<String, u64>,
}

impl Goodput {
    pub(super) fn line(&self) -> Value {
        json!({
            "writes_at_a_time": self.concurrency, "done_per_second": self.per_second.round(),
            "refused_or_given_up_per_second": self.failed_per_second.round(), "told": self.errors,
        })
    }
}

#[derive(Default)]
struct WriteCounters {
    done: AtomicU64,
    failed: AtomicU64,
    errors: Mutex<BTreeMap<String, u64>>,
}

/// Runs `concurrency` writers. Each sends its next write as soon as the last one completes.
pub(super) async fn measure_goodput(lab: &Lab, concurrency: usize) -> Goodput {
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let client = Arc::new(lab.client());
        let ttl_ms = 3_600_000;
        match client.write(Command::OpenSession { name: "overload".into(), ttl_ms }).await {
            Ok(Reply::Session(session)) => connections.push((client, session)),
            other => panic!("{other:?}"),
        }
    }
    let counters = Arc::<WriteCounters>::default();
    let began = Instant::now();
    let mut writers = JoinSet::new();
    for (connection, (client, session)) in connections.iter().enumerate() {
        for writer in 0..concurrency / CONNECTIONS {
            let lease = LeaseName::new(format!("overload/{connection}/{writer}")).expect("a name");
            let work = Writer { client: Arc::clone(client), session: *session, lease };
            writers.spawn(work.until(began + SPAN, Arc::clone(&counters)));
        }
    }
    sleep(WARM_UP).await;
    let (from, since) = (counters.now(), Instant::now());
    sleep((began + SPAN).saturating_duration_since(since)).await;
    let (to, seconds) = (counters.now(), since.elapsed().as_secs_f64());
    while let Some(writer) = writers.join_next().await {
        writer.expect("no panic");
    }
    // Ending a session releases its leases.
    for (client, session) in connections {
        client.write(Command::EndSession { session }).await.expect("it can be ended");
    }
    let errors = std::mem::take(&mut *counters.errors.lock().expect("no holder of this lock panics"));
    let rate = |from: u64, to: u64| (to - from) as f64 / seconds;
    Goodput { concurrency, per_second: rate(from.0, to.0), failed_per_second: rate(from.1, to.1), errors }
}

impl WriteCounters {
    fn now(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.failed.load(Ordering::Relaxed))
    }

    fn record_failure(&self, reason: &str) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        let reason = reason.chars().take(80).collect();
        *self.errors.lock().expect("no holder of this lock panics").entry(reason).or_default() += 1;
    }
}

/// One writer.
struct Writer {
    client: Arc<Client>,
    session: SessionId,
    lease: LeaseName,
}

impl Writer {
    /// Acquires and releases a lease in a loop.
    async fn until(self, until: Instant, counters: Arc<WriteCounters>) {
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
                    counters.done.fetch_add(1, Ordering::Relaxed);
                }
                Ok(_) => {
                    next = acquire.clone();
                    counters.done.fetch_add(1, Ordering::Relaxed);
                }
                // A retried acquire is granted again, and a retried release is refused.
                Err(error) => {
                    next = acquire.clone();
                    counters.record_failure(&error.to_string());
                    sleep(PAUSE).await;
                }
            }
        }
    }
}
