//! Parses `/proc/net/tcp` and `/proc/net/tcp6`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The tables of the caller's network namespace. A server that listens for both families has its IPv4 connections in
/// the second, which a kernel without IPv6 lacks.
pub const TCP_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// One TCP socket. An IPv4 address that is mapped to IPv6 is given as IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpSocket {
    /// This machine's end.
    pub local: SocketAddr,
    /// The other end.
    pub remote: SocketAddr,
    /// The kernel's number of the TCP state.
    pub state: u8,
    /// The user that owns it. `None` once its process has closed it, when the kernel shows user 0 and no inode.
    pub owner: Option<u32>,
}

impl TcpSocket {
    /// The state of an open connection.
    pub const ESTABLISHED: u8 = 1;
    /// The state of a connection that only the other end has closed.
    pub const CLOSE_WAIT: u8 = 8;

    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let (local, remote) = (socket_address(fields.next()?)?, socket_address(fields.next()?)?);
        let state = u8::from_str_radix(fields.next()?, 16).ok()?;
        let (user, inode) = (fields.nth(3), fields.nth(1));
        let owner = user.filter(|_| inode.is_some_and(|inode| inode != "0")).and_then(|user| user.parse().ok());
        Some(Self { local, remote, state, owner })
    }
}

/// Returns the sockets of a table. Its heading and malformed lines are skipped.
pub fn tcp_sockets(table: &str) -> impl Iterator<Item = TcpSocket> {
    table.lines().filter_map(TcpSocket::parse)
}

/// Parses `address:port`. The address consists of hexadecimal 32-bit words in native byte order.
fn socket_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |offset: usize| Some(u32::from_str_radix(ip.get(offset..offset + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match ip.len() {
        8 => IpAddr::V4(Ipv4Addr::from(word(0)?)),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            let octets: [u8; 16] = words.concat().try_into().ok()?;
            IpAddr::V6(Ipv6Addr::from(octets)).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn sockets_of_both_families_are_parsed() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 6400090A:0050 0100090A:9C40 01 00000000:00000000 00:00000000 00000000  1000        0 4711 1\n\
            1: 0000000000000000FFFF00006400090A:0050 0000000000000000FFFF00000100090A:9C40 08 0:0 0:0 0 0 0 7\n\
            2: 000009FD000000000000000000010000:0050 000009FD000000000000000001000000:9C40 0A 0:0 0:0 0 0 0 0\n";
        let socket = |local: &str, remote: &str, state, owner| TcpSocket {
            local: local.parse().unwrap(),
            remote: remote.parse().unwrap(),
            state,
            owner,
        };
        let expected = [
            socket("10.9.0.100:80", "10.9.0.1:40000", TcpSocket::ESTABLISHED, Some(1000)),
            socket("10.9.0.100:80", "10.9.0.1:40000", TcpSocket::CLOSE_WAIT, Some(0)),
            socket("[fd09::100]:80", "[fd09::1]:40000", 10, None),
        ];
        assert_eq!(Vec::from_iter(tcp_sockets(table)), expected);
    }

    #[test]
    fn malformed_line_is_skipped_and_a_short_one_has_no_owner() {
        let table = "a line of another kind\n0: 640009:0050 0100090A:9C40 01\n0: 6400090é:0050 0100090A:9C40 01\n\
                     0: 6400090A:10050 0100090A:9C40 01\n0: 6400090A:0050 0100090A:9C40 01 0:0 0:0 0 0";
        assert_eq!(Vec::from_iter(tcp_sockets(table).map(|socket| socket.owner)), [None]);
    }
}
