//! Publishes the files on a member's disk, drifted or not, as the next version of a set.
//!
//! Invariants: adoption never overwrites a version published after the one that the member has. An emptied directory
//! empties the other members' directories only if the caller allows it.

use axum::extract::{Path, State};
use axum::response::Response;
use leaseward_state::{Code, MachineName, Refusal, SetName};
use leaseward_sync::patterns::Patterns;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, NoParams, Params, Write, name};
use crate::model::{AdoptFiles, ConfigVersion};
use crate::problem;
use crate::response::{At, Fault};
use crate::routes::publish::{again, commit, content, manifest};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(adopt))
}

/// Publishes the files on a member's disk as a new version.
#[utoipa::path(
    post, path = "/v1/configs/{set}/adopt", params(("set" = String, Path)), request_body = AdoptFiles,
    responses((status = 201, body = ConfigVersion))
)]
async fn adopt(
    State(api): State<Api>,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<AdoptFiles>,
) -> Result<At<Response>, Fault> {
    let (set, machine): (SetName, MachineName) = (name(&set)?, name(&body.machine)?);
    // As new as the caller's last write.
    let state = api.read_now().await?;
    if let Some(answer) = again(&api, &write, &state, &set) {
        return answer;
    }
    // A member that is kept at an older version, or whose turn has not come, knows nothing of the newest one.
    let it_has = || state.sync(&set, &machine).map(|sync| sync.applied);
    let parent = write.parent(body.parent)?.or_else(it_has);
    if let (Some(expected), Some(found)) = (parent, state.set(&set))
        && expected != found.head
    {
        // Nobody's disk is read for what is refused anyway.
        let (kind, name) = ("config".to_owned(), set.to_string());
        let refusal = Refusal::Version { kind, name, expected, current: found.head };
        return Err(problem::of_refusal(&refusal, &state).into());
    }
    // What this node knew before the disk was read: a version since then is a conflict.
    let head = state.set(&set).map_or(0, |found| found.head);
    let named = api.content.adopt(set.clone(), machine.clone()).await.map_err(content)?;
    let ignore = state.set(&set).and_then(|found| Patterns::new(&found.spec.ignore).ok()).unwrap_or_default();
    if !body.may_be_empty && ignore.other_files(&*manifest(&api, named).await?).next().is_none() {
        let detail = format!("config/{set} has no files left on {machine}{}", AdoptFiles::UNLESS_MEANT);
        return Err(problem::of(Code::Invalid, detail).into());
    }
    let message = if body.message.is_empty() { format!("adopted from {machine}") } else { body.message };
    // Somebody else's version since would be lost: that is a conflict.
    commit(&api, &write, &set, Some(parent.unwrap_or(head)), named, body.author, message).await
}
