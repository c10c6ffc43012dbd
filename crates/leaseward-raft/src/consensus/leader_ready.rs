//! Determines when an elected leader may act: once it has applied the log that it inherited, and until it is replaced.

use std::sync::Arc;

use leaseward_state::Term;
use openraft::ServerState;
use tokio::sync::watch;

use crate::consensus::Raft;
use crate::consensus::election::LeaderContact;
use crate::rules::{Rule, broken};
use crate::types::RaftLogId;

/// Publishes the term in which this node leads, once it has applied its first entry, and so all that it inherited. Those
/// may hold the end of a session, whose renewals it must not acknowledge (rule R2).
///
/// The leadership ends with the first message from a later leader. While the disk is stalled, the core does not notice
/// that message, and the node would go on with the leader's work, such as a fence hook.
pub(crate) async fn follow(raft: Raft, contact: Arc<LeaderContact>, leadership: watch::Sender<Option<Term>>) {
    let mut metrics = raft.metrics();
    loop {
        let now = {
            let metrics = metrics.borrow_and_update();
            let term = metrics.current_term;
            let leads = metrics.state == ServerState::Leader && contact.successor(term).is_none();
            let is_own = |at: RaftLogId| (at.leader_id.term, at.leader_id.node_id) == (term, metrics.id);
            (leads && (metrics.last_applied.is_some_and(is_own) || broken(Rule::R2Applied))).then_some(Term(term))
        };

        leadership.send_if_modified(|current| std::mem::replace(current, now) != now);
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { break },
            () = contact.succeeded(now.map_or(0, |term| term.0)), if now.is_some() => {}
        }
    }
    leadership.send_replace(None);
}
