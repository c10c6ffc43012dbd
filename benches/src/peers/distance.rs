//! Delays all traffic between the nodes of a cluster, as between two data centres.
//!
//! The nodes inherit a group ID, and nftables redirects the loopback connections that this group opens to a relay in this
//! process. So no system needs other addresses, and the clients' connections are not delayed.
//!
//! Invariant: the rules are added only in a network namespace without routes, so the host's firewall never changes.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::process::Command;
use std::sync::{LazyLock, mpsc};
use std::time::Duration;
use std::{panic, thread};

use rustix::process::Gid;
use serde_json::Value;
use tokio::time::Instant;

use crate::holder::Result;
use crate::sync::is_installed;

/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(1);

/// A group that no user has.
const GROUP: u32 = 3_999_000_123;

const TABLE: &str = "ip leaseward_bench";

/// The name of the threads that relay connections.
pub(super) const THREAD: &str = "distance";

/// The relay's port. The relay lasts as long as this process.
static RELAY: LazyLock<io::Result<u16>> = LazyLock::new(|| {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    // A failure closes the node's connection, as a refusal would.
    spawn(move || listener.incoming().flatten().for_each(|stream| drop(relay(stream)))).map(|()| port)
});

/// Redirects the group's new connections until it is dropped.
pub(super) struct Distance(());

impl Distance {
    pub(super) fn is_available() -> bool {
        // The first line is the header.
        let is_isolated = std::fs::read_to_string("/proc/self/net/route").is_ok_and(|text| text.lines().count() <= 1);
        is_isolated && rustix::process::geteuid().is_root() && is_installed("nft")
    }

    pub(super) fn start() -> Result<Self> {
        let port = RELAY.as_ref().map_err(|error| format!("cannot start the relay: {error}"))?;
        let rule = format!("meta skgid {GROUP} ip daddr 127.0.0.0/8 meta l4proto tcp redirect to :{port}");
        nft(&format!("add table {TABLE} {{ chain out {{ type nat hook output priority -100; {rule}; }}; }}"))?;
        Ok(Self(()))
    }

    /// Blocks while `work` runs on a new thread. The connections of the processes that it starts are delayed.
    pub(super) fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let run = || Ok(rustix::thread::set_thread_gid(Gid::from_raw(GROUP)).map(|()| work())?);
        thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|payload| panic::resume_unwind(payload))
    }
}

impl Drop for Distance {
    fn drop(&mut self) {
        nft(&format!("delete table {TABLE}")).ok();
    }
}

/// Checks that a row's acquires waited for a round trip.
pub(super) fn check(row: &Value) -> Result<()> {
    let is_delayed = row["p50_us"].as_f64().is_some_and(|p50| p50 >= 2.0 * DELAY.as_micros() as f64);
    Ok(is_delayed.ok_or_else(|| format!("the acquires did not wait for a delayed round trip: {row}"))?)
}

fn nft(commands: &str) -> Result<()> {
    let output = Command::new("nft").arg(commands).output()?;
    Ok(output.status.success().ok_or_else(|| format!("nft: {}", String::from_utf8_lossy(&output.stderr)))?)
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(THREAD.into()).spawn(work).map(drop)
}

fn relay(caller: TcpStream) -> io::Result<()> {
    // A connection to the relay itself would be relayed without end.
    let destination = rustix::net::sockopt::ip_original_dst(&caller)?;
    if caller.local_addr()?.port() == destination.port() {
        return Ok(());
    }
    let callee = TcpStream::connect(destination)?;
    forward(caller.try_clone()?, callee.try_clone()?)?;
    forward(callee, caller)
}

/// Writes whatever arrives [`DELAY`] after its arrival, until either side closes.
fn forward(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (queue, queued) = mpsc::channel::<(Instant, Vec<u8>)>();
    spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && queue.send((Instant::now() + DELAY, buffer[..length].to_vec())).is_ok()
        {}
    })?;
    spawn(move || {
        rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN)).ok();
        let deliver = |(due, bytes): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        };
        queued.into_iter().try_for_each(deliver).ok();
        to.shutdown(Shutdown::Both).ok();
    })
}
