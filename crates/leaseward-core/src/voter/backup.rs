//! Backup and restore of a cluster's state and config content, as a single file.
//!
//! Create a backup with `QuorumContent::backup`, check it with [`verify`] and restore it with [`restore::restore`].
//! After the loss of a majority, [`recover::recover`] works from a surviving node's data directory instead.
//! [`OfflineLeasing`] recovers a leasing database, and converts between the backends.
//!
//! Invariants:
//! - A backup holds the state at one revision, every blob that its retained versions reference, and a hash of the whole
//!   file.
//! - A truncated or corrupt backup is never restored.
//! - A restored cluster is a new generation of the old one.
//!
//! Backups exclude the servers' own data, the keys of encrypted sets and machine settings. The daemon and embedded
//! nodes take them on a schedule.

mod backup_dir;
pub(crate) mod check;
mod create;
pub(crate) mod format;
mod leasing;
mod marks;
mod peers;
pub(crate) mod recover;
mod rehearse;
pub(crate) mod restore;
pub(crate) mod schedule;
mod upgrade;
mod write;

pub use check::{Contents, verify};
pub use create::Backup;
pub use format::BackupError;
pub use leasing::{KeptState, OfflineLeasing};
pub use recover::Recovered;
pub use restore::Restored;

#[cfg(test)]
mod tests;
