//! Measures costs that could grow with the state: an acquire among many held leases, and a mass expiry.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use leaseward::client::Client;
use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_state::command::Acquire;
use leaseward_state::shares::Pool;
use leaseward_state::{Command, LeaseName, Reply, Revision, SessionId};
use leaseward_tests::{Lab, WAIT_MAX, eventually};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use crate::figures::{micros, ratio};
use crate::floor;
use crate::holder::{Holder, Http, Library, TTL, new_name, timed_acquire};
use crate::leases::{leader_client, open, quiet_plan};

/// The numbers of held leases at which an acquire is measured.
const SIZES: [usize; 3] = [1_000, 10_000, 100_000];

/// The measured leases are released after each round, which keeps the size of the state steady.
const ROUNDS: usize = 20;
const ACQUIRES_PER_ROUND: usize = 25;

/// The sessions that the held leases leave for the measured acquires.
const SESSIONS_LEFT: usize = 100;

/// Concurrent writes while the state is filled.
const IN_FLIGHT: usize = 250;

/// Leases that expire together, and their TTL.
const EXPIRING: usize = 5_000;
const EXPIRING_TTL: Duration = Duration::from_secs(2);

/// Runs each measurement on a new cluster.
pub(crate) async fn scale() -> Value {
    json!({
        "floor": floor::fdatasync(),
        "expiry": [mass_expiry(Duration::ZERO).await, mass_expiry(Duration::from_secs(1)).await],
        "acquire": acquire_by_size().await,
    })
}

async fn acquire_by_size() -> Vec<Value> {
    let lab = Lab::start(quiet_plan()).await;
    let client = leader_client(&lab).await;
    let (mut held, mut rows) = (0, Vec::<Value>::new());
    for size in SIZES {
        held += fill(&client, size.min(Pool::Sessions.limit() - SESSIONS_LEFT) - held, TTL, Duration::ZERO).await.len();
        if held < size {
            let shared = open(&client, TTL.as_millis() as u64).await;
            for _ in held..size {
                client.write(Command::Acquire(request(shared, Duration::ZERO))).await.expect("a grant");
            }
        }
        // Lets the voters save the burst of writes.
        sleep(Duration::from_secs(1)).await;
        let status = lab.status().await.expect("the cluster's status");
        assert_eq!(status["leases"]["held"], size);
        let leader = lab.leader().await;
        let mut row = json!({
            "leases": size,
            "sessions": status["sessions"],
            "library": latency::<Library>(lab.peer(leader)).await,
            "http": latency::<Http>(lab.api(leader)).await,
        });
        for api in ["library", "http"] {
            let p50 = |row: &Value| row[api]["p50_us"].as_f64();
            row[api]["p50_to_smallest"] = json!(ratio(p50(&row), p50(rows.first().unwrap_or(&row))));
        }
        eprintln!("scale: {row}");
        rows.push(row);
    }
    rows
}

async fn latency<H: Holder>(address: SocketAddr) -> Value {
    let mut took = Vec::new();
    for _ in 0..ROUNDS {
        let mut holder = H::connect(address).await.expect("a connection");
        for _ in 0..ACQUIRES_PER_ROUND {
            took.push(timed_acquire(&mut holder).await.expect("a grant"));
        }
        holder.close().await.expect("the leases are released");
    }
    micros(took)
}

/// Measures from the earliest moment at which the leases may be free until the leader lists none.
async fn mass_expiry(lock_delay: Duration) -> Value {
    let lab = Lab::start(quiet_plan()).await;
    let (client, leader) = (leader_client(&lab).await, lab.leader().await);
    let (mut renewals, mut renewed) = (Vec::new(), Instant::now());
    while renewals.len() < EXPIRING {
        let sessions = fill(&client, IN_FLIGHT, EXPIRING_TTL, lock_delay).await;
        renewals.extend(sessions.into_iter().map(|session| Renewal { session, known: Revision(session.0) }));
        // One request gives all sessions the same deadline.
        renewed = Instant::now();
        let results = client.renew(renewals.clone(), WAIT_MAX).await.expect("a response").expect("a leader");
        let alive = results.iter().filter(|result| matches!(result, Renewed::Alive { .. })).count();
        assert_eq!(alive, renewals.len(), "sessions expired during the setup");
    }
    let earliest = renewed + EXPIRING_TTL + lock_delay;
    sleep_until(earliest - Duration::from_millis(100)).await;
    eventually("all leases are free", async || {
        lab.get_at(leader, "/v1/leases?limit=1").await.is_some_and(|page| page["items"] == json!([]))
    })
    .await;
    let took = Instant::now().checked_duration_since(earliest).expect("the leases are not freed early");
    let row = json!({
        "leases": renewals.len(),
        "lock_delay_ms": lock_delay.as_millis() as u64,
        "all_free_after_ms": took.as_millis() as u64,
    });
    eprintln!("scale: {row}");
    row
}

/// Acquires `count` leases, each in a new session.
async fn fill(client: &Client, count: usize, ttl: Duration, lock_delay: Duration) -> Vec<SessionId> {
    let acquire_one = |_| async move {
        let (ttl_ms, acquire) = (ttl.as_millis() as u64, request(SessionId(0), lock_delay));
        let reply = client.write(Command::AcquireOpening { name: "bench".into(), ttl_ms, acquire }).await;
        if let Ok(Reply::Atomic(replies)) = &reply
            && let [Reply::Session(session), Reply::Granted { .. }] = replies[..]
        {
            return session;
        }
        panic!("cannot acquire a free lease: {reply:?}")
    };
    stream::iter(0..count).map(acquire_one).buffer_unordered(IN_FLIGHT).collect().await
}

fn request(session: SessionId, lock_delay: Duration) -> Acquire {
    Acquire {
        lease: LeaseName::new(new_name()).expect("a valid name"),
        session,
        holder: "bench".into(),
        wait: false,
        priority: 0,
        lock_delay_ms: lock_delay.as_millis() as u64,
        meta: BTreeMap::new(),
    }
}
