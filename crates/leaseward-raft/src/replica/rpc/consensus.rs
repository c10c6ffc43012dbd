//! Handles the requests of Raft peers: appends, votes, leadership confirmation and leadership transfer.

use leaseward_state::feature::CONFLICT_HINTS;
use leaseward_state::rules::SafetyRule;
use leaseward_state::{Code, SessionId};
use openraft::raft::{AppendEntriesRequest, AppendError, VoteRequest};
use tokio::time::Instant;

use crate::net::wire::{Appended, RpcResponse};
use crate::replica::log::{Log, RaftLog};
use crate::replica::rpc::{PeerServer, failed};
use crate::replica::view::Core;
use crate::stored::{Entry, LogPosition, Vote};
use crate::types::NodeId;

pub(super) async fn handle_vote(core: &RaftLog, vote: Vote, last: Option<LogPosition>) -> RpcResponse {
    // A candidate has won a pre-vote, or was asked to take over. So it may succeed this node's leader, although openraft's
    // lease has not expired.
    let leadership_transfer_from = core.log.vote().map(Into::into);
    let request = VoteRequest { vote: vote.into(), last_log_id: last.map(Into::into), leadership_transfer_from };
    let response = core.raft.vote(request).await;
    if response.as_ref().is_ok_and(|response| response.vote_granted) {
        core.elections.granted_vote(vote.node);
    }
    match response {
        Ok(response) => RpcResponse::Voted {
            vote: response.vote.into(),
            last: response.last_log_id.map(Into::into),
            granted: response.vote_granted,
            // Rule R4: read after the vote is promised, so that no older leader gets a later acknowledgement.
            heard_ago: core.log.last_ack().ago(),
        },
        Err(error) => failed(Code::Internal, error.to_string()),
    }
}

/// The leader wants this node to lead: campaign without a pre-vote.
pub(super) async fn take_over(server: &PeerServer, core: &Core, term: u64) -> RpcResponse {
    if core.log.metrics().borrow().current_term != term {
        return failed(Code::TransferFailed, "the term has changed");
    }
    if server.health.is_disk_full() {
        return failed(Code::DiskFull, "the node's disk is nearly full");
    }
    match core.log.take_over(term).await {
        Ok(()) => RpcResponse::Done,
        Err(reason) => failed(Code::TransferFailed, reason),
    }
}

impl PeerServer {
    /// Reports the highest index that `node` is known to have acknowledged.
    pub(super) fn acknowledged_by(&self, node: NodeId) -> RpcResponse {
        // A leader knows more than its last confirmation round reported, and cannot use a follower that lost it.
        if let Some(core) = self.view.core().and_then(|core| core.log.raft()) {
            self.view.peer_acks().as_leader(&core.raft);
        }
        RpcResponse::Recalled { acknowledged: self.view.peer_acks().acknowledged(node) }
    }

    pub(super) fn confirm_leader(
        &self,
        core: &RaftLog,
        vote: &Vote,
        acknowledged: &[(NodeId, u64)],
        renewed: Option<&[SessionId]>,
    ) -> RpcResponse {
        self.view.peer_acks().learn(acknowledged);
        self.view.leader_contact().vote(vote);
        let allowed = core.log.promised_vote().confirms(vote, core.log.last_ack(), renewed);
        if allowed {
            self.view.leader_contact().leader();
        }
        RpcResponse::Yes(allowed)
    }

    pub(super) async fn append(
        &self,
        core: &Core,
        vote: Vote,
        previous: Option<LogPosition>,
        entries: Vec<Entry>,
        committed: Option<LogPosition>,
    ) -> RpcResponse {
        let core = match &core.log {
            Log::Raft(log) => log,
            Log::Database(log) => {
                let received_at = Instant::now();
                let (applied, is_newest) = log.receive(vote, previous, entries).await;
                if let Some(committed) = committed.filter(|_| is_newest) {
                    self.view.leader_contact().leader();
                    self.view.freshness().record_commit(committed.index, received_at, self.view.applied());
                }
                return RpcResponse::Appended(Appended::Partial(applied));
            }
        };

        self.view.leader_contact().vote(&vote);
        // A leader commits only what its own disk has (`network/pipeline.rs`).
        self.view.peer_acks().learn(committed.map(|at| (vote.node, at.index)).as_slice());
        // Recorded before the write: a slow local disk says nothing about the leader.
        if vote.committed && core.log.promised_vote().allows(&vote) {
            self.view.leader_contact().leader();
        }

        // openraft checks this only in debug builds, and a deposed leader of an earlier release may send it.
        if entries.first().is_some_and(|first| first.position.index != previous.map_or(0, |at| at.index + 1)) {
            return failed(Code::Internal, "append rejected: the entries do not follow the given previous entry");
        }
        // Such a leader may also send its successor's entries, after a previous entry that was truncated.
        if entries.iter().any(|entry| (entry.position.term, entry.position.node) > (vote.term, vote.node)) {
            return failed(Code::Internal, "append rejected: the entries are from a later leader than the sender");
        }
        let positions: Vec<_> = previous.into_iter().chain(entries.iter().map(|entry| entry.position)).collect();
        if let Err(halted) = self.health.check_leaders_log(core, &vote, positions.into_iter()).await {
            return halted;
        }

        let (received_at, is_heartbeat) = (Instant::now(), entries.is_empty());
        let request = AppendEntriesRequest {
            vote: vote.into(),
            prev_log_id: previous.map(Into::into),
            entries: entries.into_iter().map(Into::into).collect(),
            leader_commit: committed.map(Into::into),
        };
        let appended = match core.raft.append_entries(request).await {
            Ok(Ok(_)) => Appended::Success,
            Ok(Err(AppendError::Conflict { hint: Some(hint), .. })) if self.sends_hints() => {
                Appended::ConflictWithHint(hint.log_ids.into_iter().map(Into::into).collect())
            }
            Ok(Err(AppendError::Conflict { .. })) => Appended::Conflict,
            Ok(Err(AppendError::HigherVote(vote))) => return RpcResponse::Appended(Appended::HigherVote(vote.into())),
            Err(error) => return failed(Code::Internal, error.to_string()),
        };
        self.view.leader_contact().leader();
        if let Some(position) = committed.filter(|_| appended == Appended::Success) {
            self.view.freshness().record_commit(position.index, received_at, self.view.applied());
        }

        // The leader must not count a follower that can write nothing as part of its quorum.
        if is_heartbeat {
            core.log.sync().unless_stalled(self.node.settings().timing.heartbeat).await;
        }
        RpcResponse::Appended(appended)
    }

    /// Returns whether every leader can read a conflict with a hint.
    fn sends_hints(&self) -> bool {
        self.view.feature_level() >= CONFLICT_HINTS && !SafetyRule::QuickSearch.is_disabled()
    }
}
