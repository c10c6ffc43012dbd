//! Confirmation rounds: the leader checks with a quorum that no newer vote exists (rule R2).
//!
//! One round serves all waiting callers and writes nothing to the log. It bypasses openraft's core, and voters
//! respond from the vote that they have promised, so a stalled disk can neither block a round nor falsify it.
//!
//! Invariants:
//! - A caller is served only by a round that started after its call.
//! - A round succeeds only if a quorum of every voter set agrees, counting the leader, under the membership both
//!   before and after the round.
//! - A leader stops confirming once its disk has stalled for longer than followers would wait for it. Otherwise
//!   they would keep following a leader that cannot commit.
//! - Before it agrees, each voter, the leader included, records the time and the sessions being renewed (rule R4).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leaseward_os::spawn;
use leaseward_state::{SessionId, Term};
use openraft::ServerState;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::consensus::Raft;
use crate::consensus::log_store::LogStore;
use crate::consensus::peer_acks::PeerTracker;
use crate::limits::{CONFIRM_TIMEOUT, RENEWALS_WAITING_MAX, ROUND_SESSIONS_MAX};
use crate::net::links::Links;
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::stored::{Membership, Vote};
use crate::types::NodeId;

/// A caller that waits for a round.
pub(crate) struct Waiter {
    /// The sessions that the caller renews.
    pub(crate) renewed: Vec<SessionId>,
    pub(crate) done: oneshot::Sender<Option<Term>>,
}

/// Requests confirmation rounds.
#[derive(Clone)]
pub struct Confirmer {
    waiters: mpsc::Sender<Waiter>,
}

/// What a round needs.
pub(crate) struct Rounds {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    /// A disk that stalls for longer than this counts as failed.
    pub(crate) time_limit: Duration,
    pub(crate) links: Links,
    pub(crate) peer_acks: Arc<PeerTracker>,
}

impl Confirmer {
    /// Starts the task that runs the rounds; it ends with the last handle.
    pub(crate) fn start(rounds: Rounds) -> Self {
        let (confirmer, queue) = Self::queue();
        let rounds = Arc::new(rounds);
        spawn(run(queue, move |renewed| Arc::clone(&rounds).round(renewed)));
        confirmer
    }

    /// Returns a confirmer with the queue of its callers. A caller that is dropped is not confirmed.
    pub(crate) fn queue() -> (Self, mpsc::Receiver<Waiter>) {
        let (waiters, queue) = mpsc::channel(RENEWALS_WAITING_MAX);
        (Self { waiters }, queue)
    }

    /// Returns the term in which this node was the leader at some moment after this call began, if a quorum confirms
    /// it. Cancel safe.
    pub async fn confirm(&self) -> Option<Term> {
        self.confirm_for(Vec::new()).await
    }

    /// As [`Confirmer::confirm`]; the quorum records that these sessions were renewed (rule R4). Cancel safe.
    pub async fn confirm_for(&self, renewed: Vec<SessionId>) -> Option<Term> {
        let (done, wait) = oneshot::channel();
        self.waiters.try_send(Waiter { renewed, done }).ok()?;
        wait.await.ok().flatten()
    }
}

#[cfg(test)]
impl Confirmer {
    /// Returns a confirmer whose rounds the test completes.
    pub(crate) fn manual() -> (Self, mpsc::Receiver<Waiter>) {
        let (waiters, rounds) = mpsc::channel(16);
        (Self { waiters }, rounds)
    }
}

/// Runs one round at a time, so that the callers share rounds, unless a round is overdue.
async fn run<F>(mut queue: mpsc::Receiver<Waiter>, start_round: impl Fn(Option<Vec<SessionId>>) -> F)
where
    F: Future<Output = Option<Term>> + Send + 'static,
{
    while let Some(first) = queue.recv().await {
        // Collect the callers before the round starts. One that arrives during it must wait for the next (rule R2).
        let mut waiting = vec![first];
        while let Ok(next) = queue.try_recv() {
            waiting.push(next);
        }
        let round = start_round(renewed_by(&waiting));
        let mut serving = Box::pin(async move {
            let confirmed = round.await;
            for waiter in waiting {
                waiter.done.send(confirmed).ok();
            }
        });

        // A round that one voter refused can wait for a silent one for seconds, if that voter seemed far away. Meanwhile
        // a new round may succeed, for example because this node has been elected again.
        if timeout(CONFIRM_TIMEOUT, &mut serving).await.is_err() {
            spawn(serving);
        }
    }
}

/// Returns the sessions with pending renewals; `None` if there are too many to list.
fn renewed_by(waiting: &[Waiter]) -> Option<Vec<SessionId>> {
    let total: usize = waiting.iter().map(|waiter| waiter.renewed.len()).sum();
    (total <= ROUND_SESSIONS_MAX).then(|| waiting.iter().flat_map(|waiter| waiter.renewed.iter().copied()).collect())
}

impl Rounds {
    async fn round(self: Arc<Self>, renewed: Option<Vec<SessionId>>) -> Option<Term> {
        // A leader that cannot commit must stop confirming, so that its followers elect another.
        if self.log.waits_for_disk() > self.time_limit {
            return None;
        }

        // Ask the other voters whether they have promised a newer vote. The first quorum is enough.
        let (vote, before) = self.own_vote()?;
        let acknowledged = self.peer_acks.as_leader(&self.raft);
        let request = RpcRequest::Confirm { vote, acknowledged, renewed: renewed.clone() };
        let others: BTreeSet<NodeId> = before.voters.iter().flatten().copied().filter(|id| *id != self.node).collect();
        let mut responses: FuturesUnordered<_> = others
            .iter()
            .filter_map(|id| Some((*id, before.nodes.get(id)?.peer_address.clone())))
            .map(|(id, address)| {
                let (links, request) = (self.links.clone(), request.clone());
                async move {
                    let response = links.call(id, &address, Purpose::Control, &request, CONFIRM_TIMEOUT).await;
                    (id, matches!(response, Ok(RpcResponse::Yes(true))))
                }
            })
            .collect();

        let mut acks = BTreeSet::from([self.node]);
        while !is_quorum(&before, &acks) {
            let (id, agreed) = responses.next().await?;
            if agreed {
                acks.insert(id);
            }
        }
        // Let the remaining requests finish, so that no response is cut off partway on its connection.
        spawn(async move { while responses.next().await.is_some() {} });

        // The vote or the membership may have changed during the round, so check both again.
        let (now, after) = self.own_vote()?;
        // The leader records its own acknowledgement too: the next election may share no other voter with this round.
        let confirmed = now == vote
            && is_quorum(&after, &acks)
            && self.log.promised_vote().confirms(&vote, self.log.last_ack(), renewed.as_deref());
        confirmed.then_some(Term(vote.term))
    }

    /// Returns our vote, if a quorum granted it and we have not promised a newer one since.
    fn own_vote(&self) -> Option<(Vote, Membership)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let vote = Vote::from(metrics.vote);
        // After a restart, the vote of a former leader still looks granted.
        let is_elected = metrics.state == ServerState::Leader && vote.committed && vote.node == self.node;
        let leads = is_elected && self.log.promised_vote().allows(&vote);
        let membership = metrics.membership_config.membership();
        leads.then(|| (vote, membership.into()))
    }
}

/// Returns whether `acks` holds a majority of each set of voters.
#[must_use]
pub fn is_quorum(membership: &Membership, acks: &BTreeSet<NodeId>) -> bool {
    !membership.voters.is_empty()
        && membership.voters.iter().all(|voters| voters.intersection(acks).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overdue_round_still_serves_its_callers_but_does_not_hold_up_the_next() {
        let ((confirmer, queue), began) = (Confirmer::queue(), Instant::now());
        tokio::spawn(run(queue, move |_| async move {
            let is_first = began.elapsed().is_zero();
            sleep(if is_first { 10 * CONFIRM_TIMEOUT } else { Duration::ZERO }).await;
            Some(Term(if is_first { 1 } else { 2 }))
        }));
        let call_after = async |delay| {
            sleep(delay).await;
            (confirmer.confirm().await, began.elapsed())
        };
        let (first, second) = tokio::join!(call_after(Duration::ZERO), call_after(CONFIRM_TIMEOUT / 2));
        assert_eq!([first, second], [(Some(Term(1)), 10 * CONFIRM_TIMEOUT), (Some(Term(2)), CONFIRM_TIMEOUT)]);
    }

    #[test]
    fn a_quorum_is_a_majority_of_every_set_of_voters() {
        let membership = |voters: &[&[u64]]| Membership {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            nodes: BTreeMap::new(),
        };
        let check = |voters: &[&[u64]], acks: &[u64]| is_quorum(&membership(voters), &acks.iter().copied().collect());
        assert!(check(&[&[1]], &[1]));
        assert!(!check(&[&[1, 2]], &[1]), "half is no majority");
        assert!(check(&[&[1, 2, 3]], &[1, 3]));
        assert!(!check(&[&[1, 2, 3]], &[1, 4, 5]), "learners do not count");
        assert!(!check(&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 3]), "joint: the new set has no majority");
        assert!(check(&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4]));
        assert!(!check(&[], &[1, 2, 3]), "no quorum without voters");
    }
}
