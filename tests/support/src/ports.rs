//! Loopback ports that no other test gets, in this process or in another.
//!
//! A test chooses a port long before its server binds it, and may restart that server. So a port that is merely unused
//! is not enough. Each process reserves blocks of ports by binding an abstract socket, which the kernel frees at exit.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::{Mutex, PoisonError};

/// The blocks end below 32,768, where the ports that the kernel assigns begin.
const FIRST_PORT: u16 = 10_000;
const BLOCK_PORTS: u16 = 100;
const BLOCKS: u16 = 220;

/// The blocks that one process has reserved.
struct Reservations {
    locks: Vec<UnixDatagram>,
    unused: Range<u16>,
}

impl Reservations {
    const fn new() -> Self {
        Self { locks: Vec::new(), unused: 0..0 }
    }

    fn next_port(&mut self) -> u16 {
        loop {
            match self.unused.next() {
                Some(port) if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() => return port,
                Some(_) => {}
                None => self.reserve_block(),
            }
        }
    }

    fn reserve_block(&mut self) {
        // Starting at the process ID avoids the block of a test that has just ended, whose clients may still reconnect.
        let start = (std::process::id() % u32::from(BLOCKS)) as u16;
        let reserve = |block: u16| {
            let name = net::SocketAddr::from_abstract_name(format!("leaseward-test-ports-{block}")).ok()?;
            Some((UnixDatagram::bind_addr(&name).ok()?, FIRST_PORT + block * BLOCK_PORTS))
        };
        let (lock, first) = (start..BLOCKS).chain(0..start).find_map(reserve).expect("a block of ports is free");
        self.locks.push(lock);
        self.unused = first..first + BLOCK_PORTS;
    }
}

/// Returns an unused TCP port. Consecutive calls usually return consecutive ports.
///
/// # Panics
/// If the running tests have reserved every block.
#[must_use]
pub fn free_port() -> u16 {
    static OWN: Mutex<Reservations> = Mutex::new(Reservations::new());
    OWN.lock().unwrap_or_else(PoisonError::into_inner).next_port()
}

/// Returns a loopback address with a [`free_port`].
#[must_use]
pub fn free_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_owners_that_start_at_the_same_block_share_no_port() {
        let mut owners = [Reservations::new(), Reservations::new()];
        let ports: BTreeSet<u16> = (0..500).map(|index| owners[index % 2].next_port()).collect();
        assert_eq!(ports.len(), 500);
    }
}
