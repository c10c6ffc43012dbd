//! Config sync for Leaseward: the voters' content store, and each member's copy of its config sets.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.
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

mod error;
#[cfg(test)]
mod fd_limit;
pub mod format;
mod fs;
#[cfg(feature = "fuzzing")]
mod fuzzing;
mod install;
pub mod limits;
pub mod member;
mod origin;
mod parallel;
pub mod patterns;
mod progress;
pub mod publication;
pub mod rollout;
mod scan;
#[cfg(test)]
mod small_disk;
mod store;
mod work_files;

use leaseward_state::config::Digest;

pub use error::{Error, Result, Space};
pub use format::encoded_manifest::EncodedManifest;
pub use format::tables::{DigestMap, DigestSet};
pub use fs::acl::Acl;
pub use fs::owner::{Owner, Owners};
pub use fs::xattr::{copy_xattrs, write_xattrs};
#[cfg(feature = "fuzzing")]
pub use fuzzing::{fuzz_member_file, fuzz_overlays};
pub use install::files::InPlace;
pub use install::takeover::{Takeover, TakeoverPlan};
#[cfg(feature = "simulation")]
pub use install::tree::decision;
pub use install::tree::retired::ReplacedTree;
pub use install::tree::{Applied, Applier, Drift, DriftKind, InstallNeeds, Live, SetDirs};
pub use member::render::secrets_fit;
#[cfg(feature = "fuzzing")]
pub use member::template::fuzzing::{fuzz_pipe, fuzz_render, fuzz_vars, fuzz_whitespace_tags};
pub use member::template::preview::{RenderedPreview, render_preview, render_version};
pub use member::template::syntax::{has_syntax, is_template};
pub use origin::Origin;
pub use patterns::exclude::skip_ignored_special_files;
pub use scan::modes::{narrow_modes, narrow_scanned, narrowed_mode, private_mode};
pub use scan::top::{SourceKind, SourceTop};
pub use scan::{
    ScanRules, Scanned, mode_within, paths_behind_private_directories, paths_with_acl, pieces, resolve_source, scan,
};
pub use store::{BlobStore, stored};
pub use work_files::is_work_file;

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
