//! Measures the outage that clients see during a planned move and during failover after power loss.
//!
//! A gap runs from the old instance's last response to the new instance's first.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::thread::JoinHandle;

use leaseward_tests::WAIT_MAX;
use leaseward_tests::hosts::connect_probe::ConnectProbe;
use leaseward_tests::hosts::monitor::Monitor;
use leaseward_tests::hosts::probe::{ProbeResponse, greeting};
use leaseward_tests::hosts::{CLIENT, HOSTS};
use leaseward_tests::stamps::boot_ns;
use serde_json::{Value, json};

use super::{ServerOptions, Testbed, TrialConfig, millis_between, progress, skipped};
use crate::figures::{millis, percentile};

/// From the address's arrival on its new host to a client's first response.
const GOAL_RESPONSE_MS: f64 = 20.0;

/// From the address's arrival on its new host to the reset of an old, idle connection.
const GOAL_RESET_MS: f64 = 100.0;

/// An agent scans its connections every three seconds, and reports them to the cluster.
const CLIENTS_KNOWN_AFTER_NS: u64 = 4_000_000_000;

/// A server counts as working after this many responses.
const STEADY: usize = 50;

/// The name of the server.
const NAME: &str = "moving";

/// What clients observed during moves of one kind, in milliseconds.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) gap: Vec<f64>,
    address_to_first_packet: Vec<f64>,
    address_to_response: Vec<f64>,
    idle_reset: Vec<f64>,
    /// Idle clients that did not notice, or noticed by something other than a reset.
    idle_not_reset: usize,
}

/// Starts hosts with one server for clients to probe; `None` without root.
pub(super) async fn start_testbed(config: &TrialConfig) -> Option<Testbed> {
    let mut testbed = Testbed::start(config).await?;
    testbed.add(NAME, &ServerOptions { address: Some(0), greets: true, ..ServerOptions::default() }).await;
    Some(testbed)
}

pub(crate) async fn moved_gap() -> Value {
    let config = TrialConfig::from_env(20);
    let Some(mut testbed) = start_testbed(&config).await else { return skipped("needs root") };
    let (mut planned, mut lost, mut overlaps) = (Observations::default(), Observations::default(), 0);
    for trial in 0..config.trials {
        move_server(&testbed, &mut planned).await;
        overlaps += testbed.count_overlaps();
        let host = lose_power(&mut testbed, &mut lost).await;
        overlaps += testbed.count_overlaps();
        testbed.restore(host).await;
        let last = |samples: &[f64]| samples.last().copied().unwrap_or(f64::NAN);
        let summary = format!(
            "planned {:.1} ms without an answer; power loss {:.1} ms, of which {:.1} ms with the address",
            last(&planned.gap),
            last(&lost.gap),
            last(&lost.address_to_response)
        );
        progress("moved-gap", trial, config.trials, &summary);
    }
    let response = percentile(&lost.address_to_response, 0.5);
    let reset = percentile(&lost.idle_reset, 1.0);
    json!({
        "trials": config.trials, "ttl_ms": config.ttl_ms(),
        "planned_move": planned.line(), "power_loss": lost.line(),
        "goal": { "address_to_answer_p50_ms": GOAL_RESPONSE_MS, "idle_client_reset_max_ms": GOAL_RESET_MS },
        "met": {
            "address_to_answer_p50": response <= GOAL_RESPONSE_MS,
            "idle_client_reset_max": reset <= GOAL_RESET_MS && lost.idle_not_reset == 0,
        },
        "overlaps": overlaps,
    })
}

impl Observations {
    fn line(&self) -> Value {
        json!({
            "gap": millis(&self.gap),
            "address_to_first_sign": millis(&self.address_to_first_packet),
            "address_to_answer": millis(&self.address_to_response),
            "idle_client_reset_after_address": millis(&self.idle_reset),
            "idle_clients_that_noticed_otherwise": self.idle_not_reset,
        })
    }

    /// Records one move. `old` is the old instance's last response, and `new` the new instance's first.
    async fn record(
        &mut self,
        testbed: &Testbed,
        observers: Observers,
        since: u64,
        old: &ProbeResponse,
        new: &ProbeResponse,
    ) {
        let host = HOSTS.iter().position(|host| new.machine == *host).expect("a known host");
        let monitor = &observers.monitors[host];
        let added = async |_: &_| monitor.added(testbed.address(0), since);
        let added = testbed.hosts.until_some("its address was added", added).await;
        let first_packet = async |_: &_| observers.prober.first_response(added);
        let first_packet = testbed.hosts.until_some("the first packet from the new host", first_packet).await;
        self.gap.push(millis_between(old.at, new.at));
        self.address_to_first_packet.push(millis_between(added, first_packet));
        self.address_to_response.push(millis_between(added, new.at));
        match observers.idle.join().expect("it only reads") {
            (at, Some(ErrorKind::ConnectionReset)) => self.idle_reset.push(millis_between(added, at)),
            (_, _) => self.idle_not_reset += 1,
        }
    }
}

/// The observing clients.
struct Observers {
    prober: ConnectProbe,
    /// Returns when the idle connection ended, and with which error.
    idle: JoinHandle<(u64, Option<ErrorKind>)>,
    monitors: Vec<Monitor>,
}

impl Observers {
    /// Starts the clients, and waits until the server responds and its agent has reported them.
    async fn start(testbed: &Testbed) -> Self {
        let (network, to) = (testbed.hosts.network(), testbed.greeter());
        let mut idle = network.within(CLIENT, || TcpStream::connect_timeout(&to, WAIT_MAX)).expect("it is there");
        greeting(&idle, WAIT_MAX).expect("it greets");
        let connected = boot_ns();
        let idle = std::thread::spawn(move || {
            let error = idle.read(&mut [0]).err().map(|error| error.kind());
            (boot_ns(), error)
        });
        let monitors = HOSTS.iter().map(|host| network.monitor(host)).collect();
        let prober = start_prober(testbed).await;
        let clients_reported =
            async |_: &_| prober.newest().is_some_and(|response| response.at > connected + CLIENTS_KNOWN_AFTER_NS);
        testbed.hosts.until("its clients are known", clients_reported).await;
        Self { prober, idle, monitors }
    }
}

/// Starts probing, and waits until the server responds steadily.
pub(super) async fn start_prober(testbed: &Testbed) -> ConnectProbe {
    let to = testbed.greeter();
    let prober = testbed.hosts.network().within(CLIENT, || ConnectProbe::start(to));
    testbed.hosts.until("the server responds steadily", async |_| prober.count() >= STEADY).await;
    prober
}

/// Returns the last response of the instance that sent this one, and the first response of the next instance.
pub(super) async fn until_new_instance(
    testbed: &Testbed,
    prober: &ConnectProbe,
    old: &ProbeResponse,
) -> (ProbeResponse, ProbeResponse) {
    let new = testbed.hosts.until_some("another instance responds", async |_| prober.other_than(old.token)).await;
    (prober.last(old.token).expect("the server responded"), new)
}

async fn move_server(testbed: &Testbed, observations: &mut Observations) {
    let host = testbed.colocate().await;
    let observers = Observers::start(testbed).await;
    let old = observers.prober.newest().expect("a response");
    let since = boot_ns();
    testbed.hosts.must(&["server", "move", NAME, "--to", HOSTS[(host + 1) % HOSTS.len()]]);
    let (old, new) = until_new_instance(testbed, &observers.prober, &old).await;
    observations.record(testbed, observers, since, &old, &new).await;
}

/// Cuts the power of the server's host, which is not the leader. Returns the host.
async fn lose_power(testbed: &mut Testbed, observations: &mut Observations) -> usize {
    let host = testbed.colocate().await;
    testbed.hosts.lead((host + 1) % HOSTS.len()).await;
    let observers = Observers::start(testbed).await;
    let old = observers.prober.newest().expect("a response");
    let since = boot_ns();
    testbed.hosts.power_off(host);
    let (old, new) = until_new_instance(testbed, &observers.prober, &old).await;
    observations.record(testbed, observers, since, &old, &new).await;
    host
}
