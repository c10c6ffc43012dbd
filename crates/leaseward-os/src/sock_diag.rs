//! Lists and looks up the TCP sockets of the caller's network namespace. See sock_diag(7).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::net::netlink::SOCK_DIAG;

use crate::netlink::{Netlink, u32_at};
use crate::proc::{TCP_TABLES, TcpSocket, tcp_sockets};

const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// Passes each TCP socket in one of `states` to `each`. Blocks while the kernel lists them.
pub fn visit_tcp_sockets(states: &[u8], mut each: impl FnMut(TcpSocket)) {
    let mask = states.iter().fold(0, |mask, state| mask | 1 << state);
    for (family, table) in [libc::AF_INET, libc::AF_INET6].into_iter().zip(TCP_TABLES) {
        let dumped = Netlink::open(Some(SOCK_DIAG)).and_then(|mut netlink| {
            let visit = |body: &[u8]| parse(body).into_iter().for_each(&mut each);
            netlink.request(SOCK_DIAG_BY_FAMILY, libc::NLM_F_DUMP, &request(family, mask, &[0; 36]), visit)
        });
        // Some kernels and sandboxes have no sock_diag. The tables in /proc are much slower.
        if dumped.is_err() {
            let text = std::fs::read_to_string(table).unwrap_or_default();
            tcp_sockets(&text).filter(|socket| states.contains(&socket.state)).for_each(&mut each);
        }
    }
}

/// Looks up the socket with these ends.
///
/// # Errors
/// There is none, or the kernel has no sock_diag.
pub fn find_tcp_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<TcpSocket> {
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let ends = [&local.port().to_be_bytes()[..], &remote.port().to_be_bytes(), &octets(local), &octets(remote)];
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };

    let (mut found, request) = (None, request(family, u32::MAX, &ends.concat()));
    Netlink::open(Some(SOCK_DIAG))?.request(SOCK_DIAG_BY_FAMILY, 0, &request, |body| found = parse(body))?;
    found.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Encodes an `inet_diag_req_v2` with no extensions, for any interface and any cookie.
fn request(family: i32, states: u32, ends: &[u8]) -> Vec<u8> {
    [&[family as u8, libc::IPPROTO_TCP as u8, 0, 0][..], &states.to_ne_bytes(), ends, &[0; 4], &[0xff; 8]].concat()
}

/// Decodes an `inet_diag_msg`.
fn parse(body: &[u8]) -> Option<TcpSocket> {
    let body: &[u8; 72] = body.first_chunk()?;
    let end = |port: usize, ip: usize| {
        let ip = match i32::from(body[0]) {
            libc::AF_INET => Ipv4Addr::from_octets(*body[ip..].first_chunk()?).into(),
            _ => Ipv6Addr::from_octets(*body[ip..].first_chunk()?).to_canonical(),
        };
        Some(SocketAddr::new(ip, u16::from_be_bytes([body[port], body[port + 1]])))
    };
    let (user, inode) = (u32_at(body, 64)?, u32_at(body, 68)?);
    Some(TcpSocket { local: end(4, 8)?, remote: end(6, 24)?, state: body[1], owner: (inode != 0).then_some(user) })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_is_listed_and_its_listener_is_not() {
        // A listener for both families has its IPv4 connections in the table of IPv6.
        for listener in ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"].into_iter().flat_map(TcpListener::bind) {
            let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
            let server = canonical(listener.local_addr().unwrap());
            let client = TcpStream::connect(server).unwrap();
            let _accepted = listener.accept().unwrap();

            // The kernel may skip or repeat an entry while other sockets open and close.
            let mut clients = std::collections::BTreeSet::new();
            for _ in 0..5 {
                let note = |socket: TcpSocket| clients.extend((socket.local == server).then_some(socket.remote));
                visit_tcp_sockets(&[TcpSocket::ESTABLISHED], note);
            }
            assert_eq!(clients, [client.local_addr().unwrap()].into());
        }
    }
}
