//! Measures the time from a carrier loss on the service network to the first reply from another host, beside
//! keepalived.
//!
//! Leaseward's cluster traffic uses a second link, and it starts the server after the move. keepalived advertises on
//! the service link, and its server already runs on both hosts.

use std::net::SocketAddr;

use leaseward_tests::hosts::connect_probe::ConnectProbe;
use leaseward_tests::hosts::service::FLOATING;
use leaseward_tests::hosts::{CLIENT, HOSTS};
use leaseward_tests::stamps::boot_ns;
use serde_json::{Value, json};

use super::clients::until_new_instance;
use super::keepalived::vrrp;
use super::{PORT, ServerOptions, Testbed, TrialConfig, millis_between, progress, skipped};
use crate::figures::{millis, percentile};

const GOAL_MS: f64 = 1_000.0;

pub(crate) async fn carrier_loss() -> Value {
    let config = TrialConfig::from_env(10);
    let Some(mut testbed) = Testbed::start(&config).await else { return skipped("needs root") };
    testbed.hosts.network().add_service_network();
    let settings = &format!("[[vips]]\nip = {FLOATING:?}");
    testbed.add("web", &ServerOptions { address: None, greets: true, settings }).await;
    let (to, mut gaps) = (SocketAddr::new(FLOATING.parse().expect("an address"), PORT), Vec::new());
    for trial in 0..config.trials {
        testbed.until_healthy().await;
        let (host, network) = (HOSTS[testbed.colocate().await], testbed.hosts.network());
        let prober = network.within(CLIENT, || ConnectProbe::start(to));
        let old = testbed.hosts.until_some("the server responds", async |_| prober.newest()).await;
        let cut = boot_ns();
        network.set_service_port(host, "down");
        gaps.push(millis_between(cut, until_new_instance(&testbed, &prober, &old).await.1.at));
        network.set_service_port(host, "up");
        progress("carrier-loss", trial, config.trials, &format!("{:.0} ms", gaps[trial]));
    }
    let overlaps = testbed.count_overlaps();
    drop(testbed);
    let keepalived = [vrrp::carrier_loss("1", config.trials).await, vrrp::carrier_loss("0.2", config.trials).await];
    json!({
        "trials": config.trials, "first_reply": millis(&gaps), "keepalived": keepalived, "overlaps": overlaps,
        "goal": { "max_ms": GOAL_MS }, "met": { "max": percentile(&gaps, 1.0) <= GOAL_MS },
    })
}
