//! Moves the blobs of a version between a publisher and a node.
//!
//! Invariant: of a directory, only one batch is in memory at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_os::spawn_blocking;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::Code;
use leaseward_state::config::Digest;
use leaseward_sync::limits::{FRAMES_BYTES_MAX, FRAMES_PER_REQUEST_MAX};
use leaseward_sync::{Scanned, digest_of};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::client::negotiate::unexpected;
use crate::error::{Error, Result};
use crate::limits::{PUBLISH_STEP_TIMEOUT, RETRY_PAUSE, WRITE_WITHIN};

/// The content of a new version.
pub(super) struct Upload {
    pub(super) manifest: Digest,
    /// The blobs that are in memory, including the manifest.
    pub(super) blobs: BTreeMap<Digest, Vec<u8>>,
    /// The directory that holds the others.
    pub(super) scanned: Option<Scanned>,
}

impl Upload {
    /// Sends the blobs that the connected node lacks.
    pub(super) async fn send(self: &Arc<Self>, client: &Client) -> Result<()> {
        let digests: Vec<_> =
            self.scanned.iter().flat_map(Scanned::digests).chain(self.blobs.keys().copied()).collect();
        for group in digests.chunks(FRAMES_PER_REQUEST_MAX) {
            let mut missing = match client.ask(&RpcRequest::MissingBlobs(group.to_vec()), PUBLISH_STEP_TIMEOUT).await? {
                RpcResponse::Missing(missing) => missing,
                other => return Err(unexpected(&other)),
            };
            while !missing.is_empty() {
                let (this, to_send) = (Arc::clone(self), missing.clone());
                let batch = blocking(move || this.batch(&to_send)).await?;
                missing.drain(..batch.len());
                client.ask(&RpcRequest::PutBlobs(batch), PUBLISH_STEP_TIMEOUT).await?;
            }
        }
        Ok(())
    }

    /// Reads as many of the first blobs as fit in one request, and at least one.
    fn batch(&self, digests: &[Digest]) -> Result<Vec<(Digest, Vec<u8>)>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for digest in digests {
            let blob = match (self.blobs.get(digest), &self.scanned) {
                (Some(blob), _) => blob.clone(),
                (None, Some(scanned)) => scanned.read(*digest)?,
                (None, None) => return Err(unexpected(digest)),
            };
            bytes += blob.len();
            if bytes > FRAMES_BYTES_MAX && !batch.is_empty() {
                break;
            }
            batch.push((*digest, blob));
        }
        Ok(batch)
    }
}

/// Returns a verified blob of a committed version. Retries, because voters may still be building it from a delta.
pub(super) async fn download(client: &Client, digest: Digest) -> Result<Vec<u8>> {
    let deadline = Instant::now() + WRITE_WITHIN;
    loop {
        match client.blob(digest).await {
            Ok(bytes) if digest_of(&bytes) == digest => return Ok(bytes),
            Ok(_) => {
                let why = format!("a node returned wrong content for blob {digest}");
                return Err(Error::Failed { code: Code::DigestMismatch.into(), why });
            }
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Runs work that reads or hashes files on another thread, so that it does not delay renewals.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| Error::Failed { code: Code::Internal.into(), why: error.to_string() })?
}
