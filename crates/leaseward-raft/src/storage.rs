//! A voter's data directory: its identity, the write-ahead log, snapshots and the stored state.

pub(crate) mod cache;
pub mod identity;
mod sled_files;
pub mod sled_store;
pub mod snapshot;
pub(crate) mod store_writer;
pub mod wal;

#[doc(inline)]
pub use leaseward_raft_proto::{cluster_id, store};
