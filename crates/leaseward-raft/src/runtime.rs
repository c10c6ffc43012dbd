//! What a node takes from its host: clocks, randomness, threads and the disk.
//!
//! The rest of the crate reaches the host through these modules, so the simulation can replace it.

pub(crate) mod background;
pub mod clock;
pub mod disk;
pub mod random;
#[cfg(feature = "simulation")]
pub mod simulation;
