//! The seam between a node and its backend: the replicated log is Raft's or a database's.
//!
//! Forwarding, batching, session deadlines, membership and the state machine are the same for both.

pub(crate) mod attach;

use std::collections::BTreeSet;
use std::sync::Arc;

use leaseward_state::Failure;
use leaseward_state::propose::NotCommitted;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, EntryPayload};
use tokio::sync::{oneshot, watch};

use crate::consensus::Raft;
use crate::consensus::confirm::is_quorum;
use crate::consensus::disk_speed::DiskSpeed;
use crate::consensus::election::Elections;
use crate::consensus::log_store::LogStore;
use crate::consensus::proposer::{Append, append_to};
use crate::consensus::state_machine::Published;
use crate::database::{DatabaseLog, Health, Write};
use crate::stored::Membership;
use crate::types::{Batch, BatchReplies, Metrics, NodeId, NodeInfo};

#[derive(Clone)]
pub(crate) enum Log {
    Raft(Arc<RaftLog>),
    Database(Arc<DatabaseLog>),
}

pub(crate) struct RaftLog {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) elections: Elections,
    pub(crate) disk_speed: DiskSpeed,
}

impl Append for Log {
    async fn append(&self, batch: Batch) -> Result<(u64, BatchReplies), NotCommitted> {
        match self {
            Self::Raft(log) => append_to(&log.raft, batch).await,
            Self::Database(log) => log.write(Write::Batch(batch)).await,
        }
    }
}

impl Log {
    /// Returns Raft's parts, for its own peer requests and maintenance.
    pub(crate) fn raft(&self) -> Option<&RaftLog> {
        if let Self::Raft(log) = self { Some(log) } else { None }
    }

    pub(crate) fn health(&self) -> Option<&Health> {
        if let Self::Database(log) = self { Some(&log.health) } else { None }
    }

    /// Watches the term, the leader, the membership and the positions.
    pub(crate) fn metrics(&self) -> watch::Receiver<Metrics> {
        match self {
            Self::Raft(log) => log.raft.metrics(),
            Self::Database(log) => log.metrics.subscribe(),
        }
    }

    /// Returns the last entry that any node may have applied, on a leader that was just confirmed.
    pub(crate) async fn read_point(&self) -> Option<u64> {
        match self {
            Self::Raft(log) => {
                // Not `with_raft_state`, which logs an error whenever a reader has gone away meanwhile.
                let (send, committed) = oneshot::channel();
                let read = log.raft.external_request(|state| _ = send.send(state.local_committed().copied()));
                read.await.ok()?;
                committed.await.ok().map(|at| at.map_or(0, |at| at.index))
            }
            Self::Database(log) => log.metrics.borrow().last_log_index,
        }
    }

    /// Completes once the apply loop is idle, has advanced or has ended.
    pub(crate) async fn applies(&self, mut published: watch::Receiver<Published>) {
        match self {
            Self::Raft(_) => {
                let before = published.borrow().applied.position.map_or(0, |at| at.index);
                let next = self.read_point().await.unwrap_or(0).min(before + 1);
                published.wait_for(|now| now.applied.position.map_or(0, |at| at.index) >= next).await.ok();
            }
            Self::Database(log) => log.applies().await,
        }
    }

    /// Commits a membership change. [`NotCommitted::Rejected`] gives the reason for a refusal.
    pub(crate) async fn change_members(&self, change: ChangeMembers<NodeId, NodeInfo>) -> Result<(), NotCommitted> {
        match self {
            Self::Raft(log) => log.raft.change_membership(change, true).await.map(drop).map_err(|error| match error {
                // Its entry may be in the log already, and the next leader may commit it.
                RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)) => {
                    NotCommitted::Unknown
                }
                error => NotCommitted::Rejected(error.to_string().into()),
            }),
            Self::Database(log) => log.write(Write::Members(change)).await.map(drop),
        }
    }

    /// Commits exactly this membership, even a joint one. It must share a set of voters with the current one.
    pub(crate) async fn append_membership(&self, membership: Membership) -> Result<(), String> {
        let log = self.raft().ok_or("the node does not use Raft")?;
        let appended = log.raft.append_membership(membership.into(), EntryPayload::Blank, []).await;
        appended.map(drop).map_err(|error| error.to_string())
    }

    /// Starts to take over, at the request of the leader of `term`.
    pub(crate) async fn take_over(&self, term: u64) -> Result<(), String> {
        match self {
            Self::Raft(log) => log.raft.trigger().elect(false).await.map_err(|error| error.to_string()),
            Self::Database(log) => log.health.problem().map_or_else(
                || {
                    log.invite(term);
                    Ok(())
                },
                |(code, reason)| Err(Failure::coded(code, reason).to_string()),
            ),
        }
    }

    /// Returns whether commits need a majority of the voters. Otherwise one is enough.
    pub(crate) fn needs_majority(&self) -> bool {
        matches!(self, Self::Raft(_))
    }

    /// Returns whether enough voters agree on something. Those that are `silent` count only if commits need a majority.
    pub(crate) fn is_agreed(
        &self,
        membership: &Membership,
        agreeing: &BTreeSet<NodeId>,
        silent: &BTreeSet<NodeId>,
    ) -> bool {
        if self.needs_majority() {
            return is_quorum(membership, agreeing);
        }
        let voters = membership.voters.iter().map(|voters| voters - silent).collect();
        is_quorum(&Membership { voters, ..Membership::default() }, agreeing)
    }

    pub(crate) async fn shut_down(&self) {
        match self {
            Self::Raft(log) => drop(log.raft.shutdown().await),
            Self::Database(log) => log.close().await,
        }
    }
}
