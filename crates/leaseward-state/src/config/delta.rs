//! Inline deltas: a version's changes from its base, carried in the entry that commits it.
//!
//! Invariant: a delta is durable wherever its entry is, so a quorum that holds the base's content also holds this
//! version's. `leaseward-sync` defines the encoding.

use serde::{Deserialize, Serialize};

pub use crate::bytes::SharedBytes;

/// The changes that turn an older version of a set into this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineDelta {
    /// The version it builds on, which must be the newest one when it is applied; 0: an empty tree.
    pub base: u64,
    /// The encoded delta.
    pub bytes: SharedBytes,
}
