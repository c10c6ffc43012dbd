//! Measures failover on hosts: network namespaces with one link and one agent each, plus a client host.
//!
//! Execution times come from the servers' own timestamps, and every trial checks that no two instances overlapped. Each
//! figure is printed beside its target. Requires root; without it, each line reports that it was skipped.
//! `LEASEWARD_TRIALS` sets the number of trials and `LEASEWARD_TTL` the TTL (such as `1s`).

mod carrier;
mod clients;
mod crash;
mod keepalived;
mod power;

use std::fs;
use std::net::SocketAddr;

use leaseward_http::model::{Duration, Machine, Session};
use leaseward_tests::execs::WatchedProgram;
use leaseward_tests::hosts::outage::{TimedResponse, Timing};
use leaseward_tests::hosts::{HOSTS, Hosts};
use leaseward_tests::stamps::{Stamps, boot_ns};
use leaseward_tests::victim;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use carrier::carrier_loss;
pub(crate) use clients::moved_gap;
pub(crate) use crash::crash_in_place;
pub(crate) use keepalived::keepalived;
pub(crate) use keepalived::shortest::{idle_failovers, shortest_ttl};
pub(crate) use power::{power_loss, power_loss_leader};

/// The port on which servers greet clients.
const PORT: u16 = 7000;

/// The number of trials and the cluster's timing.
#[derive(Debug, Clone)]
pub(crate) struct TrialConfig {
    trials: usize,
    timing: Timing,
}

impl TrialConfig {
    /// Reads the settings from the environment.
    fn from_env(default_trials: usize) -> Self {
        let trials = std::env::var("LEASEWARD_TRIALS").ok();
        let trials = trials.map_or(default_trials, |trials| trials.parse().expect("LEASEWARD_TRIALS is a number"));
        let ttl = std::env::var("LEASEWARD_TTL").unwrap_or_else(|_| "3s".to_owned());
        Self { trials: trials.max(1), timing: Timing { profile: "default", ttl } }
    }

    fn ttl_ms(&self) -> u64 {
        self.timing.ttl.parse::<Duration>().expect("a time to live such as 3s").millis()
    }
}

/// The reason reported for an interrupted measurement.
pub(crate) const STOPPED: &str = "stopped by a signal";

/// Runs a benchmark until it ends or a signal interrupts it. The hosts are removed before this returns.
pub(crate) fn on_hosts(runtime: &Runtime, bench: impl Future<Output = Value>) -> Value {
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).expect("signals can be listened to");
        tokio::select! {
            line = bench => line,
            _ = terminate.recv() => skipped(STOPPED),
            _ = ctrl_c() => skipped(STOPPED),
        }
    })
}

/// Returns the result line of a skipped measurement.
fn skipped(reason: &str) -> Value {
    json!({ "left_out": reason })
}

/// Prints progress to stderr.
fn progress(bench: &str, trial: usize, trials: usize, summary: &str) {
    eprintln!("{bench}: {} of {trials}: {summary}", trial + 1);
}

fn millis(ns: i64) -> f64 {
    ns as f64 / 1e6
}

/// Milliseconds from one moment to another.
fn millis_between(from: u64, to: u64) -> f64 {
    millis(to.cast_signed() - from.cast_signed())
}

/// A server that writes timestamps.
struct StampingServer {
    name: String,
    stamps: Stamps,
    execs: WatchedProgram,
}

/// A server's description besides its name.
#[derive(Default)]
struct ServerOptions<'a> {
    /// The index of the server's floating address.
    address: Option<u8>,
    /// Whether the server listens on [`PORT`]. Only one server per host can.
    greets: bool,
    settings: &'a str,
}

/// Hosts with servers that write timestamps. Repeated losses do not quarantine them.
struct Testbed {
    hosts: Hosts,
    servers: Vec<StampingServer>,
}

impl Testbed {
    /// Starts hosts without servers; `None` without root.
    async fn start(config: &TrialConfig) -> Option<Self> {
        let hosts = Hosts::timed(config.timing.clone()).await?;
        // Here machines are lost on purpose.
        hosts.must(&["policy", "set", "quarantine_losses=0", "poison_after=0"]);
        Some(Self { hosts, servers: Vec::new() })
    }

    /// Defines a server and waits until it runs.
    async fn add(&mut self, name: &str, options: &ServerOptions<'_>) {
        let stamps = Stamps::at(&self.hosts.dir().join(format!("{name}.stamps")));
        let program = self.hosts.dir().join(format!("{name}.program"));
        let execs = WatchedProgram::copy(&victim(), &program).expect("the program can be watched");
        let (victim, path, port) = (program.to_string_lossy(), stamps.path().to_string_lossy(), PORT.to_string());
        let greeting = ["--greet", &port];
        let greeting = if options.greets { &greeting[..] } else { &[] };
        let command = [&[&*victim, "stamp", &*path], greeting].concat();
        let vips = options.address.map(|index| format!("vips = [{{ ip = \"{}\" }}]\n", self.address(index)));
        let text = format!(
            "command = {:?}\nstop_grace = \"500ms\"\ncandidates = {HOSTS:?}\n{}[restart]\ncluster = 1000\n{}\n",
            command,
            vips.unwrap_or_default(),
            options.settings,
        );
        let file = self.hosts.dir().join(format!("{name}.toml"));
        fs::write(&file, text).expect("the file is written");
        self.hosts.must(&["server", "apply", "-f", &file.to_string_lossy()]);
        self.hosts.phase(name, "running").await;
        self.servers.push(StampingServer { name: name.to_owned(), stamps, execs });
    }

    /// Returns a floating address.
    fn address(&self, index: u8) -> std::net::IpAddr {
        self.hosts.network().v4(100 + index)
    }

    /// Returns where the server with the first floating address greets.
    fn greeter(&self) -> SocketAddr {
        SocketAddr::new(self.address(0), PORT)
    }

    /// Returns the host on which a server runs, once it does.
    async fn host_of(&self, name: &str) -> usize {
        let server = self.hosts.phase(name, "running").await;
        HOSTS.iter().position(|host| server["machine"] == *host).expect("a known host")
    }

    /// Returns the host on which all servers run; moves those that run elsewhere than the first.
    async fn colocate(&self) -> usize {
        let host = self.host_of(&self.servers[0].name).await;
        for server in &self.servers[1..] {
            if self.host_of(&server.name).await != host {
                self.hosts.must(&["server", "move", &server.name, "--to", HOSTS[host]]);
                self.host_of(&server.name).await;
            }
        }
        host
    }

    /// Powers a host on and waits until the cluster is healthy.
    async fn restore(&mut self, host: usize) {
        self.hosts.power_on(host);
        self.until_healthy().await;
    }

    /// Waits until every host is connected and votes.
    async fn until_healthy(&self) {
        self.hosts.until_connected(HOSTS.len() as u64).await;
        let health = async |hosts: &Hosts| hosts.cluster().is_some_and(|cluster| cluster["health"] == "ok");
        self.hosts.until("the cluster is healthy", health).await;
    }

    /// Returns the tokens under which the servers run now, in their order.
    fn tokens(&self) -> Vec<u64> {
        self.servers.iter().map(|server| server.stamps.tail().expect("it runs").0).collect()
    }

    /// Waits until every server has written a timestamp under a new token.
    async fn until_failed_over(&self, old: &[u64]) {
        let is_new =
            |(server, old): (&StampingServer, &u64)| server.stamps.tail().is_some_and(|(token, _)| token != *old);
        let all_moved = async |_: &Hosts| self.servers.iter().zip(old).all(is_new);
        self.hosts.until("every server runs elsewhere", all_moved).await;
    }

    /// Counts the overlaps since the last count, and deletes the timestamps.
    fn count_overlaps(&self) -> usize {
        self.servers
            .iter()
            .map(|server| {
                let overlaps = server.stamps.overlaps();
                server.stamps.clear();
                overlaps
            })
            .sum()
    }
}

/// Asks the leader when a machine's session expires without further renewals: at the earliest at this boot clock time.
/// `None` if that host does not lead.
struct Renewals {
    path: String,
    leader: usize,
}

impl Renewals {
    fn new(hosts: &Hosts, machine: usize, leader: usize) -> Option<Self> {
        let machine = hosts.get_from(leader, &format!("/v1/machines/{}", HOSTS[machine]))?;
        let machine: Machine = serde_json::from_value(machine.body).ok()?;
        let path = format!("/v1/sessions/{}?consistency=stale", machine.session?);
        Some(Self { path, leader })
    }

    fn deadline(&self, hosts: &Hosts) -> Option<u64> {
        let TimedResponse { sent_at, body } = hosts.get_from(self.leader, &self.path)?;
        let session: Session = serde_json::from_value(body).ok()?;
        Some(sent_at + session.remaining?.millis() * 1_000_000)
    }

    /// Waits until `share` of the renewal interval has passed since the machine's last renewal.
    async fn until_renewed_ago(&self, hosts: &Hosts, ttl_ms: u64, share: f64) -> u64 {
        let ttl = ttl_ms * 1_000_000;
        let ago = (ttl as f64 / 4.0 * share) as u64;
        hosts
            .until_some("the chosen point in the renewal interval", async |hosts| {
                let deadline = self.deadline(hosts)?;
                let since = (boot_ns() + ttl).checked_sub(deadline)?;
                (since >= ago && since < ago + ttl / 16).then_some(deadline)
            })
            .await
    }
}
