//! The write-ahead log: entries, votes and markers in one ordered stream of records. It is independent of openraft
//! and does not interpret commands.
//!
//! Invariants:
//! - Nothing is acknowledged before `fdatasync` returns, and a vote is never reordered with entries.
//! - A torn tail is truncated only if nothing written later is valid. Any other damage is corruption, and is
//!   refused with its location.
//! - A failed sync is fatal, because the kernel may have dropped the pages.

mod format;
mod segments;
mod writer;

pub(crate) use format::read_entry;
pub use format::{Record, RecordKind};
pub use segments::{EntryLocation, Recovered, Wal, WalError, WalIdentity};
pub use writer::{Writer, WriterStats};
