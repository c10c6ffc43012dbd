//! Determines when an elected leader may act: once it has applied the log that it inherited, and until it is replaced.

use std::sync::Arc;

use leaseward_state::Term;
use openraft::ServerState;
use tokio::sync::watch;

use crate::consensus::election::LeaderContact;
use crate::rules::{Rule, broken};
use crate::types::Raft;

/// Publishes the term in which this node leads, once it has applied every entry that was in its log at the takeover.
///
/// Waiting for the new leader's own first entry is not enough. A restarted sole voter continues its term without such
/// an entry, and its log may hold the unapplied end of a session. It must not acknowledge that session's renewals (rule
/// R2).
///
/// The leadership ends with the first message from a later leader. While the disk is stalled, the core does not notice
/// that message, and the node would go on with the leader's work, such as a fence hook.
pub(crate) async fn follow(raft: Raft, contact: Arc<LeaderContact>, leadership: watch::Sender<Option<Term>>) {
    let mut metrics = raft.metrics();
    let mut barrier: Option<(u64, u64)> = None;
    loop {
        let now = {
            let metrics = metrics.borrow_and_update();
            if metrics.state == ServerState::Leader && contact.successor(metrics.current_term).is_none() {
                let term = metrics.current_term;
                let last = metrics.last_log_index.unwrap_or_default();
                // Fix the barrier once per term. If it moved with the log, a busy leader might never reach it.
                if barrier.is_none_or(|(barrier_term, _)| barrier_term != term) {
                    barrier = Some((term, last));
                }
                let index = barrier.map_or(last, |(_, index)| index);
                let applied = metrics.last_applied.as_ref();
                let is_applied = applied.is_some_and(|at| at.index >= index && at.leader_id.term == term);
                (is_applied || broken(Rule::R2Applied)).then_some(Term(term))
            } else {
                barrier = None;
                None
            }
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
