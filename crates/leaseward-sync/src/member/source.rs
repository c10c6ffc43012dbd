//! The interface through which a member gets content.

use std::future::Future;
use std::pin::Pin;

use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::name::SetName;

/// A blob as a source supplies it. The member verifies either form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blob {
    /// The plain bytes.
    Plain(Vec<u8>),
    /// The stored form, as [`crate::BlobStore::get_frame`] returns it.
    Frame(SharedBytes),
}

/// Why a source could not supply a blob.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
// Low roles read the message, and a whole digest would let them fetch the blob.
#[error("blob {:.12}: {why}", digest.to_string())]
pub struct FetchError {
    /// The digest of the requested blob.
    pub digest: Digest,
    /// The cause, worded for an operator.
    pub why: String,
    /// Whether most of the contacted voters responded. If not, the cause may be just a network fault or a restart.
    pub is_answered: bool,
}

/// A pending blob fetch. Drop it to cancel.
pub type BlobFuture<'a> = Pin<Box<dyn Future<Output = Result<Blob, FetchError>> + Send + 'a>>;

/// Fetched data and the voter that supplied it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Supplied<T> {
    /// The supplier, as passed to [`Source::refuse`].
    pub who: String,
    /// The data, not yet verified.
    pub given: T,
}

/// A pending fetch of several blobs. Drop it to cancel.
pub type BlobsFuture<'a> = Pin<Box<dyn Future<Output = Result<Supplied<Vec<(Digest, Blob)>>, FetchError>> + Send + 'a>>;

/// A pending delta fetch. Drop it to cancel.
pub type DeltaFuture<'a> = Pin<Box<dyn Future<Output = Option<Supplied<SharedBytes>>> + Send + 'a>>;

/// A wait for blobs that are already in transit to this machine.
pub type ArrivalFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Supplies blobs from any voter, nearest first. Every method must finish in bounded time and be cancel safe, because a
/// newer version cancels the fetch.
pub trait Source: Send + Sync + 'static {
    /// Fetches a blob.
    fn fetch(&self, digest: Digest) -> BlobFuture<'_>;

    /// Fetches at least one of these blobs. Different values of `voter_index` spread requests over equally near voters.
    fn fetch_many<'a>(&'a self, digests: &'a [Digest], voter_index: usize) -> BlobsFuture<'a> {
        let _ = voter_index;
        Box::pin(async move {
            let given = match digests.first() {
                Some(first) => vec![(*first, self.fetch(*first).await?)],
                None => Vec::new(),
            };
            Ok(Supplied { who: "the source".to_owned(), given })
        })
    }

    /// Returns whether this machine holds a blob, so that it need not be fetched and [`Source::read_here`] can supply
    /// it.
    fn is_here(&self, digest: Digest) -> bool {
        let _ = digest;
        false
    }

    /// Waits for those blobs that are already in transit to this machine, and calls `on_arrival` as they arrive. Cancel
    /// safe.
    fn wait_here<'a>(&'a self, digests: Vec<Digest>, on_arrival: &'a (dyn Fn(&[Digest]) + Sync)) -> ArrivalFuture<'a> {
        let _ = (digests, on_arrival);
        Box::pin(async {})
    }

    /// Returns a local blob, unverified, if it still exists. Blocks on the disk.
    fn read_here(&self, digest: Digest) -> Option<Blob> {
        let _ = digest;
        None
    }

    /// Reports that `supplier` returned wrong data, so that it is tried last for a while.
    fn refuse(&self, supplier: &str, reason: &str) {
        let _ = (supplier, reason);
    }

    /// Returns the part of the cluster's ID that survives a restore, if it is known.
    fn lineage(&self) -> Option<u64> {
        None
    }

    /// Returns a counter of the bytes of content that this machine receives, for any set. It may restart at any time.
    fn bytes_received(&self) -> u64 {
        0
    }

    /// Fetches a delta from the manifest `base` to `next`, if one is available.
    fn delta<'a>(&'a self, set: &'a SetName, base: Digest, next: Digest) -> DeltaFuture<'a> {
        let _ = (set, base, next);
        Box::pin(async { None })
    }
}
