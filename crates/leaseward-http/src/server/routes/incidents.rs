//! Lists the incidents of all servers.

use axum::Json;
use axum::extract::State;
use leaseward_state::ServerName;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, Params, name};
use crate::model::{StringU64, Timeline, TimelineList};
use crate::page::Page;
use crate::response::{AtRevision, Fault};
use crate::server::history;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(list))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct IncidentParams {
    /// Return only the incidents of this server.
    #[serde(default)]
    server: Option<String>,
    /// Return only the incidents that began at this revision.
    #[serde(default)]
    revision: Option<StringU64>,
    /// Items per page. Default: 200. Maximum: 1000.
    #[serde(default)]
    limit: Option<u32>,
    /// The `next_page` value of the previous page.
    #[serde(default)]
    page: Option<String>,
}

/// Lists the incidents in the event history, newest first, including those of removed servers.
#[utoipa::path(get, path = "/v1/incidents", params(IncidentParams), responses((status = 200, body = TimelineList)))]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<IncidentParams>,
) -> Result<AtRevision<Json<TimelineList>>, Fault> {
    let server: Option<ServerName> = params.server.as_deref().map(name).transpose()?;
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let mut all = match &server {
        Some(server) if page.state.is_per_machine(server) => {
            page.state.instances(server).iter().flat_map(|row| history::timelines(&page.state, row.0)).collect()
        }
        Some(server) => history::timelines(&page.state, server),
        None => history::all_timelines(&page.state),
    };
    all.retain(|found| params.revision.is_none_or(|revision| revision == found.incident.revision));
    let key = |found: &Timeline| format!("{:020} {}", u64::MAX - found.incident.revision.0, found.server);
    all.sort_by_cached_key(key);
    let (items, next_page) = page.take(&api, all.into_iter(), key);
    Ok(AtRevision(page.revision, Json(TimelineList { revision: page.revision.into(), items, next_page })))
}
