//! Two hosts on a private network, each with keepalived and a server.
//!
//! Neither host is preferred (`nopreempt`), so the address moves only when its owner is down or unresponsive.

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use leaseward_tests::hosts::connect_probe::ConnectProbe;
use leaseward_tests::hosts::network::Network;
use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{eventually, signal, victim};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::failover::{PORT, millis_between, progress, skipped};
use crate::figures::millis;

/// The path of keepalived on Debian.
const PROGRAM: &str = "/usr/sbin/keepalived";

const NOT_INSTALLED: &str = "keepalived is not installed: apt-get install keepalived";

/// The hosts. A server's token is its host's position, from 1.
const PAIR: [&str; 2] = ["k1", "k2"];
const CLIENT: &str = "client";

/// A server counts as working after this many responses.
const STEADY: usize = 50;

struct Vrrp {
    // Before the directory: its processes use it.
    network: Network,
    started: [Vec<Child>; 2],
    dir: TempDir,
}

/// Measures power loss and a stopped master, with an advertisement every `advert_int` seconds.
pub(super) async fn measure(advert_int: &str, trials: usize, window: Duration) -> Value {
    if !Path::new(PROGRAM).exists() {
        return skipped(NOT_INSTALLED);
    }
    let mut vrrp = Vrrp::start(advert_int).await;
    let (mut gap, mut both, mut takeover) = (Vec::new(), Vec::new(), Vec::new());
    for trial in 0..trials {
        gap.push(vrrp.lose_power().await);
        let (after, double) = vrrp.stop_master(window).await;
        takeover.push(after);
        both.push(double);
        let summary = format!("{:.0} ms without an answer; two owners for {double:.0} ms", gap[trial]);
        progress(&format!("keepalived, advert_int {advert_int}"), trial, trials, &summary);
    }
    json!({
        "advert_int": advert_int, "power_loss_gap": millis(&gap),
        "stopped_master": { "taken_over_after": millis(&takeover), "double_owned": millis(&both) },
    })
}

/// Measures power loss alone.
pub(super) async fn power_loss(advert_int: &str, trials: usize) -> Value {
    if !Path::new(PROGRAM).exists() {
        return skipped(NOT_INSTALLED);
    }
    let (mut vrrp, mut gaps) = (Vrrp::start(advert_int).await, Vec::new());
    for trial in 0..trials {
        spread(advert_int, trial, trials).await;
        gaps.push(vrrp.lose_power().await);
        progress(&format!("keepalived, advert_int {advert_int}"), trial, trials, &format!("{:.0} ms", gaps[trial]));
    }
    json!({ "advert_int": advert_int, "power_loss_gap": millis(&gaps) })
}

/// Spreads the trials' losses over the time between two advertisements.
async fn spread(advert_int: &str, trial: usize, trials: usize) {
    let share = trial as f64 / trials as f64;
    tokio::time::sleep(Duration::from_secs_f64(advert_int.parse::<f64>().expect("seconds") * share)).await;
}

/// Measures the time from the owner's carrier loss to the other host's first reply.
pub(in crate::failover) async fn carrier_loss(advert_int: &str, trials: usize) -> Value {
    if !Path::new(PROGRAM).exists() {
        return skipped(NOT_INSTALLED);
    }
    let (vrrp, mut gaps) = (Vrrp::start(advert_int).await, Vec::new());
    for trial in 0..trials {
        let (host, prober) = vrrp.steady().await;
        spread(advert_int, trial, trials).await;
        let (old, cut) = (1 + host as u64, boot_ns());
        vrrp.network.set_cable(PAIR[host], false);
        eventually("the other host answers", async || prober.other_than(old).is_some()).await;
        gaps.push(millis_between(cut, prober.other_than(old).expect("just seen").at));
        let log = || fs::read_to_string(vrrp.path(host, "log")).unwrap_or_default();
        let is_faulty = || log().rfind("Entering FAULT") > log().rfind("Entering BACKUP");
        eventually("the old owner notices", async || is_faulty()).await;
        vrrp.network.set_cable(PAIR[host], true);
        eventually("the old owner is a backup", async || !is_faulty()).await;
        progress(&format!("keepalived, advert_int {advert_int}"), trial, trials, &format!("{:.0} ms", gaps[trial]));
    }
    json!({ "advert_int": advert_int, "first_reply": millis(&gaps) })
}

impl Vrrp {
    async fn start(advert_int: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("lw").tempdir().expect("a directory");
        let base_dir = dir.path().join("host");
        fs::create_dir(&base_dir).expect("a directory");
        let mut vrrp = Self { network: Network::new(), started: [Vec::new(), Vec::new()], dir };
        for name in PAIR.into_iter().chain([CLIENT]) {
            let host_dir = vrrp.dir.path().join(name);
            fs::create_dir(&host_dir).expect("a directory");
            vrrp.network.add(name, &host_dir, &base_dir, None);
        }
        for host in 0..PAIR.len() {
            fs::write(vrrp.path(host, "conf"), vrrp.settings(host, advert_int)).expect("the settings are written");
            vrrp.power_on(host).await;
        }
        vrrp.owner().await;
        vrrp
    }

    fn settings(&self, host: usize, advert_int: &str) -> String {
        format!(
            "global_defs {{\n router_id {}\n vrrp_version 3\n}}\nvrrp_instance v {{\n state BACKUP\n nopreempt\n \
             interface eth0\n virtual_router_id 51\n priority {}\n advert_int {advert_int}\n virtual_ipaddress {{\n  \
             {}/32 dev eth0\n }}\n}}\n",
            PAIR[host],
            100 + host,
            self.floating()
        )
    }

    fn floating(&self) -> IpAddr {
        self.network.v4(100)
    }

    fn path(&self, host: usize, name: &str) -> PathBuf {
        self.dir.path().join(format!("{}.{name}", PAIR[host]))
    }

    /// Starts a host's processes, and waits until its keepalived manages the address.
    async fn power_on(&mut self, host: usize) {
        let index = 1 + host as u8;
        self.network.keep_only(PAIR[host], &[self.network.v4(index), self.network.v6(index)]);
        self.network.set_cable(PAIR[host], true);
        // Like `/run`, these files do not survive a power loss.
        for file in ["pid", "vrrp_pid"] {
            fs::remove_file(self.path(host, file)).ok();
        }
        let stamps = self.path(host, "stamps");
        let mut server = self.network.command(PAIR[host], &victim());
        server.arg("stamp").arg(&stamps).args(["--greet", &PORT.to_string()]);
        server.env("LEASEWARD_MACHINE", PAIR[host]).env("LEASEWARD_TOKEN", index.to_string());
        let log = File::create(self.path(host, "log")).expect("a log");
        let mut keepalived = self.network.command(PAIR[host], Path::new(PROGRAM));
        keepalived
            .args(["--dont-fork", "--log-console", "--log-detail", "--vrrp", "--use-file"])
            .arg(self.path(host, "conf"));
        keepalived.arg("--pid").arg(self.path(host, "pid")).arg("--vrrp_pid").arg(self.path(host, "vrrp_pid"));
        keepalived.stdout(log.try_clone().expect("a log")).stderr(log);
        let children = [server.stdout(Stdio::null()).spawn(), keepalived.spawn()];
        self.started[host] = children.into_iter().map(|child| child.expect("it starts")).collect();
        let read_log = || fs::read_to_string(self.path(host, "log")).unwrap_or_default();
        eventually("keepalived minds the address", async || read_log().contains("Entering BACKUP STATE")).await;
    }

    /// Returns the one host that has the address.
    async fn owner(&self) -> usize {
        let owners =
            || (0..PAIR.len()).filter(|host| self.network.has(PAIR[*host], self.floating())).collect::<Vec<_>>();
        eventually("one has the address", async || owners().len() == 1).await;
        owners().first().copied().expect("a host has the address")
    }

    /// Returns the owner, and a prober that it responds to steadily.
    async fn steady(&self) -> (usize, ConnectProbe) {
        let host = self.owner().await;
        let to = SocketAddr::new(self.floating(), PORT);
        let prober = self.network.within(CLIENT, || ConnectProbe::start(to));
        eventually("the server responds steadily", async || prober.count() >= STEADY).await;
        (host, prober)
    }

    /// Cuts the owner's power. Returns the length of the outage.
    async fn lose_power(&mut self) -> f64 {
        let (host, prober) = self.steady().await;
        let old = 1 + host as u64;
        self.network.set_cable(PAIR[host], false);
        self.network.kill_all(PAIR[host]);
        self.started[host].iter_mut().for_each(|child| drop(child.wait()));
        eventually("the other node responds", async || prober.other_than(old).is_some()).await;
        let last = prober.last(old).expect("the server responded");
        let first = prober.other_than(old).expect("just seen");
        self.power_on(host).await;
        millis_between(last.at, first.at)
    }

    /// Stops the owner's keepalived, and resumes it after the window. Returns after how long the other host had the
    /// address, and for how long both had it.
    async fn stop_master(&self, window: Duration) -> (f64, f64) {
        let host = self.owner().await;
        let other = 1 - host;
        let watch = self.network.watch(&[PAIR[other], PAIR[host]], self.floating());
        let monitor = self.network.monitor(PAIR[other]);
        let stopped = boot_ns();
        self.signal(host, Signal::STOP);
        eventually("the other one takes the address", async || monitor.added(self.floating(), stopped).is_some()).await;
        let taken = monitor.added(self.floating(), stopped).expect("just seen");
        let until = taken + window.as_nanos() as u64;
        eventually("the window is over", async || boot_ns() > until).await;
        self.signal(host, Signal::CONT);
        self.owner().await;
        (millis_between(stopped, taken), watch.stop().two_owners_for.as_secs_f64() * 1e3)
    }

    /// Sends a signal to all keepalived processes on a host.
    fn signal(&self, host: usize, kind: Signal) {
        let name = |pid: u32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        let pids = self.network.processes(PAIR[host]);
        pids.into_iter().filter(|pid| name(*pid).trim() == "keepalived").for_each(|pid| signal(pid, kind));
    }
}
