//! Receives kernel notifications when an address is added to a host.
//!
//! The clock is read when the notification arrives, so the recorded time is never early.

use std::io::{BufRead, BufReader};
use std::net::IpAddr;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use super::network::Network;
use crate::end_child;
use crate::stamps::boot_ns;

/// Listens until it is dropped.
#[derive(Debug)]
pub struct Monitor {
    events: Arc<Mutex<Vec<(u64, String)>>>,
    ip: Child,
    thread: Option<JoinHandle<()>>,
}

impl Monitor {
    pub(super) fn start(network: &Network, host: &str) -> Self {
        let mut command = network.command(host, std::path::Path::new("ip"));
        let mut ip =
            command.args(["-o", "monitor", "address"]).stdout(Stdio::piped()).spawn().expect("iproute2 is installed");
        let events = Arc::<Mutex<Vec<(u64, String)>>>::default();
        let (lines, thread_events) = (BufReader::new(ip.stdout.take().expect("it is piped")), Arc::clone(&events));
        let thread = std::thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                thread_events.lock().expect("the lock is not poisoned").push((boot_ns(), line));
            }
        });
        Self { events, ip, thread: Some(thread) }
    }

    /// Returns when this address was added, or prolonged, first after this moment.
    #[must_use]
    pub fn added(&self, address: IpAddr, after: u64) -> Option<u64> {
        let events = self.events.lock().expect("the lock is not poisoned");
        let names = |line: &str| !line.starts_with("Deleted") && line.contains(&format!(" {address}/"));
        events.iter().find(|(at, line)| *at > after && names(line)).map(|(at, _)| *at)
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        end_child(&mut self.ip);
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}
