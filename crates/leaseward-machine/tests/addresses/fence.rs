//! Tests the network fence and tickle ACKs across machines.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_test_support::left_out;
use rustix::process::Signal;

use super::net::LINK;
use super::support::{WAIT_MAX, wait_for};
use super::{Fixture, NO_RESPONSE_WAIT, V4, V6, is_empty, ms};

mod timed {
    use super::*;

    #[test]
    fn network_fence_closes_at_its_deadline() {
        let Some(fixture) = Fixture::new() else { return };
        if !["/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft"].iter().any(|path| Path::new(path).exists()) {
            left_out!("needs nft");
            assert!(fixture.agent("a").request(&format!("claim pay-1 {V4} fence 60000 0")).starts_with("LW0354 "));
            assert!(fixture.net.address_line("a", V4).is_none() && is_empty(&fixture.records("a")));
            return;
        }
        let (mut a, mut b) = (fixture.agent("a"), fixture.agent("b"));
        let ips = [V4, V6].map(|ip| {
            a.request_ok(&format!("claim pay-1 {ip} fence 2000 0"));
            let echo = fixture.net.echo("a", ip);
            let client = fixture.net.client(ip);
            client.wait_for_response(BootInstant(0));
            (ip, client, echo)
        });
        let before = BootInstant::now();
        a.request_ok("announce pay-1");
        a.request_ok("extend pay-1 2500");
        let after = BootInstant::now();
        a.signal(Signal::STOP);
        let validity = Duration::from_millis(2_500);
        for (ip, ..) in &ips {
            // Give the address an unlimited lifetime, so that only nftables fences it.
            let prefix = if *ip == V4 { 32 } else { 128 };
            let lifetime = ["valid_lft", "forever", "preferred_lft", "forever"];
            fixture.net.ip("a", &[&["addr", "change", &format!("{ip}/{prefix}"), "dev", LINK][..], &lifetime].concat());
        }
        for (ip, client, _) in &ips {
            // Until the end of the extension, which is later than that of the claim.
            client.wait_for_response(before + validity - Duration::from_millis(200));
            let closed = after + validity + Duration::from_millis(100);
            while BootInstant::now() < closed + Duration::from_millis(300) {
                std::thread::sleep(Duration::from_millis(20));
                assert_eq!(client.first_response_since(closed), None, "{ip}");
            }
            println!(
                "{ip}: the last response {:.1} ms after an extension by {validity:?}",
                ms(before, client.last_before(closed))
            );
            assert!(fixture.net.address_line("a", ip).is_some(), "the fence drops packets but keeps the address");
        }
        // The owner is silent, so another machine takes over while it still has the address. It must not announce.
        let echoes = [V4, V6].map(|ip| {
            b.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            fixture.net.echo("b", ip)
        });
        let burst_end = BootInstant::now() + Duration::from_millis(1_600);
        wait_for("the successor's burst", WAIT_MAX, || (BootInstant::now() > burst_end).then_some(()));
        a.signal(Signal::CONT);
        a.request_ok("probe 10.9.0.99");
        for (ip, client, _) in &ips {
            let woken = BootInstant::now();
            assert!(client.wait_for_response(woken) < woken + Duration::from_millis(300), "{ip}");
        }
        b.request_ok("release pay-1");
        drop(echoes);
        // Without the fence, the old owner responds again.
        fixture.net.run("a", &["nft", "flush", "ruleset"]);
        for ip in [V4, V6] {
            assert!(b.request(&format!("probe {ip}")).starts_with("LW0350 "));
        }
        a.request_ok("release pay-1");
        assert!(fixture.net.address_line("a", V4).is_none() && fixture.net.address_line("a", V6).is_none());
        // The address is no longer guarded, so the old fence does not block a new claim without one.
        a.request_ok(&format!("claim pay-2 {V4} fence 60000 0"));
        a.request_ok("release pay-2");
        a.request_ok(&format!("claim pay-2 {V4} - 60000 0"));
        ips[0].1.wait_for_response(BootInstant::now());
    }

    #[test]
    fn clients_of_the_former_owner_are_woken() {
        let Some(fixture) = Fixture::new() else { return };
        let (mut a, mut b) = (fixture.agent("a"), fixture.agent("b"));
        let clients = [V4, V6].map(|ip| {
            a.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            let echo = fixture.net.echo("a", ip);
            let at = SocketAddr::new(ip.parse().unwrap(), 7);
            let mut stream = fixture.net.within("c", || TcpStream::connect_timeout(&at, WAIT_MAX).unwrap());
            stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
            stream.write_all(b"you?").unwrap();
            stream.read_exact(&mut [0; 4]).unwrap();
            (ip, stream, echo)
        });
        let endpoints = clients.each_ref().map(|(ip, stream, _)| {
            let endpoints = a.request_ok(&format!("connections {ip}"));
            assert_eq!(endpoints, format!("{} {}", stream.peer_addr().unwrap(), stream.local_addr().unwrap()));
            endpoints
        });
        fixture.net.power_off("a");
        b.request_ok(&format!("connected pay-1 {}", endpoints.join(" ")));
        for (ip, mut stream, _) in clients {
            // Breaks the rule: without a tickle ACK the client notices nothing, although the address has moved.
            b.request_ok(&format!("claim pay-1 {ip} - 60000 0"));
            stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            assert_eq!(stream.read(&mut [0; 4]).unwrap_err().kind(), ErrorKind::WouldBlock);

            let woken = BootInstant::now();
            b.request_ok(&format!("claim pay-1 {ip} tickle 60000 0"));
            stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
            assert_eq!(stream.read(&mut [0; 4]).unwrap_err().kind(), ErrorKind::ConnectionReset);
            println!("{ip}: reset {:.1} ms after the claim", ms(woken, BootInstant::now()));
            assert!(BootInstant::now() < woken + NO_RESPONSE_WAIT);
        }
        wait_for("no connection", WAIT_MAX, || b.request_ok(&format!("connections {V4}")).is_empty().then_some(()));
    }
}
