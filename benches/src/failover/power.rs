//! Measures failover after power loss: the delay from the earliest safe instant until the servers execute elsewhere.
//!
//! The last renewal comes from the leader's clock, the bound from the event history, and the execution time from the
//! kernel. Uncertainty counts against Leaseward: request latency is included. The time of the program's first
//! timestamp, after it has loaded its libraries, is also reported.

use leaseward_http::model::{History, Incident};
use leaseward_tests::hosts::{HOSTS, Hosts};
use leaseward_tests::stamps::boot_ns;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

use super::{Renewals, ServerOptions, Testbed, TrialConfig, millis_between, progress, skipped};
use crate::figures::{millis, percentile};
use crate::floor;

/// Servers on the machine; the latter half with an address each.
const SERVERS: usize = 4;

/// The allowed excess over the bound, in milliseconds, if another machine leads.
const GOAL_P50_MS: f64 = 15.0;
const GOAL_P99_MS: f64 = 60.0;

/// The extra time allowed if the lost machine is the leader.
const LEADER_EXTRA_MS: f64 = 300.0;

/// From the last renewal to execution, in times to live.
const GOAL_RATIO: f64 = 1.05;

/// All trials, in milliseconds.
#[derive(Default)]
struct Samples {
    excess: Vec<f64>,
    excess_at_first_stamp: Vec<f64>,
    excess_without_address: Vec<f64>,
    excess_with_address: Vec<f64>,
    ratio: Vec<f64>,
    expiry_delay: Vec<f64>,
    decision_delay: Vec<f64>,
    decided_to_exec: Vec<f64>,
    bound_ms: u64,
    overlaps: usize,
}

/// The machine that is lost is not the leader's.
pub(crate) async fn power_loss() -> Value {
    measure("power-loss", false).await
}

/// The machine that is lost leads.
pub(crate) async fn power_loss_leader() -> Value {
    measure("power-loss-leader", true).await
}

async fn measure(bench: &str, leads: bool) -> Value {
    let config = TrialConfig::from_env(50);
    let Some(mut testbed) = Testbed::start(&config).await else { return skipped("needs root") };
    for index in 0..SERVERS {
        let address = (index >= SERVERS / 2).then_some(index as u8);
        testbed.add(&format!("s{index}"), &ServerOptions { address, ..ServerOptions::default() }).await;
    }
    let mut samples = Samples::default();
    for trial in 0..config.trials {
        let share = 0.85 * (trial as f64 + 0.5) / config.trials as f64;
        let worst = lose_power(&mut testbed, &config, leads, share, &mut samples).await;
        progress(bench, trial, config.trials, &format!("the slowest server {worst:.1} ms over the bound"));
    }
    samples.line(&config, leads)
}

/// Cuts the power at `share` of the renewal interval. Returns the slowest server's excess over the bound.
async fn lose_power(
    testbed: &mut Testbed,
    config: &TrialConfig,
    leads: bool,
    share: f64,
    samples: &mut Samples,
) -> f64 {
    let host = testbed.colocate().await;
    let leader = if leads { host } else { (host + 1) % HOSTS.len() };
    testbed.hosts.lead(leader).await;
    samples.overlaps += testbed.count_overlaps();
    let renewals = testbed.hosts.until_some("its session", async |hosts| Renewals::new(hosts, host, leader)).await;
    let before = renewals.until_renewed_ago(&testbed.hosts, config.ttl_ms(), share).await;
    let old = testbed.tokens();
    let cut = boot_ns();
    testbed.hosts.power_off(host);
    // A renewal may have come between the query and the power cut.
    let deadline = if leads { before } else { renewals.deadline(&testbed.hosts).unwrap_or(before).max(before) };
    let renewed = deadline - config.ttl_ms() * 1_000_000;
    testbed.until_failed_over(&old).await;
    let mut worst = f64::MIN;
    for (server, old) in testbed.servers.iter().zip(&old) {
        let stamped = server.stamps.instances().into_iter().find(|run| run.token != *old).expect("it stamped").first;
        let exec = server.execs.first_after(cut).expect("it stamped, so it was executed");
        let incident = incident(testbed, &server.name, host).await;
        let bound = incident.bound.expect("the rules bound it").millis();
        let excess = millis_between(renewed, exec) - bound as f64;
        let has_address = incident.phases.iter().any(|phase| phase.name == "address");
        if has_address { &mut samples.excess_with_address } else { &mut samples.excess_without_address }.push(excess);
        samples.excess.push(excess);
        samples.excess_at_first_stamp.push(millis_between(renewed, stamped) - bound as f64);
        samples.ratio.push(millis_between(renewed, exec) / config.ttl_ms() as f64);
        samples.phases(&incident, deadline, renewed + bound * 1_000_000, exec);
        samples.bound_ms = bound;
        worst = worst.max(excess);
    }
    samples.overlaps += testbed.count_overlaps();
    testbed.restore(host).await;
    worst
}

/// Waits until the event history has the whole incident that began with the loss of this host, and returns it.
async fn incident(testbed: &Testbed, name: &str, host: usize) -> Incident {
    let find_incident = async |hosts: &Hosts| {
        let history: History = serde_json::from_value(hosts.get(&format!("/v1/servers/{name}/history"))?).ok()?;
        let newest = history.items.into_iter().next_back()?;
        (newest.from.as_deref() == Some(HOSTS[host]) && newest.ended.is_some()).then_some(newest)
    };
    testbed.hosts.until_some("the incident is complete", find_incident).await
}

impl Samples {
    /// Records the durations of the phases. Events have wall clock times, in whole milliseconds.
    fn phases(&mut self, incident: &Incident, deadline: u64, allowed: u64, exec: u64) {
        let phase_time = |name: &str| {
            incident.phases.iter().find(|phase| phase.name == name).map(|phase| on_boot_clock(phase.at.unix_millis()))
        };
        if let Some(expired) = phase_time("expired") {
            self.expiry_delay.push(millis_between(deadline, expired));
        }
        if let Some(decided) = phase_time("decided") {
            self.decision_delay.push(millis_between(allowed, decided));
            self.decided_to_exec.push(millis_between(decided, exec));
        }
    }

    fn line(self, config: &TrialConfig, leads: bool) -> Value {
        let extra = if leads { LEADER_EXTRA_MS } else { 0.0 };
        let goal = [GOAL_P50_MS + extra, GOAL_P99_MS + extra, GOAL_RATIO + extra / config.ttl_ms() as f64];
        let (p50, p99) = (percentile(&self.excess, 0.5), percentile(&self.excess, 0.99));
        let [ratio, ratio_p99] = [0.5, 0.99].map(|share| (percentile(&self.ratio, share) * 1e4).round() / 1e4);
        json!({
            "trials": config.trials, "servers": SERVERS, "ttl_ms": config.ttl_ms(), "bound_ms": self.bound_ms,
            "over_bound": millis(&self.excess),
            "over_bound_at_first_stamp": millis(&self.excess_at_first_stamp),
            "over_bound_without_address": millis(&self.excess_without_address),
            "over_bound_with_address": millis(&self.excess_with_address),
            "ratio": { "p50": ratio, "p99": ratio_p99 },
            "phases": {
                "expired_after_deadline": millis(&self.expiry_delay),
                "decided_after_bound": millis(&self.decision_delay),
                "decided_to_exec": millis(&self.decided_to_exec),
            },
            "goal": { "p50_ms": goal[0], "p99_ms": goal[1], "ratio_p50": goal[2] },
            "met": { "p50": p50 <= goal[0], "p99": p99 <= goal[1], "ratio_p50": ratio <= goal[2] },
            "overlaps": self.overlaps, "floor": floor::fdatasync(),
        })
    }
}

fn on_boot_clock(unix_ms: i64) -> u64 {
    let wall = clock_gettime(ClockId::Realtime);
    let wall_ns = wall.tv_sec * 1_000_000_000 + wall.tv_nsec;
    (boot_ns().cast_signed() - (wall_ns - unix_ms * 1_000_000)).cast_unsigned()
}
