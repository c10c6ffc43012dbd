//! Two machines that lose power, each other or the database. Each is a voter and runs a server.

use std::net::IpAddr;
use std::time::Duration;

use leaseward_test_support::left_out;
use leaseward_test_support::tolerated::TTL_LONG;
use leaseward_tests::hosts::database::DATABASE;
use leaseward_tests::hosts::filter::Filter;
use leaseward_tests::hosts::{HOSTS, Hosts, Setup, is_installed};
use leaseward_tests::stamps::{Instance, Stamps, boot_ns, machine_number};
use leaseward_tests::{eventually, victim};
use serde_json::json;

/// The hosts, with the server `s0` on the first and `s1` on the second.
struct Pair {
    hosts: Hosts,
    stamps: [Stamps; 2],
}

impl Pair {
    async fn start() -> Option<Self> {
        if !is_installed("nft") {
            left_out!("needs nft");
            return None;
        }
        let hosts = Hosts::set_up(Setup { count: 2, with_database: true, ..Setup::default() }).await?;
        let stamps = [0, 1].map(|server| Stamps::at(&hosts.dir().join(format!("stamps-{server}"))));
        let pair = Self { hosts, stamps };
        for server in [0, 1] {
            let spec = json!({
                "command": [victim(), "stamp", pair.stamps[server].path(), "--ignore-term"],
                "candidates": [HOSTS[server], HOSTS[1 - server]],
                "stop_grace": "200ms",
            });
            pair.hosts.must(&["api", "PUT", &format!("/v1/servers/s{server}"), &spec.to_string()]);
            pair.executes(server, server).await;
        }
        Some(pair)
    }

    /// Waits until a server writes a new stamp on a host.
    async fn executes(&self, server: usize, host: usize) {
        let now = boot_ns();
        let is_on_host = |instance: Instance| instance.machine == machine_number(HOSTS[host]) && instance.last > now;
        // Reading all stamps is expensive, so it waits until there is a new one.
        let has_new_stamp = || self.stamps[server].age().is_some_and(|age| age < Duration::from_nanos(boot_ns() - now));
        let holds = async |_: &Hosts| has_new_stamp() && self.stamps[server].newest().is_some_and(is_on_host);
        self.hosts.until(&format!("s{server} executes on {}", HOSTS[host]), holds).await;
    }

    /// Waits until each server runs on its host in `host_indexes`. Checks for overlap, and returns the start counts.
    async fn starts(&self, host_indexes: [usize; 2]) -> [usize; 2] {
        for (server, host) in host_indexes.into_iter().enumerate() {
            self.executes(server, host).await;
        }
        self.stamps.each_ref().map(|stamps| stamps.exclusive().len())
    }

    fn drop_packets(&self, at: &str, from: Option<IpAddr>) {
        self.hosts
            .network()
            .set_filter(at, &Filter { blocked_sources: from.into_iter().collect(), ..Filter::default() });
    }

    fn accepts_write(&self, host: usize) -> bool {
        let api = self.hosts.all_apis()[host].to_string();
        self.hosts
            .cli(&["config", "policy", "probe", "keep_versions=5", "--addr", &api, "--timeout", "2s"])
            .status
            .success()
    }

    async fn until_both_serve(&self) {
        for host in [0, 1] {
            eventually("the node accepts a write", async || self.accepts_write(host)).await;
        }
        self.hosts.until_connected(2).await;
    }
}

#[tokio::test]
async fn either_machine_loses_power_and_the_other_takes_over_its_servers() {
    let Some(mut pair) = Pair::start().await else { return };
    // The founder fails as the leader, and then the other machine as a follower.
    for (lost, starts) in [(0, [2, 1]), (1, [3, 2])] {
        pair.hosts.lead(0).await;
        pair.hosts.power_off(lost);
        assert_eq!(pair.starts([1 - lost; 2]).await, starts);
        pair.hosts.power_on(lost);
        pair.until_both_serve().await;
        assert_eq!(pair.starts([1 - lost; 2]).await, starts, "the machine's return restarted a server");
    }
}

#[tokio::test]
async fn machines_lose_each_other_and_exactly_one_continues() {
    let Some(pair) = Pair::start().await else { return };
    let tokens = || pair.stamps.each_ref().map(|stamps| stamps.tail().map(|(token, _)| token));
    let before = tokens();
    for host in [0, 1] {
        pair.drop_packets(HOSTS[host], Some(pair.hosts.address(1 - host)));
    }
    // The leader's side continues, but on a loaded machine the leader can change at any time.
    let machine_of = |server: usize| pair.stamps[server].newest().map(|instance| instance.machine);
    eventually("both servers are on one side", async || tokens() != before && machine_of(0) == machine_of(1)).await;
    let winner = usize::from(machine_of(0) == Some(machine_number(HOSTS[1])));
    assert_eq!(pair.starts([winner; 2]).await[1 - winner], 2);
    eventually("only one side accepts writes", async || pair.accepts_write(winner) && !pair.accepts_write(1 - winner))
        .await;

    for host in [0, 1] {
        pair.drop_packets(HOSTS[host], None);
    }
    pair.until_both_serve().await;
    pair.hosts.must(&["server", "move", &format!("s{}", 1 - winner), "--to", HOSTS[1 - winner]]);
    let starts = pair.starts([0, 1]).await;
    assert_eq!((starts[winner], starts[1 - winner]), (1, 3));
}

#[tokio::test]
async fn leader_alone_loses_the_database_and_no_server_restarts() {
    let Some(pair) = Pair::start().await else { return };
    pair.hosts.lead(0).await;
    pair.drop_packets(DATABASE, Some(pair.hosts.address(0)));
    let expired = boot_ns() + TTL_LONG.as_nanos() as u64;
    let follows = |host| pair.hosts.get_from(host, "/v1/cluster").is_some_and(|shown| shown.body["leader"] == HOSTS[1]);
    eventually("both know the new leader", async || follows(0) && follows(1)).await;
    pair.until_both_serve().await;
    eventually("the last renewal before the cut has expired", async || boot_ns() > expired).await;
    assert_eq!(pair.starts([0, 1]).await, [1, 1]);

    pair.drop_packets(DATABASE, None);
    pair.hosts.lead(0).await;
    assert_eq!(pair.starts([0, 1]).await, [1, 1]);
}
