//! Config sync for Leaseward: the voters' content store, and each member's copy of its config sets.
//!
//! A publisher turns a directory into a manifest and chunks with [`scan`]. Voters keep them in a [`BlobStore`]. A
//! [`member::Member`] fetches and verifies the wanted version, installs it as a whole tree ([`Applier`]) or file by
//! file ([`InPlace`]), runs the set's hooks and reports its status. [`rollout`] plans the order in which members get a
//! version.
//!
//! Invariants:
//! - With the tree layout, a program that opens a set's directory once sees exactly one version.
//! - After a crash or power loss, the old or the new version is complete. The files layout gets there by replaying its
//!   journal.
//! - Content that does not match its digest is never stored or passed on.
//! - A version cannot write outside its target directory.
//!
//! Other crates decide which version is wanted and carry bytes between machines.

mod apply;
pub mod delta;
mod dir;
mod error;
#[cfg(test)]
mod few_files;
pub mod frame;
mod inplace;
mod kernel;
pub mod limits;
mod listing;
pub mod manifest;
pub mod member;
mod mounts;
mod owner;
pub mod pace;
mod parallel;
pub mod patch;
pub mod patterns;
mod place;
mod program;
mod progress;
pub mod publication;
mod render;
pub mod rollout;
pub mod secret;
mod seen;
#[cfg(test)]
mod small_disk;
mod space;
mod spelled;
mod store;
mod tables;
pub mod template;
mod tree;
mod writeback;
mod xattr;

#[cfg(feature = "simulation")]
pub use apply::decision;
pub use apply::{Applied, Applier, Drift, DriftKind, Live, Needs, SetDirs};
pub use error::{Error, Result};
pub use inplace::InPlace;
pub use owner::{Owner, Owners};
pub use render::secrets_fit;
pub use space::Space;
pub use spelled::EncodedManifest;
#[doc(hidden)]
pub use spelled::EncodedManifest as Spelled;
pub use store::{BlobStore, stored};
pub use tables::{DigestMap, DigestSet};
pub use template::Facts;
pub use tree::{Scanned, pieces, scan, scan_again, scan_some};
pub use xattr::{copy_xattrs, write_xattrs};

use leaseward_state::config::Digest;

/// Returns the digest of the empty manifest, which is the base of a set's first version.
#[must_use]
pub fn empty_tree() -> Digest {
    EncodedManifest::default().name()
}

/// Returns the blake3 digest that identifies `bytes` in the content store.
#[must_use]
pub fn digest_of(bytes: &[u8]) -> Digest {
    Digest(*blake3::hash(bytes).as_bytes())
}
