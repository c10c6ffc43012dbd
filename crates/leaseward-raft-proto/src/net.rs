//! The peer protocol: framed requests and responses over TCP, between nodes and from clients.
//!
//! Each peer has two connections: `control` for consensus and `bulk` for large transfers, so that a snapshot never
//! delays a heartbeat. Large transfers also yield to other traffic (`yielding.rs`), and timeouts grow with the measured
//! round trip (`path.rs`).
//!
//! Invariants:
//! - The other side identifies itself before resources are allocated for it.
//! - Every frame and every queue of frames is bounded.
//! - A slow reader slows only its own connection.

#[cfg(feature = "server")]
pub mod caller;
pub mod connection;
pub mod connector;
#[cfg(feature = "server")]
mod executor;
pub mod frame;
#[cfg(feature = "server")]
mod greeting;
#[cfg(feature = "server")]
mod inbox;
#[cfg(feature = "server")]
pub mod links;
#[cfg(feature = "server")]
pub mod listener;
#[cfg(feature = "server")]
mod movable;
mod opening;
#[cfg(feature = "server")]
pub mod origin;
mod outbox;
mod path;
mod progress;
mod resolver;
#[cfg(feature = "server")]
pub mod slots;
#[cfg(feature = "server")]
mod throttle;
pub mod transport;
pub mod wire;
mod yielding;

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

use self::connector::Connector;
pub use self::opening::Opening;
pub use self::path::{Path, allowance, until_allowed};
pub use self::progress::BytesReceived;
pub use self::resolver::{ADDRESSES_FILE, keep_addresses_in, last_known};
pub use self::wire::idle::IdlePoll;
pub use self::yielding::Yielding;
#[cfg(feature = "server")]
pub use self::{
    executor::{Executor, Executors},
    greeting::is_from_a_cluster,
    slots::lending::borrowing_slots,
    slots::shares::{Traffic, local_slots},
    throttle::Throttle,
};
pub use crate::runtime::duplex::Socket;

/// Resolves a peer's name in the background, so that even the first connection to it works during a DNS outage.
pub fn prefetch(connector: &Connector, address: &str) {
    if !matches!(connector, Connector::Custom(_)) {
        last_known(address);
    }
}

/// Returns the user that owns the client's socket in the text of `/proc/net/tcp`.
#[cfg(feature = "simulation")]
#[must_use]
pub fn socket_owner(table: &str, client: std::net::SocketAddr, server: std::net::SocketAddr) -> Option<u32> {
    origin::owner_in(table, client, server)
}

/// Returns whether an address belongs to this machine, so that it can be bound.
#[must_use]
pub fn is_here(address: &str) -> bool {
    let ip: Option<IpAddr> = match address.parse::<SocketAddr>() {
        Ok(address) => Some(address.ip()),
        Err(_) => address.to_socket_addrs().ok().and_then(|mut resolved| resolved.next()).map(|resolved| resolved.ip()),
    };
    ip.is_some_and(|ip| UdpSocket::bind((ip, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bindable_address_is_local() {
        assert!(is_here("127.0.0.1:7") && is_here("localhost:7"));
        assert!(!is_here("192.0.2.1:7") && !is_here("no such host:7"));
    }
}
