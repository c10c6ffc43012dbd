//! Runs ten times the expected load on three voter processes: renewing sessions, leases, watchers, and clients that
//! never read their responses. It then overloads the cluster, kills the leader, and finally kills all voters so that
//! every client reconnects at once.
//!
//! Each session renews once per quarter of its TTL and retries on failure, as an application would. A session reported
//! as ended is a false expiry. The run fails (`failed`, `wrong`) on a false expiry, if a voter exceeds its memory
//! bound, if overload costs three quarters of the normal throughput, or if data is missing afterwards. Clients,
//! watchers and voters share one machine. `LEASEWARD_SESSIONS` sets the number of sessions.

mod overload;
mod program;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use leaseward_state::command::Acquire;
use leaseward_state::{Command, LeaseName, Reply};
use leaseward_tests::{Lab, Plan};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::figures::micros;
use crate::members::{raise_file_limit, rss_mb};
use overload::measure_goodput;
use program::Program;

/// The default number of sessions. A tenth of it is more than most clusters have.
const SESSIONS: usize = 10_000;
const LEASES_PER_SESSION: usize = 10;

/// Programs that hold them, each on a connection of its own.
const PROGRAMS: usize = 100;
const TTL: Duration = Duration::from_secs(10);

/// Readers of the stream of events, spread over the voters.
const WATCHERS: usize = 2_000;

/// Clients that request long responses and never read one.
const NON_READERS: usize = 50;

/// How long the load runs before the leader is killed.
const SPAN: Duration = Duration::from_secs(15);

/// Concurrent writes: the number with the highest throughput, four times that, and so many that most time out.
const WRITERS_AT_CAPACITY: usize = 1_024;
const WRITERS_OVERLOAD: usize = 4 * WRITERS_AT_CAPACITY;
const WRITERS_EXTREME: usize = 16 * WRITERS_AT_CAPACITY;

/// The lowest acceptable writes per second without overload.
const CAPACITY_MIN: f64 = 200.0;

/// The share of the capacity that must remain under overload. Clients share the processors, and more of them take more.
const GOODPUT_MIN: f64 = 0.25;
/// The same under extreme overload, where most of the work is refusing requests.
const GOODPUT_EXTREME_MIN: f64 = 0.05;

/// A voter's memory limit, in MiB. 250 is typical, and 930 was seen under extreme overload.
const MEMORY_MAX: u64 = 1_536;
const WAIT_MAX: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Counters {
    stop: AtomicBool,
    granted: AtomicU64,
    renewed: AtomicU64,
    expired: AtomicU64,
    /// How often voters were killed.
    outages: AtomicU64,
    /// Programs that have renewed all of their sessions since then, all outages together.
    recovered: AtomicU64,
    /// Events that watchers received.
    seen: AtomicU64,
}

pub(crate) async fn load() -> Value {
    raise_file_limit();
    let sessions = std::env::var("LEASEWARD_SESSIONS").ok().map_or(SESSIONS, |text| text.parse().expect("a number"));
    let plan = Plan { ttl: Duration::from_secs(3), log: "warn", ..Plan::default() };
    let mut lab = Lab::start(plan).await;
    let counters = Arc::<Counters>::default();
    let rss = |lab: &Lab| (0..3).map(|voter| rss_mb(lab, voter)).collect::<Vec<_>>();
    let at_rest = rss(&lab);

    let began = Instant::now();
    let mut programs = JoinSet::new();
    for number in 0..PROGRAMS {
        let program = Program { client: lab.client(), number, counters: Arc::clone(&counters) };
        programs.spawn(program.run(sessions / PROGRAMS));
    }
    let expected = (sessions / PROGRAMS * PROGRAMS * LEASES_PER_SESSION) as u64;
    until("every lease is granted", || counters.granted.load(Ordering::Relaxed) >= expected).await;
    let filled = began.elapsed();
    let full = rss(&lab);

    let mut watchers = JoinSet::new();
    let http = reqwest::Client::builder().no_proxy().build().expect("a client");
    for number in 0..WATCHERS {
        let url = format!("http://{}/v1/events?kinds=lease&prefix=watched", lab.api(number % 3));
        watchers.spawn(watch(http.clone(), url, Arc::clone(&counters)));
    }
    let mut non_readers = Vec::new();
    for number in 0..NON_READERS {
        non_readers.push(request_without_reading(&lab, number % 3).await);
    }
    let seen = notify(&lab, &counters).await;
    let renewed_before = counters.renewed.load(Ordering::Relaxed);
    let span = Instant::now();
    sleep(SPAN).await;
    let renewed = (counters.renewed.load(Ordering::Relaxed) - renewed_before) as f64 / span.elapsed().as_secs_f64();
    let busy = rss(&lab);

    let at_capacity = measure_goodput(&lab, WRITERS_AT_CAPACITY).await;
    let overloaded = measure_goodput(&lab, WRITERS_OVERLOAD).await;
    let extreme = measure_goodput(&lab, WRITERS_EXTREME).await;
    let overload_rss = rss(&lab);

    // All clients reconnect at once.
    let leader = lab.leader().await;
    lab.kill_voter(leader);
    let after_leader = until_all_renewed(&counters).await;
    lab.start_voter(leader);
    let all_up = async |lab: &Lab| {
        let voters = lab.status().await?["voters"].as_array()?.clone();
        Some(voters.iter().filter(|voter| voter["up"] == true).count())
    };
    lab.until("all voters are up", all_up, 3).await;
    (0..3).for_each(|voter| lab.kill_voter(voter));
    (0..3).for_each(|voter| lab.start_voter(voter));
    let after_restart = until_all_renewed(&counters).await;
    // Any session that was not renewed has expired by then.
    sleep(2 * TTL).await;
    let after = rss(&lab);
    counters.stop.store(true, Ordering::Relaxed);
    let mut took = Vec::new();
    while let Some(result) = programs.join_next().await {
        took.extend(result.expect("no panic"));
    }
    watchers.abort_all();

    let expired = counters.expired.load(Ordering::Relaxed);
    let peak_rss = [&at_rest, &full, &busy, &overload_rss, &after].into_iter().flatten().copied().max().unwrap_or(0);
    let mut failures = Vec::new();
    let mut require = |condition: bool, description: String| {
        if !condition {
            failures.push(description);
        }
    };
    require(expired == 0, format!("{expired} sessions ended that were renewed"));
    require(peak_rss <= MEMORY_MAX, format!("a voter takes {peak_rss} MiB, and may take {MEMORY_MAX}"));
    require(
        at_capacity.per_second >= CAPACITY_MIN,
        format!("{:.0} writes a second are all there is", at_capacity.per_second),
    );
    for (level, share, done) in [("beyond", GOODPUT_MIN, &overloaded), ("far beyond", GOODPUT_EXTREME_MIN, &extreme)] {
        let (minimum, done) = (at_capacity.per_second * share, done.per_second);
        require(
            done >= minimum,
            format!("{level} capacity {done:.0} writes a second are done, and should be {minimum:.0}"),
        );
    }
    for voter in 0..3 {
        let cluster = lab.get_at(voter, "/v1/cluster").await;
        let held = cluster.and_then(|cluster| cluster["leases"]["held"].as_u64());
        require(held >= Some(expected), format!("voter {voter} knows of {held:?} leases afterwards, of {expected}"));
    }
    json!({
        "sessions": sessions, "leases": expected, "watchers": WATCHERS, "deaf_clients": NON_READERS,
        "granted_per_second": (expected as f64 / filled.as_secs_f64()).round(),
        "renewals_per_second": renewed.round(), "renewal_question": micros(took),
        "watchers_told_within_ms": seen.as_millis() as u64,
        "at_capacity": at_capacity.line(), "beyond_capacity": overloaded.line(),
        "far_beyond_capacity": extreme.line(),
        "everybody_back_after_leader_kill_ms": after_leader.as_millis() as u64,
        "everybody_back_after_restart_of_all_ms": after_restart.as_millis() as u64,
        "false_expiries": expired,
        "voters_rss_mb": { "at_rest": at_rest, "full": full, "busy": busy, "pressed": overload_rss, "after": after },
        "failed": !failures.is_empty(), "wrong": failures,
    })
}

/// Records that voters were killed, and waits until every program has renewed all of its sessions since. Returns how
/// long that took.
async fn until_all_renewed(counters: &Counters) -> Duration {
    let outages = counters.outages.fetch_add(1, Ordering::SeqCst) + 1;
    let killed = Instant::now();
    until("every program has renewed", || counters.recovered.load(Ordering::Relaxed) >= outages * PROGRAMS as u64)
        .await;
    killed.elapsed()
}

/// Reads the event stream, and counts the events.
async fn watch(http: reqwest::Client, url: String, counters: Arc<Counters>) {
    loop {
        let result = http.get(&url).header("Accept", "text/event-stream").send().await;
        let Ok(response) = result else {
            sleep(Duration::from_millis(200)).await;
            continue;
        };
        let mut stream = response.bytes_stream();
        while let Some(Ok(chunk)) = stream.next().await {
            let events = String::from_utf8_lossy(&chunk).matches("data:").count();
            counters.seen.fetch_add(events as u64, Ordering::Relaxed);
        }
    }
}

/// Grants a lease that every watcher watches, until all receive the event. Returns the latency of the last attempt.
async fn notify(lab: &Lab, counters: &Counters) -> Duration {
    let client = lab.client();
    let session = match client.write(Command::OpenSession { name: "notify".into(), ttl_ms: 3_600_000 }).await {
        Ok(Reply::Session(session)) => session,
        other => panic!("{other:?}"),
    };
    let deadline = Instant::now() + WAIT_MAX;
    let mut number = 0;
    loop {
        assert!(Instant::now() < deadline, "not every watcher received the event");
        number += 1;
        let before = counters.seen.load(Ordering::Relaxed);
        let lease = LeaseName::new(format!("watched/{number}")).expect("a name");
        let (holder, meta) = ("notify".to_owned(), std::collections::BTreeMap::new());
        let acquire = Acquire { lease, session, holder, wait: false, priority: 0, lock_delay_ms: 0, meta };
        let began = Instant::now();
        client.write(Command::Acquire(acquire)).await.expect("granted");
        let all_notified = async {
            while counters.seen.load(Ordering::Relaxed) < before + WATCHERS as u64 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        // Watchers that have not connected yet miss the event.
        if timeout(Duration::from_secs(5), all_notified).await.is_ok() {
            return began.elapsed();
        }
    }
}

/// Requests all leases repeatedly on one connection, and reads nothing.
async fn request_without_reading(lab: &Lab, voter: usize) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(lab.api(voter)).await.ok()?;
    let requests = "GET /v1/leases?limit=1000&consistency=stale HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(200);
    timeout(Duration::from_secs(1), stream.write_all(requests.as_bytes())).await.ok();
    Some(stream)
}

async fn until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + WAIT_MAX;
    while !condition() {
        assert!(Instant::now() < deadline, "{description}: not within {WAIT_MAX:?}");
        sleep(Duration::from_millis(5)).await;
    }
}
