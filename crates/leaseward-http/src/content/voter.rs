//! Serves the API's content requests from a voter's store.

use std::sync::Arc;

use axum::body::Bytes;
use leaseward_core::internal::QuorumContent;
use leaseward_core::{Error, MachineName, SetName};
use leaseward_raft::BoxedFuture;
use leaseward_state::Code;
use leaseward_state::config::Digest;
use leaseward_sync::EncodedManifest;

use crate::content::{Backup, Base, Content, ContentError, Ready};

fn content_error(error: &Error) -> ContentError {
    let why = match error {
        Error::Failed { why, .. } | Error::Config { why, .. } | Error::Start { why, .. } => why.clone(),
        other => other.to_string(),
    };
    ContentError { code: error.code().to_owned(), why }
}

/// Returns `None` for content that no node has.
fn optional<T>(read: Result<T, Error>) -> Result<Option<T>, ContentError> {
    match read {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.code() == Code::ContentMissing => Ok(None),
        Err(error) => Err(content_error(&error)),
    }
}

fn to_backup(backup: leaseward_core::Result<leaseward_core::internal::backup::Backup>) -> Result<Backup, ContentError> {
    backup
        .map(|backup| Backup { revision: backup.revision, pieces: backup.pieces })
        .map_err(|error| content_error(&error))
}

impl Content for QuorumContent {
    fn lacking(&self, digests: Vec<Digest>) -> BoxedFuture<'_, Result<Vec<Digest>, ContentError>> {
        Box::pin(async move { Ok(Self::lacking(self, &digests).await) })
    }

    fn lost_versions(&self) -> Vec<(SetName, u64)> {
        Self::lost_versions(self)
    }

    fn get(&self, digest: Digest) -> BoxedFuture<'_, Result<Option<Vec<u8>>, ContentError>> {
        Box::pin(async move { optional(Self::get(self, digest).await) })
    }

    fn manifest(&self, digest: Digest) -> BoxedFuture<'_, Result<Option<Arc<EncodedManifest>>, ContentError>> {
        Box::pin(async move { optional(Self::manifest(self, digest).await) })
    }

    fn keep(&self, frames: Vec<(Digest, Bytes)>) -> BoxedFuture<'_, Result<(), ContentError>> {
        Box::pin(async move { Self::keep(self, frames).await.map_err(|error| content_error(&error)) })
    }

    fn forward(&self, digests: &[Digest]) {
        Self::forward(self, digests);
    }

    fn adopt(&self, set: SetName, machine: MachineName) -> BoxedFuture<'_, Result<Digest, ContentError>> {
        Box::pin(async move { Self::adopt(self, &set, &machine).await.map_err(|error| content_error(&error)) })
    }

    fn may_keep(&self, set: SetName, keep: u32) -> BoxedFuture<'_, Result<u64, ContentError>> {
        Box::pin(async move { Self::may_keep(self, &set, keep).await.map_err(|error| content_error(&error)) })
    }

    fn backup(&self) -> BoxedFuture<'_, Result<Backup, ContentError>> {
        Box::pin(async move { to_backup(Self::backup(self).await) })
    }

    fn stale_backup(&self) -> BoxedFuture<'_, Result<Backup, ContentError>> {
        Box::pin(async move { to_backup(Self::stale_backup(self).await) })
    }

    fn ready(&self, base: Base, manifest: Digest) -> BoxedFuture<'_, Result<Ready, ContentError>> {
        Box::pin(async move {
            let base = match base {
                Base::Whole => None,
                Base::Empty => Some(None),
                Base::Version(number, manifest) => Some(Some((number, manifest))),
            };
            let ready = Self::ready(self, base, manifest).await.map_err(|error| content_error(&error))?;
            Ok(Ready { files: ready.files, bytes: ready.bytes, delta: ready.delta })
        })
    }
}
