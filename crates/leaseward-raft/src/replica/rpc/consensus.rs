//! Handles the requests of Raft peers: appends, votes, leadership confirmation and leadership transfer.

use std::sync::atomic::Ordering;

use leaseward_state::{Code, SessionId};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use tokio::time::Instant;

use crate::net::wire::{Appended, RpcResponse};
use crate::replica::log::{Log, RaftLog};
use crate::replica::rpc::failed;
use crate::replica::shared::{Core, Shared};
use crate::stored::{Entry, LogPosition, Vote};
use crate::types::NodeId;

pub(super) async fn vote_answer(core: &RaftLog, vote: Vote, last: Option<LogPosition>) -> RpcResponse {
    let request = VoteRequest { vote: vote.into(), last_log_id: last.map(Into::into) };
    match core.raft.vote(request).await {
        Ok(answer) => RpcResponse::Voted {
            vote: answer.vote.into(),
            last: answer.last_log_id.map(Into::into),
            granted: answer.vote_granted,
            // Rule R4: read after the vote is promised, so no older leader has this node's word later.
            heard_ago: core.log.word().ago(),
        },
        Err(error) => failed(Code::Internal, error.to_string()),
    }
}

/// The leader wants this node to lead: campaign as soon as the others no longer protect the old leader.
pub(super) async fn take_over(shared: &Shared, core: &Core, term: u64) -> RpcResponse {
    if core.log.metrics().borrow().current_term != term {
        return failed(Code::TransferFailed, "the term has changed");
    }
    if shared.disk_full.load(Ordering::Relaxed) {
        return failed(Code::DiskFull, "the node's disk is nearly full");
    }
    match core.log.take_over(term, shared.settings.timing.heartbeat).await {
        Ok(()) => RpcResponse::Done,
        Err(why) => failed(Code::TransferFailed, why),
    }
}

impl Shared {
    /// Reports the highest index that `node` is known to have acknowledged.
    pub(super) fn acknowledged_by(&self, node: NodeId) -> RpcResponse {
        // A leader knows more than its last confirmation round reported, and cannot use a follower that lost it.
        if let Some(core) = self.core.get().and_then(|core| core.log.raft()) {
            self.memory.as_leader(&core.raft);
        }
        RpcResponse::Recalled { acknowledged: self.memory.acknowledged(node) }
    }

    pub(super) fn confirm_leader(
        &self,
        core: &RaftLog,
        vote: &Vote,
        acknowledged: &[(NodeId, u64)],
        renewed: Option<&[SessionId]>,
    ) -> RpcResponse {
        self.memory.learn(acknowledged);
        self.heard.vote(vote);
        let allowed = core.log.promise().confirms(vote, core.log.word(), renewed);
        if allowed {
            self.heard.leader();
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
                let heard = Instant::now();
                let (applied, is_newest) = log.receive(vote, previous, entries).await;
                if let Some(committed) = committed.filter(|_| is_newest) {
                    self.heard.leader();
                    self.fresh.heard(committed.index, heard, self.applied());
                }
                return RpcResponse::Appended(Appended::Partial(applied));
            }
        };
        self.heard.vote(&vote);
        // openraft 0.9 commits nothing while its own log waits for the disk.
        self.memory.learn(committed.map(|at| (vote.node, at.index)).as_slice());
        // Recorded before the write: a slow local disk says nothing about the leader.
        if vote.committed && core.log.promise().allows(&vote) {
            self.heard.leader();
        }
        // openraft looks at this in debug builds only, and a deposed leader of an earlier release may send it.
        if entries.first().is_some_and(|first| first.position.index != previous.map_or(0, |at| at.index + 1)) {
            return failed(Code::Internal, "append rejected: the entries do not follow the given previous entry");
        }
        // Or what its successor wrote into its log, behind an entry that is no longer there.
        if entries.iter().any(|entry| (entry.position.term, entry.position.node) > (vote.term, vote.node)) {
            return failed(Code::Internal, "append rejected: the entries are from a later leader than the sender");
        }
        let positions: Vec<_> = previous.into_iter().chain(entries.iter().map(|entry| entry.position)).collect();
        if let Err(halted) = self.check_leaders_log(core, &vote, positions.into_iter()).await {
            return halted;
        }
        let heard = Instant::now();
        let request = AppendEntriesRequest {
            vote: vote.into(),
            prev_log_id: previous.map(Into::into),
            entries: entries.into_iter().map(Into::into).collect(),
            leader_commit: committed.map(Into::into),
        };
        match core.raft.append_entries(request).await {
            Ok(answer) => RpcResponse::Appended(match answer {
                AppendEntriesResponse::Success => {
                    // A sign of life beside a slow append does not say what is committed.
                    if let Some(upto) = committed {
                        self.fresh.heard(upto.index, heard, self.applied());
                    }
                    self.heard_leader(Appended::Success)
                }
                AppendEntriesResponse::PartialSuccess(at) => self.heard_leader(Appended::Partial(at.map(Into::into))),
                AppendEntriesResponse::Conflict => self.heard_leader(Appended::Conflict),
                AppendEntriesResponse::HigherVote(vote) => Appended::HigherVote(vote.into()),
            }),
            Err(error) => failed(Code::Internal, error.to_string()),
        }
    }

    fn heard_leader(&self, answer: Appended) -> Appended {
        self.heard.leader();
        answer
    }
}
