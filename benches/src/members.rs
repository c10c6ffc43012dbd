//! Thousands of simulated members on three voter processes: their cost at rest, the loss of a follower and of the
//! leader, and the time from `publish` until all have reported. The run fails if any session expires.
//!
//! All members run in one process, on the voters' machine. `LEASEWARD_MEMBERS` sets their number, and
//! `LEASEWARD_TTL_MS` the TTL of their sessions.

mod generator;
mod member;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward::client::Client;
use leaseward_core::internal::balance;
use leaseward_raft::net::transport::Transport;
use leaseward_state::MachineName;
use leaseward_tests::{Lab, Plan, WAIT_MAX, sockets};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::figures::millis;
use generator::Generator;
pub(crate) use member::{Counters, Member};

pub(crate) const SET: &str = "app";
const TTL: Duration = Duration::from_secs(3);
const ROUNDS: u64 = 4;

/// How long the cost at rest is measured: the period of the polls that read through the leader.
const REST: Duration = Duration::from_secs(10);

/// Members that join at the same time. A new member connects to every voter once.
const JOINING_MAX: u64 = 200;

/// Members return to a restarted voter within this time. The open file limit is sized for evenly loaded voters.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(40);

/// A publish may be slow, as long as no session is lost.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(300);

/// Lets this process, and the voters that it starts, have as many connections as the machine allows.
pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).expect("files may be open");
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Runs the benchmark.
pub(crate) async fn members() -> Value {
    let count = variable("LEASEWARD_MEMBERS").unwrap_or(2_000);
    let ttl = variable("LEASEWARD_TTL_MS").map_or(TTL, Duration::from_millis);
    raise_file_limit();
    let generator = Generator::start(count);
    let mut lab = Lab::start(Plan { ttl: Duration::from_secs(3), log: "warn", ..Plan::default() }).await;
    let (counters, mut running, began) = (Arc::<Counters>::default(), JoinSet::new(), Instant::now());
    let until_opened = async |members| {
        while counters.opened.load(Ordering::Relaxed) < members {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let join = async {
        for i in 0..count {
            // Real agents do not renew in step.
            tokio::time::sleep_until(began + ttl.mul_f64(i as f64 / count as f64)).await;
            until_opened(i.saturating_sub(JOINING_MAX)).await;
            let name = MachineName::new(format!("s{i:05}")).expect("a name");
            let mut addresses: Vec<_> = (0..3).map(|voter| lab.peer(voter).to_string()).collect();
            balance::rank(&name, &mut addresses);
            let member = Member::new(name, Client::new(addresses, Transport::PlainLoopback), Arc::clone(&counters));
            let generator = Some(Arc::clone(&generator));
            running.spawn(Member { ttl, has_load_balancer: i % 10 == 0, generator, ..member }.run());
        }
        until_opened(count).await;
    };
    let opened = timeout(WAIT_MAX * 4 + ttl, join).await.is_ok();
    let opening_ms = began.elapsed().as_millis() as u64;

    sleep(REST / 2).await;
    let spent = cpu_ms(&lab);
    sleep(REST).await;
    let rest = (cpu_ms(&lab) - spent) as f64 / REST.as_millis() as f64;
    let mut phases = Phases { counters: &counters, generator: &generator, ttl, lost: [0; 2], generator_kept_up: true };
    let at_rest = phases.end(&lab, None);

    let follower = (lab.leader().await + 1) % 3;
    let without_follower = lose(&mut lab, &mut phases, follower).await;
    sleep(REBALANCE_TIMEOUT).await;
    let leader = lab.leader().await;
    let without_leader = lose(&mut lab, &mut phases, leader).await;

    let (source, mut applied_updates) = (tempfile::tempdir().expect("a directory"), counters.applied.subscribe());
    let (mut took, mut busy, mut late) = (Vec::new(), Vec::new(), 0);
    for round in 1..=ROUNDS {
        fs::write(source.path().join("limits.toml"), format!("limit = {round}\n")).expect("written");
        let (spent, began) = (cpu_ms(&lab), Instant::now());
        lab.works(&["config", "publish", SET, "--no-wait", "--from", &source.path().display().to_string()]);
        let alive = || count - counters.expired.load(Ordering::Relaxed);
        timeout(
            PUBLISH_TIMEOUT,
            applied_updates.wait_for(|applied| applied.get(&round).copied().unwrap_or(0) >= alive()),
        )
        .await
        .ok();
        late = count - applied_updates.borrow().get(&round).copied().unwrap_or(0);
        if late > 0 {
            break;
        }
        // The first one is fetched whole.
        if round > 1 {
            took.push(began.elapsed().as_secs_f64() * 1_000.0);
            busy.push((cpu_ms(&lab) - spent) as f64);
        }
    }
    // A renewal that the last publish delayed shows only when the session runs out.
    sleep(ttl).await;
    let end = phases.end(&lab, None);
    let [expired, lapsed] = phases.lost;
    json!({
        "members": count,
        "ttl_ms": ttl.as_millis() as u64,
        "all_opened": opened,
        "opening_ms": opening_ms,
        "voters_cpu_at_rest_cores": (rest * 1_000.0).round() / 1_000.0,
        "at_rest": at_rest,
        "without_follower": without_follower,
        "without_leader": without_leader,
        "publishing": end,
        "publish_to_all_reported": millis(&took),
        "voters_cpu_each_publish": millis(&busy),
        "fetches_limited": !generator.keeps_connections,
        "fetching_max": generator.fetching_max,
        "generator_kept_up": phases.generator_kept_up,
        "connections": end["connections"],
        "voters_rss_mb": end["voters_rss_mb"],
        "sessions_over": expired,
        "sessions_lapsed": lapsed,
        "never_reported": late,
        "failed": !opened || late > 0 || expired != 0 || lapsed != 0,
    })
}

/// Kills a voter for longer than a session lives, takes a sample, and restarts the voter.
async fn lose(lab: &mut Lab, phases: &mut Phases<'_>, voter: usize) -> Value {
    lab.kill_voter(voter);
    // The leader may delay an expiry by a TTL.
    sleep(phases.ttl * 2 + Duration::from_secs(2)).await;
    let sample = phases.end(lab, Some(voter));
    lab.start_voter(voter);
    let is_back = async |lab: &Lab| Some(lab.get_at(voter, "/v1/cluster").await?["leader"].is_string());
    lab.until("the voter is back", is_back, true).await;
    sleep(Duration::from_secs(3)).await;
    sample
}

/// Attributes lost sessions and the generator's lag to the phases of a run.
struct Phases<'a> {
    counters: &'a Counters,
    generator: &'a Generator,
    ttl: Duration,
    /// The sessions that have ended, and that have lapsed, so far.
    lost: [u64; 2],
    /// Whether the members always had files, and ran within half of a renewal's timeout.
    generator_kept_up: bool,
}

impl Phases<'_> {
    /// Returns each voter's member connections and memory, and what happened since the last call.
    fn end(&mut self, lab: &Lab, dead: Option<usize>) -> Value {
        let lost = [&self.counters.expired, &self.counters.lapsed].map(|count| count.load(Ordering::Relaxed));
        let (before, probes) = (std::mem::replace(&mut self.lost, lost), self.generator.take_probes());
        let lag_max = (self.ttl / 8).as_secs_f64() * 1_000.0;
        self.generator_kept_up &= !probes.lacked_files && probes.lag_ms.iter().all(|lag| *lag < lag_max);
        let ports = [0, 1, 2].map(|voter| lab.peer(voter).port());
        json!({
            "connections": (!probes.lacked_files).then(|| sockets::to_ports(std::process::id(), ports)),
            "voters_rss_mb": (0..3).map(|voter| (dead != Some(voter)).then(|| rss_mb(lab, voter))).collect::<Vec<_>>(),
            "sessions_over": lost[0] - before[0],
            "sessions_lapsed": lost[1] - before[1],
            "generator_lag": millis(&probes.lag_ms),
            "generator_lacked_files": probes.lacked_files,
        })
    }
}

/// Returns the processor time of all voters together, in milliseconds.
fn cpu_ms(lab: &Lab) -> u64 {
    (0..3).map(|voter| voter_cpu_ms(lab, voter)).sum()
}

/// Returns the processor time of a voter's process, in milliseconds.
pub(crate) fn voter_cpu_ms(lab: &Lab, voter: usize) -> u64 {
    process_cpu_ms(lab.voter_pid(voter))
}

pub(crate) fn process_cpu_ms(pid: u32) -> u64 {
    let tick_ms = 1_000 / rustix::param::clock_ticks_per_second().max(1);
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).to_owned();
    fields.split(' ').skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>() * tick_ms
}

pub(crate) fn rss_mb(lab: &Lab, voter: usize) -> u64 {
    resident_mb(lab.voter_pid(voter))
}

pub(crate) fn resident_mb(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.split_whitespace().next().and_then(|kb| kb.parse::<u64>().ok()).unwrap_or(0) / 1_024
}
