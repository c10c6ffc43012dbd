//! Publishes and rolls back config versions. A version is committed only when all its content is durable on a quorum or
//! is carried in the log entry itself.
//!
//! Invariants:
//! - A quorum stores every blob of a committed manifest, or the data to rebuild it.
//! - A delta is committed only on its base version. It is recomputed if another publish wins the race.
//! - A rollback creates a new version.
//! - No plaintext file is committed to an encrypted set.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_state::command::PublishSet;
use leaseward_state::config::{Digest, ManifestNode, Version};
use leaseward_state::{Code, Command, Reply, Revision, SetName, State as ClusterState};
use leaseward_sync::format::secret::is_sealed;
use leaseward_sync::publication::check_encrypted;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{find, manifest};
use crate::api::Api;
use crate::config::model::{ConfigVersion, Publish, PublishSize, Rollback};
use crate::config::view;
use crate::content::{Base, ContentError, Ready};
use crate::extract::{Body, NoParams, Params, Write, check_applied, digest, name};
use crate::limits::{DELTAS_KEPT_BYTES_MAX, PUBLISH_TRIES};
use crate::problem;
use crate::response::{AtRevision, Fault, tagged};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(publish)).routes(routes!(rollback))
}

/// Publishes a version of a set.
///
/// Upload its blobs to the same node first.
#[utoipa::path(
    post, path = "/v1/configs/{set}/publish", params(("set" = String, Path)), request_body = Publish,
    responses((status = 201, body = ConfigVersion))
)]
async fn publish(
    State(api): State<Api>,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<Publish>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let parent = write.parent(body.parent)?;
    let manifest = digest(&body.manifest)?;
    if write.dry_run {
        return Err(predict(&api, &write, set, parent, manifest, body.size).await);
    }
    commit(&api, &write, &set, parent, manifest, body.author, body.message).await
}

/// Returns the prediction or the refusal for a version whose content need not be uploaded.
async fn predict(
    api: &Api,
    write: &Write,
    set: SetName,
    parent: Option<u64>,
    digest: Digest,
    size: Option<PublishSize>,
) -> Fault {
    let (files, bytes) = match size {
        Some(size) => (size.files, size.bytes),
        None => match manifest(api, digest).await {
            Ok(manifest) => manifest.totals(),
            Err(fault) => return fault,
        },
    };
    let publish = PublishSet { set, parent, manifest: digest, files, bytes, delta: None };
    let command = Command::Publish { sets: vec![publish], author: String::new(), message: String::new() };
    match api.commit_single(write, command).await {
        Err(fault) => fault,
        Ok(_) => problem::of(Code::Internal, "a dry run was committed").into(),
    }
}

/// Rolls a set back by publishing an old version's content as a new version.
///
/// Version numbers never decrease.
#[utoipa::path(
    post, path = "/v1/configs/{set}/rollback", params(("set" = String, Path)), request_body = Rollback,
    responses((status = 201, body = ConfigVersion))
)]
async fn rollback(
    State(api): State<Api>,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<Rollback>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let state = api.read_linearizable().await?;
    if let Some(response) = replayed(&api, &write, &state, &set).filter(|_| !write.dry_run) {
        return response;
    }
    let manifest = find(&state, &set, body.to)?.manifest;
    check_rollback(&api, &state, &set, body.to, manifest).await?;
    if write.dry_run {
        return Err(predict(&api, &write, set, write.version(), manifest, None).await);
    }
    let message = if body.message.is_empty() { format!("back to v{}", body.to) } else { body.message };
    commit(&api, &write, &set, write.version(), manifest, body.author, message).await
}

/// Returns the version that an earlier request with this idempotency key published. Validating the retry could refuse
/// it because of its own effect.
pub(crate) fn replayed(
    api: &Api,
    write: &Write,
    state: &ClusterState,
    set: &SetName,
) -> Option<Result<AtRevision<Response>, Fault>> {
    let (revision, number) = (0..=PUBLISH_TRIES).find_map(|step| {
        let stored = api.stored_reply(write, step, state)?;
        let replies = match &stored.reply {
            Reply::Atomic(replies) => replies,
            reply => std::slice::from_ref(reply),
        };
        replies.iter().find_map(|reply| match reply {
            Reply::Versions(versions) => Some((stored.revision, versions.first()?.1)),
            _ => None,
        })
    })?;
    Some(created(state, set, number, revision))
}

fn created(
    state: &ClusterState,
    set: &SetName,
    number: u64,
    revision: Revision,
) -> Result<AtRevision<Response>, Fault> {
    let version = published(state, set, number, revision)?;
    Ok(AtRevision(revision, tagged(StatusCode::CREATED, number, view::version(set, version))))
}

pub(crate) async fn commit(
    api: &Api,
    write: &Write,
    set: &SetName,
    parent: Option<u64>,
    manifest: Digest,
    author: String,
    message: String,
) -> Result<AtRevision<Response>, Fault> {
    for step in 0.. {
        // The local head is usually current, so the delta is computed during the quorum read. Nothing is proposed
        // without a quorum, because it might be committed long after the caller received an error.
        let guess = head(&api.local_state(), set).1;
        let (now, publish) = tokio::join!(api.read_linearizable(), prepare(api, set.clone(), parent, manifest, guess));
        let now = now?;
        let newest = head(&now, set).1;
        let publish =
            if newest == guess { publish? } else { prepare(api, set.clone(), parent, manifest, newest).await? };

        let has_delta = publish.delta.is_some();
        let command = Command::Publish { sets: vec![publish], author: author.clone(), message: message.clone() };
        match api.commit(write, step, Vec::new(), command).await {
            Ok((revision, reply)) => {
                let Reply::Versions(versions) = reply else {
                    return Err(problem::of(Code::Internal, "no version was published").into());
                };
                return created(&api.local_state(), set, versions.first().map_or(0, |(_, number)| *number), revision);
            }
            // Another client published between the read and the commit.
            Err(Fault::Problem(problem))
                if problem.code == Code::VersionConflict && has_delta && parent.is_none() && step < PUBLISH_TRIES => {}
            Err(fault) => return Err(fault),
        }
    }
    Err(problem::of(Code::Internal, "no version was published").into())
}

/// Returns a version that was committed at this revision.
fn published<'a>(
    state: &'a ClusterState,
    set: &SetName,
    number: u64,
    revision: Revision,
) -> Result<&'a Version, Fault> {
    check_applied(state, revision, &format!("{set} v{number}"))?;
    find(state, set, number)
}

/// Returns the number of the newest version, and the base for the next version's delta.
fn head(state: &ClusterState, set: &SetName) -> (u64, Base) {
    let deltas =
        state.set(set).into_iter().flat_map(|set| set.versions.values()).filter_map(|retained| retained.delta.as_ref());
    let is_full = deltas.map(|delta| delta.bytes.as_slice().len()).sum::<usize>() > DELTAS_KEPT_BYTES_MAX;
    match state.set(set).and_then(|set| set.newest().map(|newest| (set.head, newest))) {
        Some((head, newest)) if newest.number == head && !is_full => (head, Base::Version(head, newest.manifest)),
        Some((head, _)) => (head, Base::Whole),
        None => match state.set(set).map_or(0, |set| set.head) {
            0 => (0, Base::Empty),
            head => (head, Base::Whole),
        },
    }
}

/// Returns a set's part of the publish command, once its content is durable or fits in the command.
pub(crate) async fn prepare(
    api: &Api,
    set: SetName,
    parent: Option<u64>,
    manifest: Digest,
    base: Base,
) -> Result<PublishSet, Fault> {
    // The voter validates every proposal. These checks keep a plain file from spreading to the other voters first, and
    // cover a `Content` that is not a voter's.
    check_encryption(api, &set, manifest).await?;
    let Ready { files, bytes, delta } = api.content.ready(base, manifest).await?;
    check_encryption(api, &set, manifest).await?;
    Ok(PublishSet { set, parent, manifest, files, bytes, delta })
}

async fn check_encryption(api: &Api, set: &SetName, digest: Digest) -> Result<(), Fault> {
    let state = api.local_state();
    let Some(stored_set) = state.set(set).filter(|stored_set| stored_set.spec.key.is_some()) else { return Ok(()) };
    let version = manifest(api, digest).await?;
    let blob = |digest| api.content.get(digest);
    check_encrypted(set, &stored_set.spec, &version, blob, |code, why| ContentError { code, why })
        .await
        .map_err(Fault::from)
}

/// Refuses a version that members could not use: an encrypted one if the set has no key, or a plain one if it has.
async fn check_rollback(
    api: &Api,
    state: &ClusterState,
    set: &SetName,
    number: u64,
    manifest: Digest,
) -> Result<(), Fault> {
    let key = state.set(set).and_then(|stored_set| stored_set.spec.key.as_ref());
    let detail = match (key, is_encrypted(api, manifest).await?) {
        (Some(key), Some(false)) => format!(
            "cannot roll back: config/{set} is encrypted with the key {key}, but v{number} is not; run `leaseward \
             config pull {set} --version {number} --to DIR`, then publish that with `--key FILE --if-version N`"
        ),
        (None, Some(true)) => {
            format!("cannot roll back: v{number} is encrypted, but config/{set} has no key to decrypt it")
        }
        _ => return Ok(()),
    };
    Err(problem::of(Code::Invalid, detail).into())
}

/// Returns whether all files of a version are encrypted, since a user may have encrypted a single one. Returns `None`
/// if no file has content to check.
pub(crate) async fn is_encrypted(api: &Api, digest: Digest) -> Result<Option<bool>, Fault> {
    let published = manifest(api, digest).await?;
    let begin = published.entries.iter().filter_map(|entry| match &entry.node {
        ManifestNode::File { chunks, .. } => chunks.first(),
        _ => None,
    });
    let mut found = None;
    for first in begin {
        match api.content.get(first.digest).await? {
            Some(bytes) if !is_sealed(&bytes) => return Ok(Some(false)),
            Some(_) => found = Some(true),
            None => {}
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use leaseward_state::config::delta::InlineDelta;
    use leaseward_state::limits::DELTA_BYTES_MAX;
    use leaseward_state::{ClusterMillis, Entry, Request, Term, UnixMillis};

    use super::*;

    #[test]
    fn content_goes_out_of_band_once_a_set_reaches_its_delta_limit() {
        let (mut state, set) = (ClusterState::default(), SetName::new("app").unwrap());
        let mut inline = 0;
        while let (base, Base::Empty | Base::Version(..)) = head(&state, &set) {
            let delta = Some(InlineDelta { base, bytes: vec![1; DELTA_BYTES_MAX].into() });
            let publish =
                PublishSet { set: set.clone(), parent: None, manifest: Digest([7; 32]), files: 1, bytes: 1, delta };
            let command = Command::Publish { sets: vec![publish], author: "ann".into(), message: String::new() };
            let revision = state.revision().next();
            let (at, elapsed) = (UnixMillis(0), ClusterMillis(0));
            let reply =
                state.apply(&Entry { revision, term: Term(1), at, elapsed, request: Request::from(command) }).reply;
            assert_matches!(reply, Reply::Versions(_));
            inline += 1;
        }
        assert_eq!(inline, 1 + DELTAS_KEPT_BYTES_MAX / DELTA_BYTES_MAX);
    }

    #[test]
    fn committed_but_unapplied_version_is_not_reported_missing() {
        let (state, set) = (ClusterState::default(), SetName::new("app").unwrap());
        let code = |revision| match published(&state, &set, 3, Revision(revision)) {
            Err(Fault::Problem(problem)) => problem.code,
            other => panic!("{other:?}"),
        };
        assert_eq!(code(state.revision().0 + 1), "LW0502", "committed, and this node ends before it applies it");
        assert_eq!(code(state.revision().0), "LW0404", "applied, and forgotten since");
    }
}
