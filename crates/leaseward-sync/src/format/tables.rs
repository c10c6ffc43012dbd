//! Fast hash tables keyed by digest. Processing a version takes thousands of lookups.
//!
//! Invariant: nothing that is planned, stored or sent depends on iteration order.

use std::collections::{HashMap, HashSet};

use foldhash::fast::RandomState;
use leaseward_state::config::Digest;

/// A map keyed by digest. Digests are already hashes, so a fast hasher suffices. It is seeded because manifests are
/// untrusted.
pub type DigestMap<T> = HashMap<Digest, T, RandomState>;

/// A set of digests.
pub type DigestSet = HashSet<Digest, RandomState>;

/// A set of inode numbers.
pub(crate) type InodeSet = HashSet<u64, RandomState>;
