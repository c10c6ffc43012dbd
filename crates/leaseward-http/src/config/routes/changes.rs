//! Edits individual files of a config set, and compares two versions.
//!
//! Invariants: a request's changes form one version, or none is applied. The base version is checked at commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use leaseward_state::config::links::Links;
use leaseward_state::config::{Chunk, Manifest, ManifestEntry, ManifestNode};
use leaseward_state::{Code, SetName};
use leaseward_sync::format::frame;
use leaseward_sync::publication::Rejection;
use leaseward_sync::publication::edit::{NewContent, TreeEdit, bad_mode};
use leaseward_sync::{EncodedManifest, digest_of};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::publish::{commit, replayed};
use super::{find, manifest};
use crate::access::reader::Reader;
use crate::api::Api;
use crate::config::model::{ChangeFiles, ConfigDiff, ConfigVersion, FileChange, FileDiff, FileDiffKind, entry};
use crate::extract::{Body, Freshness, NoParams, Params, Write, digest, name, not_found};
use crate::limits::BLOB_BYTES_MAX;
use crate::problem;
use crate::response::{AtRevision, Fault};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    let change = OpenApiRouter::new().routes(routes!(change)).layer(DefaultBodyLimit::max(BLOB_BYTES_MAX));
    OpenApiRouter::new().routes(routes!(diff)).merge(change)
}

/// Applies file changes to a set as one new version.
///
/// A set that does not exist starts empty.
#[utoipa::path(
    post, path = "/v1/configs/{set}/changes", params(("set" = String, Path)), request_body = ChangeFiles,
    responses((status = 201, body = ConfigVersion))
)]
async fn change(
    State(api): State<Api>,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<ChangeFiles>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    if body.changes.is_empty() {
        return Err(problem::of(Code::Invalid, "`changes` must not be empty").into());
    }
    let parent = write.parent(body.parent)?;

    let state = api.read_linearizable().await?;
    if let Some(response) = replayed(&api, &write, &state, &set) {
        return response;
    }

    let newest = state.set(&set).and_then(|set| set.newest());
    let base = newest.map_or(0, |newest| newest.number);
    if let Some(parent) = parent
        && parent != base
    {
        // Report the conflict as the commit would: the changes are not based on the newest version.
        let refusal = leaseward_state::Refusal::Version {
            kind: "config".into(),
            name: set.to_string(),
            expected: parent,
            current: base,
        };
        return Err(problem::of_refusal(&refusal, &state).into());
    }

    let tree = match newest {
        Some(newest) => manifest(&api, newest.manifest).await?,
        None => Arc::default(),
    };
    let mut edit = TreeEdit::new(&set, state.set(&set).and_then(|set| set.spec.key.as_deref()), &tree);
    for change in body.changes {
        let path = &change.path;
        if let Some(blob) = &change.blob
            && let Some(bytes) = api.content.get(digest(&blob.digest)?).await?
            && bytes.len() as u64 != u64::from(blob.size)
        {
            let detail = format!("the `blob` of {path} has {} bytes, not {}", bytes.len(), blob.size);
            return Err(problem::of(Code::Invalid, detail).into());
        }
        if let Some(target) = &change.target {
            let links = state.set(&set).map_or(Links::Inside, |set| set.spec.links);
            links.check(path, target).map_err(|bad| problem::of(Code::UnusableEntry, bad.to_string()))?;
        }
        apply(&mut edit, change)?;
    }

    let (encoded, blobs) = edit.finish().map_err(rejected)?;
    let manifest_digest = digest_of(&encoded);
    let frames = blobs
        .iter()
        .map(|blob| Ok((digest_of(blob), frame::pack(blob)?.into())))
        // The manifest is read again at once, and may be megabytes long.
        .chain([frame::pack_later(&encoded).map(|frame| (manifest_digest, frame.into()))])
        .collect::<Result<Vec<_>, leaseward_sync::Error>>()
        .map_err(|error| problem::with_code(error.code(), error.to_string()))?;
    api.content.keep(frames).await?;

    // The parent is the version that was changed, so a concurrent publish is a conflict.
    commit(&api, &write, &set, Some(base), manifest_digest, body.author, body.message).await
}

fn apply(edit: &mut TreeEdit<'_>, change: FileChange) -> Result<(), Fault> {
    let path = change.path;
    let invalid = |detail: String| Fault::from(problem::of(Code::Invalid, detail));
    if change.remove {
        let others = [&change.content, &change.base64, &change.target, &change.mode];
        if change.blob.is_some() || others.iter().any(|other| other.is_some()) {
            return Err(invalid(format!("{path}: `remove` cannot be combined with other changes")));
        }
        return edit.remove(&path).map_err(rejected);
    }

    let mode = change.mode.map(|mode| u32::from_str_radix(&mode, 8)).transpose();
    let mode = mode.map_err(|_| rejected(bad_mode(&path)))?;
    let content = match (change.content, change.base64, change.blob, change.target) {
        (Some(text), None, None, None) => NewContent::Bytes(text.into_bytes()),
        (None, Some(text), None, None) => NewContent::Bytes(
            BASE64_STANDARD.decode(text).map_err(|error| invalid(format!("`base64` of {path}: {error}")))?,
        ),
        (None, None, Some(blob), None) => NewContent::Blob(Chunk { digest: digest(&blob.digest)?, size: blob.size }),
        (None, None, None, Some(target)) => NewContent::Symlink(target),
        (None, None, None, None) => NewContent::Unchanged,
        _ => return Err(invalid(format!("{path}: set only one of `content`, `base64`, `blob` and `target`"))),
    };
    edit.put(&path, content, mode).map_err(rejected)
}

fn rejected(rejection: Rejection) -> Fault {
    problem::with_code(rejection.code, rejection.what).into()
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DiffParams {
    /// The older version, or 0 for an empty tree.
    #[serde(deserialize_with = "crate::model::number::version")]
    from: u64,
    /// The newer version. Default: the newest.
    #[serde(default, deserialize_with = "crate::model::number::optional_version")]
    to: Option<u64>,
}

/// Lists the paths that differ between two versions of a set.
#[utoipa::path(
    get, path = "/v1/configs/{set}/diff", params(("set" = String, Path), DiffParams),
    responses((status = 200, body = ConfigDiff))
)]
async fn diff(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(set): Path<String>,
    Params(params): Params<DiffParams>,
) -> Result<AtRevision<Json<ConfigDiff>>, Fault> {
    let set: SetName = name(&set)?;
    let state = api.read(&fresh).await?;
    let head = state.set(&set).ok_or_else(|| not_found("config", &set))?.head;
    let to = params.to.unwrap_or(head);
    let old = tree(&api, &state, &set, params.from).await?;
    let new = tree(&api, &state, &set, to).await?;
    let mut files = differences(&old, &new);
    for file in &mut files {
        file.old.iter_mut().for_each(|entry| reader.hide(&set, &old, entry));
        file.new.iter_mut().for_each(|entry| reader.hide(&set, &new, entry));
    }
    Ok(AtRevision(state.revision(), Json(ConfigDiff { set: set.to_string(), from: params.from, to, files })))
}

/// Returns the manifest of a retained version. Version 0 is an empty tree.
pub(super) async fn tree(
    api: &Api,
    state: &leaseward_state::State,
    set: &SetName,
    number: u64,
) -> Result<Arc<EncodedManifest>, Fault> {
    match number {
        0 => Ok(Arc::default()),
        number => manifest(api, find(state, set, number)?.manifest).await,
    }
}

pub(super) fn differences(old: &Manifest, new: &Manifest) -> Vec<FileDiff> {
    let mut before: BTreeMap<&str, &ManifestEntry> =
        old.entries.iter().map(|entry| (entry.path.as_str(), entry)).collect();
    // A path is private if, in either version, a directory above it is closed to group and others.
    let is_private = |path: &str| {
        let above = path.match_indices('/').flat_map(|(end, _)| [old, new].map(|tree| tree.entry(&path[..end])));
        above.flatten().any(|above| matches!(above.node, ManifestNode::Directory { mode } if mode & 0o077 == 0))
    };

    let mut files = Vec::new();
    for now in &new.entries {
        let was = before.remove(now.path.as_str());
        let kind = match was {
            None => FileDiffKind::Added,
            Some(was) if was.node != now.node || old.xattrs_of(&was.path) != new.xattrs_of(&now.path) => {
                FileDiffKind::Changed
            }
            Some(_) => continue,
        };
        files.push(FileDiff {
            path: now.path.clone(),
            kind,
            old: was.map(|was| entry(old, was)),
            new: Some(entry(new, now)),
            in_private_directory: is_private(&now.path),
        });
    }

    // The loop has consumed every entry that still exists.
    files.extend(before.into_values().map(|was| FileDiff {
        path: was.path.clone(),
        kind: FileDiffKind::Removed,
        old: Some(entry(old, was)),
        new: None,
        in_private_directory: is_private(&was.path),
    }));

    files.sort_by(|one, other| one.path.cmp(&other.path));
    files
}
