//! `leaseward node`: Raft membership, leadership transfer and upgrades.

use std::time::Duration;

use leaseward_http::model::{Node, NodeList, NodeRole, ReplaceNode, Transfer};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::api::Api;
use crate::api::route::Route;
use crate::args::NodeCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, column, field, note, wide};
use crate::session::Session;

/// The interval between checks whether a node is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn columns() -> Vec<Column> {
    vec![
        column("NODE", |node| field(node, "name")),
        column("ID", |node| field(node, "id")),
        column("ROLE", |node| match node["witness"].as_bool() {
            Some(true) => format!("{} (witness)", field(node, "role")),
            _ => field(node, "role"),
        }),
        column("STATE", |node| match node["up"].as_bool() {
            Some(true) => "● up".into(),
            _ => "✖ down".into(),
        }),
        column("LAG", |node| field(node, "lag")),
        column("VERSION", |node| field(node, "version")),
        wide("READS LEVEL", |node| field(node, "feature_level")),
        wide("APPLIED", |node| field(node, "applied")),
        wide("PEERS AT", |node| field(node, "peer_address")),
        wide("API AT", |node| field(node, "api_address")),
        wide("ANSWERED IN", |node| field(node, "answered_in")),
    ]
}

pub(crate) async fn run(session: &Session, command: NodeCommand) -> Result<(), Diagnostic> {
    let api = &session.api;
    let done = |message: String| {
        note!("✓ {message}");
        Ok(())
    };
    match command {
        NodeCommand::Recover { .. } => unreachable!("`node recover` is handled before a session is created"),
        NodeCommand::Ls => {
            session
                .show(|| async {
                    let nodes: NodeList = api.list("/v1/nodes").await?;
                    printer::list(&session.output, &nodes, &columns())
                })
                .await
        }
        NodeCommand::Get { node } => {
            let id = id(api, &node).await?;
            session
                .show(|| async { printer::object(&session.output, &fetch_node(api, id, &node).await?, &columns()) })
                .await
        }
        NodeCommand::Replace { node, with, force } => replace(session, &node, &with, force).await,
        NodeCommand::Promote { node } => {
            let id = id(api, &node).await?;
            let _: Value = api.call(Method::POST, node_route(id).then("promote"), None::<&()>).await?;
            done(format!("{node} is eligible to vote; with Raft, it votes once that makes the voter count odd"))
        }
        NodeCommand::Demote { node } => {
            session.confirm(&format!("This demotes {node} to a learner."))?;
            let id = id(api, &node).await?;
            let _: Value = api.call(Method::POST, node_route(id).then("demote"), None::<&()>).await?;
            done(format!("{node} no longer votes; with Raft, another voter may stand by to keep the voter count odd"))
        }
        NodeCommand::Rm { node, force } => {
            session.confirm(&format!("This removes node {node} from the cluster."))?;
            let id = id(api, &node).await?;
            let has_ca =
                api.is_encrypted() && api.get::<Value>("/v1/tls").await.is_ok_and(|tls| tls["pin"].is_string());

            let _: Value = api.call(Method::DELETE, node_route(id).forced(force), None::<&()>).await?;
            if has_ca {
                note!(
                    "{node} still has the CA key. Erase its disk, or run `leaseward cert rotate-ca` and update clients."
                );
            }
            done(format!("{node} is no longer part of the cluster"))
        }
        NodeCommand::TransferLeader { to } => {
            let to = match to {
                Some(node) => Some(id(api, &node).await?),
                None => None,
            };
            let _: Value = api.call(Method::POST, "/v1/cluster/transfer-leader", Some(&Transfer { to })).await?;
            done("leadership transferred".into())
        }
        NodeCommand::Upgrade { finish: false } => {
            let mut nodes: NodeList = api.list("/v1/nodes").await?;
            // The leader goes last, so that the upgrade causes at most one election.
            nodes.items.sort_by_key(|node| match node.role {
                NodeRole::Learner | NodeRole::Standby => 0,
                NodeRole::Voter => 1,
                NodeRole::Leader => 2,
            });

            note!(
                "Upgrade one node at a time, in this order, and wait until each is up again. Run \
                 `leaseward node transfer-leader` before upgrading the leader. Then run \
                 `leaseward node upgrade --finish`."
            );
            printer::list(&session.output, &nodes, &columns())
        }
        NodeCommand::Upgrade { finish: true } => {
            session.confirm("This finishes the upgrade. Nodes cannot be downgraded afterwards.")?;
            let _: Value = api.call(Method::POST, "/v1/cluster/finish-upgrade", None::<&()>).await?;
            done("upgrade finished: this release's features are enabled".into())
        }
    }
}

/// Replaces one node with another, and waits for the result.
async fn replace(session: &Session, node: &str, with: &str, force: bool) -> Result<(), Diagnostic> {
    let api = &session.api;
    let (old, _) = ids(api, node).await?;
    let (_, new) = ids(api, with).await?;
    session.confirm(&format!("This replaces {node} with {with} and removes {node} from the cluster."))?;
    let _: Value =
        api.call(Method::POST, node_route(old).then("replace").forced(force), Some(&ReplaceNode { with: new })).await?;

    let removal = async {
        loop {
            // The responding node may be lagging, or be the one that is removed.
            let _: Value = api.get("/v1/leases?limit=1").await?;
            if api.nodes().await?.iter().all(|candidate| candidate.id != old) {
                return Ok::<_, Diagnostic>(());
            }
            sleep(POLL_INTERVAL).await;
        }
    };

    let time_limit = if session.global.no_wait { Duration::ZERO } else { session.global.timeout };
    match timeout(time_limit, removal).await {
        Ok(result) => {
            result?;
            note!("✓ {with} has replaced {node}");
        }
        Err(_) if session.global.no_wait => {
            note!("✓ {with} will replace {node} once it has caught up; see `leaseward node ls`");
        }
        Err(_) => {
            let message = format!("timed out after {time_limit:?} waiting for {with} to replace {node}");
            let hint = format!("leaseward node ls      the replacement stays pending until {with} has caught up");
            return Err(Diagnostic::new(Code::TimedOut, message).hint(hint));
        }
    }
    Ok(())
}

/// Fetches a node's current state.
async fn fetch_node(api: &Api, id: u64, name: &str) -> Result<Node, Diagnostic> {
    let found = api.nodes().await?.into_iter().find(|candidate| candidate.id == id);
    found.ok_or_else(|| Diagnostic::new(Code::NotFound, format!("node/{name} does not exist")))
}

fn node_route(id: u64) -> Route {
    Route::from("/v1/nodes").then(id)
}

/// Returns the ID of a node that was given by name or by ID.
async fn id(api: &Api, node: &str) -> Result<u64, Diagnostic> {
    Ok(ids(api, node).await?.0)
}

/// Returns the IDs of the oldest and the newest node with this name. A replacement may share the old node's name.
async fn ids(api: &Api, node: &str) -> Result<(u64, u64), Diagnostic> {
    let find_id = |nodes: Vec<Node>| {
        let ids = |is: &dyn Fn(&Node) -> bool| {
            let found = nodes.iter().filter(|candidate| is(candidate)).map(|candidate| candidate.id);
            found.clone().min().zip(found.max())
        };
        ids(&|candidate| candidate.name == node).or_else(|| ids(&|candidate| candidate.id.to_string() == node))
    };
    if let Some(found) = find_id(api.nodes().await?) {
        return Ok(found);
    }
    // The responding node may be lagging or removed. A linearizable read makes it catch up, or fails.
    let _: Value = api.get("/v1/leases?limit=1").await?;
    if let Some(found) = find_id(api.nodes().await?) {
        return Ok(found);
    }

    let missing = Diagnostic::new(Code::NotFound, format!("node/{node} does not exist"));
    Err(match api.get::<Value>(Route::from("/v1/machines").then(node)).await {
        Ok(_) => missing
            .cause(format!("{node} is a machine that keeps no copy of the data, such as a member"))
            .hint("stop its agent, set node.role = \"voter\" there, and join it again with a new token")
            .hint(format!("leaseward token create {node} --join --replace --role voter      create that token")),
        Err(_) => missing.hint("leaseward node ls      list the nodes"),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::api::target::Target;

    /// Resolves a name at a node that lists no nodes until it has caught up.
    async fn resolve_at_lagging_node(node: &str) -> Result<u64, Diagnostic> {
        let current = Arc::new(AtomicBool::new(false));
        let (seen, caught_up) = (Arc::clone(&current), Arc::clone(&current));
        let list = async move || {
            let listed_node = json!({ "id": 7, "name": "h4", "role": "voter", "witness": false, "up": true,
                                "peer_address": "", "api_address": "" });
            let items = if seen.load(Ordering::Relaxed) { vec![listed_node] } else { Vec::new() };
            Json(json!({ "revision": "1", "items": items }))
        };
        let read = async move || {
            caught_up.store(true, Ordering::Relaxed);
            Json(json!({ "revision": "1", "items": [] }))
        };
        let router = Router::new().route("/v1/nodes", get(list)).route("/v1/leases", get(read));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let server = tokio::spawn(axum::serve(listener, router).into_future());
        let api = Api::new(&Target { api: vec![address], timeout: Duration::from_secs(10), ..Target::default() });
        let found = id(&api, node).await;
        server.abort();
        found
    }

    #[tokio::test]
    async fn lagging_node_catches_up_before_a_name_is_reported_missing() {
        assert_eq!(resolve_at_lagging_node("h4").await.expect("it is known after all"), 7);
        assert_eq!(resolve_at_lagging_node("h5").await.expect_err("no node has that name").code, "LW0404");
    }
}
