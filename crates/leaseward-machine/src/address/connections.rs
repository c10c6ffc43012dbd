//! Lists the established TCP connections of an address, in the caller's network namespace only.

use std::io;
use std::net::{IpAddr, SocketAddr};

use leaseward_os::proc::{TCP_TABLES, TcpSocket, tcp_sockets};

use crate::limits::TICKLES_MAX;

/// A connection: this machine's end, and the client's.
pub type Connection = (SocketAddr, SocketAddr);

/// Returns the established connections of `ip`, at most [`TICKLES_MAX`]. Blocks while the kernel lists them.
///
/// # Errors
/// `/proc` is not mounted.
pub fn connections(ip: IpAddr) -> io::Result<Vec<Connection>> {
    // A server that listens for both families has its IPv4 connections in the second list.
    let mut established = Vec::new();
    for path in TCP_TABLES {
        match std::fs::read_to_string(path) {
            Ok(text) => {
                let ours = tcp_sockets(&text)
                    .filter(|socket| socket.state == TcpSocket::ESTABLISHED && socket.local.ip() == ip);
                established.extend(ours.map(|socket| (socket.local, socket.remote)));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && path.ends_with('6') => {}
            Err(error) => return Err(error),
        }
    }
    established.truncate(TICKLES_MAX);
    Ok(established)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn established_connection_is_listed() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let endpoints = (listener.local_addr().unwrap(), client.local_addr().unwrap());
        assert!(connections(endpoints.0.ip()).unwrap().contains(&endpoints));
    }
}
