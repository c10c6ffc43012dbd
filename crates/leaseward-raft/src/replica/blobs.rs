//! The interface to the node's content store, which the node serves to peers and clients.
//!
//! Invariant: a blob that is reported as present is durable. The store itself is in `leaseward-sync`. The
//! `leaseward` crate decides what must be on a quorum before a version refers to it.

use leaseward_state::SetName;
use leaseward_state::command::PublishSet;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;

use crate::net::BytesReceived;
use crate::replica::Replica;
use crate::runtime::BoxedFuture;
use crate::types::NodeId;

/// Blobs in their stored form, each with its name.
pub type Frames = Vec<(Digest, SharedBytes)>;

impl Replica {
    /// Returns the database that holds the durable copy of config content, unless the voters do.
    #[must_use]
    pub fn content_database(&self) -> Option<&crate::Database> {
        self.shared.database.as_ref()
    }
}

/// A peer that sends blobs to this node.
#[derive(Debug, Clone)]
pub struct BlobSender {
    /// Which one.
    pub node: NodeId,
    /// What it sends on the connections that it opened for what is large. A question of megabytes is a long silence to whoever only answers it.
    pub heard: BytesReceived,
}

/// The content store of this node, for peers and clients that ask.
pub trait Blobs: Send + Sync + 'static {
    /// Returns those that are not here durably; makes durable what is here. A node that asks is expected to give the others.
    fn missing<'a>(&'a self, from: Option<BlobSender>, digests: &'a [Digest]) -> BoxedFuture<'a, Vec<Digest>>;

    /// Returns a blob's plain bytes, verified.
    fn get(&self, digest: Digest) -> BoxedFuture<'_, Option<Vec<u8>>>;

    /// Keeps blobs; durable when it returns.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn put(&self, blobs: Vec<(Digest, Vec<u8>)>) -> BoxedFuture<'_, Result<(), (String, String)>>;

    /// Returns blobs in their stored form, as many of the first ones as fit one answer, and those that are not here.
    fn frames<'a>(&'a self, digests: &'a [Digest]) -> BoxedFuture<'a, (Frames, Vec<Digest>)>;

    /// Keeps blobs that come in their stored form from a node that has verified them; [`Blobs::missing`] makes them durable.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn put_frames(&self, from: Option<BlobSender>, frames: Frames) -> BoxedFuture<'_, Result<(), (String, String)>>;

    /// Keeps what a delta makes of blobs that are here, verified; [`Blobs::missing`] makes it durable.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn put_delta(&self, from: Option<BlobSender>, delta: SharedBytes) -> BoxedFuture<'_, Result<(), (String, String)>>;

    /// Returns what makes the manifest `next` and its chunks out of `base`, if that is known or soon made.
    fn delta<'a>(&'a self, set: &'a SetName, base: Digest, next: Digest) -> BoxedFuture<'a, Option<SharedBytes>>;
}

/// Validates config versions before they are proposed.
pub trait PublishCheck: Send + Sync + 'static {
    /// Returns once the content of the version is valid and will be durable on a quorum. May correct `publish`.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn check<'a>(&'a self, publish: &'a mut PublishSet) -> BoxedFuture<'a, Result<(), (String, String)>>;

    /// Returns whether a version has files that are not world-readable, or `None` if that cannot be determined.
    fn has_private_files(&self, manifest: Digest) -> BoxedFuture<'_, Option<bool>> {
        let _ = manifest;
        Box::pin(async { None })
    }
}
