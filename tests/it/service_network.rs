//! Floating addresses on a network that fails while the cluster's own network works.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use leaseward_test_support::left_out;
use leaseward_tests::hosts::service::{FLOATING, FLOATING_V6};
use leaseward_tests::hosts::{CLIENT, HOSTS, Hosts, Setup, is_installed};

use crate::scenario::victim;

async fn hosts(fenced: &'static [usize]) -> Option<Hosts> {
    let hosts = Hosts::set_up(Setup { fenced, ..Setup::default() }).await?;
    hosts.network().add_service_network();
    Some(hosts)
}

fn apply(hosts: &Hosts, ips: &[&str], more: &str) {
    let (file, stamps) = (hosts.dir().join("web.toml"), hosts.dir().join("stamps"));
    let vips: String = ips.iter().map(|ip| format!("[[vips]]\nip = {ip:?}\n")).collect();
    let command = format!("command = [{:?}, 'stamp', {stamps:?}, '--greet', '7000']", victim());
    fs::write(&file, format!("{command}\ncandidates = {HOSTS:?}\n{more}\n{vips}")).expect("written");
    hosts.must(&["server", "apply", "-f", &file.to_string_lossy()]);
}

async fn until_served_by(hosts: &Hosts, ip: &str, host: &str) {
    let probe = hosts.probe(SocketAddr::new(ip.parse().expect("an address"), 7000));
    hosts.until(&format!("{host} responds"), async |_| probe.newest(0).is_some_and(|it| it.machine == host)).await;
}

async fn shows(hosts: &Hosts, command: &str, text: &str) {
    let args: Vec<_> = command.split(' ').collect();
    hosts.until(text, async |hosts| String::from_utf8_lossy(&hosts.cli(&args).stdout).contains(text)).await;
}

#[tokio::test]
async fn address_leaves_a_failed_link_until_no_machine_is_better() {
    let Some(hosts) = hosts(&[]).await else { return };
    apply(&hosts, &[FLOATING_V6], "");
    until_served_by(&hosts, FLOATING_V6, "h1").await;
    hosts.network().ip("h1", "link set eth1 down");
    until_served_by(&hosts, FLOATING_V6, "h2").await;
    assert_eq!(hosts.cli(&["status"]).status.code(), Some(1));
    shows(&hosts, "server history web", "from h1 to h2: network lost").await;
    shows(&hosts, "server history web", "h1: eth1 is down").await;
    let refusal = hosts.cli(&["server", "move", "web", "--to", "h1", "--yes"]).stderr;
    assert!(String::from_utf8_lossy(&refusal).contains("h1 is not eligible: eth1 is down"));
    hosts.network().ip("h1", "link set eth1 up");
    shows(&hosts, "status", "machine h1: eth1 lost its own address").await;

    hosts.network().ip("h2", "link del eth1");
    until_served_by(&hosts, FLOATING_V6, "h3").await;
    let before = hosts.phase("web", "running").await;
    hosts.network().set_service_port("h3", "down");
    shows(&hosts, "status", "server web may be unreachable on h3: eth1 has no carrier").await;
    shows(&hosts, "explain server/web", "no machine is better").await;
    shows(&hosts, "explain server/web", "not eligible: eth1 does not exist").await;
    hosts.network().set_service_port("h3", "up");
    until_served_by(&hosts, FLOATING_V6, "h3").await;
    assert_eq!(hosts.phase("web", "running").await["token"], before["token"]);
}

#[tokio::test]
async fn addresses_are_added_removed_and_passed_on_without_a_restart() {
    let Some(mut hosts) = hosts(&[]).await else { return };
    let (added, taken) = ("10.78.0.101", "10.78.0.102");
    let has = |hosts: &Hosts, ip: &str| hosts.network().has("h1", ip.parse().expect("an address"));
    apply(&hosts, &[FLOATING, FLOATING_V6], "");
    let before = hosts.phase("web", "running").await;

    hosts.network().ip(CLIENT, &format!("addr add {taken} dev eth1"));
    apply(&hosts, &[FLOATING, added, taken], "");
    shows(&hosts, "status", "server web lacks an address").await;
    assert_eq!([FLOATING, FLOATING_V6, added, taken].map(|ip| has(&hosts, ip)), [true, false, true, false]);

    // The next agent finds the spec with which the server was started.
    hosts.kill_agent(0);
    hosts.start_agent(0);
    hosts.network().ip(CLIENT, &format!("addr del {taken}/32 dev eth1"));
    until_served_by(&hosts, taken, "h1").await;
    hosts.until("the warning is cleared", async |hosts| hosts.cli(&["status"]).status.success()).await;

    let folder = hosts.dir().join("specs");
    let web = fs::read_to_string(hosts.dir().join("web.toml")).unwrap();
    fs::create_dir_all(folder.join("servers")).unwrap();
    fs::write(folder.join("servers/web.toml"), web.replace(&format!("[[vips]]\nip = {added:?}\n"), "")).unwrap();
    let other = format!("candidates = ['h2']\nvips = [{{ ip = '{added}', probe = false }}]");
    fs::write(folder.join("servers/other.toml"), other).unwrap();
    hosts.must(&["apply", "-f", &folder.to_string_lossy()]);
    assert!(hosts.network().has("h2", added.parse().unwrap()));
    assert_eq!([FLOATING, FLOATING_V6, added, taken].map(|ip| has(&hosts, ip)), [true, false, false, true]);

    let after = hosts.phase("web", "running").await;
    assert_eq!((&after["token"], &after["pid"]), (&before["token"], &before["pid"]));
}

#[tokio::test]
async fn address_follows_its_service_and_takes_it_off_a_failed_link() {
    let Some(hosts) = hosts(&[]).await else { return };
    let define = |kind: &str, name: &str, text: String| {
        let file = hosts.dir().join(format!("{name}.toml"));
        fs::write(&file, text).expect("written");
        hosts.must(&[kind, "apply", "-f", &file.to_string_lossy()]);
    };
    for (name, host) in [("a", "h1"), ("b", "h2")] {
        let command = format!("[{:?}, 'stamp', {:?}, '--greet', '7000']", victim(), hosts.dir().join(name));
        define("server", name, format!("command = {command}\ncandidates = ['{host}']"));
    }
    let output_file = hosts.dir().join("seen");
    let hook = format!("['sh', '-c', 'grep -cF {FLOATING} /proc/net/fib_trie >>{output_file:?}; true']");
    define("service", "db", format!("candidates = ['a', 'b']\nactivate = {hook}\ndeactivate = {hook}"));
    define("server", "ip", format!("with = 'service/db'\nvips = [{{ ip = '{FLOATING}' }}]"));
    until_served_by(&hosts, FLOATING, "h1").await;
    hosts.must(&["service", "move", "db", "--to", "b"]);
    until_served_by(&hosts, FLOATING, "h2").await;
    hosts.network().set_service_port("h2", "down");
    until_served_by(&hosts, FLOATING, "h1").await;
    shows(&hosts, "server history ip", "from h2 to h1: network lost").await;
    let refusal = hosts.cli(&["service", "move", "db", "--to", "b", "--yes"]).stderr;
    assert!(String::from_utf8_lossy(&refusal).contains("ip cannot run on h2: eth1 has no carrier"));
    assert_eq!(fs::read_to_string(output_file).unwrap(), "0\n".repeat(5), "no command ran beside the address");
}

#[tokio::test]
async fn address_and_its_routes_leave_a_silent_port_and_end_without_the_agent() {
    let Some(mut hosts) = hosts(&[]).await else { return };
    let route = |to: &str, via: &str| format!("[[routes]]\nto = '{to}'\nvia = '{via}'\ntable = 7\n");
    apply(&hosts, &[FLOATING], &(route("default", "10.78.0.4") + &route("10.1.0.0/16", "203.0.113.1")));
    until_served_by(&hosts, FLOATING, "h1").await;
    shows(&hosts, "status", "cannot add the route to 10.1.0.0/16 via 203.0.113.1").await;
    apply(&hosts, &[FLOATING], &route("default", "10.78.0.4"));
    hosts.until("the problem is gone", async |hosts| hosts.cli(&["status"]).status.success()).await;

    let has_route = |hosts: &Hosts, host| {
        let shown = hosts.network().command(host, Path::new("sh")).args(["-c", "ip route show table all"]).output();
        String::from_utf8_lossy(&shown.expect("ip runs").stdout).contains("default via 10.78.0.4")
    };
    assert!(has_route(&hosts, "h1"));
    hosts.network().set_service_port("h1", "nomaster");
    until_served_by(&hosts, FLOATING, "h2").await;
    shows(&hosts, "status", "any neighbour").await;
    assert!(has_route(&hosts, "h2") && !has_route(&hosts, "h1"));

    hosts.kill_agent(1);
    hosts.until("the route ends with the lease", async |hosts| !has_route(hosts, "h2")).await;
}

#[tokio::test]
async fn gateway_probe_notices_a_dead_path_behind_a_live_carrier() {
    let Some(mut hosts) = hosts(&[]).await else { return };
    apply(&hosts, &[FLOATING], "");
    hosts.network().set_service_port("h2", "down");
    shows(&hosts, "status", "machine h2: eth1 has no carrier").await;
    for (host, gateway) in [(0, "10.78.0.4"), (1, "fd78::4")] {
        let path = hosts.dir().join(format!("{}.toml", HOSTS[host]));
        let settings = fs::read_to_string(&path).unwrap();
        fs::write(path, format!("{settings}[machine.gateways]\neth1 = {gateway:?}\n")).unwrap();
        hosts.kill_agent(host);
        hosts.network().set_service_port(HOSTS[host], "up");
        hosts.start_agent(host);
    }
    hosts.until("the new agent withdraws the old report", async |hosts| hosts.cli(&["status"]).status.success()).await;
    hosts.network().set_service_port("h1", "nomaster");
    until_served_by(&hosts, FLOATING, "h2").await;
    hosts.network().set_service_port("h1", "master br1");
    hosts.network().set_service_port("h2", "nomaster");
    shows(&hosts, "status", "machine h1: eth1 has just recovered").await;
    shows(&hosts, "status", "machine h2: eth1 cannot reach its gateway").await;
}

#[tokio::test]
async fn address_conflicts_and_a_flushed_fence_are_reported() {
    if !is_installed("nft") {
        return left_out!("needs nft");
    }
    let Some(hosts) = hosts(&[0, 1]).await else { return };
    let run = |host, script| {
        assert!(hosts.network().command(host, Path::new("sh")).args(["-ec", script]).status().unwrap().success());
    };
    apply(&hosts, &[FLOATING, FLOATING_V6], "requires_fence = 'F3'");
    hosts.until("the cluster is healthy", async |hosts| hosts.cluster().is_some_and(|it| it["health"] == "ok")).await;
    run("h1", "nft flush ruleset");
    shows(&hosts, "status", "machine h1: the network fence was flushed").await;
    hosts.must(&["server", "move", "web", "--to", "h2"]);
    run("h2", "nft flush table arp leaseward");
    shows(&hosts, "status", "machine h2: the network fence was flushed").await;
    run("h2", "nft list table arp leaseward | grep -q drop");

    // With these settings, a new hardware address makes the host announce all its addresses.
    run(CLIENT, "cd /proc/sys/net; echo 1 >ipv4/conf/eth1/arp_notify; echo 1 >ipv6/conf/eth1/ndisc_notify");
    hosts.network().ip(CLIENT, &format!("addr add {FLOATING} dev eth1"));
    hosts.network().ip(CLIENT, &format!("addr add {FLOATING_V6} dev eth1 nodad"));
    hosts.network().ip(CLIENT, "link set eth1 address 02:00:00:00:00:99");
    for ip in [FLOATING, FLOATING_V6] {
        shows(&hosts, "status", &format!("also claims {ip} on eth1")).await;
    }
    shows(&hosts, "events --for machine/h2", "address conflict: 02:00:00:00:00:99").await;

    // The other host answers every probe, so the server moves only if its agent receives the added setting.
    let file = hosts.dir().join("web.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("[[vips]]", "[[vips]]\nprobe = false")).unwrap();
    hosts.must(&["server", "apply", "-f", &file.to_string_lossy()]);
    hosts.must(&["server", "move", "web", "--to", "h1"]);
    assert_eq!(hosts.phase("web", "running").await["machine"], "h1");
}
