//! Which local user owns the other end of a TCP connection, according to the kernel.
//!
//! Invariant: an unknown owner is not privileged. The kernel reports user 0 for a socket that its process has closed,
//! so only a socket that still has an inode counts.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use leaseward_os::find_tcp_socket;
use leaseward_os::proc::{TCP_TABLES, tcp_sockets};
use leaseward_state::audit::Principal;
use tokio::net::TcpStream;

/// Where an accepted connection comes from. The default is an unknown origin.
#[derive(Debug, Default)]
pub struct Origin {
    /// The addresses of the client and of the server.
    ends: Option<(SocketAddr, SocketAddr)>,
    user: OnceLock<u32>,
}

impl Origin {
    /// Returns the origin of an accepted connection. Its owner is looked up when first needed.
    #[must_use]
    pub fn of(stream: &TcpStream) -> Self {
        let ends = stream.peer_addr().ok().map(canonical).zip(stream.local_addr().ok().map(canonical));
        Self { ends, user: OnceLock::new() }
    }

    /// Returns whether the client connected to a loopback address, or may have.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.ends.is_none_or(|(_, server)| server.ip().is_loopback())
    }

    /// Returns whether the client is root, or the user of this process.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        self.user().is_some_and(|user| user == 0 || user == rustix::process::geteuid().as_raw())
    }

    /// Returns the message for a request that needs privileges.
    #[must_use]
    pub fn refusal(&self) -> String {
        let client = self.user().map_or_else(|| "an unidentified user".to_owned(), |user| format!("user {user}"));
        format!(
            "this request needs root or the agent's user, but comes from {client}: use sudo, use the API with an access \
             token, or set `access.trust_local_users = true`"
        )
    }

    /// Returns the client's IP address.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.ends.map(|(client, _)| client.ip())
    }

    /// Returns where this client of `node` runs: its IP address, or the node's name if it came over loopback.
    #[must_use]
    pub fn host(&self, node: &str) -> Option<String> {
        self.ip().map(|ip| if ip.is_loopback() { node.to_owned() } else { ip.to_string() })
    }

    /// Returns how the audit log names this client of `node`, if it presents no credentials.
    #[must_use]
    pub fn principal(&self, node: &str) -> Principal {
        match self.user() {
            Some(user) => Principal::Local { user, node: node.to_owned() },
            None => Principal::Anonymous(self.ip().map_or_else(|| "unknown".to_owned(), |ip| ip.to_string())),
        }
    }

    fn user(&self) -> Option<u32> {
        if let Some(user) = self.user.get() {
            return Some(*user);
        }
        let (client, server) = self.ends?;
        // Some kernels and sandboxes have no sock_diag. The tables in /proc are much slower.
        let from_proc = || owner_by_proc(client, server);
        let user = owner_by_netlink(client, server).unwrap_or_else(|_| client.ip().is_loopback().then(from_proc)?)?;
        Some(*self.user.get_or_init(|| user))
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn owner_by_netlink(client: SocketAddr, server: SocketAddr) -> io::Result<Option<u32>> {
    let socket = find_tcp_socket(client, server)?;
    // Without a connected socket, the kernel responds with a listener on the client's port, if there is one.
    Ok(socket.owner.filter(|_| socket.remote.port() == server.port()))
}

fn owner_by_proc(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    // The kernel lists every socket of the host, which can take seconds.
    crate::runtime::background::may_block(|| {
        TCP_TABLES.iter().find_map(|table| owner_in(&std::fs::read_to_string(table).ok()?, client, server))
    })
}

pub(super) fn owner_in(table: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    tcp_sockets(table)
        .filter(|socket| (socket.local, socket.remote) == (client, server))
        .find_map(|socket| socket.owner)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn open_socket_has_its_owner_and_a_closed_one_has_none() {
        for host in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            let Ok(listener) = TcpListener::bind((host, 0)).await else {
                leaseward_test_support::left_out!("this machine has no {host}");
                continue;
            };
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (accepted, _) = listener.accept().await.unwrap();
            let (client, server) = Origin::of(&accepted).ends.unwrap();
            let own_uid = Some(rustix::process::geteuid().as_raw());
            // The table may skip a line while other sockets close.
            assert_eq!((0..10).find_map(|_| owner_by_proc(client, server)), own_uid, "{host}");
            match owner_by_netlink(client, server) {
                Ok(owner) => assert_eq!(owner, own_uid, "{host}"),
                Err(error) => leaseward_test_support::left_out!("this kernel has no sock_diag: {error}"),
            }
            drop(stream);
            assert_eq!(owner_by_proc(client, server), None, "{host}");
            assert!(!Origin::of(&accepted).is_privileged(), "{host}");
        }
    }
}
