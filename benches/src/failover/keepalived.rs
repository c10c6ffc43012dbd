//! Compares Leaseward with keepalived in one run: how long clients of an address wait after power loss, and how long
//! two hosts hold the address when the process that manages it gets SIGSTOP.
//!
//! Both use the same client, equivalent networks and similar timeouts: three keepalived advertisements take about one
//! Leaseward TTL. `shortest` compares the shortest timeouts instead.

pub(super) mod shortest;
pub(super) mod vrrp;

use std::time::Duration;

use leaseward_tests::hosts::outage::Timing;
use leaseward_tests::hosts::{HOSTS, Hosts};
use leaseward_tests::signal;
use leaseward_tests::stamps::boot_ns;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::clients::{start_prober, start_testbed, until_new_instance};
use super::{Testbed, TrialConfig, millis_between, progress, skipped};
use crate::figures::millis;

/// After the takeover, the hosts that have the address are counted for this long. Then the stopped processes resume.
const WINDOW: Duration = Duration::from_secs(3);

/// Trials are slow here, and differ little.
const TRIALS_MAX: usize = 10;

/// What is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stopped {
    Agent,
    AgentAndShim,
}

pub(crate) async fn keepalived() -> Value {
    let mut config = TrialConfig::from_env(5);
    config.trials = config.trials.min(TRIALS_MAX);
    if !leaseward_tests::is_root() {
        return skipped("needs root");
    }
    let quick = TrialConfig { timing: Timing { profile: "fast", ttl: "600ms".to_owned() }, ..config.clone() };
    let (mut pairs, mut overlaps, mut both) = (Vec::new(), 0, 0.0);
    for (advert_int, config) in [("1", &config), ("0.2", &quick)] {
        let theirs = vrrp::measure(advert_int, config.trials, WINDOW).await;
        let ours = Samples::measure(config).await;
        overlaps += ours.overlaps;
        both += ours.double_owned_ms();
        pairs.push(json!({ "keepalived": theirs, "ours": ours.line(config) }));
    }
    let shortest = shortest::shortest_ttl().await;
    overlaps += shortest["overlaps"].as_u64().unwrap_or(0) as usize;
    json!({
        "trials": config.trials, "window_ms": WINDOW.as_millis() as u64, "pairs": pairs, "shortest_ttl": shortest,
        "goal": { "ours_double_owned_ms": 0.0 }, "met": { "ours_double_owned": both == 0.0 }, "overlaps": overlaps,
    })
}

/// Leaseward's samples, in milliseconds.
#[derive(Default)]
struct Samples {
    gap: Vec<f64>,
    stopped_agent_gap: Vec<f64>,
    stopped_agent_both: Vec<f64>,
    stopped_shim_gap: Vec<f64>,
    stopped_shim_both: Vec<f64>,
    overlaps: usize,
}

impl Samples {
    async fn measure(config: &TrialConfig) -> Self {
        let mut testbed = start_testbed(config).await.expect("we are root");
        let mut ours = Self::default();
        for trial in 0..config.trials {
            ours.gap.push(lose_power(&mut testbed, false, Duration::ZERO).await);
            for stopped in [Stopped::Agent, Stopped::AgentAndShim] {
                let (gap, both) = stop(&testbed, stopped).await;
                let (gaps, double_owned) = match stopped {
                    Stopped::Agent => (&mut ours.stopped_agent_gap, &mut ours.stopped_agent_both),
                    Stopped::AgentAndShim => (&mut ours.stopped_shim_gap, &mut ours.stopped_shim_both),
                };
                gaps.push(gap);
                double_owned.push(both);
                ours.overlaps += testbed.count_overlaps();
            }
            let summary =
                format!("{:.0} ms without an answer; two owners for {} ms", ours.gap[trial], ours.double_owned_ms());
            progress(&format!("ours, {}", config.timing.ttl), trial, config.trials, &summary);
        }
        ours
    }

    fn double_owned_ms(&self) -> f64 {
        self.stopped_agent_both.iter().chain(&self.stopped_shim_both).sum()
    }

    fn line(&self, config: &TrialConfig) -> Value {
        json!({
            "ttl_ms": config.ttl_ms(), "profile": config.timing.profile,
            "power_loss_gap": millis(&self.gap),
            "stopped_agent": {
                "gap": millis(&self.stopped_agent_gap), "double_owned": millis(&self.stopped_agent_both),
            },
            "stopped_agent_and_shim": {
                "gap": millis(&self.stopped_shim_gap), "double_owned": millis(&self.stopped_shim_both),
            },
        })
    }
}

/// Cuts the power of the server's host, `settle` after that host or another has become the leader. Returns the length of
/// the outage.
async fn lose_power(testbed: &mut Testbed, leads: bool, settle: Duration) -> f64 {
    let host = testbed.colocate().await;
    testbed.hosts.lead(if leads { host } else { (host + 1) % HOSTS.len() }).await;
    tokio::time::sleep(settle).await;
    let gap = {
        let prober = start_prober(testbed).await;
        let old = prober.newest().expect("a response");
        testbed.hosts.power_off(host);
        let (old, new) = until_new_instance(testbed, &prober, &old).await;
        millis_between(old.at, new.at)
    };
    testbed.restore(host).await;
    gap
}

/// Stops the processes that manage the address, resumes them after the window, and waits for the recovery. Returns the
/// length of the outage, and for how long two hosts had the address.
async fn stop(testbed: &Testbed, stopped: Stopped) -> (f64, f64) {
    let host = testbed.colocate().await;
    testbed.hosts.lead((host + 1) % HOSTS.len()).await;
    let prober = start_prober(testbed).await;
    let old = prober.newest().expect("a response");
    let mut newest_first: Vec<_> = HOSTS.to_vec();
    newest_first.retain(|other| *other != HOSTS[host]);
    newest_first.push(HOSTS[host]);
    let watch = testbed.hosts.network().watch(&newest_first, testbed.address(0));
    testbed.hosts.signal_agent(host, Signal::STOP);
    if stopped == Stopped::AgentAndShim {
        testbed.hosts.shims(host).into_iter().for_each(|shim| signal(shim, Signal::STOP));
    }
    let (old, new) = until_new_instance(testbed, &prober, &old).await;
    let gap = millis_between(old.at, new.at);
    let until = new.at + WINDOW.as_nanos() as u64;
    testbed.hosts.until("the window is over", async |_: &Hosts| boot_ns() > until).await;
    testbed.hosts.shims(host).into_iter().for_each(|shim| signal(shim, Signal::CONT));
    testbed.hosts.signal_agent(host, Signal::CONT);
    testbed.until_healthy().await;
    (gap, watch.stop().two_owners_for.as_secs_f64() * 1e3)
}
