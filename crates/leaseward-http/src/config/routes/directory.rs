//! Asks a member where it keeps a set. Only its own settings say that.

use axum::Json;
use axum::extract::{Path, State};
use leaseward_core::internal::member_private_mode;
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::{Code, MachineName, SetName};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, NoParams, Params, name, not_found};
use crate::problem;
use crate::response::{AtRevision, Fault};

/// A set's directory on a member.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberDirectory {
    /// Its absolute path.
    pub path: String,
    /// Its mode in octal, if other users cannot enter it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_mode: Option<String>,
}

pub(super) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(directory))
}

/// Asks a member's agent for the directory in which it keeps the set.
#[utoipa::path(
    get, path = "/v1/configs/{set}/members/{machine}/directory",
    params(("set" = String, Path), ("machine" = String, Path)), responses((status = 200, body = MemberDirectory))
)]
async fn directory(
    State(api): State<Api>,
    fresh: Freshness,
    Path((set, machine)): Path<(String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<MemberDirectory>>, Fault> {
    let set: SetName = name(&set)?;
    let machine: MachineName = name(&machine)?;
    let state = api.read(&fresh).await?;
    state.set(&set).ok_or_else(|| not_found("config", &set))?;
    let is_connected = state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?.session.is_some();
    if is_connected
        && let Some(AgentQueryResult::Lines(lines)) =
            api.replica.query_agent(machine.clone(), AgentQueryKind::Directory(set.clone())).await
    {
        let private_mode =
            member_private_mode(&api.replica, &machine, &set).await.flatten().map(|it| format!("{it:o}"));
        return Ok(AtRevision(state.revision(), Json(MemberDirectory { path: lines.concat(), private_mode })));
    }
    let reason = format!("the agent of {machine} did not respond");
    Err(problem::of(Code::WrongState, reason).into())
}
