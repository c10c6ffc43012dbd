//! What the API needs from a voter's content store.

mod voter;

use std::sync::Arc;

use axum::body::Bytes;
use leaseward_raft::BoxedFuture;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::InlineDelta;
use leaseward_state::{Code, MachineName, Revision, SetName};
use leaseward_sync::EncodedManifest;

/// The cluster's content store, as used by the config and backup routes.
pub trait Content: Send + Sync + 'static {
    /// Returns the digests that this node lacks, in order. Blobs that it has are temporarily pinned against garbage
    /// collection.
    ///
    /// # Errors
    /// [`ContentError`] if the store cannot be queried.
    fn lacking(&self, digests: Vec<Digest>) -> BoxedFuture<'_, Result<Vec<Digest>, ContentError>>;

    /// Returns a blob's uncompressed, verified bytes from this node or a peer, or `None` if no node has it.
    ///
    /// # Errors
    /// [`ContentError`] if the blob may exist but cannot be read.
    fn get(&self, digest: Digest) -> BoxedFuture<'_, Result<Option<Vec<u8>>, ContentError>>;

    /// Returns a manifest from this node or a peer. Repeated calls must be cheap: an export makes one for each file.
    ///
    /// # Errors
    /// As [`Content::get`], and [`ContentError`] if the blob is not a manifest.
    fn manifest(&self, digest: Digest) -> BoxedFuture<'_, Result<Option<Arc<EncodedManifest>>, ContentError>>;

    /// Verifies blob frames and stores them on this node. They become durable with the version that references them.
    ///
    /// # Errors
    /// [`ContentError`]. Any subset of the blobs may have been stored.
    fn keep(&self, frames: Vec<(Digest, Bytes)>) -> BoxedFuture<'_, Result<(), ContentError>>;

    /// Starts sending local blobs to the other voters, if any. Best effort: correctness does not depend on it.
    fn forward(&self, digests: &[Digest]);

    /// Copies a set's files from a member's disk to this node, and returns the digest of their manifest.
    ///
    /// # Errors
    /// [`ContentError`]: LW0404, LW0101, LW0346, or the error that the machine reports.
    fn adopt(&self, set: SetName, machine: MachineName) -> BoxedFuture<'_, Result<Digest, ContentError>>;

    /// Prepares a version for commit. The result holds only while `base` is the newest version.
    ///
    /// # Errors
    /// [`ContentError`] if content is missing on every node, or is not stored on a quorum of voters.
    fn ready(&self, base: Base, manifest: Digest) -> BoxedFuture<'_, Result<Ready, ContentError>>;

    /// Ensures that a set's content stays available if only `keep` versions are retained. Returns the newest version's
    /// number, or 0 if there is none. The result holds only while that version is the newest.
    ///
    /// # Errors
    /// As [`Content::ready`].
    fn may_keep(&self, set: SetName, keep: u32) -> BoxedFuture<'_, Result<u64, ContentError>>;

    /// Returns the retained versions whose content is lost, by set and number.
    fn lost_versions(&self) -> Vec<(SetName, u64)> {
        Vec::new()
    }

    /// Returns a backup of the current cluster state, generated as it is read.
    ///
    /// # Errors
    /// [`ContentError`] if there is no leader, or this node has no content store.
    fn backup(&self) -> BoxedFuture<'_, Result<Backup, ContentError>> {
        let why = "cannot create a backup: this node has no content store".to_owned();
        Box::pin(async move { Err(ContentError { code: Code::Unsupported.into(), why }) })
    }

    /// As [`Content::backup`], but falls back to this node's own state if there is no leader.
    ///
    /// # Errors
    /// [`ContentError`] if this node cannot read its log.
    fn stale_backup(&self) -> BoxedFuture<'_, Result<Backup, ContentError>> {
        self.backup()
    }
}

/// A backup that is being streamed.
#[derive(Debug)]
pub struct Backup {
    /// The last revision in the backup.
    pub revision: Revision,
    /// The backup's bytes, in chunks. An error ends the stream and means that the backup is truncated.
    pub pieces: tokio::sync::mpsc::Receiver<std::io::Result<Vec<u8>>>,
}

/// The base that a new version's delta may refer to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Base {
    /// No delta: all content must be on a quorum of voters.
    Whole,
    /// The set has no version yet.
    Empty,
    /// This version, by its number and manifest.
    Version(u64, Digest),
}

/// A version whose content is ready for commit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ready {
    /// Number of regular files.
    pub files: u64,
    /// Total size of the regular files, in bytes.
    pub bytes: u64,
    /// The delta from the base version. If `None`, a quorum of voters stores all content.
    pub delta: Option<InlineDelta>,
}

/// An error from the content store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {why}")]
pub struct ContentError {
    /// The stable code, such as LW0605.
    pub code: String,
    /// The reason.
    pub why: String,
}
