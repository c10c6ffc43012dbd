//! A voter's data directory: its identity, the write-ahead log, snapshots and the stored state.

pub mod cluster_id;
pub mod identity;
pub mod sled_store;
pub mod snapshot;
pub mod store;
pub mod wal;
