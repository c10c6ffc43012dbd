//! A second network, for clients, so that a host can lose it and stay in the cluster.

use super::network::{Network, SWITCH, ip};

/// A floating IPv4 address on the service network.
pub const FLOATING: &str = "10.78.0.100";

/// A floating IPv6 address on the service network.
pub const FLOATING_V6: &str = "fd78::100";

impl Network {
    /// Gives each host an `eth1` on a second switch. The Nth host has 10.78.0.N and fd78::N.
    pub fn add_service_network(&self) {
        self.ip(SWITCH, "link add br1 up type bridge mcast_snooping 0");
        for (host_number, host) in (1..).zip(self.names()) {
            self.ip(SWITCH, &format!("link add s-{host} type veth peer name eth1 netns {}", self.namespace(host)));
            self.set_service_port(host, "master br1 up");
            self.ip(host, "link set eth1 up");
            self.ip(host, &format!("addr add 10.78.0.{host_number}/24 dev eth1"));
            self.ip(host, &format!("addr add fd78::{host_number}/64 dev eth1 nodad"));
        }
    }

    /// Changes a host's port on that switch: `down` takes the carrier, and `nomaster` only drops the traffic.
    pub fn set_service_port(&self, host: &str, change: &str) {
        self.ip(SWITCH, &format!("link set s-{host} {change}"));
    }

    /// Runs `ip` on a host.
    pub fn ip(&self, host: &str, arguments: &str) {
        ip(&["-n", &self.namespace(host)].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>());
    }
}
