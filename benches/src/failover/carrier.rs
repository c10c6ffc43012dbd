//! Measures the time from a carrier loss on the service network to the first reply from another host, beside
//! keepalived.
//!
//! Leaseward's cluster traffic uses a second link, and it starts the server after the move. keepalived advertises on
//! the service link, and its server already runs on both hosts.

use std::net::SocketAddr;

use leaseward_tests::hosts::knock::Knocks;
use leaseward_tests::hosts::service::FLOATING;
use leaseward_tests::hosts::{CLIENT, HOSTS};
use leaseward_tests::stamps::boot_ns;
use serde_json::{Value, json};

use super::clients::changed;
use super::keepalived::vrrp;
use super::{Effort, PORT, Scene, ServerOptions, between, left_out, progress};
use crate::figures::{at_share, millis};

const GOAL_MS: f64 = 1_000.0;

pub(crate) async fn carrier_loss() -> Value {
    let effort = Effort::wanted(10);
    let Some(mut scene) = Scene::start(&effort).await else { return left_out("needs root") };
    scene.hosts.network().add_service_network();
    let settings = &format!("[[vips]]\nip = {FLOATING:?}");
    scene.add("web", &ServerOptions { address: None, greets: true, settings }).await;
    let (to, mut gaps) = (SocketAddr::new(FLOATING.parse().expect("an address"), PORT), Vec::new());
    for trial in 0..effort.trials {
        scene.until_whole().await;
        let (host, network) = (HOSTS[scene.together().await], scene.hosts.network());
        let knocks = network.within(CLIENT, || Knocks::start(to));
        let old = scene.hosts.until_some("the server answers", async |_| knocks.newest()).await;
        let cut = boot_ns();
        network.set_service_port(host, "down");
        gaps.push(between(cut, changed(&scene, &knocks, &old).await.1.at));
        network.set_service_port(host, "up");
        progress("carrier-loss", trial, effort.trials, &format!("{:.0} ms", gaps[trial]));
    }
    let overlaps = scene.count_overlaps();
    drop(scene);
    let keepalived = [vrrp::carrier_loss("1", effort.trials).await, vrrp::carrier_loss("0.2", effort.trials).await];
    json!({
        "trials": effort.trials, "first_reply": millis(&gaps), "keepalived": keepalived, "overlaps": overlaps,
        "goal": { "max_ms": GOAL_MS }, "met": { "max": at_share(&gaps, 1.0) <= GOAL_MS },
    })
}
