//! Measures Leaseward at the shortest TTL that `status` accepts: the outage after a power loss, beside keepalived at its
//! own short interval, and the failovers of a cluster in which nothing fails.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_tests::hosts::outage::Timing;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{TRIALS_MAX, lose_power, vrrp};
use crate::failover::clients::start_testbed;
use crate::failover::{Testbed, TrialConfig, progress, skipped};
use crate::figures::{millis, percentile, ratio};

/// The shortest `timing.lease_ttl` that `status` accepts. `LEASEWARD_SHORTEST_TTL` overrides it.
const TTL: &str = "300ms";

/// The `timing.profile` that this TTL needs. `LEASEWARD_SHORTEST_PROFILE` overrides it.
const PROFILE: &str = "fastest";

/// keepalived's interval between two advertisements, in seconds.
const ADVERT_INT: &str = "0.1";

/// The targets for the median outage, as ratios to keepalived's.
const GOAL_RATIO: f64 = 1.0;
const GOAL_RATIO_LEADER: f64 = 1.5;

/// For how long the idle cluster is watched, unless `LEASEWARD_FOR` is set.
const IDLE_FOR: Duration = Duration::from_mins(30);

/// The server's timestamps are read and deleted this often, so that reading them is no load.
const IDLE_SAMPLE: Duration = Duration::from_secs(10);

fn config() -> TrialConfig {
    let profile = std::env::var("LEASEWARD_SHORTEST_PROFILE").map_or(PROFILE, |profile| &*profile.leak());
    let ttl = std::env::var("LEASEWARD_SHORTEST_TTL").unwrap_or_else(|_| TTL.to_owned());
    TrialConfig { timing: Timing { profile, ttl }, ..TrialConfig::from_env(TRIALS_MAX) }
}

/// Measures the outage after a power loss of a holder that follows, and of one that leads.
pub(crate) async fn shortest_ttl() -> Value {
    let config = config();
    let Some(mut testbed) = start_testbed(&config).await else { return skipped("needs root") };
    let objection = ttl_objection(&testbed).await;
    let (mut follower, mut leader, mut overlaps) = (Vec::new(), Vec::new(), 0);
    for trial in 0..config.trials {
        // A new leader restarts each TTL, so let one pass. The rest spreads the losses over the renewal interval.
        let settle = Duration::from_millis(config.ttl_ms()).mul_f64(1.0 + trial as f64 / config.trials as f64);
        for (leads, gaps) in [(false, &mut follower), (true, &mut leader)] {
            gaps.push(lose_power(&mut testbed, leads, settle).await);
            overlaps += testbed.count_overlaps();
        }
        let summary = format!("{:.0} ms without an answer; {:.0} ms as the leader", follower[trial], leader[trial]);
        progress(&format!("ours, {}", config.timing.ttl), trial, config.trials, &summary);
    }
    drop(testbed);

    let theirs = vrrp::power_loss(ADVERT_INT, config.trials).await;
    let to_theirs = |gaps: &[f64]| ratio(Some(percentile(gaps, 0.5)), theirs["power_loss_gap"]["p50_ms"].as_f64());
    let (ratio, ratio_leader) = (to_theirs(&follower), to_theirs(&leader));
    json!({
        "trials": config.trials, "ttl_ms": config.ttl_ms(), "profile": config.timing.profile,
        "keepalived": theirs, "power_loss_gap": millis(&follower), "power_loss_gap_leader": millis(&leader),
        "ratio": ratio, "ratio_leader": ratio_leader, "status_objects": objection,
        "goal": { "ratio": GOAL_RATIO, "ratio_leader": GOAL_RATIO_LEADER },
        "met": {
            "ratio": ratio.map(|ratio| ratio <= GOAL_RATIO),
            "ratio_leader": ratio_leader.map(|ratio| ratio <= GOAL_RATIO_LEADER),
            "status_accepts": objection.is_none(),
        },
        "overlaps": overlaps,
    })
}

/// Counts how often the server of an idle cluster gets a new lease, on any machine.
pub(crate) async fn idle_failovers() -> Value {
    let span = std::env::var("LEASEWARD_FOR").map_or(IDLE_FOR, |text| {
        text.parse::<leaseward_http::model::Duration>().expect("LEASEWARD_FOR is a duration such as 30m").into()
    });
    let config = config();
    let Some(testbed) = start_testbed(&config).await else { return skipped("needs root") };
    let objection = ttl_objection(&testbed).await;
    let term = async || testbed.hosts.until_some("the term", async |hosts| hosts.cluster()?["term"].as_u64()).await;
    let (first_term, began) = (term().await, Instant::now());

    let stamps = &testbed.servers[0].stamps;
    let (token, _) = testbed.hosts.until_some("the server stamps", async |_| stamps.tail()).await;
    let (mut tokens, mut overlaps) = (BTreeSet::from([token]), 0);
    testbed.count_overlaps();
    while began.elapsed() < span {
        sleep(IDLE_SAMPLE.min(span.saturating_sub(began.elapsed()))).await;
        for instance in stamps.instances() {
            if tokens.insert(instance.token) {
                eprintln!("idle-failovers: a failover within the first {} s", began.elapsed().as_secs());
            }
        }
        overlaps += testbed.count_overlaps();
    }

    // A server that has stopped for good gets no new lease, and must not count as undisturbed.
    let (token, _) = testbed.hosts.until_some("the server still stamps", async |_| stamps.tail()).await;
    tokens.insert(token);
    let failovers = tokens.len() - 1;
    json!({
        "seconds": span.as_secs(), "ttl_ms": config.ttl_ms(), "profile": config.timing.profile,
        "false_failovers": failovers, "elections": term().await.saturating_sub(first_term), "status_objects": objection,
        "goal": { "false_failovers": 0 },
        "met": { "false_failovers": failovers == 0, "status_accepts": objection.is_none() },
        "overlaps": overlaps,
    })
}

/// Returns what `status` says against the TTL, if anything.
async fn ttl_objection(testbed: &Testbed) -> Option<String> {
    let status = testbed.hosts.until_some("the status", async |hosts| hosts.cluster()).await;
    let problem = status["problems"].as_array()?.iter().find(|problem| problem["kind"] == "ttl_too_short")?;
    problem["text"].as_str().map(str::to_owned)
}
