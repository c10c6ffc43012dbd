//! Counts the client connections that a drain waits for, from the kernel's TCP tables.
//!
//! Invariant: a connection counts for as long as its client may be waiting for a response.

use leaseward_os::proc::{TCP_TABLES, TcpSocket, tcp_sockets};

/// Returns how many connections to these ports of this machine are open.
pub(super) fn sessions(ports: &[u16]) -> usize {
    TCP_TABLES.iter().flat_map(std::fs::read_to_string).map(|text| open_in(&text, ports)).sum()
}

pub(crate) fn open_in(text: &str, ports: &[u16]) -> usize {
    /// A client that has closed its side may still wait for a response.
    const OPEN: [u8; 2] = [TcpSocket::ESTABLISHED, TcpSocket::CLOSE_WAIT];
    tcp_sockets(text).filter(|socket| OPEN.contains(&socket.state) && ports.contains(&socket.local.port())).count()
}
