//! Tests floating addresses on real interfaces: reachability, conflicts and expiry.
//!
//! Each test has its own network namespaces, and no packet leaves them. The tests need root; the fence also needs
//! `nft`.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

#[path = "addresses/fence.rs"]
mod fence;
#[path = "addresses/gateway.rs"]
mod gateway;
#[path = "addresses/net.rs"]
mod net;
mod support;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_machine::address::Addresses;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Announce, FloatingAddress};
use leaseward_state::token::FencingToken;
use leaseward_test_support::{left_out, system_command};
use net::{LINK, LabProcess, Net};
use rustix::process::Signal;
use support::{WAIT_MAX, is_root};

const V4: &str = "10.9.0.100";
const V6: &str = "fd09::100";

/// How long a client waits for a response that must not come.
const NO_RESPONSE_WAIT: Duration = Duration::from_secs(2);

/// A network, and the directory of machine `a`'s records.
struct Fixture {
    net: Net,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Option<Self> {
        if !is_root() {
            left_out!("needs root");
            return None;
        }
        if system_command("ip").arg("-V").output().is_err() {
            left_out!("needs ip, from iproute2");
            return None;
        }
        Some(Self { net: Net::new(), dir: tempfile::tempdir().unwrap() })
    }

    /// Starts a machine's agent, with the records of its predecessor.
    fn agent(&self, machine: &str) -> LabProcess {
        self.net.spawn_lab(machine, &["address", self.records(machine).to_str().unwrap()])
    }

    fn records(&self, machine: &str) -> std::path::PathBuf {
        self.dir.path().join(machine)
    }
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).map_or(true, |mut entries| entries.next().is_none())
}

fn ms(from: BootInstant, to: BootInstant) -> f64 {
    to.saturating_since(from).as_secs_f64() * 1e3
}

/// Asserts that a client gets no response for `NO_RESPONSE_WAIT` after `start`.
fn assert_unreachable(client: &net::Client, start: BootInstant) {
    while BootInstant::now().saturating_since(start) < NO_RESPONSE_WAIT {
        std::thread::sleep(Duration::from_millis(20));
        assert_eq!(client.first_response_since(start), None);
    }
}

#[test]
fn foreign_local_address_is_not_modified() {
    let Some(fixture) = Fixture::new() else { return };
    let mut a = fixture.agent("a");
    for (ip, prefix) in [(V4, 32), (V6, 128), ("10.9.0.1", 24)] {
        if prefix != 24 {
            fixture.net.ip("a", &["addr", "add", &format!("{ip}/{prefix}"), "dev", LINK]);
        }
        let refused = a.request(&format!("claim pay-1 {ip} - 60000 100"));
        assert!(refused.starts_with("LW0350 ") && refused.contains(&fixture.net.mac("a")), "{refused}");
        a.request_ok("release pay-1");
        assert_eq!(a.request_ok("sweep"), "");
        assert!(fixture.net.address_line("a", ip).is_some());
    }
}

#[test]
fn new_agent_sweeps_orphaned_addresses() {
    let Some(fixture) = Fixture::new() else { return };
    let mut a = fixture.agent("a");
    for (server, ip) in [("pay-1", V4), ("pay-1", V6), ("pay-2", "10.9.0.101")] {
        a.request_ok(&format!("claim {server} {ip} - 60000 0"));
    }
    fixture.net.ip("a", &["addr", "add", "10.9.0.102/32", "dev", LINK]);
    drop(a);
    let mut a = fixture.agent("a");
    assert_eq!(a.request_ok("sweep pay-2"), format!("{V4} {V6}"));
    assert_eq!((fixture.net.address_line("a", V4), fixture.net.address_line("a", V6)), (None, None));
    assert!(fixture.net.address_line("a", "10.9.0.102").is_some(), "a foreign address is kept");

    a.request_ok("extend pay-2 90000");
    assert!((80..=89).contains(&fixture.net.lifetime("a", "10.9.0.101")), "taken over");
    assert_eq!(a.request_ok("sweep"), "10.9.0.101");
    assert_eq!(fixture.net.address_line("a", "10.9.0.101"), None);
    assert!(is_empty(&fixture.records("a")));
}

#[test]
fn address_survives_removal_of_the_first_in_its_subnet() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.net.run("a", &["sysctl", "-qw", "net.ipv4.conf.all.promote_secondaries=0"]);
    fixture.net.run("a", &["sysctl", "-qw", &format!("net.ipv4.conf.{LINK}.promote_secondaries=0")]);
    let mut a = fixture.agent("a");
    a.request_ok(&format!("claim pay-1 {V4} - 60000 0"));
    // An address with a subnet prefix, as other tools add it, breaks the rule.
    fixture.net.ip("a", &["addr", "add", "10.9.0.150/24", "dev", LINK]);
    fixture.net.ip("a", &["addr", "del", "10.9.0.1/24", "dev", LINK]);
    assert_eq!(fixture.net.address_line("a", "10.9.0.150"), None);
    assert!(fixture.net.address_line("a", V4).is_some());
}

#[test]
fn loopback_address_needs_no_probe() {
    let Some(fixture) = Fixture::new() else { return };
    let mut a = fixture.agent("a");
    let start = BootInstant::now();
    a.request_ok("claim pay-1 127.0.0.77 - 60000 0");
    assert!(fixture.net.address_line("a", "127.0.0.77").unwrap().contains(" lo "));
    a.request_ok("claim pay-1 10.9.0.100 on:lo 60000 0");
    println!("{:.1} ms for two claims", ms(start, BootInstant::now()));
    let _echo = fixture.net.echo("a", "127.0.0.77");
    let response = fixture.net.within("a", || {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(WAIT_MAX)).unwrap();
        socket.send_to(b"you?", "127.0.0.77:7").unwrap();
        socket.recv_from(&mut [0; 8]).unwrap().1
    });
    assert_eq!(response, "127.0.0.77:7".parse().unwrap());
    a.request_ok("release pay-1");
    assert_eq!(fixture.net.address_line("a", "127.0.0.77"), None);
}

#[test]
fn settings_choose_the_interface() {
    let Some(fixture) = Fixture::new() else { return };
    let dir = fixture.records("a");
    let mut a = fixture.net.spawn_lab("a", &["address", dir.to_str().unwrap(), "192.0.2.0/24=eth0", "192.0.0.0/8=lo"]);
    a.request_ok("claim pay-1 192.0.2.1 - 60000 0");
    assert!(fixture.net.address_line("a", "192.0.2.1").unwrap().contains(" eth0 "));
}

mod timed {
    use super::*;

    #[test]
    fn address_is_reachable_until_released() {
        let Some(fixture) = Fixture::new() else { return };
        let mut a = fixture.agent("a");
        for (ip, prefix) in [(V4, 32), (V6, 128)] {
            a.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            assert!(fixture.net.address_line("a", ip).unwrap().contains(&format!(" {ip}/{prefix} ")));
            let _echo = fixture.net.echo("a", ip);
            let client = fixture.net.client(ip);
            client.wait_for_response(BootInstant(0));

            a.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            a.request_ok("release pay-1");
            let released = BootInstant::now();
            assert_eq!(fixture.net.address_line("a", ip), None);
            assert!(is_empty(&fixture.records("a")));
            // Responses that were in flight may still arrive.
            assert_eq!(client.first_response_since(released + Duration::from_millis(50)), None);
            a.request_ok("release pay-1");
        }
        assert!(a.request(&format!("claim pay-1 {V4} - 0 0")).starts_with("LW0356 "), "a passed deadline is rejected");
        assert!(a.request("claim pay-1 192.0.2.1 - 60000 0").starts_with("LW0351 "), "no interface has this subnet");
        assert!(a.request("claim pay-1 0.0.0.0 - 60000 0").starts_with("LW0357 "));
        assert!(is_empty(&fixture.records("a")));
    }

    #[test]
    fn watched_free_address_skips_the_probe_but_a_holder_keeps_its_address() {
        let Some(fixture) = Fixture::new() else { return };
        let (mut a, mut b) = (fixture.agent("a"), fixture.agent("b"));
        for ip in [V4, V6] {
            let claim = format!("claim pay-1 {ip} - 60000 0");
            let time_claim = |b: &mut LabProcess| {
                let started_at = BootInstant::now();
                b.request_ok(&claim);
                ms(started_at, BootInstant::now())
            };
            let with_probe = time_claim(&mut b);
            b.request_ok("release pay-1");
            assert!(with_probe >= 90.0, "{with_probe}");
            // A claim that probes cannot be this fast, but one that does not may be slow on a busy machine.
            let after_watch = |_| {
                b.request_ok(&format!("watch {ip} 300"));
                let at_once = time_claim(&mut b);
                b.request_ok("release pay-1");
                at_once
            };
            let at_once =
                (0..10).map(after_watch).find(|elapsed| *elapsed < 60.0).expect("a watched address skips the probe");
            println!("{ip}: claimed in {with_probe:.1} ms, and in {at_once:.1} ms after a watch");
            // A probe's result counts for one claim only, and expires soon.
            assert!(time_claim(&mut b) >= 90.0);
            b.request_ok("release pay-1");

            a.request_ok(&claim);
            b.request_ok(&format!("watch {ip} 300"));
            assert!(b.request(&claim).starts_with("LW0350 "), "the address is still held");
            a.request_ok("release pay-1");
        }
    }

    #[test]
    fn takeover_from_a_machine_without_power() {
        let Some(fixture) = Fixture::new() else { return };
        let mut a = fixture.agent("a");
        let mut b = fixture.agent("b");
        let ips = [V4, V6].map(|ip| {
            a.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            let echoes = [fixture.net.echo("a", ip), fixture.net.echo("b", ip)];
            let client = fixture.net.client(ip);
            client.wait_for_response(BootInstant(0));
            (ip, client, echoes)
        });
        fixture.net.power_off("a");
        for (ip, client, _) in &ips {
            let claimed = BootInstant::now();
            b.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            let (last, first) = (client.last_before(claimed), client.wait_for_response(claimed));
            println!("{ip}: {:.1} ms from the claim, {:.1} ms without a response", ms(claimed, first), ms(last, first));
            assert!(first.saturating_since(claimed) < Duration::from_secs(1));
            assert!(fixture.net.address_line("a", ip).is_some(), "the former holder still has the address");
        }
    }

    /// Breaks the rule of the test above: without an announcement, the client gets no response.
    #[test]
    fn without_an_announcement_clients_stay_with_the_former_owner() {
        let Some(fixture) = Fixture::new() else { return };
        let (mut a, mut b) = (fixture.agent("a"), fixture.agent("b"));
        let ips = [V4, V6].map(|ip| {
            a.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            let echoes = [fixture.net.echo("a", ip), fixture.net.echo("b", ip)];
            let client = fixture.net.client(ip);
            client.wait_for_response(BootInstant(0));
            (ip, client, echoes)
        });
        fixture.net.power_off("a");
        let start = BootInstant::now() + Duration::from_millis(50);
        for (ip, ..) in &ips {
            b.request_ok(&format!("claim pay-1 {ip} silent 60000 0"));
        }
        for (_, client, _) in &ips {
            assert_unreachable(client, start);
        }
        let announced = BootInstant::now();
        b.request_ok("announce pay-1");
        for (ip, client, _) in &ips {
            let first = client.wait_for_response(announced);
            println!("{ip}: {:.1} ms from the announcement", ms(announced, first));
            assert!(first.saturating_since(announced) < Duration::from_secs(1));
        }
    }

    #[test]
    fn successor_waits_for_the_address_to_expire() {
        let Some(fixture) = Fixture::new() else { return };
        let (mut a, mut b) = (fixture.agent("a"), fixture.agent("b"));
        let valid = Duration::from_millis(2_500);
        for ip in [V4, V6] {
            a.request_ok(&format!("claim pay-1 {ip} - {} 0", valid.as_millis()));
        }
        let claimed = BootInstant::now();
        a.signal(Signal::KILL);
        for ip in [V4, V6] {
            assert!(
                b.request(&format!("claim pay-1 {ip} - 60000 0")).starts_with("LW0350 "),
                "the address is still assigned after its removal"
            );
        }
        for ip in [V4, V6] {
            b.request_ok(&format!("claim pay-1 {ip} - 60000 4000"));
            println!("{ip}: claimed {:.0} ms after a claim for {valid:?}", ms(claimed, BootInstant::now()));
            assert_eq!(fixture.net.address_line("a", ip), None);
        }
        assert!(BootInstant::now() < claimed + valid + Duration::from_secs(2));
    }

    #[test]
    fn extended_address_does_not_expire() {
        let Some(fixture) = Fixture::new() else { return };
        let mut a = fixture.agent("a");
        for ip in [V4, V6] {
            a.request_ok(&format!("claim pay-1 {ip} - 1000 0"));
        }
        let claimed = BootInstant::now();
        a.request_ok("extend pay-1 9500");
        for ip in [V4, V6] {
            assert!((7..=9).contains(&fixture.net.lifetime("a", ip)), "whole seconds, rounded down");
        }
        // Wait until the first deadline, and the kernel's extra second, have passed.
        while BootInstant::now() < claimed + Duration::from_millis(2_300) {
            std::thread::sleep(Duration::from_millis(20));
            for ip in [V4, V6] {
                assert!(fixture.net.address_line("a", ip).is_some());
            }
        }
        // An IPv6 address vanishes when its link goes down. The next extension adds it again.
        fixture.net.ip("a", &["link", "set", LINK, "down"]);
        fixture.net.ip("a", &["link", "set", LINK, "up"]);
        fixture.net.ip("a", &["addr", "replace", "fd09::1/64", "dev", LINK, "nodad"]);
        assert_eq!(fixture.net.address_line("a", V6), None);
        a.request_ok("extend pay-1 9500");
        assert!(fixture.net.address_line("a", V6).is_some() && fixture.net.address_line("a", V4).is_some());
    }

    #[test]
    fn claim_fails_while_the_holder_responds() {
        let Some(fixture) = Fixture::new() else { return };
        let (mut a, mut b) = (fixture.agent("a"), fixture.agent("b"));
        for ip in [V4, V6] {
            a.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            let refused = b.request(&format!("claim pay-1 {ip} - 60000 0"));
            assert!(refused.starts_with("LW0350 ") && refused.contains(&fixture.net.mac("a")), "{refused}");
            assert_eq!((fixture.net.address_line("b", ip), is_empty(&fixture.records("b"))), (None, true));

            a.request_ok("release pay-1");
            b.request_ok(&format!("probe {ip}"));
            assert_eq!(fixture.net.address_line("b", ip), None, "a probe changes nothing");
            b.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            b.request_ok("release pay-1");
        }
    }

    #[test]
    fn release_aborts_a_pending_claim() {
        let Some(fixture) = Fixture::new() else { return };
        let mut a = fixture.agent("a");
        a.request_ok(&format!("claim pay-1 {V4} - 60000 0"));
        let addresses = Addresses::new(fixture.records("b"), BTreeMap::new());
        let server = ServerName::new("pay-1").unwrap();
        let address = FloatingAddress {
            ip: V4.to_owned(),
            interface: None,
            announce: Announce::BeforeStart,
            tickle: false,
            network_fence: false,
        };
        let scenario = async {
            let until = BootInstant::now() + WAIT_MAX;
            let mut claim = Box::pin(addresses.claim(&server, FencingToken(8), &address, until, WAIT_MAX));
            // By then the claim has found the holder, and waits for it to go.
            let result = tokio::time::timeout(Duration::from_millis(200), &mut claim).await;
            assert!(result.is_err(), "{result:?}");
            addresses.release(&server).await.unwrap();
            a.request_ok("release pay-1");
            claim.await.unwrap_err().code()
        };
        let run = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(scenario);
        assert_eq!(fixture.net.within("b", run), "LW0356");
        assert!(fixture.net.address_line("b", V4).is_none() && is_empty(&fixture.records("b")));
    }
}
