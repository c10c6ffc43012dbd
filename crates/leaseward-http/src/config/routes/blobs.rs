//! Uploads and downloads content-addressed blobs. A client uploads the blobs that a node lacks, then publishes through
//! the same node, which makes them durable.

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use leaseward_state::{Code, SetName};
use leaseward_sync::digest_of;
use leaseward_sync::format::frame;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::config::model::MissingBlobs;
use crate::extract::{Body, NoParams, Params, Write, bytes, digest, not_found};
use crate::limits::{BLOB_BYTES_MAX, DIGEST_LIST_BYTES_MAX, FRAMES_BYTES_MAX};
use crate::problem;
use crate::response::Fault;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    let names = OpenApiRouter::new().routes(routes!(missing)).layer(DefaultBodyLimit::max(DIGEST_LIST_BYTES_MAX));
    let blobs = OpenApiRouter::new().routes(routes!(put, get)).layer(DefaultBodyLimit::max(BLOB_BYTES_MAX));
    let frames = OpenApiRouter::new().routes(routes!(put_many)).layer(DefaultBodyLimit::max(FRAMES_BYTES_MAX));
    names.merge(blobs).merge(frames).routes(routes!(replication))
}

/// Returns how much content this node has sent to other nodes.
///
/// A publish returns once a majority of the voters has its content. While this counter grows, it is still in progress.
#[utoipa::path(get, path = "/v1/blobs/replication", responses((status = 200, body = Replication)))]
async fn replication(State(api): State<Api>, Params(NoParams {}): Params<NoParams>) -> Json<Replication> {
    Json(Replication { sent_bytes: api.replica.bulk_bytes_sent() })
}

/// The progress of a node's transfers to other nodes.
#[derive(Debug, Serialize, ToSchema)]
struct Replication {
    /// The bytes sent on the current connections for content and snapshots. It falls when one of them is replaced.
    sent_bytes: u64,
}

/// Returns which of the given blobs this node lacks.
///
/// The node keeps those that it already has for at least one hour.
#[utoipa::path(
    post, path = "/v1/blobs/missing", request_body = MissingBlobs, responses((status = 200, body = MissingBlobs))
)]
async fn missing(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<MissingBlobs>,
) -> Result<Json<MissingBlobs>, Fault> {
    write.without_condition()?;
    let digests = body.digests.iter().map(|text| digest(text)).collect::<Result<_, _>>()?;
    let missing = api.content.lacking(digests).await?;
    Ok(Json(MissingBlobs { digests: missing.iter().map(ToString::to_string).collect() }))
}

/// Uploads a blob to this node.
///
/// The blob becomes durable with the version that references it. The request is idempotent.
#[utoipa::path(
    put, path = "/v1/blobs/{digest}", params(("digest" = String, Path)),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"), responses((status = 204))
)]
async fn put(
    State(api): State<Api>,
    Path(name): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, Fault> {
    write.without_condition()?;
    let digest = digest(&name)?;
    let plain = bytes(body)?;
    if digest_of(&plain) != digest {
        let detail = format!("the {} bytes received do not match the digest {digest}", plain.len());
        return Err(problem::of(Code::DigestMismatch, detail).into());
    }
    let frame = frame::pack(&plain).map_err(|error| problem::with_code(error.code(), error.to_string()))?;
    api.content.keep(vec![(digest, frame.into())]).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Uploads several blobs to this node.
///
/// For each blob, the body has its digest (32 bytes), the length of its stored form (4 bytes, little-endian) and its
/// stored form. With `Prefer: forward=SET`, the node immediately starts sending the blobs to the other voters, unless
/// the set has an encryption key. Use this for a first version, which has no base for a delta.
#[utoipa::path(
    post, path = "/v1/blobs", request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses((status = 204))
)]
async fn put_many(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, Fault> {
    write.without_condition()?;
    let joined = bytes(body)?;
    let frames = frame::split(&joined)
        .ok_or_else(|| problem::of(Code::BadValue, "malformed body: expected a sequence of digest, length and blob"))?;
    let digests: Vec<_> = frames.iter().map(|(digest, _)| *digest).collect();
    let frames = frames.into_iter().map(|(digest, frame)| (digest, joined.slice_ref(frame))).collect();
    api.content.keep(frames).await?;
    // Only the manifest shows whether the blobs are encrypted, and refused plaintext must not reach another disk.
    let has_key = |set: &SetName| api.local_state().set(set).is_some_and(|set| set.spec.key.is_some());
    if forwarded_for(&headers).is_some_and(|set| !has_key(&set)) {
        api.content.forward(&digests);
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the set in `Prefer: forward=SET`. This is a header (RFC 7240), because older nodes would refuse a parameter.
pub(crate) fn forwarded_for(headers: &HeaderMap) -> Option<SetName> {
    let mut preferences =
        headers.get_all("prefer").iter().filter_map(|list| list.to_str().ok()).flat_map(|list| list.split(','));
    preferences.find_map(|preference| SetName::new(preference.trim().strip_prefix("forward=")?.trim_matches('"')).ok())
}

/// Returns a blob.
#[utoipa::path(
    get, path = "/v1/blobs/{digest}", params(("digest" = String, Path)),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"))
)]
async fn get(
    State(api): State<Api>,
    Path(name): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<Response, Fault> {
    let digest = digest(&name)?;
    let plain = api.content.get(digest).await?.ok_or_else(|| not_found("blob", digest))?;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::ETAG, format!("\"{digest}\"")),
        (header::CACHE_CONTROL, "immutable, max-age=31536000".to_owned()),
    ];
    Ok((headers, plain).into_response())
}
