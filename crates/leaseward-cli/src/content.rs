//! Adapts the voter's content store to the HTTP API's `Content` trait.

use std::sync::Arc;

use axum::body::Bytes;
use leaseward::{MachineName, QuorumContent, SetName};
use leaseward_http::{Backup, Base, Content, ContentError, Ready};
use leaseward_raft::BoxedFuture;
use leaseward_state::config::Digest;
use leaseward_sync::EncodedManifest;

/// The content of a voter.
pub(crate) struct FromVoter(pub(crate) QuorumContent);

fn failed(error: &leaseward::Error) -> ContentError {
    let (code, why) = (error.code(), error.to_string());
    // Some errors say their code themselves.
    let bare = why.strip_prefix(code).and_then(|rest| rest.strip_prefix(": "));
    ContentError { code: code.to_owned(), why: bare.unwrap_or(&why).to_owned() }
}

/// Returns `None` for what nobody has.
fn found<T>(read: Result<T, leaseward::Error>) -> Result<Option<T>, ContentError> {
    match read {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.code() == "LW0801" => Ok(None),
        Err(error) => Err(failed(&error)),
    }
}

fn begun(backup: leaseward::Result<leaseward::voter::backup::Backup>) -> Result<Backup, ContentError> {
    backup.map(|backup| Backup { revision: backup.revision, pieces: backup.pieces }).map_err(|error| failed(&error))
}

impl Content for FromVoter {
    fn lacking(&self, digests: Vec<Digest>) -> BoxedFuture<'_, Result<Vec<Digest>, ContentError>> {
        Box::pin(async move { Ok(self.0.lacking(&digests).await) })
    }

    fn get(&self, digest: Digest) -> BoxedFuture<'_, Result<Option<Vec<u8>>, ContentError>> {
        Box::pin(async move { found(self.0.get(digest).await) })
    }

    fn manifest(&self, digest: Digest) -> BoxedFuture<'_, Result<Option<Arc<EncodedManifest>>, ContentError>> {
        Box::pin(async move { found(self.0.manifest(digest).await) })
    }

    fn keep(&self, frames: Vec<(Digest, Bytes)>) -> BoxedFuture<'_, Result<(), ContentError>> {
        Box::pin(async move { self.0.keep(frames).await.map_err(|error| failed(&error)) })
    }

    fn forward(&self, digests: &[Digest]) {
        self.0.forward(digests);
    }

    fn adopt(&self, set: SetName, machine: MachineName) -> BoxedFuture<'_, Result<Digest, ContentError>> {
        Box::pin(async move { self.0.adopt(&set, &machine).await.map_err(|error| failed(&error)) })
    }

    fn may_keep(&self, set: SetName, keep: u32) -> BoxedFuture<'_, Result<u64, ContentError>> {
        Box::pin(async move { self.0.may_keep(&set, keep).await.map_err(|error| failed(&error)) })
    }

    fn backup(&self) -> BoxedFuture<'_, Result<Backup, ContentError>> {
        Box::pin(async move { begun(self.0.backup().await) })
    }

    fn stale_backup(&self) -> BoxedFuture<'_, Result<Backup, ContentError>> {
        Box::pin(async move { begun(self.0.stale_backup().await) })
    }

    fn ready(&self, base: Base, manifest: Digest) -> BoxedFuture<'_, Result<Ready, ContentError>> {
        Box::pin(async move {
            let base = match base {
                Base::Whole => None,
                Base::Empty => Some(None),
                Base::Version(number, manifest) => Some(Some((number, manifest))),
            };
            let ready = self.0.ready(base, manifest).await.map_err(|error| failed(&error))?;
            Ok(Ready { files: ready.files, bytes: ready.bytes, delta: ready.delta })
        })
    }
}
