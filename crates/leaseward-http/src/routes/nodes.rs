//! Routes for Raft membership, leadership transfer and finishing an upgrade.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use leaseward_core::internal::problems::Survey;
use leaseward_raft::NodeId;
use leaseward_raft::net::wire::{MemberChange, RpcResponse};
use leaseward_state::Code;
use tokio::time::timeout;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Consistency, Freshness, NoParams, OptionalBody, Params, Write};
use crate::limits::STATUS_READ_WITHIN;
use crate::model::{NodeList, ReplaceNode, Transfer};
use crate::page::{Page, number_key};
use crate::problem;
use crate::response::{AtRevision, Fault};
use crate::routes::{ListParams, RemovalParams, check_not_quarantined, needs_force};
use crate::view::nodes::nodes;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(promote))
        .routes(routes!(demote))
        .routes(routes!(remove))
        .routes(routes!(replace))
        .routes(routes!(transfer))
        .routes(routes!(finish_upgrade))
}

/// Lists nodes, probing each for its current status.
#[utoipa::path(get, path = "/v1/nodes", params(ListParams), responses((status = 200, body = NodeList)))]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<NodeList>>, Fault> {
    check_not_quarantined(&api, fresh.consistency() == Consistency::Stale)?;
    // Membership is not part of the state, so there is nothing newer to wait for.
    let page = Page::open(&api, &fresh.local(), params.limit, params.page.as_deref()).await?;
    let all = nodes(&Survey::take(&api.replica).await).into_iter().filter(|node| node.name.starts_with(&params.prefix));
    let (items, next_page) = page.take(&api, all, |node| number_key(node.id));
    Ok(AtRevision(page.revision, Json(NodeList { revision: page.revision.into(), items, next_page })))
}

/// Promotes a learner.
///
/// The node becomes a voter as soon as that results in an odd number of voters.
#[utoipa::path(post, path = "/v1/nodes/{id}/promote", params(("id" = u64, Path)), responses((status = 204)))]
async fn promote(
    State(api): State<Api>,
    Path(id): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<StatusCode, Fault> {
    change(&api, &write, MemberChange::Promote(node_id(&id)?)).await
}

/// Demotes a node to a learner, which never votes.
#[utoipa::path(post, path = "/v1/nodes/{id}/demote", params(("id" = u64, Path)), responses((status = 204)))]
async fn demote(
    State(api): State<Api>,
    Path(id): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<StatusCode, Fault> {
    change(&api, &write, MemberChange::Demote(node_id(&id)?)).await
}

/// Removes a node from the cluster.
#[utoipa::path(delete, path = "/v1/nodes/{id}", params(("id" = u64, Path), RemovalParams), responses((status = 204)))]
async fn remove(
    State(api): State<Api>,
    Path(id): Path<String>,
    Params(RemovalParams { force }): Params<RemovalParams>,
    write: Write,
) -> Result<StatusCode, Fault> {
    retire(&api, &write, force, MemberChange::Remove(node_id(&id)?)).await
}

/// Replaces a node with another.
///
/// The old node is removed from the cluster once the new one has caught up.
#[utoipa::path(post, path = "/v1/nodes/{id}/replace", params(("id" = u64, Path), RemovalParams), request_body = ReplaceNode, responses((status = 204)))]
async fn replace(
    State(api): State<Api>,
    Path(id): Path<String>,
    Params(RemovalParams { force }): Params<RemovalParams>,
    write: Write,
    Body(body): Body<ReplaceNode>,
) -> Result<StatusCode, Fault> {
    retire(&api, &write, force, MemberChange::Replace { old: node_id(&id)?, by: body.with }).await
}

/// Transfers leadership to another voter.
#[utoipa::path(post, path = "/v1/cluster/transfer-leader", request_body = Transfer, responses((status = 204)))]
async fn transfer(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    OptionalBody(body): OptionalBody<Transfer>,
) -> Result<StatusCode, Fault> {
    change(&api, &write, MemberChange::Transfer(body.to)).await
}

/// Raises the feature level, once every node runs the new release.
#[utoipa::path(post, path = "/v1/cluster/finish-upgrade", responses((status = 204)))]
async fn finish_upgrade(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<StatusCode, Fault> {
    change(&api, &write, MemberChange::FinishUpgrade).await
}

/// Makes a change that removes a node, unless its machine runs servers.
async fn retire(api: &Api, write: &Write, force: bool, removal: MemberChange) -> Result<StatusCode, Fault> {
    if !force {
        // The removal may be what repairs a cluster that cannot serve reads, so the local state has to do then.
        timeout(STATUS_READ_WITHIN + api.replica.network_allowance(), api.read_linearizable()).await.ok();
        api.replica.check_removal(&removal).map_err(|refusal| needs_force(&refusal))?;
    }
    change(api, write, removal).await
}

/// Membership is not part of the state, so neither a fence nor a version can guard it.
async fn change(api: &Api, write: &Write, change: MemberChange) -> Result<StatusCode, Fault> {
    write.without_condition()?;
    match api.replica.change_members(change, api.principal(write), write.credential()).await {
        RpcResponse::Done => Ok(StatusCode::NO_CONTENT),
        RpcResponse::Failed { code, why } => Err(problem::with_code(&code, why).into()),
        other => {
            Err(problem::of(Code::Internal, format!("unexpected response to the membership change: {other:?}")).into())
        }
    }
}

fn node_id(text: &str) -> Result<NodeId, Fault> {
    text.parse()
        .map_err(|_| problem::of(Code::Invalid, "the node ID must be a number; GET /v1/nodes lists the IDs").into())
}
