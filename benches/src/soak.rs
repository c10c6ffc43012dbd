//! Runs a steady mixed workload on three voter processes to find resource leaks.
//!
//! `LEASEWARD_FOR` sets the duration (`1h`), `LEASEWARD_SEED` the workload and `LEASEWARD_PACE` a speed multiplier. The
//! default pace uses well under half a CPU, so the soak can run beside other work. A run includes several snapshots and
//! log purges, leadership transfers, and occasional kills of the last voter. The other two voters run throughout.
//!
//! A pure function ([`judge`]) evaluates the samples. The restarted voter's memory is compared across restarts at equal
//! uptime. The run fails on growth, expiry of a renewed session, an unexpected voter exit, work that stalls in the last
//! quarter, any invalid response, or a duration too short to evaluate.

mod judge;
mod sample;
mod work;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use judge::Series;
use leaseward_tests::{Lab, Plan};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use reqwest::Method;
use sample::Sample;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};
use work::{Change, Context, Counters, FALSE_EXPIRIES, NAMED, STEADY};

use crate::members::{raise_file_limit, voter_cpu_ms};

const HOUR: Duration = Duration::from_secs(3_600);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Sessions with a lease that are kept throughout.
const LONG_LIVED_SESSIONS: usize = 40;

/// Programs that contend for leases.
const HOLDERS: usize = 16;
const WATCHERS: usize = 12;
const JOINING: usize = 3;

/// The voter that is killed periodically.
const KILLED: usize = 2;

/// Small, so that snapshots are made, the log is purged and content is collected many times.
const STORAGE: &str = "[storage]\nsnapshot_after_bytes = 2097152\nlog_bytes_kept = 2097152\ncontent_kept = \"30s\"\n";

/// How long clients may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn soak() -> Value {
    raise_file_limit();
    let span = std::env::var("LEASEWARD_FOR").map_or(HOUR, |text| {
        text.parse::<leaseward_http::model::Duration>().expect("LEASEWARD_FOR is a duration such as 1h").into()
    });
    let seed = std::env::var("LEASEWARD_SEED").map_or(1, |text| text.parse().expect("LEASEWARD_SEED is a number"));
    eprintln!("soak for {span:?}, seed {seed}");
    let plan = Plan { ttl: Duration::from_secs(3), log: "warn", voter_settings: STORAGE, ..Plan::default() };
    let mut lab = Lab::start(plan).await;
    let counters = Arc::<Counters>::default();
    let http = reqwest::Client::builder().no_proxy().connect_timeout(Duration::from_secs(1)).build().expect("a client");
    let context = Context {
        peers: (0..3).map(|voter| lab.peer(voter).to_string()).collect(),
        apis: (0..3).map(|voter| lab.api(voter)).collect(),
        http: http.clone(),
        counters: Arc::clone(&counters),
    };
    let mut clients = start(&lab, &context, seed);
    let mut record = Record { began: Instant::now(), restarted_at: 0.0, samples: Vec::new() };
    let mut faults = FaultSchedule::new(span);
    let mut ticks = interval(SAMPLE_INTERVAL);
    let mut before_last_quarter = None;
    while record.began.elapsed() < span {
        ticks.tick().await;
        for voter in (0..3).filter(|voter| !lab.is_voter_alive(*voter)).collect::<Vec<_>>() {
            counters.unexpected(format!("n{} ended by itself", voter + 1));
            lab.start_voter(voter);
        }
        if before_last_quarter.is_none() && record.began.elapsed() > span * 3 / 4 {
            before_last_quarter = Some(counters.counts());
        }
        record.sample(&lab, &http, &counters).await;
        faults.inject_due(&mut lab, &mut record, &counters).await;
    }
    for operation in STEADY {
        let before = before_last_quarter.as_ref().and_then(|counts| counts.get(operation)).copied().unwrap_or(0);
        if counters.count(operation) <= before {
            counters.unexpected(format!("{operation}: none in the last quarter"));
        }
    }
    counters.stop.store(true, Ordering::Relaxed);
    let ended = async { while clients.join_next().await.is_some_and(|ended| ended.is_ok()) {} };
    if timeout(STOP_TIMEOUT, ended).await.is_err() || !clients.is_empty() {
        counters.unexpected("a client did not come to its end".into());
    }
    let mut line = record.report(seed, span, faults.snapshots(&lab), &counters);
    let cores = |voter| voter_cpu_ms(&lab, voter) as f64 / record.began.elapsed().as_millis() as f64;
    line["voters_cpu_cores"] = (0..KILLED).map(cores).map(|cores| (cores * 1_000.0).round() / 1_000.0).collect();
    line
}

/// Starts all clients.
fn start(lab: &Lab, context: &Context, seed: u64) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    let mut number = seed.wrapping_mul(1_000);
    let mut random = || {
        number += 1;
        SmallRng::seed_from_u64(number)
    };
    let mut spawn = |client: Box<dyn Future<Output = ()> + Send>| drop(clients.spawn(Box::into_pin(client)));
    (0..LONG_LIVED_SESSIONS).for_each(|n| spawn(Box::new(work::keep_session(context.clone(), n))));
    (0..HOLDERS).for_each(|_| spawn(Box::new(work::hold(context.clone(), random()))));
    (0..WATCHERS).for_each(|_| spawn(Box::new(work::watch(context.clone(), random()))));
    (0..JOINING).for_each(|n| spawn(Box::new(work::join(context.clone(), random(), n))));
    spawn(Box::new(work::abandon(context.clone(), random())));
    spawn(Box::new(work::transact(context.clone(), random())));
    for change in [Change::Line, Change::Inline, Change::Large] {
        spawn(Box::new(work::publish(context.clone(), random(), change, lab.shell())));
    }
    clients
}

/// Periodically transfers leadership and kills a voter.
struct FaultSchedule {
    hand_over_interval: Duration,
    kill_interval: Duration,
    hand_over_at: Instant,
    kill_at: Instant,
}

impl FaultSchedule {
    fn new(span: Duration) -> Self {
        let hand_over_interval = (span / 30).clamp(Duration::from_secs(15), Duration::from_secs(60));
        let kill_interval = (span / 12).clamp(Duration::from_secs(45), Duration::from_secs(300));
        let now = Instant::now();
        Self { hand_over_interval, kill_interval, hand_over_at: now + hand_over_interval, kill_at: now + kill_interval }
    }

    async fn inject_due(&mut self, lab: &mut Lab, record: &mut Record, counters: &Counters) {
        if Instant::now() >= self.kill_at {
            self.kill_at += self.kill_interval;
            lab.kill_voter(KILLED);
            lab.start_voter(KILLED);
            record.restarted_at = record.began.elapsed().as_secs_f64();
            counters.increment("voter_killed");
        } else if Instant::now() >= self.hand_over_at {
            self.hand_over_at += self.hand_over_interval;
            // No voter may be able to take over just now.
            match lab.call(Method::POST, "/v1/cluster/transfer-leader", None).await {
                Some((204, _)) => counters.increment("leader_handed_over"),
                _ => counters.increment("leader_not_handed_over"),
            }
        }
    }

    /// Returns the index of each voter's newest snapshot, to check that snapshots were taken.
    fn snapshots(&self, lab: &Lab) -> Vec<u64> {
        let newest = |voter: usize| -> Option<u64> {
            let names = std::fs::read_dir(lab.voter_data(voter).join("snapshots")).ok()?;
            let index = |name: String| name.strip_prefix("snapshot-")?.split('-').next()?.parse().ok();
            names.flatten().filter_map(|entry| index(entry.file_name().to_string_lossy().into_owned())).max()
        };
        (0..3).map(|voter| newest(voter).unwrap_or(0)).collect()
    }
}

/// Everything that was sampled.
struct Record {
    began: Instant,
    /// When the killed voter was started last, in seconds.
    restarted_at: f64,
    /// Seconds since the start, the voter, the minimum age of its process, and its resource usage.
    samples: Vec<(f64, usize, f64, Sample)>,
}

impl Record {
    async fn sample(&mut self, lab: &Lab, http: &reqwest::Client, counters: &Counters) {
        for voter in 0..3 {
            let mut sample = sample::take(lab, http, voter).await;
            // They are kept for a day, so they grow by design.
            if let Some(stored_replies) = sample.get_mut("answers_kept") {
                *stored_replies -= NAMED.iter().map(|operation| counters.count(operation)).sum::<u64>() as f64;
            }
            let at = self.began.elapsed().as_secs_f64();
            let age = if voter == KILLED { at - self.restarted_at } else { f64::INFINITY };
            self.samples.push((at, voter, age, sample));
        }
    }

    /// Returns the series to check, by voter and name. The killed voter's memory counts only after a warm-up.
    fn series(&self, settled: f64) -> Vec<Series> {
        let mut by_series: BTreeMap<(usize, &str), Vec<(f64, f64)>> = BTreeMap::new();
        for (at, voter, age, sample) in &self.samples {
            for (name, value) in sample.iter().filter(|(name, _)| *age >= settled || !sample::is_per_process(name)) {
                by_series.entry((*voter, name)).or_default().push((*at, *value));
            }
        }
        let series = |((voter, name), samples): ((usize, &str), _)| Series {
            name: format!("n{} {name}", voter + 1),
            allowed: sample::allowed(name),
            samples,
        };
        by_series.into_iter().map(series).collect()
    }

    fn report(&self, seed: u64, span: Duration, snapshots: Vec<u64>, counters: &Counters) -> Value {
        let seconds = span.as_secs_f64();
        let settled = FaultSchedule::new(span).kill_interval.as_secs_f64() / 3.0;
        let series = self.series(settled);
        let verdicts: Vec<_> =
            series.iter().filter_map(|series| Some((&series.name, judge::judge(series, seconds)?))).collect();
        let grew: Vec<_> = verdicts.iter().filter(|(_, verdict)| verdict.grew()).map(|(name, _)| *name).collect();
        let inconclusive: Vec<_> =
            series.iter().map(|series| &series.name).filter(|name| verdicts.iter().all(|(of, _)| of != name)).collect();
        let false_expiries = counters.count(FALSE_EXPIRIES) + counters.members.expired.load(Ordering::Relaxed);
        let unexpected = counters.all_unexpected();
        let failed = !grew.is_empty()
            || !inconclusive.is_empty()
            || false_expiries > 0
            || !unexpected.is_empty()
            || snapshots.contains(&0);
        let lines: serde_json::Map<_, _> =
            verdicts.iter().map(|(name, verdict)| ((*name).clone(), verdict.line())).collect();
        json!({
            "seed": seed, "seconds": seconds, "samples": self.samples.len(), "did": counters.counts(), "series": lines,
            "grew": grew, "not_judged": inconclusive, "newest_snapshots": snapshots, "false_expiries": false_expiries,
            "unexpected": unexpected.len(), "unexpected_first": unexpected.iter().take(20).collect::<Vec<_>>(),
            "failed": failed,
        })
    }
}
