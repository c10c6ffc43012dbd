//! Raises a cluster whose data is below [`PREVIOUS_LEVEL`]. Only the state machine knows the rules of those levels.
//!
//! Invariants:
//! - Until the raise is applied, an elected leader is not announced. So it renews, reads and proposes nothing else.
//! - The raise needs a report from every node. An older binary that returned later would apply the log by its own
//!   rules, and could lead.
//! - A node that meets an older peer stops.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_state::feature::PREVIOUS_LEVEL;
use leaseward_state::{Code, Command, Reply, Term};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use crate::consensus::state_machine::Published;
use crate::net::wire::{MemberChange, NodeStatus, RpcRequest, RpcResponse};
use crate::replica::local::EXCHANGE_TIMEOUT;
use crate::replica::membership::join::WARN_AFTER;
use crate::replica::membership::upgrade::Support;
use crate::replica::membership::{Members, older_peers};
use crate::settings::Settings;
use crate::types::NodeId;

const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A node that has just started needs a moment to find that it can authenticate the leasing database.
const DATABASE_WAIT: Duration = Duration::from_secs(3);

/// What a node does next about the old level.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// A peer is too old, as this text says.
    Stop(String),
    /// The `silent` nodes have not reported. If this node leads, one of the `successors` can serve meanwhile, because
    /// they run the previous release.
    Wait { silent: String, successors: BTreeSet<NodeId> },
    /// This node leads, and every node supports this level.
    Raise(u32),
    /// This leader runs the previous release, which raises the level only on request.
    Ask(NodeId),
    /// Another node raises the level, once it leads.
    Follow,
}

/// `leader` is the node that leads, if this one does not.
fn next_step(nodes: &[Support], leads: bool, leader: Option<NodeId>) -> Step {
    if let Some(why) = nodes.iter().find_map(|node| older_peers::refusal(&node.name, node.level?)) {
        return Step::Stop(why);
    }
    let silent: Vec<_> = nodes.iter().filter(|node| node.level.is_none()).map(|node| node.name.as_str()).collect();
    if !silent.is_empty() {
        let earlier = nodes.iter().filter(|node| leads && node.level == Some(PREVIOUS_LEVEL));
        return Step::Wait { silent: silent.join(", "), successors: earlier.map(|node| node.id).collect() };
    }
    if leads {
        return nodes.iter().filter_map(|node| node.level).min().map_or(Step::Follow, Step::Raise);
    }
    let earlier_leader = nodes.iter().find(|node| Some(node.id) == leader && node.level == Some(PREVIOUS_LEVEL));
    earlier_leader.map_or(Step::Follow, |node| Step::Ask(node.id))
}

/// Ends the announced leadership with its task.
struct Announcer(watch::Sender<Option<Term>>);

impl Drop for Announcer {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

/// Passes the term in which this node is `elected` on to `leadership`, unless the state awaits the raise.
pub(crate) async fn announce(
    settings: Settings,
    mut published: watch::Receiver<Published>,
    mut elected: watch::Receiver<Option<Term>>,
    leadership: watch::Sender<Option<Term>>,
) {
    let leadership = Announcer(leadership);
    loop {
        // The term comes first: a node is elected only once it has applied its log.
        let term = *elected.borrow_and_update();
        let awaits_raise = settings.awaits_raise(&published.borrow_and_update().state);
        let now = term.filter(|_| !awaits_raise);
        leadership.0.send_if_modified(|current| std::mem::replace(current, now) != now);

        let changed = tokio::select! {
            biased;
            changed = elected.changed() => changed,
            changed = published.changed(), if awaits_raise => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Runs until the state is at [`PREVIOUS_LEVEL`] or above. `may_lock_out` says whether the current level could refuse
/// a node or an agent that connects as another local user.
pub(crate) async fn run(
    weak: Weak<Members>,
    mut published: watch::Receiver<Published>,
    elected: watch::Receiver<Option<Term>>,
    may_lock_out: impl Fn() -> bool,
) {
    // An empty state does not know the level of its cluster.
    if published.wait_for(|now| now.state.revision().0 > 0).await.is_err() {
        return;
    }

    let (mut waits_since, mut has_logged, mut complete_since) = (None, false, None);
    while let Some(members) = weak.upgrade() {
        if !members.view.awaits_raise() {
            return members.earlier_leader.store(0, Ordering::Relaxed);
        }
        let term = *elected.borrow();
        let nodes = members.supported_levels().await;
        let step = next_step(&nodes, term.is_some(), members.view.leader_id());
        members.earlier_leader.store(if let Step::Ask(id) = step { id } else { 0 }, Ordering::Relaxed);

        let fatal = &members.node.settings().fatal;
        match (step, term) {
            (Step::Stop(why), _) => return fatal(&format!("{why} ({})", Code::PeerTooOld)),
            (Step::Wait { silent, successors }, _) => {
                if !successors.is_empty() {
                    drop(members.offer_leadership(|id| successors.contains(&id)).await);
                }
                let is_overdue = waits_since.get_or_insert_with(Instant::now).elapsed() >= WARN_AFTER;
                if is_overdue && !std::mem::replace(&mut has_logged, true) {
                    error!(
                        "this node serves nothing until the cluster is raised from feature level {}, and that needs a \
                         response from {silent}: start the missing nodes with this release ({})",
                        members.view.feature_level(),
                        Code::PeerTooOld
                    );
                }
            }
            (Step::Raise(supported), Some(term)) => {
                let is_patient = complete_since.get_or_insert_with(Instant::now).elapsed() < DATABASE_WAIT;
                match members.database_objection(supported).await {
                    Some(_) if is_patient => {}
                    None if !may_lock_out() => members.raise_to(supported, term).await,
                    _ => members.raise_to(PREVIOUS_LEVEL, term).await,
                }
            }
            (Step::Ask(leader), _) => members.ask_to_raise(leader).await,
            _ => {}
        }
        drop(members);
        sleep(RETRY_AFTER).await;
    }
}

impl Members {
    /// Returns this node's status for a caller. A leader of the previous release raises the level only if all nodes
    /// support the same one, so the leader that this node asks for the raise is told its own.
    pub(crate) fn status_for(&self, caller: Option<NodeId>) -> NodeStatus {
        let status = self.health.status();
        match caller == Some(self.earlier_leader.load(Ordering::Relaxed)) {
            true => NodeStatus { feature_level: PREVIOUS_LEVEL, ..status },
            false => status,
        }
    }

    async fn raise_to(&self, to: u32, term: Term) {
        let Some(core) = self.view.core() else { return };
        let from = self.view.feature_level();
        let raised = timeout(EXCHANGE_TIMEOUT, core.batcher.submit(Command::RaiseFeatureLevel { to, term }.into()));
        if raised.await.is_ok_and(|outcome| outcome.is_ok_and(|done| done.reply == Reply::Done)) {
            info!(from, to, "raised the feature level of the data of an older release");
            if to < self.node.settings().feature_level {
                warn!("the upgrade is not finished; see `leaseward status`");
            }
        }
    }

    async fn ask_to_raise(&self, leader: NodeId) {
        let Some(node) = self.view.membership().nodes.remove(&leader) else { return };
        let request = RpcRequest::Members(MemberChange::FinishUpgrade);
        if let Ok(RpcResponse::Done) = self.node.call(leader, &node.peer_address, &request, EXCHANGE_TIMEOUT).await {
            info!(feature_level = PREVIOUS_LEVEL, "the leader has finished the upgrade to the previous release");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn step(levels: [Option<u32>; 3], leads: bool, leader: Option<NodeId>) -> Step {
        let nodes: Vec<_> =
            (1..).zip(levels).map(|(id, level)| Support { id, name: format!("n{id}"), level }).collect();
        next_step(&nodes, leads, leader)
    }

    fn waits_for_n3(successors: &[NodeId]) -> Step {
        Step::Wait { silent: "n3".into(), successors: successors.iter().copied().collect() }
    }

    const NEW: Option<u32> = Some(PREVIOUS_LEVEL + 1);
    const PREVIOUS: Option<u32> = Some(PREVIOUS_LEVEL);

    #[test]
    fn older_peer_stops_the_node_in_any_role() {
        for leads in [true, false] {
            let step = step([NEW, None, Some(PREVIOUS_LEVEL - 1)], leads, None);
            assert_matches!(step, Step::Stop(why) if why.contains("node n3"));
        }
    }

    #[test]
    fn leader_raises_only_to_what_every_node_has_reported() {
        assert_eq!(step([NEW, NEW, None], true, None), waits_for_n3(&[]));
        assert_eq!(step([NEW, NEW, PREVIOUS], true, None), Step::Raise(PREVIOUS_LEVEL));
        assert_eq!(step([NEW; 3], true, None), Step::Raise(PREVIOUS_LEVEL + 1));
    }

    #[test]
    fn leader_that_must_wait_hands_over_to_the_previous_release() {
        assert_eq!(step([NEW, PREVIOUS, None], true, None), waits_for_n3(&[2]));
        assert_eq!(step([NEW, PREVIOUS, None], false, Some(2)), waits_for_n3(&[]));
    }

    #[test]
    fn follower_asks_only_a_leader_of_the_previous_release() {
        let steps = [Some(2), Some(3), None].map(|leader| step([NEW, NEW, PREVIOUS], false, leader));
        assert_eq!(steps, [Step::Follow, Step::Ask(3), Step::Follow]);
    }
}
