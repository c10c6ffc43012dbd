//! What a node takes from its host: clocks, randomness, threads and the disk.
//!
//! The Raft crates reach the host through these modules, so the simulation can replace it.

pub mod background;
pub mod clock;
mod clock_kind;
pub mod disk;
pub(crate) mod duplex;
pub mod private;
pub mod random;
#[cfg(feature = "simulation")]
pub mod simulation;

use std::future::Future;
use std::pin::Pin;

/// A boxed future.
///
/// The entry points of large subsystems return one, because the body of an `async fn`, and everything generic that it
/// uses, is compiled again in each crate that awaits it.
pub type BoxedFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Returns whether this thread runs a simulated host, which has no other threads.
#[must_use]
pub fn is_simulated() -> bool {
    cfg_select! {
        feature = "simulation" => simulation::host().is_some(),
        _ => false,
    }
}
