//! Bounds a voter's memory under load: thousands of renewing sessions, tens of thousands of leases granted at full
//! speed, watchers, and clients that never read. Also covers all clients reconnecting at once after every voter
//! restarts.
//!
//! The measure is peak anonymous resident memory over the whole test. A watcher that resumes reading must learn that it
//! missed events. The bound allows for a slow machine, but not for store pages that pile up during a batch or for
//! unread responses.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use leaseward::client::Client;
use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_state::command::Acquire;
use leaseward_state::limits::EVENT_HISTORY_MAX;
use leaseward_state::{Command, LeaseName, Reply, Revision, SessionId};
use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Programs with sessions and leases, each on a connection of its own.
const PROGRAMS: usize = 40;
const SESSIONS_PER_PROGRAM: usize = 75;
const LEASES_PER_SESSION: usize = 10;
const LEASES: u64 = (PROGRAMS * SESSIONS_PER_PROGRAM * LEASES_PER_SESSION) as u64;

/// Short enough that renewals are a load, long enough that a busy machine is never late.
const TTL: Duration = Duration::from_secs(20);

/// Forty seconds is usual on an otherwise idle machine.
const GRANTED_WITHIN: Duration = Duration::from_secs(240);

/// The herd has fewer and shorter sessions, so that one which is not renewed soon expires.
const HERD_SESSIONS_PER_PROGRAM: usize = 25;
const HERD_TTL: Duration = Duration::from_secs(6);

/// Watchers that read their event stream, and subscribe to few events.
const WATCHERS: usize = 300;

/// Clients that request all events, and as many that request long lists. They never read a response.
const NON_READERS: usize = 60;

/// The receive buffer of those clients, in bytes. It is small, so that the unread data stays with the voter.
const UNREAD_BUFFER: u32 = 4_096;

/// The limit on a voter's anonymous memory, in MiB. 95 to 120 is usual. It reaches 320 if streams are buffered for
/// clients that do not read, and if the store writes half a second of changes at once (less on a busy machine).
const MEMORY_MAX: u64 = 160;

struct Tally {
    stop: AtomicBool,
    granted: AtomicU64,
    expired: AtomicU64,
    /// Acknowledged renewal requests, by program.
    renewals: [AtomicU64; PROGRAMS],
    /// Watchers that have received their starting revision.
    listening: AtomicU64,
    /// Watchers that have received all of their events, or a notice that they missed some.
    caught_up: AtomicU64,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            stop: AtomicBool::default(),
            granted: AtomicU64::default(),
            expired: AtomicU64::default(),
            renewals: [const { AtomicU64::new(0) }; PROGRAMS],
            listening: AtomicU64::default(),
            caught_up: AtomicU64::default(),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_memory_is_bounded_under_load_and_with_clients_that_never_read() {
    leaseward_test_support::only_in_slow_suite!();
    let lab = Lab::start(Plan { log: "warn", ..Plan::default() }).await;
    let tally = Arc::<Tally>::default();
    let began = Instant::now();
    let memory = Memory::watch((0..3).map(|voter| lab.voter_pid(voter)).collect(), MEMORY_MAX);

    let mut silent = Vec::new();
    for number in 0..NON_READERS {
        let lists = "GET /v1/leases?limit=1000&consistency=stale HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(200);
        silent.push(NonReader::send(lab.api(number % 3), &lists).await);
    }
    let events = "GET /v1/events HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n";
    let mut late = Vec::new();
    for number in 0..NON_READERS {
        late.push(NonReader::send(lab.api(number % 3), events).await);
    }
    let http = reqwest::Client::builder().no_proxy().build().expect("a client");
    let mut watchers = JoinSet::new();
    for number in 0..WATCHERS {
        let url = format!("http://{}/v1/events?kinds=lease&prefix=load/0/0/", lab.api(number % 3));
        watchers.spawn(watch(http.clone(), url, Arc::clone(&tally)));
    }
    let listen = async || tally.listening.load(Ordering::Relaxed) == WATCHERS as u64;
    eventually("watchers listen", listen).await;

    let mut programs = JoinSet::new();
    for number in 0..PROGRAMS {
        programs
            .spawn(Program { client: lab.client(), number, tally: Arc::clone(&tally) }.run(SESSIONS_PER_PROGRAM, TTL));
    }
    // This test does not check the rate.
    while tally.granted.load(Ordering::Relaxed) < LEASES {
        assert!(began.elapsed() < GRANTED_WITHIN, "{} are granted", tally.granted.load(Ordering::Relaxed));
        sleep(Duration::from_millis(20)).await;
    }
    println!("{LEASES} leases granted after {:?}", began.elapsed());
    memory.holds();

    // No client misses an event without notice. The event history holds only seconds of this load, so a watcher that
    // reads can fall behind too.
    let all_caught_up = async || tally.caught_up.load(Ordering::Relaxed) == WATCHERS as u64;
    eventually("the watchers have caught up", all_caught_up).await;
    for (number, non_reader) in late.into_iter().enumerate() {
        timeout(WAIT_MAX, non_reader.read_missed_events())
            .await
            .unwrap_or_else(|_| panic!("{number} was not notified of missed events"));
    }
    drop(silent);
    tally.stop.store(true, Ordering::Relaxed);
    while let Some(ended) = programs.join_next().await {
        ended.expect("no panic");
    }
    memory.holds();
    assert_eq!(tally.expired.load(Ordering::Relaxed), 0, "a session that was renewed ended");
    assert_eq!(watchers.try_join_next().map(|ended| ended.is_ok()), None, "a stream of events ended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_session_expires_when_all_clients_reconnect_after_a_full_restart() {
    let mut lab = Lab::start(Plan { log: "warn", ..Plan::default() }).await;
    let tally = Arc::<Tally>::default();
    let mut programs = JoinSet::new();
    for number in 0..PROGRAMS {
        let program = Program { client: lab.client(), number, tally: Arc::clone(&tally) };
        programs.spawn(program.run(HERD_SESSIONS_PER_PROGRAM, HERD_TTL));
    }
    let granted = (PROGRAMS * HERD_SESSIONS_PER_PROGRAM * LEASES_PER_SESSION) as u64;
    eventually("every lease is granted", async || tally.granted.load(Ordering::Relaxed) == granted).await;
    let renewals = || tally.renewals.iter().map(|count| count.load(Ordering::Relaxed)).collect::<Vec<_>>();

    (0..3).for_each(|voter| lab.kill_voter(voter));
    let (before, killed) = (renewals(), Instant::now());
    (0..3).for_each(|voter| lab.start_voter(voter));
    let all = async || renewals().iter().zip(&before).all(|(now, before)| now > before);
    eventually("every session is renewed again", all).await;
    println!(
        "{} sessions renewed again {:?} after all voters were killed",
        PROGRAMS * HERD_SESSIONS_PER_PROGRAM,
        killed.elapsed()
    );
    // Any session that the new leader did not renew has expired by then.
    sleep_until(killed + 2 * HERD_TTL).await;
    tally.stop.store(true, Ordering::Relaxed);
    while let Some(ended) = programs.join_next().await {
        ended.expect("no panic");
    }
    assert_eq!(tally.expired.load(Ordering::Relaxed), 0, "a session that was renewed ended");
}

/// Samples the anonymous memory of processes, until it is dropped.
pub(crate) struct Memory {
    /// The bound, in mebibytes.
    max: u64,
    peaks: Arc<Vec<AtomicU64>>,
    _sampler: JoinSet<()>,
}

impl Memory {
    pub(crate) fn watch(pids: Vec<u32>, max: u64) -> Self {
        let peaks: Arc<Vec<AtomicU64>> = Arc::new(pids.iter().map(|_| AtomicU64::new(0)).collect());
        let mut sampler = JoinSet::new();
        let shared_peaks = Arc::clone(&peaks);
        sampler.spawn(async move {
            loop {
                for (peak, pid) in shared_peaks.iter().zip(&pids) {
                    peak.fetch_max(anonymous_mib(*pid), Ordering::Relaxed);
                }
                sleep(Duration::from_millis(50)).await;
            }
        });
        Self { max, peaks, _sampler: sampler }
    }

    pub(crate) fn holds(&self) {
        let peaks: Vec<u64> = self.peaks.iter().map(|peak| peak.load(Ordering::Relaxed)).collect();
        println!("peak of anonymous memory: {peaks:?} MiB");
        assert!(peaks.iter().all(|peak| (1..=self.max).contains(peak)), "{peaks:?} MiB, of {}", self.max);
    }
}

/// Returns a process's anonymous memory in MiB, or 0 if it has exited.
fn anonymous_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap_or_default();
    line.split_whitespace().next().and_then(|kb| kb.parse::<u64>().ok()).unwrap_or(0) >> 10
}

/// A program with many sessions.
struct Program {
    client: Client,
    number: usize,
    tally: Arc<Tally>,
}

impl Program {
    /// Opens `sessions` sessions, acquires their leases, and renews them until it is stopped.
    async fn run(self, sessions: usize, ttl: Duration) {
        let mut held: Vec<Renewal> = Vec::new();
        let mut due = Instant::now() + ttl / 4;
        for number in 0..sessions {
            let open = Command::OpenSession { name: "load".into(), ttl_ms: ttl.as_millis() as u64 };
            let Reply::Session(session) = self.write(open).await else { panic!("a session is opened") };
            // At once, so that an entry of the log carries many.
            let acquired = (0..LEASES_PER_SESSION)
                .map(|lease| self.write(acquire(session, &format!("load/{}/{number}/{lease}", self.number))));
            self.tally.granted.fetch_add(join_all(acquired).await.len() as u64, Ordering::Relaxed);
            held.push(Renewal { session, known: Revision(u64::MAX) });
            if Instant::now() >= due {
                due += ttl / 4;
                self.renew(&held, ttl).await;
            }
        }
        while !self.tally.stop.load(Ordering::Relaxed) {
            sleep_until(due.min(Instant::now() + Duration::from_millis(100))).await;
            if Instant::now() >= due {
                due += ttl / 4;
                self.renew(&held, ttl).await;
            }
        }
    }

    async fn write(&self, command: Command) -> Reply {
        let until = Instant::now() + WAIT_MAX;
        loop {
            match self.client.write(command.clone()).await {
                Ok(reply) => return reply,
                Err(error) => assert!(Instant::now() < until, "{error}"),
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn renew(&self, held: &[Renewal], ttl: Duration) {
        let until = Instant::now() + ttl / 2;
        while Instant::now() < until {
            if let Ok(Some(responses)) = self.client.renew(held.to_vec(), Duration::from_secs(2)).await {
                let expired = responses.iter().filter(|response| matches!(response, Renewed::Over)).count();
                self.tally.expired.fetch_add(expired as u64, Ordering::Relaxed);
                self.tally.renewals[self.number].fetch_add(1, Ordering::Relaxed);
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}

fn acquire(session: SessionId, name: &str) -> Command {
    let lease = LeaseName::new(name).expect("a name");
    let (holder, meta) = ("load".to_owned(), BTreeMap::new());
    Command::Acquire(Acquire { lease, session, holder, wait: false, priority: 0, lock_delay_ms: 0, meta })
}

/// Listens. Returns only if the stream ends.
async fn watch(http: reqwest::Client, url: String, tally: Arc<Tally>) {
    let subscribe = async || http.get(&url).header("Accept", "text/event-stream").send().await?.error_for_status();
    let mut stream = loop {
        match subscribe().await {
            Ok(response) => break response.bytes_stream(),
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    };
    // A line at a time: a chunk may end anywhere.
    let (mut line, mut changes, mut is_caught_up) = (Vec::new(), 0, false);
    while let Some(Ok(chunk)) = stream.next().await {
        for byte in chunk {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }
            tally.listening.fetch_add(u64::from(line == b"event: snapshot"), Ordering::Relaxed);
            changes += usize::from(line == b"event: change");
            assert!(changes <= LEASES_PER_SESSION, "an event was repeated");
            if !is_caught_up && (changes == LEASES_PER_SESSION || line == b"event: compacted") {
                is_caught_up = true;
                tally.caught_up.fetch_add(1, Ordering::Relaxed);
            }
            line.clear();
        }
    }
}

/// A client that sends requests and reads no responses.
struct NonReader(TcpStream);

impl NonReader {
    async fn send(api: SocketAddr, request: &str) -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_recv_buffer_size(UNREAD_BUFFER).expect("a small buffer");
        let mut stream = socket.connect(api).await.expect("the API accepts connections");
        // The node soon stops reading from such a client, too.
        timeout(Duration::from_millis(200), stream.write_all(request.as_bytes())).await.ok();
        Self(stream)
    }

    /// Resumes reading: first the buffered events, then the compaction notice, then the new starting revision.
    async fn read_missed_events(self) {
        let mut lines = BufReader::new(self.0).lines();
        let mut saw_gap = false;
        loop {
            let line = lines.next_line().await.expect("the connection is open").expect("the stream continues");
            saw_gap |= line == "event: compacted";
            if saw_gap && line == "event: snapshot" {
                return;
            }
        }
    }
}

const _: () = assert!(LEASES >= 3 * EVENT_HISTORY_MAX as u64, "who does not listen must miss something");
