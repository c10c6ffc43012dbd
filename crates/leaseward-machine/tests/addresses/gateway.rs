//! Tests what a router needs of its floating addresses: prefixes, routes, tunnels and link-local addresses.

use super::net::{LINK, LabProcess};
use super::support::{WAIT_MAX, wait_for};
use super::{Fixture, V4, is_empty};

/// Sets a server's addresses and routes, and claims the addresses.
fn start(agent: &mut LabProcess, server: &str, addresses: &[&str], routes: &[String]) {
    agent.request_ok(&format!("settings {server} {} {}", addresses.join(" "), routes.join(" ")));
    for (ip, _) in addresses.iter().filter_map(|address| address.split_once('/')) {
        agent.request_ok(&format!("claim {server} {ip} on:{LINK} 600000 0"));
    }
}

fn route(to: &str, prefix: u8, via: &str, more: &str) -> String {
    format!(r#"{{"to":"{to}","prefix":{prefix},"via":"{via}"{more}}}"#)
}

fn floating_routes(fixture: &Fixture) -> String {
    ["-4", "-6"].map(|family| fixture.net.ip("a", &[family, "route", "show", "table", "all", "proto", "76"])).concat()
}

#[test]
fn address_has_its_prefix_and_is_the_source_only_in_a_subnet_of_its_own() {
    let Some(fixture) = Fixture::new() else { return };
    let mut a = fixture.agent("a");
    let addresses = ["192.0.2.50/24", "10.9.0.100/25", "10.9.0.101/24", "2001:db8::50/64", "fd09::100/64"];
    start(&mut a, "gw", &addresses, &[]);
    assert!(addresses.iter().all(|address| fixture.net.ip("a", &["addr"]).contains(address)));

    fixture.net.ip("a", &["route", "add", "default", "via", "192.0.2.1"]);
    fixture.net.ip("a", &["route", "add", "default", "via", "2001:db8::1"]);
    for (to, source) in [
        ("198.51.100.1", "192.0.2.50"),
        ("10.9.0.2", "10.9.0.1"),
        ("2001:db8:7::1", "2001:db8::50"),
        ("fd09::2", "fd09::1"),
    ] {
        let chosen = fixture.net.ip("a", &["route", "get", to]);
        assert!(chosen.contains(&format!("src {source} ")), "{chosen}");
    }

    // A held address follows a new prefix, and keeps it while the settings are missing.
    a.request_ok("settings gw 192.0.2.50/23 fd09::100/128");
    for _ in 0..2 {
        a.request_ok("extend gw 600000");
        let all = fixture.net.ip("a", &["addr"]);
        assert!(["192.0.2.50/23", "fd09::100/128", "10.9.0.100/25"].iter().all(|it| all.contains(it)), "{all}");
        assert!(!all.contains("192.0.2.50/24") && !all.contains("fd09::100/64"), "{all}");
        a.request_ok("settings other");
    }
}

#[test]
fn address_that_goes_takes_no_other_with_it() {
    let Some(fixture) = Fixture::new() else { return };
    for interface in ["all", LINK] {
        fixture.net.run("a", &["sysctl", "-qw", &format!("net.ipv4.conf.{interface}.promote_secondaries=0")]);
    }
    let mut a = fixture.agent("a");
    start(&mut a, "released", &["192.0.2.50/24"], &[]);
    a.request_ok("settings expired 192.0.2.51/24");
    a.request_ok(&format!("claim expired 192.0.2.51 on:{LINK} 3000 0"));
    start(&mut a, "kept", &["192.0.2.52/24"], &[]);
    fixture.net.ip("a", &["addr", "add", "192.0.2.9/24", "dev", LINK]);

    a.request_ok("release released");
    wait_for("the address expires", WAIT_MAX, || fixture.net.address_line("a", "192.0.2.51").is_none().then_some(()));
    assert!(["192.0.2.52", "192.0.2.9", "10.9.0.1"].iter().all(|ip| fixture.net.address_line("a", ip).is_some()));
}

#[test]
fn routes_are_restored_and_end_without_touching_those_of_the_machine() {
    let Some(fixture) = Fixture::new() else { return };
    let mut a = fixture.agent("a");
    fixture.net.ip("a", &["route", "add", "default", "via", "10.9.0.3"]);
    fixture.net.ip("a", &["route", "add", "default", "via", "fd09::3"]);
    let routes = [
        route("0.0.0.0", 0, "10.9.0.3", ""),
        route("0.0.0.0", 0, "192.0.2.1", r#","table":1000"#),
        route("::", 0, "fd09::3", ""),
    ];
    let addresses = ["10.9.0.100/24", "192.0.2.50/24", "fd09::100/64"];
    start(&mut a, "gw", &addresses, &routes);
    let all = floating_routes(&fixture);
    assert!(
        all.contains("src 10.9.0.100") && all.contains("table 1000 src 192.0.2.50") && all.contains("expires"),
        "{all}"
    );

    for family in ["-4", "-6"] {
        fixture.net.ip("a", &[family, "route", "flush", "table", "all", "proto", "76"]);
    }
    a.request_ok("extend gw 600000");
    assert_eq!(floating_routes(&fixture).lines().count(), 3);

    // A new agent keeps the routes until it has the settings, and then removes those that are no longer wanted.
    drop(a);
    let mut a = fixture.agent("a");
    a.request_ok("sweep gw");
    a.request_ok("extend gw 600000");
    assert_eq!(floating_routes(&fixture).lines().count(), 3);
    a.request_ok(&format!("settings gw {} {}", addresses.join(" "), routes[1..].join(" ")));
    a.request_ok("extend gw 600000");
    assert_eq!(floating_routes(&fixture).lines().count(), 2);

    a.request_ok("release gw");
    assert_eq!(floating_routes(&fixture), "");
    assert!(["-4", "-6"].iter().all(|it| fixture.net.ip("a", &[it, "route", "show", "default"]).contains("via")));
    assert!(is_empty(&fixture.records("a")));
}

#[test]
fn faulty_route_or_deleted_link_fails_no_claim_and_no_release() {
    let Some(fixture) = Fixture::new() else { return };
    let mut a = fixture.agent("a");
    let routes = [route("10.1.0.0", 16, "203.0.113.1", ""), route("10.2.0.0", 16, "10.9.0.3", "")];
    start(&mut a, "gw", &["10.9.0.100/24"], &routes);
    assert!(floating_routes(&fixture).starts_with("10.2.0.0/16 "));
    fixture.net.ip("a", &["link", "del", LINK]);
    a.request_ok("release gw");
    assert!(is_empty(&fixture.records("a")));
}

#[test]
fn link_local_address_is_on_each_of_its_interfaces() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.net.ip("a", &["link", "add", "dmz", "up", "type", "veth", "peer", "name", "far"]);
    fixture.net.ip("a", &["link", "set", "far", "up"]);
    let count = || fixture.net.ip("a", &["-o", "addr"]).matches(" fe80::1/").count();
    let mut a = fixture.agent("a");
    for (server, interface) in [("one", LINK), ("one", "dmz"), ("two", "far")] {
        // The last two interfaces share a cable, so they are a conflict.
        let response = a.request(&format!("claim {server} fe80::1 on:{interface} 600000 0"));
        assert!(response.starts_with(if server == "one" { "ok" } else { "LW0350" }), "{response}");
    }
    a.request_ok("release two");
    a.request_ok("extend one 600000");
    assert_eq!(count(), 2);
    a.request_ok("release one");
    assert_eq!(count(), 0);
}

#[test]
fn tunnel_gets_an_address() {
    let Some(fixture) = Fixture::new() else { return };
    if !std::path::Path::new("/dev/net/tun").exists() {
        return leaseward_test_support::left_out!("needs /dev/net/tun");
    }
    fixture.net.ip("a", &["tuntap", "add", "vpn0", "mode", "tun"]);
    fixture.net.ip("a", &["link", "set", "vpn0", "up"]);
    fixture.net.ip("a", &["addr", "add", "10.8.0.11/24", "dev", "vpn0"]);
    fixture.agent("a").request_ok("claim vpn 10.8.0.1 - 600000 0");
    assert!(fixture.net.address_line("a", "10.8.0.1").unwrap().contains(" vpn0 "));
}

#[test]
fn announcement_says_whether_the_interface_forwards() {
    let Some(fixture) = Fixture::new() else { return };
    for (machine, forwards) in [("a", true), ("b", false)] {
        fixture
            .net
            .run(machine, &["sysctl", "-qw", &format!("net.ipv6.conf.{LINK}.forwarding={}", u8::from(forwards))]);
        let stale = ["neigh", "replace", "fe80::1", "dev", LINK, "lladdr", "02:00:00:00:00:01", "nud", "stale"];
        fixture.net.ip("c", &stale);

        let mut agent = fixture.agent(machine);
        agent.request_ok(&format!("claim gw fe80::1 on:{LINK} 600000 0"));
        let mac = fixture.net.mac(machine);
        let entry = || Some(fixture.net.ip("c", &["neigh", "show", "fe80::1"])).filter(|entry| entry.contains(&mac));
        assert_eq!(wait_for("the announcement", WAIT_MAX, entry).contains("router"), forwards);
        agent.request_ok("release gw");
    }
}

#[test]
fn address_is_claimed_within_the_shortest_lease() {
    let Some(fixture) = Fixture::new() else { return };
    let mut a = fixture.agent("a");
    // Of a TTL of 200 ms, this much may be left after the probe. A busy machine needs several attempts.
    let claim = || a.request(&format!("claim gw {V4} on:lo 50 0")).starts_with("ok").then_some(());
    wait_for("a claim in time", WAIT_MAX, claim);
}
