//! Reads blobs from other nodes without storing them, for a voter whose disk is full.
//!
//! Invariant: every blob returned was requested and matches its digest.

use std::path::Path;

use leaseward_raft::Frames;
use leaseward_raft::net::wire::RpcResponse;
use leaseward_state::config::{Digest, Manifest};
use leaseward_sync::DigestSet;
use leaseward_sync::format::frame;
use leaseward_sync::format::manifest;
use leaseward_sync::limits::FRAMES_PER_REQUEST_MAX;

use super::{QuorumContent, failed, missing_everywhere};
use crate::error::Result;

impl QuorumContent {
    /// Returns some of the first of these blobs in their stored form, each once: as many as fit in one response.
    ///
    /// # Errors
    /// [`crate::Error::Failed`] with `LW0801` if no node supplies any.
    pub(crate) async fn frames_from_peers(&self, digests: &[Digest]) -> Result<Frames> {
        let Some(first) = digests.first() else { return Ok(Frames::new()) };
        let requested = &digests[..digests.len().min(FRAMES_PER_REQUEST_MAX)];
        if let Some(frames) = self.shared_frames(&mut &*requested).await {
            return Ok(frames);
        }

        for id in self.other_voters().into_iter().chain(self.other_non_voters()) {
            let Ok(RpcResponse::Frames { mut frames, .. }) = self.request_frames(id, requested).await else {
                continue;
            };

            let mut left: DigestSet = requested.iter().copied().collect();
            let verified = self.with_store(move |_| {
                frames.retain(|(digest, bytes)| {
                    frame::verify(*digest, bytes.as_slice(), Path::new("a peer's response")).is_ok()
                        && left.remove(digest)
                });
                Ok(frames)
            });
            let frames = verified.await?;
            if !frames.is_empty() {
                return Ok(frames);
            }
        }

        Err(missing_everywhere(requested, digests.len(), *first))
    }

    /// Reads a manifest from another node.
    ///
    /// # Errors
    /// As [`Self::frames_from_peers`], and [`crate::Error::Failed`] if the blob is not a valid manifest.
    pub(super) async fn manifest_from_peers(&self, digest: Digest) -> Result<Manifest> {
        let frames = self.frames_from_peers(&[digest]).await?;
        let (_, bytes) = frames.first().ok_or_else(|| missing_everywhere(&[digest], 1, digest))?;
        let plain = frame::unpack(digest, bytes.as_slice(), Path::new("a peer's response"));
        plain.and_then(|plain| manifest::decode(&plain)).map_err(failed)
    }
}
