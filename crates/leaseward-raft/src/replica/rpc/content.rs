//! Handles requests for config content, which travels outside the log.

use leaseward_state::config::Digest;
use leaseward_state::{Code, SetName};

use crate::net::wire::RpcResponse;
use crate::replica::blobs::{BlobSender, Blobs};
use crate::replica::rpc::failed;
use crate::runtime::BoxedFuture;

/// Serves one request from this node's content store, if it has one.
pub(super) struct ContentHandler<'a> {
    pub(super) blobs: Option<&'a dyn Blobs>,
    pub(super) sender: Option<BlobSender>,
}

impl<'a> ContentHandler<'a> {
    pub(super) async fn missing(self, digests: &[Digest]) -> RpcResponse {
        let Some(blobs) = self.blobs else { return no_store() };
        RpcResponse::Missing(blobs.missing(self.sender, digests).await)
    }

    pub(super) async fn blob(self, digest: Digest) -> RpcResponse {
        let Some(blobs) = self.blobs else { return RpcResponse::Blob(None) };
        RpcResponse::Blob(blobs.get(digest).await)
    }

    pub(super) async fn frames(self, digests: Vec<Digest>) -> RpcResponse {
        let (frames, lacking) = match self.blobs {
            Some(blobs) => blobs.frames(&digests).await,
            None => (Vec::new(), digests),
        };
        RpcResponse::Frames { frames, lacking }
    }

    pub(super) async fn delta(self, set: &SetName, base: Digest, next: Digest) -> RpcResponse {
        let Some(blobs) = self.blobs else { return RpcResponse::Delta(None) };
        RpcResponse::Delta(blobs.delta(set, base, next).await)
    }

    /// Runs a write, whose error is a code and a reason.
    pub(super) async fn store(
        self,
        write: impl FnOnce(&'a dyn Blobs, Option<BlobSender>) -> BoxedFuture<'a, Result<(), (String, String)>>,
    ) -> RpcResponse {
        let Some(blobs) = self.blobs else { return no_store() };
        match write(blobs, self.sender).await {
            Ok(()) => RpcResponse::Done,
            Err((code, why)) => RpcResponse::Failed { code, why },
        }
    }
}

fn no_store() -> RpcResponse {
    failed(Code::ContentMissing, "this node has no content store")
}
