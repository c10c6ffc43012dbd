//! Publishes the files on a member's disk, drifted or not, as the next version of a set.
//!
//! Invariants: adoption never overwrites a version published after the one that the member has. An emptied directory
//! empties the other members' directories only if the caller allows it.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_state::config::{Digest, Manifest, ManifestNode};
use leaseward_state::{Code, MachineName, Refusal, SetName};
use leaseward_sync::format::frame;
use leaseward_sync::limits::CHUNK_BYTES_MAX;
use leaseward_sync::patterns::{Excludes, IGNORE_FILE, Patterns};
use leaseward_sync::{EncodedManifest, narrow_modes};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::manifest;
use super::publish::{commit, replayed};
use crate::api::Api;
use crate::config::model::{AdoptFiles, ConfigVersion};
use crate::config::view;
use crate::extract::{Body, Params, Write, name};
use crate::model::problem::Reason;
use crate::problem;
use crate::response::{AtRevision, Fault, tagged};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(adopt))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct AdoptParams {
    /// Gitignore patterns to leave out, one per line. They apply after the member's `.leasewardignore`.
    /// Repositories are left out unless a pattern such as `!.git` includes them.
    #[serde(default)]
    exclude: String,
    /// Return the newest version, with status 200, if it is identical. Not for dry runs.
    #[serde(default)]
    if_changed: bool,
    /// Publish paths that have become world-writable as they are. By default they lose the write permission of the
    /// group and of others.
    #[serde(default)]
    keep_modes: bool,
}

/// Publishes the files on a member's disk as a new version.
#[utoipa::path(
    post, path = "/v1/configs/{set}/adopt", params(("set" = String, Path), AdoptParams), request_body = AdoptFiles,
    responses((status = 201, body = ConfigVersion), (status = 200, body = ConfigVersion))
)]
async fn adopt(
    State(api): State<Api>,
    Path(set): Path<String>,
    Params(params): Params<AdoptParams>,
    write: Write,
    Body(body): Body<AdoptFiles>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let machine: MachineName = name(&body.machine)?;
    if params.if_changed && write.dry_run {
        return Err(
            problem::of(Code::Invalid, "a dry run of an adoption does not support `if_changed`: omit one").into()
        );
    }

    // The state must include the caller's last write.
    let state = api.read_linearizable().await?;
    if let Some(response) = replayed(&api, &write, &state, &set) {
        return response;
    }

    // A member that is pinned, or that the rollout has not reached, lacks the newest version's changes.
    let applied = || state.sync(&set, &machine).map(|sync| sync.applied);
    let parent = write.parent(body.parent)?.or_else(applied);
    if let (Some(expected), Some(stored_set)) = (parent, state.set(&set))
        && expected != stored_set.head
    {
        // Refuse early, to avoid scanning the member's disk for nothing.
        let (kind, name) = ("config".to_owned(), set.to_string());
        let refusal = Refusal::Version { kind, name, expected, current: stored_set.head };
        return Err(problem::of_refusal(&refusal, &state).into());
    }

    // A version that is published during the scan is a conflict.
    let head = state.set(&set).map_or(0, |stored_set| stored_set.head);
    let manifest_digest = api.content.adopt(set.clone(), machine.clone()).await?;
    let manifest_digest = without_excluded(&api, manifest_digest, &params.exclude).await?;
    let manifest_digest = match state.set(&set).filter(|_| !params.keep_modes) {
        Some(stored_set) => narrowed(&api, manifest_digest, stored_set.newest().map(|newest| newest.manifest)).await?,
        None => manifest_digest,
    };
    if params.if_changed
        && let Some(newest) = state.set(&set).and_then(|stored_set| stored_set.newest())
        && newest.manifest == manifest_digest
    {
        return Ok(AtRevision(state.revision(), tagged(StatusCode::OK, newest.number, view::version(&set, newest))));
    }

    let ignore = state.set(&set).and_then(|stored_set| Patterns::new(&stored_set.spec.ignore).ok()).unwrap_or_default();
    if !body.may_be_empty && ignore.other_files(&*manifest(&api, manifest_digest).await?).next().is_none() {
        let detail = format!("config/{set} has no files left on {machine}; say `may_be_empty` if that is meant");
        return Err(Fault::Specific(problem::invalid(detail), Reason::EmptyTree));
    }

    let message = if body.message.is_empty() { format!("adopted from {machine}") } else { body.message };
    // The parent check keeps a concurrent publish from being overwritten.
    commit(&api, &write, &set, Some(parent.unwrap_or(head)), manifest_digest, body.author, message).await
}

/// Stores a member's tree without the write permission for others that `newest` lacks, and returns its digest.
async fn narrowed(api: &Api, digest: Digest, newest: Option<Digest>) -> Result<Digest, Fault> {
    let mut tree = Manifest::clone(&*manifest(api, digest).await?);
    let newest = match newest {
        Some(newest) => manifest(api, newest).await?,
        None => Arc::default(),
    };
    if narrow_modes(&mut tree, &newest).is_empty() { Ok(digest) } else { store(api, tree).await }
}

async fn store(api: &Api, tree: Manifest) -> Result<Digest, Fault> {
    let tree = EncodedManifest::new(tree);
    let frame = frame::pack_later(tree.text()).map_err(|error| problem::with_code(error.code(), error.to_string()))?;
    api.content.keep(vec![(tree.name(), frame.into())]).await?;
    Ok(tree.name())
}

/// Stores a member's tree without its excluded paths, and returns the digest of that manifest.
async fn without_excluded(api: &Api, digest: Digest, patterns: &str) -> Result<Digest, Fault> {
    let refused = |error: leaseward_sync::Error| problem::with_code(error.code(), error.to_string());
    let tree = manifest(api, digest).await?;
    let mut file = Vec::new();
    match tree.entry(IGNORE_FILE).map(|entry| &entry.node) {
        None => {}
        Some(ManifestNode::File { chunks, .. }) if chunks.len() <= 1 => {
            if let Some(chunk) = chunks.first() {
                let found = api.content.get(chunk.digest).await?;
                file = found.ok_or_else(|| problem::of(Code::ContentMissing, format!("{IGNORE_FILE} is missing")))?;
            }
        }
        Some(_) => {
            let detail = format!("{IGNORE_FILE} must be a regular file of at most {CHUNK_BYTES_MAX} bytes");
            return Err(problem::of(Code::UnusableEntry, detail).into());
        }
    }

    let patterns: Vec<String> = patterns.lines().map(str::to_owned).collect();
    let kept = Excludes::of_source(&file, &patterns).map_err(refused)?.filter(&tree);
    if kept.entries.len() == tree.entries.len() { Ok(digest) } else { store(api, kept).await }
}
