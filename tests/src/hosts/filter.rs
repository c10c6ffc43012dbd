//! Per-host packet filters and send rate limits.
//!
//! Filters drop only incoming packets, so a partition can be one-way.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::IpAddr;
use std::process::Stdio;
use std::time::Duration;

use leaseward_test_support::system_command;
use leaseward_test_support::tolerated::{SLOW_LINK_KILOBITS, SLOW_LINK_QUEUE};

use super::network::{LINK, Network, SWITCH};

/// The incoming packets that a host drops.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    /// All packets from these addresses.
    pub blocked_sources: BTreeSet<IpAddr>,
    /// The percentage of all packets that is lost.
    pub loss_percent: u8,
    /// The packets from other hosts that match one of these nftables expressions.
    pub matching: BTreeSet<String>,
}

impl Filter {
    /// Returns the rules, which take the place of those before.
    fn rules(&self) -> String {
        let mut rules = String::from("table inet chaos {}\ndelete table inet chaos\ntable inet chaos {\n");
        rules.push_str("chain input { type filter hook input priority 0; policy accept;\n");
        for address in &self.blocked_sources {
            let family = if address.is_ipv4() { "ip" } else { "ip6" };
            writeln!(rules, "{family} saddr {address} drop").expect("a string grows");
        }
        for expression in &self.matching {
            writeln!(rules, "iif != lo {expression} drop").expect("a string grows");
        }
        if self.loss_percent > 0 {
            writeln!(rules, "numgen random mod 100 < {} drop", self.loss_percent).expect("a string grows");
        }
        rules.push_str("}\n}\n");
        rules
    }
}

impl Network {
    /// Sets the incoming packets that a host drops.
    ///
    /// # Panics
    /// If `nft` is not there.
    pub fn set_filter(&self, host: &str, filter: &Filter) {
        let mut nft = system_command("ip");
        nft.args(["netns", "exec", &self.namespace(host), "nft", "-f", "-"]).stdin(Stdio::piped());
        let mut nft = nft.spawn().expect("iproute2 is installed");
        nft.stdin.take().expect("a pipe").write_all(filter.rules().as_bytes()).expect("it reads");
        assert!(nft.wait().is_ok_and(|status| status.success()), "nft refuses {}", filter.rules());
    }

    /// Limits a host's send rate, in kilobits a second. `None` removes the limit.
    ///
    /// # Panics
    /// If `tc` is not there.
    pub fn set_rate(&self, host: &str, kilobits: Option<u32>) {
        shape(&self.namespace(host), LINK, kilobits, QUEUE);
    }

    /// As [`Network::set_rate`], for what is sent to a host.
    pub fn set_rate_to(&self, host: &str, kilobits: Option<u32>) {
        shape(&self.namespace(SWITCH), host, kilobits, QUEUE);
    }

    /// Gives a host the slow link of the tolerated faults, and a congestion control that fills its queue.
    ///
    /// # Panics
    /// If `tc` is not there.
    pub fn set_slow_link(&self, host: &str, is_slow: bool) {
        // Unlike the default, which may be BBR, every kernel has this one. It applies to new connections.
        self.within(host, || {
            std::fs::write("/proc/sys/net/ipv4/tcp_congestion_control", "reno").expect("reno is allowed");
        });
        shape(&self.namespace(host), LINK, is_slow.then_some(SLOW_LINK_KILOBITS), SLOW_LINK_QUEUE);
    }
}

/// For how long a limited link queues packets before it drops them.
const QUEUE: Duration = Duration::from_millis(400);

fn shape(namespace: &str, link: &str, kilobits: Option<u32>, queue: Duration) {
    let mut tc = system_command("tc");
    tc.args(["-n", namespace, "qdisc"]);
    match kilobits {
        Some(rate) => {
            tc.args(["replace", "dev", link, "root", "tbf", "rate", &format!("{rate}kbit")]);
            tc.args(["burst", "16kb", "latency", &format!("{}ms", queue.as_millis())]);
        }
        None => {
            tc.args(["del", "dev", link, "root"]).stderr(Stdio::null());
        }
    }
    let status = tc.status().expect("iproute2 is installed");
    assert!(status.success() || kilobits.is_none(), "tc refuses a rate");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_list_the_drops_and_replace_the_previous_table() {
        let blocked_sources = ["10.0.0.1", "fd77::1"].map(|text| text.parse().expect("an address")).into();
        let rules = Filter { blocked_sources, loss_percent: 7, ..Filter::default() }.rules();
        for line in ["delete table inet chaos", "ip saddr 10.0.0.1 drop", "ip6 saddr fd77::1 drop", "mod 100 < 7 drop"]
        {
            assert!(rules.contains(line), "{line}: {rules}");
        }
        assert!(!Filter::default().rules().contains("drop"));
    }
}
