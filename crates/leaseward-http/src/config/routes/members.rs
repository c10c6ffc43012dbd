//! Serves the sync status of a set's members, and the outcome of a version.

use axum::Json;
use axum::extract::{Path, State};
use leaseward_state::state::ConfigSet;
use leaseward_state::{SetName, State as ClusterState};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::changes::{differences, tree};
use crate::api::Api;
use crate::config::view;
use crate::extract::{Freshness, Params, name, not_found};
use crate::model::{ActionOutcome, MemberSyncList};
use crate::outcome::{rollback, version};
use crate::page::Page;
use crate::response::{AtRevision, Fault};

pub(super) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(members))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct MemberParams {
    /// Return only names with this prefix.
    #[serde(default)]
    prefix: String,
    /// Items per page. Default: 200. Maximum: 1000.
    #[serde(default)]
    limit: Option<u32>,
    /// The `next_page` value of the previous page.
    #[serde(default)]
    page: Option<String>,
    /// Also return the outcome of publishing this version, for all members.
    #[serde(default, deserialize_with = "crate::model::number::optional_version")]
    version: Option<u64>,
}

/// Lists the sync status of each member of a set.
#[utoipa::path(
    get, path = "/v1/configs/{set}/members", params(("set" = String, Path), MemberParams),
    responses((status = 200, body = MemberSyncList))
)]
async fn members(
    State(api): State<Api>,
    fresh: Freshness,
    Path(set): Path<String>,
    Params(params): Params<MemberParams>,
) -> Result<AtRevision<Json<MemberSyncList>>, Fault> {
    let set: SetName = name(&set)?;
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let found = page.state.set(&set).ok_or_else(|| not_found("config", &set))?;
    let outcome = match params.version.filter(|_| params.page.is_none()) {
        Some(number) => Some(outcome(&api, &page.state, &set, found, number).await?),
        None => None,
    };

    let (version, rollout) = (found.head, view::set(&page.state, &set, found).rollout);
    let all = page.state.members_of(&set, found).filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let programs = match params.page {
        None => page.state.programs_of(&set).map(|(at, sync)| view::program(&page.state, found, at, sync)).collect(),
        Some(_) => Vec::new(),
    };
    let (machines, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items = view::members(&page.state, &set, found, machines);
    let list = MemberSyncList { revision: page.revision.into(), version, rollout, items, programs, outcome, next_page };
    Ok(AtRevision(page.revision, Json(list)))
}

async fn outcome(
    api: &Api,
    state: &ClusterState,
    name: &SetName,
    stored: &ConfigSet,
    number: u64,
) -> Result<ActionOutcome, Fault> {
    let set = view::set(state, name, stored);
    let versions: Vec<_> = match number < stored.head {
        true => stored.versions.values().rev().map(|it| view::version(name, it)).collect(),
        false => Vec::new(),
    };
    let diff = |from: u64, to: u64| async move {
        let old = tree(api, state, name, from).await?;
        let new = tree(api, state, name, to).await?;
        Ok::<_, Fault>(differences(&old, &new))
    };
    Ok(match rollback::find(&set, &versions, Some(number), diff).await? {
        Some((_, reason)) => version::rolled_back(&set.name, number, reason),
        None => {
            let members = view::members(state, name, stored, state.members_of(name, stored));
            version::published(&set, &members, number, stored.rollout.is_some() && reloads_servers(state, name, stored))
        }
    })
}

/// Returns whether a version of the set can reload or restart a server.
fn reloads_servers(state: &ClusterState, name: &SetName, set: &ConfigSet) -> bool {
    set.spec.reload.as_ref().is_some_and(|hook| hook.server.is_some())
        || state
            .servers()
            .any(|(_, it)| it.spec.env_file.is_some() && it.spec.needs_sets.iter().any(|set| set == name.as_str()))
}
