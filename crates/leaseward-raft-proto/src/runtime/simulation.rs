//! A simulated host for a node: clocks, network, disk and threads. Built only with the `simulation` feature.
//!
//! Invariants:
//! - While a host is entered, the node uses it instead of the kernel.
//! - All work of a host runs on one thread, so one seed determines the run.
//!
//! Snapshots, the identity and the peers' acknowledged indexes remain real files. The host is notified when their
//! directories are synced.

mod disk;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::runtime::BoxedFuture;
use crate::runtime::clock_kind::ClockKind;
use crate::runtime::disk::Disk;
use crate::runtime::duplex::{Duplex, Socket};
use crate::store::StateStore;

pub use disk::SimDisk;

/// A machine that a node runs on.
pub trait Host: Send + Sync {
    /// Reads one of its clocks.
    fn clock(&self, kind: ClockKind) -> Duration;

    /// Opens a stream to `address` (`host:port`).
    fn connect(&self, address: &str) -> BoxedFuture<'static, io::Result<Box<dyn Duplex>>>;

    /// As [`Host::connect`], with a stream that reports how its sending goes.
    fn connect_socket(&self, address: &str) -> BoxedFuture<'static, io::Result<Box<dyn Socket>>> {
        let stream = self.connect(address);
        Box::pin(async { Ok(Box::new(stream.await?) as Box<dyn Socket>) })
    }

    /// Returns a listener on `address`.
    ///
    /// # Errors
    /// The error that a kernel would return.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Accept>>;

    /// Returns the disk of the log in this directory.
    fn log_disk(&self, dir: &Path) -> Arc<dyn Disk>;

    /// Waits for as long as a write to the log takes now.
    fn log_written(&self) -> BoxedFuture<'static, ()>;

    /// Waits while the workers of the node's general runtime are stuck. The consensus thread runs meanwhile.
    fn workers_run(&self) -> BoxedFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the store of the state in this directory.
    fn state_store(&self, dir: &Path) -> Box<dyn StateStore>;

    /// Makes the names in a directory of real files durable.
    ///
    /// # Errors
    /// The power has failed.
    fn sync_names(&self, dir: &Path) -> io::Result<()>;
}

/// A listener on the simulated network.
pub trait Accept: Send {
    /// Returns the next connection. Cancel safe.
    fn accept(&mut self) -> BoxedFuture<'_, io::Result<(Box<dyn Duplex>, SocketAddr)>>;
}

thread_local! {
    static HOST: RefCell<Option<Arc<dyn Host>>> = const { RefCell::new(None) };
}

/// Everything that runs on this thread runs on `host` until the guard is dropped.
#[must_use]
pub fn enter(host: Arc<dyn Host>) -> Entered {
    Entered { before: HOST.with(|current| current.borrow_mut().replace(host)) }
}

/// Leaves the host when it is dropped.
pub struct Entered {
    before: Option<Arc<dyn Host>>,
}

impl Drop for Entered {
    fn drop(&mut self) {
        HOST.with(|current| *current.borrow_mut() = self.before.take());
    }
}

/// Returns the host that this thread has entered.
pub fn host() -> Option<Arc<dyn Host>> {
    HOST.with(|current| current.borrow().clone())
}
