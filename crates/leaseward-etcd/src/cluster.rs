//! The calls that describe the cluster. They need no token, because clients find their endpoints before they log in.

use hyper::{Response, StatusCode};
use serde_json::json;

use crate::body::{
    Body, {self},
};
use crate::messages::*;
use crate::node::Node;
use crate::status::{Result, Status};

/// Clients choose their routes and features by this version. `CONFORMANCE.md` says why it is this one.
const VERSION: &str = "3.5.27";

pub(crate) fn version() -> Response<Body> {
    body::json(StatusCode::OK, format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"3.5.0"}}"#))
}

pub(crate) async fn health(node: &Node, needs_leader: bool) -> Response<Body> {
    let found = if needs_leader { check_serving(node).await } else { Ok(()) };
    match found {
        Ok(()) => body::json(StatusCode::OK, json!({ "health": "true", "reason": "" }).to_string()),
        Err(Status { message, .. }) => {
            body::json(StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": message }).to_string())
        }
    }
}

pub(crate) async fn grpc_health(node: &Node, _: HealthCheckRequest) -> HealthCheckResponse {
    let status = check_serving(node).await.map_or(HealthCheckResponse::NOT_SERVING, |()| HealthCheckResponse::SERVING);
    HealthCheckResponse { status }
}

async fn check_serving(node: &Node) -> Result<()> {
    if node.replica.is_leaderless() {
        return Err(Status::NO_LEADER);
    }
    node.catch_up().await?;
    Ok(node.state().kv().check_ready()?)
}

pub(crate) async fn members(node: &Node, request: MemberListRequest) -> Result<MemberListResponse> {
    if request.linearizable {
        node.catch_up().await?;
    }
    let (replica, state) = (&node.replica, node.state());
    let (membership, scheme) = (replica.status().membership, if replica.requires_tls() { "https" } else { "http" });
    let members = membership.nodes.into_iter().map(|(id, info)| {
        let recorded = state.kv().client_url(id).map(str::to_owned);
        Member {
            id,
            name: info.name,
            peer_urls: vec![format!("{scheme}://{}", info.peer_address)],
            client_urls: Vec::from_iter(if id == replica.node() { node.endpoint.url(replica) } else { recorded }),
            is_learner: !membership.voters.iter().any(|voters| voters.contains(&id)),
        }
    });
    Ok(MemberListResponse { header: node.header(0), members: members.collect() })
}

pub(crate) fn status(node: &Node, _: StatusRequest) -> StatusResponse {
    let (status, usage) = (node.replica.status(), node.state().kv().usage());
    let leader = status.leader.filter(|_| !node.replica.is_leaderless());
    // Clients divide by the size.
    let size = (usage.bytes + usage.history_bytes).max(1) as i64;
    StatusResponse {
        header: node.current_header(),
        version: VERSION.to_owned(),
        db_size: size,
        db_size_in_use: size,
        leader: leader.unwrap_or(0),
        raft_index: status.last_index.max(status.applied_index),
        raft_term: status.term,
        raft_applied_index: status.applied_index,
        errors: Vec::from_iter(leader.is_none().then(|| Status::NO_LEADER.message.into_owned())),
        is_learner: !status.membership.voters.iter().any(|voters| voters.contains(&status.node)),
    }
}

/// No alarm is ever raised: writes work again as soon as the store is below its quota.
pub(crate) fn alarm(node: &Node, request: AlarmRequest) -> Result<AlarmResponse> {
    if request.action == AlarmRequest::ACTIVATE {
        return Err(Status::unsupported("raising an alarm"));
    }
    Ok(AlarmResponse { header: node.current_header() })
}

pub(crate) fn defragment(node: &Node, _: DefragmentRequest) -> DefragmentResponse {
    DefragmentResponse { header: node.current_header() }
}

pub(crate) async fn auth_status(node: &Node, _: AuthStatusRequest) -> Result<AuthStatusResponse> {
    node.catch_up().await?;
    Ok(AuthStatusResponse { header: node.current_header(), enabled: node.state().access().is_on() })
}
