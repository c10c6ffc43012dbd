//! The interface to the node's content store, which the node serves to peers and clients.
//!
//! Invariant: a blob that is reported as present is durable. The store itself is in `leaseward-sync`. The
//! `leaseward` crate decides what must be on a quorum before a version refers to it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use leaseward_state::command::PublishSet;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::config::exposure::Exposure;
use leaseward_state::{Command, Revision, SetName};

use crate::net::BytesReceived;
use crate::net::wire::{Hello, Purpose};
use crate::replica::Replica;
use crate::runtime::BoxedFuture;
use crate::types::NodeId;

/// Blobs in their stored form, each with its digest.
pub type Frames = Vec<(Digest, SharedBytes)>;

/// The content store and the publication check, which the layers above attach after the node has started.
#[derive(Default)]
pub(crate) struct Content {
    blobs: OnceLock<Arc<dyn Blobs>>,
    complete: AtomicU64,
    publish_check: OnceLock<Weak<dyn PublishCheck>>,
    received: Mutex<BTreeMap<NodeId, BytesReceived>>,
}

impl Content {
    pub(crate) fn blobs(&self) -> Option<&dyn Blobs> {
        self.blobs.get().map(Arc::as_ref)
    }

    pub(crate) fn publish_check(&self) -> Option<&Weak<dyn PublishCheck>> {
        self.publish_check.get()
    }

    /// Returns the revision up to which the store has the content of all config versions, if there is a store.
    pub(crate) fn complete_to(&self) -> Option<Revision> {
        self.blobs.get().map(|_| Revision(self.complete.load(Ordering::Relaxed)))
    }

    /// Returns the peer that sends blobs on a connection, if it is a bulk connection.
    pub(crate) fn sender(&self, hello: &Hello) -> Option<BlobSender> {
        let node = hello.node.filter(|_| hello.purpose == Purpose::Bulk)?;
        let mut counters = self.received.lock().expect("lock is not poisoned");
        Some(BlobSender { node, heard: counters.entry(node).or_default().clone() })
    }
}

impl Replica {
    /// Gives the node the blobs that it serves. Only the first call counts.
    pub fn serve_blobs(&self, blobs: Arc<dyn Blobs>) {
        self.parts.content.blobs.set(blobs).ok();
    }

    /// Sets the check that this node runs before it proposes a client's publication. Only the first call counts.
    pub fn check_publications(&self, check: Weak<dyn PublishCheck>) {
        self.parts.content.publish_check.set(check).ok();
    }

    /// Returns the check from [`Replica::check_publications`], which can also examine versions.
    #[must_use]
    pub fn publish_check(&self) -> Option<Arc<dyn PublishCheck>> {
        self.parts.content.publish_check()?.upgrade()
    }

    /// Records that this node stores the content of every config version up to this revision, as a new voter must.
    pub fn has_content_of(&self, revision: Revision) {
        self.parts.content.complete.store(revision.0, Ordering::Relaxed);
    }

    /// Returns the database that holds the durable copy of config content, unless the voters do.
    #[must_use]
    pub fn content_database(&self) -> Option<&crate::Database> {
        self.parts.node.database()
    }
}

/// A peer that sends blobs to this node.
#[derive(Debug, Clone)]
pub struct BlobSender {
    /// The peer's ID.
    pub node: NodeId,
    /// The bytes received on the peer's bulk connections. They show progress while a large request arrives.
    pub heard: BytesReceived,
}

/// The content store of this node, as it is served to peers and clients.
pub trait Blobs: Send + Sync + 'static {
    /// Makes the stored blobs durable, and returns the missing ones. A peer that asks is expected to send those.
    fn missing<'a>(&'a self, from: Option<BlobSender>, digests: &'a [Digest]) -> BoxedFuture<'a, Vec<Digest>>;

    /// Returns a blob's plain bytes, verified.
    fn get(&self, digest: Digest) -> BoxedFuture<'_, Option<Vec<u8>>>;

    /// Stores blobs durably.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn put(&self, blobs: Vec<(Digest, Vec<u8>)>) -> BoxedFuture<'_, Result<(), (String, String)>>;

    /// Returns as many of the first blobs as fit one response, in their stored form, and the missing digests.
    fn frames<'a>(&'a self, digests: &'a [Digest]) -> BoxedFuture<'a, (Frames, Vec<Digest>)>;

    /// Stores blobs that a peer has verified and sent in their stored form. [`Blobs::missing`] makes them durable.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn put_frames(&self, from: Option<BlobSender>, frames: Frames) -> BoxedFuture<'_, Result<(), (String, String)>>;

    /// Applies a delta to stored blobs, and stores the verified result. [`Blobs::missing`] makes it durable.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn put_delta(&self, from: Option<BlobSender>, delta: SharedBytes) -> BoxedFuture<'_, Result<(), (String, String)>>;

    /// Returns the delta from `base` to the manifest `next` and its chunks, if it is stored or quick to compute.
    fn delta<'a>(&'a self, set: &'a SetName, base: Digest, next: Digest) -> BoxedFuture<'a, Option<SharedBytes>>;
}

/// Validates config versions before they are proposed.
pub trait PublishCheck: Send + Sync + 'static {
    /// Returns once the content of the version is valid and will be durable on a quorum. May correct `publish`.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn check<'a>(&'a self, publish: &'a mut PublishSet) -> BoxedFuture<'a, Result<(), (String, String)>>;

    /// Checks a change of a set's policy or pins against the content of its versions.
    ///
    /// # Errors
    /// A stable code and a reason.
    fn check_set_change<'a>(&'a self, change: &'a Command) -> BoxedFuture<'a, Result<(), (String, String)>>;

    /// Returns what a version in use may expose, once this node has its content.
    fn exposure(&self, manifest: Digest) -> Option<Exposure>;

    /// Returns whether a version has files that are not world-readable, or `None` if that cannot be determined.
    fn has_private_files(&self, manifest: Digest) -> BoxedFuture<'_, Option<bool>> {
        let _ = manifest;
        Box::pin(async { None })
    }
}
