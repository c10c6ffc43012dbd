//! The soak workload: a mix of client operations at a modest rate.
//!
//! A refusal of a request that should succeed is recorded as unexpected. Legitimate refusals, such as a held lease or a
//! starting node, are not. Clients retry for as long as an application would.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::process::{Command as Program, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use leaseward::client::Client;
use leaseward::client::clock::Moment;
use leaseward::client::keepalive::Keeper;
use leaseward::{Cluster, Error, LostReason};
use leaseward_raft::net::transport::Transport;
use leaseward_state::command::Acquire;
use leaseward_state::{Command, LeaseName, MachineName, Reply, SessionId};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::members::{self, Member};

/// Time to live of sessions that are renewed.
const TTL: Duration = Duration::from_secs(10);

/// The timeout of every request, including elections and restarts.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Leases for which holders contend.
const NAMES: u32 = 16;

/// A change of this many bytes travels inside the log.
const INLINE_BYTES: usize = 150 << 10;

/// A change of this many bytes is put on a quorum of voters first.
const LARGE_BYTES: usize = 1_500_000;

/// Counts of completed operations and unexpected errors.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) stop: AtomicBool,
    completed: Mutex<BTreeMap<&'static str, u64>>,
    unexpected: Mutex<Vec<String>>,
    pub(super) members: Arc<members::Counters>,
}

impl Counters {
    pub(super) fn increment(&self, operation: &'static str) {
        *self.completed.lock().expect("no holder of this lock panics").entry(operation).or_default() += 1;
    }

    pub(super) fn unexpected(&self, message: String) {
        eprintln!("unexpected: {message}");
        self.unexpected.lock().expect("no holder of this lock panics").push(message);
    }

    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.completed.lock().expect("no holder of this lock panics").clone()
    }

    pub(super) fn count(&self, operation: &str) -> u64 {
        self.counts().get(operation).copied().unwrap_or(0)
    }

    pub(super) fn all_unexpected(&self) -> Vec<String> {
        self.unexpected.lock().expect("no holder of this lock panics").clone()
    }

    pub(super) fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }
}

/// The context that all clients share.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) peers: Vec<String>,
    pub(super) apis: Vec<SocketAddr>,
    pub(super) http: reqwest::Client,
    pub(super) counters: Arc<Counters>,
}

impl Context {
    fn client(&self) -> Client {
        Client::new(self.peers.clone(), Transport::PlainLoopback)
    }

    async fn open(&self, client: &Client, ttl: Duration) -> Option<SessionId> {
        let open = Command::OpenSession { name: "soak".into(), ttl_ms: ttl.as_millis() as u64 };
        match client.write_within(open, WAIT_MAX).await.map(|committed| committed.reply) {
            Ok(Reply::Session(session)) => return Some(session),
            Ok(other) => self.counters.unexpected(format!("open a session: {other:?}")),
            Err(error) => self.counters.unexpected(format!("open a session: {error}")),
        }
        None
    }

    /// Tries one node after another, with one idempotency key, until one returns something other than a transient
    /// error.
    async fn post(&self, path: &str, key: &str, body: &Value) -> Option<Value> {
        let until = Instant::now() + WAIT_MAX;
        let mut last = String::new();
        for api in self.apis.iter().cycle() {
            if Instant::now() > until {
                break;
            }
            let request = self.http.post(format!("http://{api}{path}")).header("Idempotency-Key", key).json(body);
            match request.timeout(WAIT_MAX / 2).send().await {
                Ok(response) if response.status().is_success() => match response.json().await {
                    Ok(body) => return Some(body),
                    Err(error) => last = error.to_string(),
                },
                Ok(response) if response.status().as_u16() == 503 => last = "there is no leader".into(),
                Ok(response) => {
                    let status = response.status();
                    last = format!("{status}: {}", response.text().await.unwrap_or_default());
                    break;
                }
                Err(error) => last = error.to_string(),
            }
            sleep(Duration::from_millis(50)).await;
        }
        self.counters.unexpected(format!("POST {path}: {last}"));
        None
    }
}

/// The factor by which all pauses are shortened.
static PACE: LazyLock<u32> = LazyLock::new(|| {
    std::env::var("LEASEWARD_PACE").map_or(1, |text| text.parse().expect("LEASEWARD_PACE is a number from 1 on")).max(1)
});

fn random_pause(random: &mut SmallRng, from_ms: u64, to_ms: u64) -> Duration {
    Duration::from_millis(random.random_range(from_ms..=to_ms)) / *PACE
}

/// Acquires a contended lease, holds it and releases it, as an application does.
pub(super) async fn hold(context: Context, mut random: SmallRng) {
    let cluster = Cluster::with_client(context.client());
    while context.counters.is_running() {
        let name = format!("contended/{}", random.random_range(0..NAMES));
        let padding = "n".repeat(random.random_range(10..900));
        let request = cluster.lease(&name).expect("a name").ttl(TTL).meta("note", padding);
        let lease = match request.acquire_timeout(random_pause(&mut random, 100, 8_000)).await {
            Ok(lease) => lease,
            Err(Error::NotGranted) => {
                context.counters.increment("leases_not_granted");
                continue;
            }
            Err(error) => {
                context.counters.unexpected(format!("acquire {name}: {error}"));
                continue;
            }
        };
        context.counters.increment("leases_acquired");
        match timeout(random_pause(&mut random, 500, 6_000), lease.lost()).await {
            Err(_) => match lease.release().await {
                Ok(()) => context.counters.increment("leases_released"),
                Err(error) => context.counters.unexpected(format!("release {name}: {error}")),
            },
            Ok(lost) if lost.reason == LostReason::Expired => {
                context.counters.unexpected(format!("{name}: no renewal was answered for {TTL:?}"));
            }
            // The lease was renewed, and nothing revokes leases here.
            Ok(_) => context.counters.increment(FALSE_EXPIRIES),
        }
    }
}

/// Counts sessions that expired although they were renewed.
pub(super) const FALSE_EXPIRIES: &str = "false_expiries";

/// Keeps a session with a lease for the whole time.
pub(super) async fn keep_session(context: Context, number: usize) {
    let client = context.client();
    while context.counters.is_running() {
        let sent = Moment::now();
        let Some(session) = context.open(&client, TTL).await else { continue };
        let keepalive = Keeper::start(client.clone(), session, TTL, sent);
        if let Err(error) = client.write(acquire(session, format!("steady/{number}"))).await {
            context.counters.unexpected(format!("acquire steady/{number}: {error}"));
        }
        let mut status = keepalive.session_status();
        loop {
            let ended = timeout(Duration::from_millis(500), status.wait_for(|status| status.over)).await;
            if let Ok(Ok(status)) = ended {
                match status.validity.remaining().is_zero() {
                    true => {
                        context.counters.unexpected(format!("steady/{number}: no renewal was answered for {TTL:?}"));
                    }
                    false => context.counters.increment(FALSE_EXPIRIES),
                }
                break;
            }
            if !context.counters.is_running() {
                context.counters.increment("sessions_kept_throughout");
                return;
            }
        }
    }
}

/// Opens sessions and abandons them, so that they expire with their leases.
pub(super) async fn abandon(context: Context, mut random: SmallRng) {
    let client = context.client();
    while context.counters.is_running() {
        if let Some(session) = context.open(&client, Duration::from_secs(1)).await {
            let lease = format!("abandoned/{}", random.random_range(0..1_000_000));
            // The session may have expired already.
            client.write(acquire(session, lease)).await.ok();
            context.counters.increment("sessions_abandoned");
        }
        sleep(random_pause(&mut random, 500, 2_500)).await;
    }
}

fn acquire(session: SessionId, lease: String) -> Command {
    Command::Acquire(Acquire {
        lease: LeaseName::new(lease).expect("a name"),
        session,
        holder: "soak".into(),
        wait: false,
        priority: 0,
        lock_delay_ms: 0,
        meta: BTreeMap::new(),
    })
}

/// Connects, reads the event stream for a while, and disconnects.
pub(super) async fn watch(context: Context, mut random: SmallRng) {
    let mut failed = 0;
    while context.counters.is_running() {
        let api = context.apis[random.random_range(0..context.apis.len())];
        let url = format!("http://{api}/v1/events?consistency=stale");
        let result = context.http.get(url).header("Accept", "text/event-stream").send().await;
        let Ok(response) = result.and_then(reqwest::Response::error_for_status) else {
            // The node may be starting, so only a lasting failure is unexpected.
            failed += 1;
            if failed == 60 {
                context.counters.unexpected("a watcher reached no node for 30 s".into());
            }
            sleep(Duration::from_millis(500)).await;
            continue;
        };
        failed = 0;
        let mut stream = response.bytes_stream();
        let read = async { while let Some(Ok(_)) = stream.next().await {} };
        timeout(random_pause(&mut random, 500, 15_000), read).await.ok();
        context.counters.increment("watchers_gone");
    }
}

/// Acquires and releases a lease by transactions, each sent twice with one idempotency key.
pub(super) async fn transact(context: Context, mut random: SmallRng) {
    let client = context.client();
    let sent = Moment::now();
    let Some(session) = context.open(&client, TTL).await else { return };
    let _keepalive = Keeper::start(client, session, TTL, sent);
    while context.counters.is_running() {
        let lease = format!("transacted/{}", random.random_range(0..1_000));
        let (lease, session) = (lease.as_str(), session.0.to_string());
        let acquire_body = json!({
            "conditions": [{ "if": "lease_free", "lease": lease }],
            "operations": [{ "do": "acquire", "lease": lease, "session": session, "holder": "soak" }],
        });
        let Some(acquired) = send_twice(&context, &mut random, &acquire_body).await else { continue };
        let token = &acquired["outcomes"][0]["token"];
        let release_body = json!({
            "conditions": [{ "if": "fence", "lease": lease, "token": token }],
            "operations": [{ "do": "release", "lease": lease, "token": token }],
        });
        send_twice(&context, &mut random, &release_body).await;
        sleep(random_pause(&mut random, 3_000, 8_000)).await;
    }
}

async fn send_twice(context: &Context, random: &mut SmallRng, body: &Value) -> Option<Value> {
    let key = format!("soak-{:016x}", random.next_u64());
    let first = context.post("/v1/transaction", &key, body).await?;
    let retried = context.post("/v1/transaction", &key, body).await?;
    if first != retried {
        context.counters.unexpected(format!("a transaction was done twice: {first} and {retried}"));
    }
    context.counters.increment(TRANSACTIONS);
    Some(first)
}

const TRANSACTIONS: &str = "transactions_sent_twice";
const PUBLISHED: [&str; 3] = ["published_lines", "published_inline", "published_large"];

/// Operations with a caller-supplied idempotency key. Their replies are stored for a day.
pub(super) const NAMED: [&str; 4] = [TRANSACTIONS, PUBLISHED[0], PUBLISHED[1], PUBLISHED[2]];

/// Operations that must keep completing until the end of the run.
pub(super) const STEADY: [&str; 6] =
    ["leases_acquired", "leases_released", TRANSACTIONS, PUBLISHED[0], PUBLISHED[1], PUBLISHED[2]];

/// The kind of change that a publisher makes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Change {
    /// A line in one of twenty files.
    Line,
    /// A file that goes through the log.
    Inline,
    /// A file that goes to a quorum of voters first.
    Large,
}

/// Publishes one version after the other of a set of its own, with the command line.
pub(super) async fn publish(
    context: Context,
    mut random: SmallRng,
    change: Change,
    run: impl Fn(&[&str]) -> Program + Send + 'static,
) {
    let (set, pause) = match change {
        Change::Line => (members::SET, (1_500, 3_500)),
        Change::Inline => ("inline", (4_000, 8_000)),
        Change::Large => ("large", (15_000, 25_000)),
    };
    let dir = tempfile::tempdir().expect("a directory");
    for file in 0..20 {
        fs::write(dir.path().join(format!("f{file}")), format!("{file}\n").repeat(100)).expect("written");
    }
    let mut rounds = 0_u64;
    while context.counters.is_running() {
        rounds += 1;
        let bytes = match change {
            Change::Line => format!("round {rounds}\n").into_bytes(),
            Change::Inline => noise(&mut random, INLINE_BYTES),
            Change::Large => noise(&mut random, LARGE_BYTES),
        };
        let file = if matches!(change, Change::Line) { rounds % 20 } else { 0 };
        fs::write(dir.path().join(format!("f{file}")), bytes).expect("written");
        let from = dir.path().display().to_string();
        run_cli(&context, "publish", || run(&["config", "publish", set, "--no-wait", "--from", &from])).await;
        if rounds == 1 {
            let policy = r#"{"keep_versions":3}"#.to_owned();
            let path = format!("/v1/configs/{set}/policy");
            run_cli(&context, "policy", || run(&["api", "PUT", &path, &policy])).await;
        }
        context.counters.increment(match change {
            Change::Line => PUBLISHED[0],
            Change::Inline => PUBLISHED[1],
            Change::Large => PUBLISHED[2],
        });
        sleep(random_pause(&mut random, pause.0, pause.1)).await;
    }
}

/// Runs the CLI until it succeeds, as a script would while there is no leader.
async fn run_cli(context: &Context, operation: &str, command: impl Fn() -> Program) {
    let until = Instant::now() + WAIT_MAX;
    loop {
        let mut command = command();
        let done: std::io::Result<Output> =
            tokio::task::spawn_blocking(move || command.output()).await.expect("it does not panic");
        let reason = match done {
            Ok(output) if output.status.success() => return,
            Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
            Err(error) => error.to_string(),
        };
        let may_be = ["LW0501", "LW0505"].iter().any(|code| reason.contains(code));
        if !may_be || Instant::now() > until {
            return context.counters.unexpected(format!("{operation}: {}", reason.trim()));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

fn noise(random: &mut SmallRng, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    random.fill_bytes(&mut noise);
    noise
}

/// Joins the machines that keep a set, follows it for a while, and dies; then the machine is removed.
pub(super) async fn join(context: Context, mut random: SmallRng, number: usize) {
    let client = context.client();
    let name = MachineName::new(format!("soak{number}")).expect("a name");
    while context.counters.is_running() {
        let member = Member::new(name.clone(), client.another(), Arc::clone(&context.counters.members));
        timeout(random_pause(&mut random, 4_000, 20_000), member.run()).await.ok();
        // Once its session has expired.
        let until = Instant::now() + WAIT_MAX;
        loop {
            match client.write(Command::RemoveMachine { machine: name.clone() }).await {
                Ok(_) => break context.counters.increment("members_joined_and_left"),
                Err(error) if Instant::now() > until => {
                    break context.counters.unexpected(format!("remove {name}: {error}"));
                }
                Err(_) => sleep(Duration::from_millis(500)).await,
            }
        }
    }
}
