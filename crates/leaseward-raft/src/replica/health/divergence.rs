//! Detects that this replica differs from the others, and takes it out of service.
//!
//! Invariants: a node that a quorum contradicts stops for good. It neither votes nor serves, also after a restart. When
//! voters differ and no quorum says which is right, they refuse clients but keep replicating, until a quorum agrees.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use futures_util::future::join_all;
use leaseward_state::Code;
use tokio::time::sleep;
use tracing::{error, info};

use crate::consensus::confirm::is_quorum;
use crate::limits::{DIGEST_COMPARE_INTERVAL, DISPUTES_MAX};
use crate::net::wire::{RpcRequest, RpcResponse};
use crate::replica::health::Health;
use crate::replica::health::marker::{Divergence, MARKER};
use crate::replica::local::PROBE_TIMEOUT;
use crate::replica::log::RaftLog;
use crate::rules::{Rule, broken};
use crate::runtime::background;
use crate::storage::identity::write_durably;
use crate::stored::{LogPosition, Membership, Vote};
use crate::types::NodeId;

fn is_final(divergence: &Option<Divergence>) -> bool {
    divergence.as_ref().is_some_and(|divergence| divergence.is_final)
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// A quorum has our digest.
    Confirmed,
    /// A quorum has another digest.
    Outvoted,
    /// This voter has another digest, and no digest has a quorum.
    Disputed(NodeId),
    Unknown,
}

fn evaluate(membership: &Membership, own_digest: u64, digests: &BTreeMap<NodeId, u64>) -> Verdict {
    let holders =
        |digest: u64| digests.iter().filter(|(_, reported)| **reported == digest).map(|(id, _)| *id).collect();
    match digests.values().find(|digest| is_quorum(membership, &holders(**digest))) {
        Some(agreed) if *agreed == own_digest => Verdict::Confirmed,
        Some(_) => Verdict::Outvoted,
        None => digests
            .iter()
            .find(|(_, reported)| **reported != own_digest)
            .map_or(Verdict::Unknown, |(id, _)| Verdict::Disputed(*id)),
    }
}

/// Compares digests until the node is gone or has stopped.
pub(crate) async fn run(weak: Weak<Health>) {
    let mut disputes = 0;
    while let Some(index) = weak.upgrade().filter(|health| !health.is_halted()).map(|health| health.view.applied()) {
        // Meanwhile the others apply that entry too.
        sleep(DIGEST_COMPARE_INTERVAL).await;
        let Some(health) = weak.upgrade() else { return };

        match health.compare_digests(index).await {
            Verdict::Confirmed => {
                disputes = 0;
                if health.divergence.send_if_modified(|now| now.take_if(|now| !now.is_final).is_some()) {
                    info!("a quorum of voters confirms the state of this node; serving again");
                }
            }
            Verdict::Outvoted => {
                health
                    .halt(&format!("this node's state differs from that of a quorum of voters at log index {index}"))
                    .await;
            }
            Verdict::Disputed(other) => {
                disputes += 1;
                if disputes == DISPUTES_MAX {
                    let why = format!(
                        "this node's state differs from that of node {other}, and no quorum confirms either \
                             (LW0617)"
                    );
                    error!(why, "this node refuses clients; start the missing voters");
                    health.divergence.send_modify(|now| _ = now.get_or_insert(Divergence::new(why, false)));
                }
            }
            Verdict::Unknown => {}
        }
    }
}

impl Health {
    pub(crate) fn divergence(&self) -> Option<String> {
        self.divergence.borrow().as_ref().map(|divergence| divergence.why.clone())
    }

    pub(crate) fn digest_at(&self, index: u64) -> Option<u64> {
        self.digests.at(index)
    }

    pub(crate) fn is_halted(&self) -> bool {
        is_final(&self.divergence.borrow())
    }

    /// Spawns a task that needs the consensus core, and ends with it when the node halts.
    pub(crate) fn spawn_until_halted(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut divergence = self.divergence.subscribe();
        self.node.spawn(async move {
            tokio::select! {
                biased;
                _ = divergence.wait_for(is_final) => {}
                () = task => {}
            }
        });
    }

    async fn compare_digests(&self, index: u64) -> Verdict {
        let Some(own_digest) = self.digests.at(index).filter(|_| !broken(Rule::Digest)) else {
            return Verdict::Unknown;
        };
        let (membership, own_id, request) = (self.view.membership(), self.node.id(), &RpcRequest::Digest(index));
        let voters: BTreeSet<_> = membership.voters.iter().flatten().collect();
        let others = membership.nodes.iter().filter(|(id, _)| **id != own_id && voters.contains(id));
        let calls = others.map(|(id, node)| async move {
            match self.node.call(*id, &node.peer_address, request, PROBE_TIMEOUT).await {
                Ok(RpcResponse::Digest(Some(digest))) => Some((*id, digest)),
                _ => None,
            }
        });
        let digests = join_all(calls).await.into_iter().flatten().chain([(own_id, own_digest)]).collect();
        evaluate(&membership, own_digest, &digests)
    }

    /// Halts the node if the current leader's log, of which these are ascending positions, lacks a committed entry.
    pub(crate) async fn check_leaders_log(
        &self,
        core: &RaftLog,
        vote: &Vote,
        positions: impl Iterator<Item = LogPosition>,
    ) -> Result<(), RpcResponse> {
        let applied = self.view.current().applied.position;
        // A deposed leader may name entries of its successor, or entries that were never committed.
        let positions = positions.filter(|at| (at.term, at.node) <= (vote.term, vote.node));
        let contradiction = core.log.contradiction(applied, positions);
        let Some(at) = contradiction.filter(|_| core.log.promised_vote().allows(vote) && !broken(Rule::Committed))
        else {
            return Ok(());
        };
        let why = format!(
            "node {} leads with a log that lacks committed entry {}: a voter lost acknowledged writes",
            vote.node, at.index
        );
        self.halt(&why).await;
        Err(RpcResponse::Failed { code: Code::Diverged.into(), why })
    }

    async fn halt(&self, why: &str) {
        let why = format!("{why} (LW0617)");
        let halted = Divergence::new(why.clone(), true);
        if self.superseded_by().is_some() || is_final(&self.divergence.send_replace(Some(halted))) {
            return;
        }
        error!(why, "this node has stopped serving; see `leaseward explain LW0617`");
        if let Some(log) = self.view.core().map(|core| core.log.clone()) {
            // In a task of its own, because the caller ends with its connection.
            self.node.spawn(async move { log.shut_down().await });
        }
        let data = self.node.settings().data.clone();
        if let Ok(Err(error)) = background::blocking(move || write_durably(&data, MARKER, why.as_bytes())).await {
            error!(%error, "cannot record the divergence; do not restart this node with its data directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_decides_which_digest_is_right() {
        let membership = Membership { voters: vec![BTreeSet::from([1, 2, 3])], ..Membership::default() };
        let verdict =
            |digests: &[u64]| evaluate(&membership, digests[0], &(1..).zip(digests.iter().copied()).collect());
        assert_eq!(verdict(&[7]), Verdict::Unknown);
        assert_eq!(verdict(&[7, 8, 7]), Verdict::Confirmed);
        assert_eq!(verdict(&[7, 8, 8]), Verdict::Outvoted);
        assert_eq!(verdict(&[7, 8]), Verdict::Disputed(2));
        assert_eq!(verdict(&[7, 8, 9]), Verdict::Disputed(2));
    }
}
