//! Restarts a voter that holds many keys, beside etcd with the same keys (`benches/README.md` gives the method).

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use leaseward_tests::aged::{Age, create_keys, rewrite_keys};
use leaseward_tests::etcd::{Client, Etcd};
use leaseward_tests::{Lab, Plan, WAIT_MAX};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::figures::{percentile, ratio};
use crate::leases::quiet_plan;
use crate::members::{process_cpu_ms, resident_mb};

const TRIALS: usize = 3;

/// The node that is restarted.
const NODE: usize = 2;

/// Long enough for a store to catch up with the log, and for unused memory to be returned.
const REST: Duration = Duration::from_secs(35);

/// The soak makes this many rounds of revisions. Each is longer than the history.
const SOAK_ROUNDS: usize = 30;
const ROUND_REVISIONS: usize = 100_000;

/// A busy store is written once a minute, which takes memory. Each half of the soak must include two such writes.
const ROUND_MIN: Duration = Duration::from_secs(10);

pub(crate) async fn restart() -> Value {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (keys, rounds) = (number("LEASEWARD_KEYS", Age::FULL.keys), number("LEASEWARD_ROUNDS", SOAK_ROUNDS));
    let ours = leaseward(keys).await;
    let theirs = if Etcd::is_installed() { etcd(keys).await } else { json!({ "left_out": "needs etcd-server" }) };
    let ratios = ["serves_ms", "cpu_ms", "rss_mb"].map(|key| (key, ratio(ours[key].as_f64(), theirs[key].as_f64())));

    // Memory has levelled off if the second half of the soak stays near the peak of the first.
    let soak = soak(rounds).await;
    let peak = |rounds: &[u64]| rounds.iter().copied().max().unwrap_or(0);
    let (early, late) = soak.split_at(rounds / 2);
    json!({
        "keys": keys, "leaseward": ours, "etcd": theirs, "ratio_to_etcd": Value::from_iter(ratios),
        "three_keys_rss_mb": soak, "failed": rounds >= SOAK_ROUNDS && peak(late) > peak(early) * 5 / 4,
    })
}

/// The figures of one start.
#[derive(Default)]
struct Trials {
    serves_ms: Vec<f64>,
    cpu_ms: Vec<f64>,
    rss_mb: Vec<f64>,
}

impl Trials {
    /// Waits for the first linearizable read of a node that has just been started.
    async fn measure(&mut self, began: Instant, pid: u32, address: SocketAddr) {
        while async { Client::connect(address).await?.get("/old/00000000").await }.await.is_err() {
            assert!(began.elapsed() < 3 * WAIT_MAX, "the node does not serve");
            sleep(Duration::from_millis(20)).await;
        }
        self.serves_ms.push(began.elapsed().as_millis() as f64);
        self.cpu_ms.push(process_cpu_ms(pid) as f64);
        sleep(Duration::from_secs(5)).await;
        self.rss_mb.push(resident_mb(pid) as f64);
    }

    fn medians(&self, before_mb: u64) -> Value {
        let [serves_ms, cpu_ms, rss_mb] = [&self.serves_ms, &self.cpu_ms, &self.rss_mb].map(|all| percentile(all, 0.5));
        json!({ "serves_ms": serves_ms, "cpu_ms": cpu_ms, "rss_mb": rss_mb, "rss_before_restart_mb": before_mb })
    }
}

async fn leaseward(keys: usize) -> Value {
    let mut lab = Lab::start(Plan { etcd: true, ..quiet_plan() }).await;
    let settings = fs::read_to_string(lab.voter_settings(NODE)).expect("the settings");
    // With a machine part, whose log tells when it has renewed.
    let settings = settings.replace("enabled = false", "[timing]\nlease_ttl = \"30s\"").replace("\"warn\"", "\"info\"");
    fs::write(lab.voter_settings(NODE), settings).expect("written");
    lab.kill_voter(NODE);
    lab.start_voter(NODE);
    create_keys(lab.etcd(0), keys).await;
    sleep(REST).await;

    let (before_mb, log) = (resident_mb(lab.voter_pid(NODE)), lab.dir().join(format!("log/n{}.log", NODE + 1)));
    let resumed = || fs::read_to_string(&log).unwrap_or_default().matches("session resumed").count();
    let (mut trials, mut renews_ms) = (Trials::default(), Vec::new());
    for _ in 0..TRIALS {
        lab.kill_voter(NODE);
        let (before, began) = (resumed(), Instant::now());
        lab.start_voter(NODE);
        while resumed() == before {
            assert!(began.elapsed() < WAIT_MAX, "the agent does not resume its session");
            sleep(Duration::from_millis(2)).await;
        }
        renews_ms.push(began.elapsed().as_millis() as f64);
        trials.measure(began, lab.voter_pid(NODE), lab.etcd(NODE)).await;
    }
    let mut figures = trials.medians(before_mb);
    figures["first_renewal_ms"] = json!(percentile(&renews_ms, 0.5));
    figures
}

async fn etcd(keys: usize) -> Value {
    let mut etcd = Etcd::start(3).await;
    create_keys(etcd.address(0), keys).await;
    sleep(REST).await;

    let (before_mb, mut trials) = (resident_mb(etcd.processes.pid(NODE)), Trials::default());
    for _ in 0..TRIALS {
        etcd.processes.kill(NODE);
        let began = Instant::now();
        etcd.processes.restart(NODE).expect("etcd starts");
        trials.measure(began, etcd.processes.pid(NODE), etcd.address(NODE)).await;
    }
    trials.medians(before_mb)
}

/// Rewrites three keys as fast as possible. Returns the largest voter's resident memory after each round.
async fn soak(rounds: usize) -> Vec<u64> {
    let (lab, mut sizes) = (Lab::start(Plan { etcd: true, ..quiet_plan() }).await, Vec::new());
    for _ in 0..rounds {
        tokio::join!(rewrite_keys(lab.etcd(0), ROUND_REVISIONS), sleep(ROUND_MIN));
        sizes.extend((0..3).map(|voter| resident_mb(lab.voter_pid(voter))).max());
    }
    sizes
}
