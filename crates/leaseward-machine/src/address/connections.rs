//! Lists the established TCP connections of floating addresses, in the caller's network namespace only.

use std::collections::BTreeMap;
use std::net::IpAddr;

use leaseward_os::proc::TcpSocket;
use leaseward_os::visit_tcp_sockets;
use leaseward_state::server::Connection;

use crate::limits::CONNECTIONS_LISTED_MAX;

/// Returns some of the connections of each group of addresses, in one pass over the machine's sockets. Blocks while the
/// kernel lists them.
#[must_use]
pub fn connections(groups: &[&[IpAddr]]) -> Vec<Vec<Connection>> {
    let group_of: BTreeMap<_, _> =
        (0..).zip(groups).flat_map(|(at, ips)| ips.iter().map(move |ip| (*ip, at))).collect();
    let mut found = vec![Vec::new(); groups.len()];
    visit_tcp_sockets(&[TcpSocket::ESTABLISHED], |socket| {
        if let Some(&group) = group_of.get(&socket.local.ip()) {
            let connections: &mut Vec<_> = &mut found[group];
            if connections.len() < CONNECTIONS_LISTED_MAX {
                connections.push(Connection { local: socket.local, peer: socket.remote });
            }
        }
    });
    found
}
