//! Routes for Raft membership, leadership transfer and finishing an upgrade.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use leaseward_raft::net::connection::CallError;
use leaseward_raft::net::wire::{MemberChange, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::{NodeId, VotingEligibility};
use leaseward_state::feature::NODES_SAY_FULL;
use leaseward_state::{Code, Revision, State as ClusterState};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Consistency, Freshness, NoParams, OptionalBody, Params, Write};
use crate::limits::{CONTENT_LATE_AFTER, STATUS_READ_WITHIN, STATUS_WITHIN};
use crate::model::{Duration, Node, NodeList, NodeRole, ReplaceNode, Transfer};
use crate::page::{Page, number_key};
use crate::problem;
use crate::response::{At, Fault};
use crate::routes::{ListParams, RemovalParams, check_not_quarantined, needs_force};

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
) -> Result<At<Json<NodeList>>, Fault> {
    check_not_quarantined(&api, fresh.consistency() == Consistency::Stale)?;
    // Membership is not part of the state, so there is nothing newer to wait for.
    let page = Page::open(&api, &fresh.here(), params.limit, params.page.as_deref()).await?;
    let all = nodes(&api).await.into_iter().filter(|node| node.name.starts_with(&params.prefix));
    let (items, next_page) = page.take(&api, all, |node| number_key(node.id));
    Ok(At(page.revision, Json(NodeList { revision: page.revision.into(), items, next_page })))
}

/// Returns every node by ascending ids, each asked at the same time.
pub(crate) async fn nodes(api: &Api) -> Vec<Node> {
    let own = api.replica.status();
    let mut asked = JoinSet::new();
    for id in own.membership.nodes.keys().copied().filter(|id| *id != own.node) {
        let replica = api.replica.clone();
        asked.spawn(async move {
            let begun = Instant::now();
            let answer = replica.ask(id, Purpose::Control, &RpcRequest::Status, STATUS_WITHIN).await;
            match answer {
                Ok(RpcResponse::Status(status)) => {
                    let took = begun.elapsed();
                    let is_full = status.feature_level >= NODES_SAY_FULL
                        && matches!(
                            replica.ask(id, Purpose::Control, &RpcRequest::Full, STATUS_WITHIN).await,
                            Ok(RpcResponse::Yes(true))
                        );
                    (id, Ok((*status, took, is_full)))
                }
                Err(CallError::Refused { code, why }) => (id, Err(Some((code, why)))),
                _ => (id, Err(None)),
            }
        });
    }
    let (mut statuses, mut instead, mut unopened) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    let mut full = BTreeMap::from([(own.node, api.replica.is_disk_full())]);
    for (id, said) in asked.join_all().await {
        match said {
            Ok((status, took, is_full)) => {
                statuses.push((id, status, took));
                full.insert(id, is_full);
            }
            Err(Some((code, why))) => match Code::parse(&code) {
                Some(Code::WrongCluster) => _ = instead.insert(id, why),
                Some(Code::NodeFailed | Code::NodeOpening) => _ = unopened.insert(id, why),
                _ => {}
            },
            Err(None) => {}
        }
    }
    statuses.push((own.node, own.clone(), std::time::Duration::ZERO));
    let leader = statuses.iter().find(|(id, ..)| Some(*id) == own.leader).map(|(_, status, _)| status.last_index);
    let state = api.here();
    own.membership
        .nodes
        .iter()
        .map(|(id, info)| {
            let found = statuses.iter().find(|(answered, ..)| answered == id);
            let status = found.map(|(_, status, _)| status);
            Node {
                id: *id,
                name: info.name.clone(),
                role: role(own.leader, &own.membership.voters, *id, info.standing),
                witness: info.standing == VotingEligibility::Witness,
                up: status.is_some_and(|status| status.quarantined.is_none()),
                lag: leader.zip(status).map(|(last, status)| last.saturating_sub(status.last_index)),
                applied: status.map(|status| status.applied_index),
                version: status.map(|status| status.version.clone()),
                feature_level: status.map(|status| status.feature_level),
                quarantined: status.map_or(unopened.get(id), |status| status.quarantined.as_ref()).cloned(),
                instead: instead.get(id).cloned(),
                disk_full: full.get(id) == Some(&true),
                lacks_content: status.is_some_and(|status| is_late(api, &state, status.content_complete)),
                peer_address: info.peer_address.clone(),
                api_address: info.api_address.clone(),
                answered_in: found.map(|(.., took)| Duration::from(*took)),
            }
        })
        .collect()
}

/// Returns whether a node that holds all content up to a revision should have more by now.
fn is_late(api: &Api, state: &ClusterState, complete: Revision) -> bool {
    let newer = state.sets().flat_map(|(_, set)| set.versions.values().rev().take_while(|new| new.revision > complete));
    newer.map(|version| api.replica.age_of(version.at, version.revision)).any(|age| age > CONTENT_LATE_AFTER)
}

fn role(leader: Option<NodeId>, voters: &[BTreeSet<NodeId>], id: NodeId, standing: VotingEligibility) -> NodeRole {
    // While voters change, a quorum of the old ones and one of the new ones must agree: it is the loss of a node in one of
    // them that may be one too many, so none is counted on that is not in both.
    let votes = !voters.is_empty() && voters.iter().all(|voters| voters.contains(&id));
    match (leader == Some(id), votes, standing) {
        (true, ..) => NodeRole::Leader,
        (_, true, _) => NodeRole::Voter,
        (.., VotingEligibility::Learner) => NodeRole::Learner,
        _ => NodeRole::Standby,
    }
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
        timeout(STATUS_READ_WITHIN, api.read_now()).await.ok();
        api.replica.check_removal(&removal).map_err(|refusal| needs_force(&refusal))?;
    }
    change(api, write, removal).await
}

/// Membership is not part of the state, so neither a fence nor a version can guard it.
async fn change(api: &Api, write: &Write, change: MemberChange) -> Result<StatusCode, Fault> {
    write.without_condition()?;
    match api.replica.change_members_with(change, api.principal(write), write.credential()).await {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_votes_with_the_old_voters_or_the_new_ones_only_is_not_counted_on() {
        let role = |voters: &[&[NodeId]], id| {
            let voters: Vec<_> = voters.iter().map(|voters| voters.iter().copied().collect()).collect();
            role(Some(1), &voters, id, VotingEligibility::Voter)
        };
        // The first node alone is to become one of three: until it is, nothing is decided without it.
        assert_eq!(role(&[&[1], &[1, 4, 6]], 1), NodeRole::Leader);
        assert_eq!(role(&[&[1], &[1, 4, 6]], 4), NodeRole::Standby);
        assert_eq!(role(&[&[1, 4, 6]], 4), NodeRole::Voter);
        assert_eq!(role(&[], 4), NodeRole::Standby);
    }
}
