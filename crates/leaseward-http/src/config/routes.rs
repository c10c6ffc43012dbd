//! Reads config sets, their versions, files and member status, and removes sets.

mod adopt;
pub(crate) mod blobs;
mod changes;
pub(crate) mod directory;
mod inputs;
pub(crate) mod member_files;
mod members;
mod patches;
pub(crate) mod policy;
pub(crate) mod publish;

use std::io;
use std::sync::Arc;

use axum::Json;
use axum::body::{Body as Bytes, Bytes as Piece};
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use leaseward_state::command::Condition;
use leaseward_state::config::{Chunk, Digest, ManifestNode, Version, check_path};
use leaseward_state::{Code, Command, SetName, State as ClusterState};
use leaseward_sync::EncodedManifest;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::{ConfigSet, ConfigSetList, ConfigVersionList, ManifestListing, entries};
use super::view;
use crate::access::reader::Reader;
use crate::api::Api;
use crate::extract::{Freshness, NoParams, Params, Write, name, not_found};
use crate::page::{Page, number_key};
use crate::problem;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::ListParams;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, remove))
        .routes(routes!(versions))
        .routes(routes!(version))
        .routes(routes!(file))
        .merge(members::routes())
        .merge(directory::routes())
        .merge(member_files::routes())
        .merge(publish::routes())
        .merge(adopt::routes())
        .merge(changes::routes())
        .merge(inputs::routes())
        .merge(policy::routes())
        .merge(blobs::routes())
        .merge(patches::routes())
}

/// Filters and pagination for the list of config sets.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct SetParams {
    /// Return only names with this prefix.
    #[serde(default)]
    prefix: String,
    /// Items per page. Default: 200. Maximum: 1000.
    #[serde(default)]
    limit: Option<u32>,
    /// The `next_page` value of the previous page.
    #[serde(default)]
    page: Option<String>,
    /// Return only sets with a rollout in progress.
    #[serde(default)]
    rolling: bool,
}

/// Lists config sets.
#[utoipa::path(get, path = "/v1/configs", params(SetParams), responses((status = 200, body = ConfigSetList)))]
async fn list(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Params(params): Params<SetParams>,
) -> Result<AtRevision<Json<ConfigSetList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.sets().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let all = all.filter(|(_, set)| !params.rolling || set.rollout.is_some());
    let (sets, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items = sets.into_iter().map(|(name, set)| reader.set(name, view::set(&page.state, name, set))).collect();
    Ok(AtRevision(page.revision, Json(ConfigSetList { revision: page.revision.into(), items, next_page })))
}

/// Returns a config set.
#[utoipa::path(
    get, path = "/v1/configs/{set}", params(("set" = String, Path)), responses((status = 200, body = ConfigSet))
)]
async fn get(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let state = api.read(&fresh).await?;
    let found = state.set(&set).ok_or_else(|| not_found("config", &set))?;
    Ok(AtRevision(
        state.revision(),
        tagged(StatusCode::OK, found.head, reader.set(&set, view::set(&state, &set, found))),
    ))
}

/// Removes a config set.
///
/// Its files stay on the members' disks.
#[utoipa::path(delete, path = "/v1/configs/{set}", params(("set" = String, Path)), responses((status = 204)))]
async fn remove(
    State(api): State<Api>,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    let set: SetName = name(&set)?;
    let conditions = write.version().map(|version| Condition::Set(set.clone(), version)).into_iter().collect();
    let (revision, _) = api.commit(&write, 0, conditions, Command::RemoveSet { set }).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}

/// Lists the retained versions of a set, newest first.
#[utoipa::path(
    get, path = "/v1/configs/{set}/versions", params(("set" = String, Path), ListParams),
    responses((status = 200, body = ConfigVersionList))
)]
async fn versions(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(set): Path<String>,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<ConfigVersionList>>, Fault> {
    let set: SetName = name(&set)?;
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let found = page.state.set(&set).ok_or_else(|| not_found("config", &set))?;
    let all = found.versions.values().rev();
    let (versions, next_page) = page.take(&api, all, |version| number_key(u64::MAX - version.number));
    let items = versions.into_iter().map(|version| reader.version(&set, view::version(&set, version))).collect();
    Ok(AtRevision(page.revision, Json(ConfigVersionList { revision: page.revision.into(), items, next_page })))
}

/// Returns a retained version.
fn find<'a>(state: &'a ClusterState, set: &SetName, number: u64) -> Result<&'a Version, Fault> {
    let found = state.set(set).ok_or_else(|| not_found("config", set))?;
    found.versions.get(&number).map(|version| &**version).ok_or_else(|| not_found("config", format!("{set} v{number}")))
}

fn number(text: &str) -> Result<u64, Fault> {
    leaseward_state::value::version(text).map_err(|error| problem::of(Code::Invalid, error.to_string()).into())
}

/// Returns a version and its file listing.
#[utoipa::path(
    get, path = "/v1/configs/{set}/versions/{n}", params(("set" = String, Path), ("n" = u64, Path)),
    responses((status = 200, body = ManifestListing))
)]
async fn version(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path((set, n)): Path<(String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let n: u64 = number(&n)?;
    let state = api.read(&fresh).await?;
    let version = find(&state, &set, n)?;
    let manifest = manifest(&api, version.manifest).await?;
    let mut entries = entries(&manifest);
    entries.iter_mut().for_each(|entry| reader.hide(&set, &manifest, entry));
    let listing = ManifestListing { version: reader.version(&set, view::version(&set, version)), entries };
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, n, listing)))
}

/// Returns the content of a file.
#[utoipa::path(
    get, path = "/v1/configs/{set}/versions/{n}/files/{*path}",
    params(("set" = String, Path), ("n" = u64, Path), ("path" = String, Path, description = "May contain slashes")),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"))
)]
async fn file(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path((set, n, path)): Path<(String, String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let n: u64 = number(&n)?;
    check_path(&path).map_err(|bad| problem::of(Code::PathEscapes, bad.to_string()))?;

    let state = api.read(&fresh).await?;
    let manifest = manifest(&api, find(&state, &set, n)?.manifest).await?;
    reader.check_file(&set, &manifest, &path)?;
    let found = manifest.entry(&path).map(|entry| &entry.node);
    let Some(ManifestNode::File { size, digest, chunks, .. }) = found else {
        return Err(not_found("config", format!("{set} v{n}: {path}")));
    };

    // Where possible, report missing content before the response starts.
    let first = match chunks.first() {
        Some(chunk) => Some(
            chunk_of(&api, *chunk)
                .await
                .map_err(|error| Fault::from(problem::of(Code::ContentMissing, error.to_string())))?,
        ),
        None => None,
    };

    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, size.to_string()),
        (header::ETAG, format!("\"{digest}\"")),
    ];
    let rest: Vec<Chunk> = chunks.iter().skip(1).copied().collect();
    let api = api.clone();
    let rest = stream::iter(rest).then(move |chunk| {
        let api = api.clone();
        async move { chunk_of(&api, chunk).await }
    });
    let body = stream::iter(first.map(Ok)).chain(rest);
    Ok(AtRevision(state.revision(), (headers, Bytes::from_stream(body)).into_response()))
}

async fn chunk_of(api: &Api, chunk: Chunk) -> io::Result<Piece> {
    let found = Arc::clone(&api.content).get(chunk.digest).await.map_err(io::Error::other)?;
    found.map(Piece::from).ok_or_else(|| io::Error::other(format!("blob {} is missing", chunk.digest)))
}

/// Returns a manifest.
async fn manifest(api: &Api, digest: Digest) -> Result<Arc<EncodedManifest>, Fault> {
    let found = api.content.manifest(digest).await?;
    found.ok_or_else(|| {
        problem::of(Code::ContentMissing, format!("manifest {:.12} is missing", digest.to_string())).into()
    })
}
