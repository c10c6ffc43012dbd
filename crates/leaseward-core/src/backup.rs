//! Recovers or converts a stopped node whose cluster keeps its log in PostgreSQL.
//!
//! For scheduled backups, see [`Backups`](crate::Backups). For a node with the Raft backend, see
//! [`Builder::restore`](crate::Builder::restore) and [`Builder::recover`](crate::Builder::recover).
//!
//! ```no_run
//! use leaseward::Database;
//! use leaseward::backup::OfflineLeasing;
//! use leaseward::types::Settings;
//!
//! # async fn program() -> Result<(), leaseward::BoxError> {
//! let settings = Settings::new("n1", "/var/lib/myapp/leaseward", "127.0.0.1:7421".parse()?);
//! let database = Database::new("postgres://app@db.example.com/app")?;
//! if let Some(kept) = OfflineLeasing::open(settings, database, None)?.recover(None).await? {
//!     println!("the cluster continues from revision {}", kept.revision.0);
//! }
//! # Ok(()) }
//! ```

pub use crate::voter::backup::{BackupError, KeptState, OfflineLeasing};
