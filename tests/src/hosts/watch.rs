//! Polls the kernel's tables to see which hosts hold an address.
//!
//! Two owners are reported only if they were simultaneous. The newest host is checked first: once it has the address,
//! older hosts must not. The address may therefore move only from the last listed host towards the first.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::time::Instant;

/// Polls until its result is requested.
#[derive(Debug)]
pub struct Watch {
    should_stop: Arc<AtomicBool>,
    thread: JoinHandle<OwnershipReport>,
}

/// The observed owners of the address.
#[derive(Debug, Default)]
pub struct OwnershipReport {
    /// The number of polls.
    pub polls: usize,
    /// How often each host had the address, in the order given.
    pub owners: Vec<usize>,
    /// How often two had it at one moment.
    pub two_owners: usize,
    /// The total time from each such poll until the next poll.
    pub two_owners_for: Duration,
}

impl Watch {
    pub(super) fn start(namespaces: Vec<File>, address: IpAddr) -> Self {
        let should_stop = Arc::<AtomicBool>::default();
        let stop_flag = Arc::clone(&should_stop);
        let thread = std::thread::spawn(move || {
            let mut report = OwnershipReport { owners: vec![0; namespaces.len()], ..OwnershipReport::default() };
            let mut overlap_start = None::<Instant>;
            while !stop_flag.load(Ordering::Relaxed) {
                let mut owners = 0;
                for (namespace, times) in namespaces.iter().zip(&mut report.owners) {
                    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                        .expect("root may enter");
                    if has_address(address) {
                        *times += 1;
                        owners += 1;
                    }
                }
                report.polls += 1;
                report.two_owners += usize::from(owners > 1);
                report.two_owners_for += overlap_start.take().map(|since| since.elapsed()).unwrap_or_default();
                overlap_start = (owners > 1).then(Instant::now);
                // As often as a client could connect, without overloading two processors.
                std::thread::sleep(Duration::from_micros(500));
            }
            report
        });
        Self { should_stop, thread }
    }

    /// Stops polling, and returns the report.
    ///
    /// # Panics
    /// If a poll failed.
    #[must_use]
    pub fn stop(self) -> OwnershipReport {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("polling succeeded")
    }
}

/// Returns whether this thread's network has an address.
fn has_address(address: IpAddr) -> bool {
    let read = |table: &str| fs::read_to_string(format!("/proc/thread-self/net/{table}")).expect("a table");
    match address {
        IpAddr::V4(ip) => has_v4(&read("fib_trie"), &ip.to_string()),
        IpAddr::V6(ip) => {
            let digits: String = ip.octets().iter().map(|octet| format!("{octet:02x}")).collect();
            read("if_inet6").lines().any(|line| line.starts_with(&digits))
        }
    }
}

/// A leaf names the address, and the lines below it what it is.
fn has_v4(trie: &str, ip: &str) -> bool {
    let mut leaf = "";
    trie.lines().map(str::trim).any(|line| {
        if let Some((_, name)) = line.split_once("-- ") {
            leaf = name;
        }
        leaf == ip && line.ends_with("host LOCAL")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_local_only_if_its_trie_leaf_is() {
        let trie = "Local:\n  +-- 0.0.0.0/0 2 0 2\n     |-- 10.77.0.1\n        /32 host LOCAL\n     |-- 10.77.0.100\n        \
                    /32 link UNICAST\n     |-- 10.77.0.101\n        /24 link UNICAST\n        /32 host LOCAL\n";
        let is_local = ["10.77.0.1", "10.77.0.100", "10.77.0.101", "10.77.0.10"].map(|ip| has_v4(trie, ip));
        assert_eq!(is_local, [true, false, true, false]);
    }
}
