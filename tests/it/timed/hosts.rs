//! Servers with floating addresses, as clients see them when a host loses power, its link or its agent.
//!
//! The timestamps of `leaseward-victim` show that instances never overlap. Clients measure the outage and must never
//! see an older token after a newer one. As root, an instance is dead within 100 ms of its deadline.

mod fence;
mod programs;

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use leaseward_tests::hosts::outage::Timing;
use leaseward_tests::hosts::probe::{Probe, ProbeResponse, greeting};
use leaseward_tests::hosts::watch::Watch;
use leaseward_tests::hosts::{CLIENT, HOSTS, Hosts};
use leaseward_tests::stamps::{Stamps, boot_ns};
use leaseward_tests::{WAIT_MAX, eventually, signal};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::sleep;

use crate::scenario::{TTL, token_of, victim};

/// The name of every server here.
const NAME: &str = "pay";

/// Where it listens.
const PORT: u16 = 7000;

/// The failover time after a host dies: the TTL, the grace period of a root fence, and the startup.
const FAILOVER_MAX: Duration = Duration::from_millis(TTL.as_millis() as u64 + 100 + 2_000);

/// Less than a move, which takes at least a TTL, and more than a brief stall of the client itself.
const NO_GAP: Duration = Duration::from_secs(2);

/// The kernel removes an expired address within slightly more than a second.
const ADDRESS_GONE_WITHIN: Duration = Duration::from_millis(1_200);

/// The time within which a client must notice a change.
const NOTICED_WITHIN: Duration = Duration::from_secs(3);

/// An agent scans its connections every three seconds, and reports them to the cluster.
const CLIENTS_REPORTED_AFTER: Duration = Duration::from_secs(4);

/// How long a link keeps flapping.
const FLAPS_FOR: Duration = Duration::from_secs(6);

/// A client counts as working after this many responses.
const STEADY: usize = 20;

/// Hosts with a server that greets, and clients of both its addresses.
struct Floating {
    hosts: Hosts,
    stamps: Stamps,
    probes: Vec<Probe>,
}

impl Floating {
    async fn hosts() -> Option<Self> {
        Self::timed(Timing::short()).await
    }

    async fn timed(timing: Timing) -> Option<Self> {
        let hosts = Hosts::timed(timing).await?;
        let stamps = Stamps::at(&hosts.dir().join("stamps"));
        Some(Self { hosts, stamps, probes: Vec::new() })
    }

    /// Starts hosts with a server that runs on the first of them, and responds.
    async fn start(options: &[&str]) -> Option<Self> {
        Self::start_timed(options, Timing::short()).await
    }

    async fn start_timed(options: &[&str], timing: Timing) -> Option<Self> {
        let mut scenario = Self::timed(timing).await?;
        scenario.hosts.must(&["server", "apply", "-f", &scenario.file(options)]);
        let to = [scenario.hosts.floating(), scenario.hosts.floating_v6()].map(|ip| SocketAddr::new(ip, PORT));
        scenario.probes = to.into_iter().map(|to| scenario.hosts.probe(to)).collect();
        let response = scenario.response_after_token(0).await;
        assert_eq!(response.machine, HOSTS[0], "its first candidate");
        let steady = async |_: &Hosts| scenario.probes.iter().all(|probe| probe.responses().len() >= STEADY);
        scenario.hosts.until("the server responds steadily", steady).await;
        Some(scenario)
    }

    /// Writes the server's file, and returns where it is.
    fn file(&self, options: &[&str]) -> String {
        let (port, stamps) = (PORT.to_string(), self.stamps.path().to_str().expect("text"));
        let command = [&[victim(), "stamp", stamps, "--greet", &port], options].concat();
        let text = format!(
            "command = {command:?}\nstop_grace = \"500ms\"\ncandidates = {HOSTS:?}\n\
             vips = [{{ ip = \"{}\" }}, {{ ip = \"{}\" }}]\n",
            self.hosts.floating(),
            self.hosts.floating_v6()
        );
        let file = self.hosts.dir().join(format!("{NAME}.toml"));
        fs::write(&file, text).expect("the file is written");
        file.to_str().expect("text").to_owned()
    }

    /// Returns a response under a token greater than this one, once each client has one.
    async fn response_after_token(&self, token: u64) -> ProbeResponse {
        let all = async |_: &Hosts| self.probes.iter().map(|probe| probe.after(token)).collect::<Option<Vec<_>>>();
        let responses = self.hosts.until_some("the server responds under a new token, at each address", all).await;
        responses[0].clone()
    }

    /// Waits until each client has had a response after this time.
    async fn until_response_since(&self, at: u64) {
        let all = async |_: &Hosts| self.probes.iter().all(|probe| probe.newest(at).is_some());
        self.hosts.until("the server responds at each address", all).await;
    }

    fn token(&self) -> u64 {
        self.probes[0].newest(0).expect("it responds").token
    }

    /// Both addresses are on this host, and on no other that a client can reach.
    #[track_caller]
    fn only_on(&self, host: usize) {
        for address in [self.hosts.floating(), self.hosts.floating_v6()] {
            assert_eq!(self.hosts.owners_of(address), [host], "{address}");
        }
    }

    /// Starts to watch which hosts have the addresses, which may move only to the second host.
    fn watch(&self) -> [Watch; 2] {
        let [old, new, _] = HOSTS;
        [self.hosts.floating(), self.hosts.floating_v6()].map(|ip| self.hosts.network().watch(&[new, old], ip))
    }

    #[track_caller]
    fn check_gaps(&self, description: &str, since: u64, at_most: Duration) {
        for probe in &self.probes {
            probe.check_gap(description, since, at_most);
        }
    }

    /// Returns the connection of a client that then stays idle.
    fn idle_client(&self) -> TcpStream {
        let to = SocketAddr::new(self.hosts.floating(), PORT);
        let stream = self.hosts.network().within(CLIENT, || TcpStream::connect_timeout(&to, WAIT_MAX));
        let stream = stream.expect("it is there");
        greeting(&stream, WAIT_MAX).expect("it greets");
        stream
    }
}

/// Checks that each address was on both hosts in turn, and never on both at once.
#[track_caller]
fn one_owner_at_a_time(watches: [Watch; 2]) {
    for watch in watches {
        let report = watch.stop();
        assert!(report.owners.iter().all(|times| *times > 0), "it did not move: {report:?}");
        assert_eq!(report.two_owners, 0, "two hosts had the address at one moment: {report:?}");
    }
}

/// A host loses power, and its addresses move.
#[tokio::test]
async fn power_loss_fails_over_the_address() {
    let Some(mut scenario) = Floating::start(&[]).await else { return };
    let old = scenario.token();
    let (mut active_stream, mut idle_stream) = (scenario.idle_client(), scenario.idle_client());
    let connected = boot_ns();
    // The harder case: the leader dies too.
    scenario.hosts.lead(0).await;
    scenario.until_response_since(connected + CLIENTS_REPORTED_AFTER.as_nanos() as u64).await;
    let off = boot_ns();
    scenario.hosts.power_off(0);
    let response = scenario.response_after_token(old).await;
    assert_eq!(response.machine, HOSTS[1]);
    scenario.check_gaps("power loss", off, FAILOVER_MAX);
    scenario.only_on(1);
    assert_eq!(scenario.stamps.exclusive().len(), 2);

    // A client that waits for the dead host's server is woken, and reset by the new owner. So is a client that keeps
    // sending.
    idle_stream.set_read_timeout(Some(NOTICED_WITHIN)).expect("a timeout");
    let woken = idle_stream.read(&mut [0]).expect_err("no more data arrives");
    assert_eq!(woken.kind(), ErrorKind::ConnectionReset, "an idle client was not woken");
    active_stream.set_read_timeout(Some(NOTICED_WITHIN)).expect("a timeout");
    let result = active_stream.write_all(b"?").and_then(|()| active_stream.read(&mut [0]));
    assert_eq!(result.expect_err("it is not known").kind(), ErrorKind::ConnectionReset);
}

/// A partitioned host gives up its server and addresses in time, and does not take them back.
///
/// Its agent is alive, so both the agent and the kernel end them. The test passes with either alone, and fails if the
/// host considers its lease valid for too long. [`agent_loss_fails_over_the_address`] covers the kernel alone.
#[tokio::test]
async fn link_loss_fails_over_the_address() {
    let Some(mut scenario) = Floating::start(&["--ignore-term"]).await else { return };
    let old = scenario.token();
    scenario.hosts.lead(0).await;
    let cut = boot_ns();
    scenario.hosts.cut_off(0);
    let addresses = [scenario.hosts.floating(), scenario.hosts.floating_v6()];
    let has_address = |hosts: &Hosts| addresses.iter().any(|ip| hosts.network().has(HOSTS[0], *ip));
    assert!(has_address(&scenario.hosts), "its time was not over");
    scenario.hosts.until("its addresses are gone", async |hosts| !has_address(hosts)).await;
    let removed_after = Duration::from_nanos(boot_ns() - cut);
    println!("cable pulled: its addresses were gone after {removed_after:?}");
    assert!(removed_after <= TTL + ADDRESS_GONE_WITHIN, "gone only after {removed_after:?}");

    assert_eq!(scenario.response_after_token(old).await.machine, HOSTS[1]);
    scenario.check_gaps("cable pulled", cut, FAILOVER_MAX);
    let instances = scenario.stamps.exclusive();
    assert!(instances[0].last > cut, "it should have run on for a while");
    assert!(instances[0].last < cut + TTL.as_nanos() as u64, "it outlived its deadline");

    scenario.hosts.plug_in(0);
    scenario.hosts.until_connected(3).await;
    let healed = boot_ns();
    scenario.until_response_since(healed + TTL.as_nanos() as u64).await;
    scenario.only_on(1);
    assert_eq!(scenario.stamps.exclusive().len(), 2, "the one that came back moved something");
    scenario.check_gaps("plugged in again", healed, NO_GAP);
}

/// A link flaps, each time for less than a TTL. The kernel takes longer to use it again, so its host is sometimes lost.
#[tokio::test]
async fn flapping_link_never_causes_two_instances() {
    let Some(mut scenario) = Floating::start(&["--ignore-term"]).await else { return };
    // After a third loss it would come back as cordoned, not as connected.
    scenario.hosts.must(&["policy", "set", "quarantine_losses=0"]);
    // The host votes but does not lead, because a node that returns with a newer term would depose the leader.
    scenario.hosts.lead(2).await;
    let term = |hosts: &Hosts| hosts.cluster().map(|cluster| cluster["term"].clone());
    let before = term(&scenario.hosts);
    let began = boot_ns();
    while boot_ns() < began + FLAPS_FOR.as_nanos() as u64 {
        scenario.hosts.cut_off(0);
        sleep(TTL / 5).await;
        scenario.hosts.plug_in(0);
        sleep(TTL / 3).await;
    }
    scenario.hosts.until_connected(3).await;
    let steady = boot_ns();
    scenario.until_response_since(steady + TTL.as_nanos() as u64).await;
    let instances = scenario.stamps.exclusive();
    println!("a link that flaps for {FLAPS_FOR:?}: {} instances", instances.len());
    assert_eq!(term(&scenario.hosts), before, "the leader was deposed");
    let machine = scenario.hosts.phase(NAME, "running").await["machine"].clone();
    let host = HOSTS.iter().position(|name| machine == *name).expect("one of ours");
    scenario.only_on(host);
    assert_eq!(scenario.stamps.exclusive().len(), instances.len(), "the server keeps moving");
}

/// Nothing on a host executes while its clock keeps running, as in a suspend. It wakes up and takes nothing back.
#[tokio::test]
async fn frozen_host_loses_its_address() {
    let Some(scenario) = Floating::start(&["--ignore-term"]).await else { return };
    let old = scenario.token();
    scenario.hosts.lead(2).await;
    let asleep = boot_ns();
    let pids = scenario.hosts.network().processes(HOSTS[0]);
    pids.iter().for_each(|pid| signal(*pid, Signal::STOP));
    assert_eq!(scenario.response_after_token(old).await.machine, HOSTS[1]);
    scenario.check_gaps("asleep", asleep, FAILOVER_MAX);
    pids.iter().for_each(|pid| signal(*pid, Signal::CONT));
    let woke = boot_ns();
    scenario.hosts.until_connected(3).await;
    scenario.until_response_since(woke + TTL.as_nanos() as u64).await;
    scenario.only_on(1);
    let instances = scenario.stamps.exclusive();
    assert_eq!(instances.len(), 2, "the sleeper moved something: {instances:?}");
    assert!(instances[0].last < woke, "it executed after it woke up");
}

/// An operator moves the server, and connected clients notice.
#[tokio::test]
async fn planned_move_transfers_the_address() {
    let Some(scenario) = Floating::start(&[]).await else { return };
    let old = scenario.token();
    let mut client = scenario.idle_client();
    let watches = scenario.watch();
    let requested_at = boot_ns();
    scenario.hosts.must(&["server", "move", NAME, "--to", HOSTS[1]]);
    let moved = boot_ns();
    client.set_read_timeout(Some(NOTICED_WITHIN)).expect("a timeout");
    match client.read(&mut [0]) {
        Ok(length) => assert_eq!(length, 0, "no more data arrives"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the client does not notice"),
    }
    let noticed = Duration::from_nanos(boot_ns().saturating_sub(moved));
    println!("planned move: an idle client knew {noticed:?} after it at the latest");
    assert_eq!(scenario.response_after_token(old).await.machine, HOSTS[1]);
    scenario.check_gaps("planned move", requested_at, Duration::from_secs(2));
    one_owner_at_a_time(watches);
    scenario.only_on(1);
    assert_eq!(scenario.stamps.exclusive().len(), 2);

    scenario.hosts.must(&["server", "stop", NAME]);
    for address in [scenario.hosts.floating(), scenario.hosts.floating_v6()] {
        assert_eq!(scenario.hosts.owners_of(address), [0; 0], "{address} outlived its server");
    }
}

/// The TTL is long enough for a busy machine to restart a voter and its agent.
#[tokio::test]
async fn restarted_agent_keeps_its_server_and_addresses() {
    let Some(mut scenario) = Floating::start_timed(&[], Timing::default()).await else { return };
    let before = scenario.hosts.phase(NAME, "running").await;
    scenario.hosts.lead(2).await;
    let killed = boot_ns();
    scenario.hosts.kill_agent(0);
    scenario.hosts.start_agent(0);
    scenario.until_response_since(killed + Duration::from_secs(11).as_nanos() as u64).await;
    scenario.check_gaps("agent killed and restarted", killed, NO_GAP);
    let now = scenario.hosts.phase(NAME, "running").await;
    assert_eq!((&now["pid"], &now["token"], &now["machine"]), (&before["pid"], &before["token"], &before["machine"]));
    assert_eq!(scenario.stamps.exclusive().len(), 1, "it was started again");
    scenario.only_on(0);
}

/// The server moves, and the host's kernel removes the addresses by itself.
///
/// The shim survives, and would stop the server in time without a kernel timer. `fence.rs` also stops the shim.
#[tokio::test]
async fn agent_loss_fails_over_the_address() {
    let Some(mut scenario) = Floating::start(&[]).await else { return };
    let before = scenario.hosts.phase(NAME, "running").await;
    scenario.hosts.lead(2).await;
    let watches = scenario.watch();
    let killed = boot_ns();
    scenario.hosts.kill_agent(0);
    assert_eq!(scenario.response_after_token(token_of(&before)).await.machine, HOSTS[1]);
    scenario.check_gaps("agent killed for good", killed, FAILOVER_MAX);
    one_owner_at_a_time(watches);
    let instances = scenario.stamps.exclusive();
    assert_eq!(instances.len(), 2, "{instances:?}");
    assert!(instances[0].last > killed, "it should have outlived its agent");
    assert!(instances[0].last < killed + TTL.as_nanos() as u64, "it outlived its deadline");
    scenario.only_on(1);
}

/// Another host already has the address: the server is not started, and that host is named.
#[tokio::test]
async fn address_conflict_blocks_the_start() {
    let Some(mut scenario) = Floating::hosts().await else { return };
    scenario.hosts.add_host("stranger");
    let address = scenario.hosts.floating();
    scenario.hosts.network().add_address("stranger", address);
    let mac = scenario.hosts.network().mac("stranger");
    scenario.hosts.must(&["server", "apply", "-f", &scenario.file(&[]), "--no-wait"]);
    let failed = async |hosts: &Hosts| {
        let server: Value = hosts.get(&format!("/v1/servers/{NAME}"))?;
        server["failures"].to_string().contains("LW0350").then_some(server)
    };
    let server = scenario.hosts.until_some("a start fails", failed).await;
    assert!(server["failures"].to_string().contains(&mac), "the holder {mac} is not named: {}", server["failures"]);
    let explained = scenario.hosts.must(&["explain", &format!("server/{NAME}"), "-o", "json"]);
    assert!(explained.contains("LW0350") && explained.contains(&mac), "{explained}");
    assert_eq!(scenario.hosts.owners_of(address), [0; 0]);
    assert_eq!(scenario.stamps.instances(), [], "it was executed without its address");

    scenario.hosts.network().remove_address("stranger", address);
    scenario.hosts.must(&["server", "start", NAME]);
    eventually("it runs", async || scenario.stamps.newest().is_some()).await;
    let host = scenario.hosts.phase(NAME, "running").await["machine"].clone();
    let host = HOSTS.iter().position(|name| host == *name).expect("one of ours");
    scenario.only_on(host);
}

/// A former owner's kernel is slow to take the address away: the start waits for that.
#[tokio::test]
async fn start_waits_for_the_former_owner_of_its_address() {
    let Some(mut scenario) = Floating::hosts().await else { return };
    scenario.hosts.add_host("former");
    scenario.hosts.network().add_expiring_address("former", scenario.hosts.floating(), 1);
    let requested_at = boot_ns();
    scenario.hosts.must(&["server", "apply", "-f", &scenario.file(&[])]);
    let took = Duration::from_nanos(boot_ns() - requested_at);
    println!("a former owner lags behind: it runs after {took:?}");
    let server = scenario.hosts.phase(NAME, "running").await;
    assert_eq!((&server["machine"], &server["failures"]), (&HOSTS[0].into(), &Value::Array(Vec::new())), "{server}");
    assert!(took >= Duration::from_secs(1), "it should have waited: {took:?}");
    scenario.only_on(0);
}

#[tokio::test]
async fn an_address_with_a_prefix_brings_the_route_that_its_host_lacks() {
    let Some(hosts) = Hosts::timed(Timing::short()).await else { return };
    let ips = ["10.200.9.1/21".to_owned(), "fd77:ffff::1/64".to_owned(), format!("{}/24", hosts.floating())];
    let vips = ips.each_ref().map(|ip| format!("{{ ip = '{ip}', interface = 'eth0' }}")).join(", ");
    let file = hosts.dir().join("gateway.toml");
    fs::write(&file, format!("candidates = {HOSTS:?}\nvips = [{vips}]")).unwrap();
    hosts.must(&["server", "apply", "-f", file.to_str().unwrap()]);
    assert_eq!(hosts.phase("gateway", "running").await["spec"]["vips"][0]["ip"], ips[0]);

    let routes = |host: usize| {
        let mut ip = hosts.network().command(HOSTS[host], "ip".as_ref());
        let all = String::from_utf8(ip.args(["route", "show", "table", "all"]).output().unwrap().stdout).unwrap();
        let added = all.lines().filter(|line| line.contains("metric 4096") && !line.contains("expires -"));
        added.filter_map(|line| line.split(' ').next()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(routes(0), "10.200.8.0/21 fd77:ffff::/64");
    hosts.must(&["server", "move", "gateway", "--to", HOSTS[1]]);
    hosts.until("the old host has no route", async |_| routes(0).is_empty()).await;
    sleep(TTL).await;
    assert_eq!(routes(1), "10.200.8.0/21 fd77:ffff::/64", "they are renewed");
}
