//! Relates machines to the nodes on their hosts, because switching off a machine also switches off its node.

use std::net::IpAddr;

use leaseward_raft::Replica;
use leaseward_state::rules::SafetyRule;

use crate::survey::Survey;

/// Returns whether a machine has the name or the address of a node. Loopback addresses say nothing about the host.
fn is_same_host(node: &str, peer_address: Option<&str>, machine: &str, address: &str) -> bool {
    let host = peer_address.and_then(|peer| peer.rsplit_once(':')).map(|(host, _)| host.trim_matches(['[', ']']));
    let is_loopback = address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    node == machine || host == Some(address) && !is_loopback
}

/// Returns a test for whether the machine with a name and an address is on this node's host.
pub(crate) fn own_host(replica: &Replica) -> impl Fn(&str, &str) -> bool + use<> {
    let status = replica.status();
    let own_address = status.membership.nodes.get(&status.node).map(|node| node.peer_address.clone());
    move |machine, address| is_same_host(&status.name, own_address.as_deref(), machine, address)
}

/// Returns whether the cluster would still commit without the host of the machine with this name and address.
pub(crate) fn spares_quorum(replica: &Replica, survey: &Survey, machine: &str, address: &str) -> bool {
    let nodes = survey.nodes.iter().map(|node| &node.info);
    let lost = nodes.filter(|node| is_same_host(&node.name, Some(&node.peer_address), machine, address));
    let (_, votes) = survey.voters_without(&Vec::from_iter(lost.map(|node| node.name.clone())));
    let needed = replica.voters_needed(survey.nodes.iter().filter(|node| node.votes).count());
    votes >= needed || SafetyRule::ResetQuorum.is_disabled()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_host_is_known_by_its_name_or_its_address() {
        assert!(is_same_host("m1", Some("10.0.0.1:7421"), "m1", "10.0.0.9"));
        assert!(is_same_host("new", Some("[fd00::1]:7421"), "m1", "fd00::1"));
        assert!(!is_same_host("m2", Some("10.0.0.2:7421"), "m1", "10.0.0.1"));
        assert!(!is_same_host("m2", Some("127.0.0.1:7421"), "m1", "127.0.0.1"));
    }
}
