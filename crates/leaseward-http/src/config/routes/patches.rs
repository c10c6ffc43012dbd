//! Uploads blobs as deltas against existing blobs, for remote publishers that lack the previous version.
//!
//! Invariants: only blobs, each stored under its own digest, persist between requests. The number of requests that hold
//! blobs in memory is bounded. `leaseward_sync::format::patch` defines the formats.

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use leaseward_os::spawn_blocking;
use leaseward_state::Code;
use leaseward_state::config::Digest;
use leaseward_sync::format::delta::only_in;
use leaseward_sync::format::frame;
use leaseward_sync::format::patch::{
    Outline, Part, {self},
};
use leaseward_sync::{EncodedManifest, digest_of};
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{NoParams, Params, Write, bytes, digest};
use crate::limits::{BLOB_BYTES_MAX, FRAMES_BYTES_MAX, PATCHED_PLAIN_BYTES_MAX};
use crate::problem;
use crate::response::Fault;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    let patches = OpenApiRouter::new().routes(routes!(put_patch)).layer(DefaultBodyLimit::max(FRAMES_BYTES_MAX));
    OpenApiRouter::new().routes(routes!(parts)).routes(routes!(signature)).merge(patches)
}

/// Two manifests that this node has.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Manifests {
    /// Manifest digest of a published version.
    base: String,
    /// Manifest digest of the version to publish.
    next: String,
}

/// Returns the new blobs of a manifest that this node lacks, with the blobs that they replace.
///
/// The node keeps those that it already has for at least one hour. Each part of the response is two lists of 32-byte
/// digests: old, then new. Each list is prefixed with its length (4 bytes, little-endian).
#[utoipa::path(
    post, path = "/v1/blobs/parts", params(Manifests),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"))
)]
async fn parts(State(api): State<Api>, Params(params): Params<Manifests>, write: Write) -> Result<Vec<u8>, Fault> {
    write.without_condition()?;
    let base = digest(&params.base)?;
    let next = digest(&params.next)?;
    let permit = PatchPermit::wait(&api).await;
    let old = blob(&api, base).await?;
    let new = blob(&api, next).await?;
    let read = move || {
        let base = EncodedManifest::read_named(old, base, None)?;
        Ok((EncodedManifest::read_named(new, next, Some(&base))?, base))
    };
    let ((next, base), permit) = permit.work(read).await?;
    // The cluster has every blob of the base, even if this node is behind.
    let fresh = only_in(&next, &base).iter().map(|chunk| chunk.digest).collect();
    let missing = api.content.lacking(fresh).await?;
    let find = move || Ok(Part::join(&patch::parts(&base, &next, missing.into_iter().collect())));
    Ok(permit.work(find).await?.0)
}

/// Returns the librsync signature of a concatenation of blobs.
///
/// The body is an outline: the list of the blobs' digests, then the list of the sizes (4 bytes each) of the blobs to be
/// built from them.
#[utoipa::path(
    post, path = "/v1/blobs/signature", request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"))
)]
async fn signature(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    body: Result<Bytes, BytesRejection>,
) -> Result<Vec<u8>, Fault> {
    write.without_condition()?;
    let (outline, _) = Outline::decode(&bytes(body)?).map_err(sync_fault)?;
    let permit = PatchPermit::wait(&api).await;
    let old = concat_blobs(&api, &outline.old).await?;
    Ok(permit.work(move || Ok(outline.signature(&old))).await?.0)
}

/// Applies a patch and stores the resulting blobs on this node.
///
/// The body is an outline followed by a librsync delta in one zstd frame.
#[utoipa::path(
    post, path = "/v1/blobs/patch", request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses((status = 204))
)]
async fn put_patch(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, Fault> {
    write.without_condition()?;
    let body = bytes(body)?;
    let (outline, patch) = Outline::decode(&body).map_err(sync_fault)?;
    let patch = body.slice_ref(patch);
    let permit = PatchPermit::wait(&api).await;
    let old = concat_blobs(&api, &outline.old).await?;
    let make = move || {
        let new = outline.apply(&old, &patch)?;
        drop(old);
        let pack = if new.len() <= PATCHED_PLAIN_BYTES_MAX { frame::pack_later } else { frame::pack };
        outline.blobs(&new).map(|blob| Ok((digest_of(blob), pack(blob)?.into()))).collect()
    };
    let (frames, _permit) = permit.work(make).await?;
    api.content.keep(frames).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A permit to hold a patch's blobs in memory.
struct PatchPermit {
    _permit: OwnedSemaphorePermit,
}

impl PatchPermit {
    async fn wait(api: &Api) -> Self {
        Self { _permit: api.shared.patches.clone().acquire_owned().await.expect("the patch semaphore is never closed") }
    }

    /// Runs blocking work. The work owns the permit, because it continues after the client disconnects.
    async fn work<T: Send + 'static>(
        self,
        work: impl FnOnce() -> leaseward_sync::Result<T> + Send + 'static,
    ) -> Result<(T, Self), Fault> {
        let done = spawn_blocking(move || Ok((work()?, self))).await;
        done.map_err(|error| problem::of(Code::CorruptData, error.to_string()))?.map_err(sync_fault)
    }
}

async fn blob(api: &Api, digest: Digest) -> Result<Vec<u8>, Fault> {
    let found = api.content.get(digest).await?;
    found.ok_or_else(|| problem::of(Code::ContentMissing, format!("blob {digest} is missing")).into())
}

async fn concat_blobs(api: &Api, digests: &[Digest]) -> Result<Vec<u8>, Fault> {
    let mut joined = Vec::new();
    for digest in digests {
        let mut bytes = blob(api, *digest).await?;
        if joined.len() + bytes.len() > BLOB_BYTES_MAX {
            return Err(
                problem::of(Code::Invalid, format!("a patch may refer to at most {BLOB_BYTES_MAX} bytes")).into()
            );
        }
        joined.append(&mut bytes);
    }
    Ok(joined)
}

fn sync_fault(error: leaseward_sync::Error) -> Fault {
    problem::with_code(error.code(), error.to_string()).into()
}
