//! Sends committed entries from the leader to the other nodes, so that they need not wait for their next poll, and
//! keep serving if only their own route to the database fails. Commits never wait for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use leaseward_postgres::Leadership;
use openraft::ServerState;
use tokio::time::{sleep, timeout};

use super::{DatabaseLog, beat, query_timeout};
use crate::net::wire::{Appended, Purpose, RpcRequest, RpcResponse};
use crate::stored::{Entry, LogPosition, Vote};
use crate::types::{NodeId, RaftLogId};

/// Serves every other node until it is cancelled.
pub(super) async fn run(log: Arc<DatabaseLog>, leadership: Leadership) {
    let mut published = log.node.published.clone();
    loop {
        let members = published.borrow().applied.membership.clone();
        let nodes = &members.membership.nodes;
        positions(&log, |positions| positions.retain(|id, _| nodes.contains_key(id)));
        let others = nodes.iter().filter(|(id, _)| **id != leadership.leader);
        let feeds = join_all(others.map(|(id, node)| feed(&log, leadership, *id, &node.peer_address)));
        tokio::select! {
            _ = feeds, if nodes.len() > 1 => return,
            changed = published.wait_for(|now| now.applied.membership.at != members.at) => if changed.is_err() { return },
        }
    }
}

/// Updates the followers' positions, without waking the tasks that wait for a change of leader.
fn positions(log: &DatabaseLog, update: impl FnOnce(&mut BTreeMap<NodeId, Option<RaftLogId>>)) {
    log.metrics.send_if_modified(|metrics| {
        metrics.replication.as_mut().map(update);
        false
    });
}

async fn feed(log: &DatabaseLog, leadership: Leadership, node: NodeId, address: &str) {
    let (mut published, timing) = (log.node.published.clone(), log.node.settings.timing);
    let (vote, mut previous) = (Vote { term: leadership.term, node: leadership.leader, committed: true }, None);
    loop {
        let committed = log.applier.applied();
        let entries = previous.map(|at| log.applier.after(at)).unwrap_or_default();
        let request = RpcRequest::Append { vote, previous, entries, committed };
        match log.node.links.call(node, address, Purpose::Control, &request, query_timeout(timing)).await {
            Ok(RpcResponse::Appended(Appended::Partial(applied))) if applied != previous || applied == committed => {
                previous = applied;
                positions(log, |positions| _ = positions.insert(node, applied.map(Into::into)));
                let more = published.wait_for(|now| now.applied.position > applied);
                if matches!(timeout(beat(timing), more).await, Ok(Err(_))) {
                    return;
                }
            }
            // The node is down, or must catch up from the database.
            _ => sleep(beat(timing)).await,
        }
    }
}

impl DatabaseLog {
    /// Applies what a leader sent. Its entries are committed, even if it was deposed since. Returns the last applied
    /// entry, and whether the sender is the newest leader that this node knows.
    pub(crate) async fn receive(
        &self,
        from: Vote,
        previous: Option<LogPosition>,
        entries: Vec<Entry>,
    ) -> (Option<LogPosition>, bool) {
        let mut is_newest = false;
        self.metrics.send_if_modified(|metrics| {
            is_newest = from.term >= metrics.current_term;
            if !is_newest || metrics.state == ServerState::Leader {
                return false;
            }
            metrics.current_term = from.term;
            metrics.current_leader.replace(from.node) != Some(from.node)
        });
        self.applier.apply(previous, entries).await;
        (self.applier.applied(), is_newest)
    }
}
