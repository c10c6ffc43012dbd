//! openraft's network layer on the peer connections.

mod pipeline;
mod snapshot;
#[cfg(test)]
mod tests;

use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, unfold};
use futures_util::{Stream, StreamExt};
use leaseward_state::Term;
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use tokio::sync::watch;

use self::pipeline::Pipeline;
use self::snapshot::SnapshotSender;
use crate::consensus::disk_speed::DiskSpeed;
use crate::consensus::leader_contact::Ballots;
use crate::consensus::log_sync::LogSync;
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::workers::Workers;
use crate::limits::VOTE_WITHIN;
use crate::net::Executor;
use crate::net::links::Links;
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::types::{Metrics, NodeId, NodeInfo, RaftSnapshot, RaftVote, SnapshotFile, TypeConfig};

/// The pause before a failed request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The core's metrics. They are set later, because the core is created after its network.
pub(crate) type CoreMetrics = Arc<OnceLock<watch::Receiver<Metrics>>>;

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// Makes connections for openraft.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) links: Links,
    pub(crate) ballots: Ballots,
    pub(crate) outgoing: Outgoing,
    pub(crate) metrics: CoreMetrics,
    pub(crate) sync: LogSync,
    pub(crate) general: Executor,
    pub(crate) workers: Workers,
    pub(crate) disk_speed: DiskSpeed,
}

/// openraft's connection to one node.
pub(crate) struct Peer {
    network: Network,
    node: NodeId,
    address: String,
    /// Whether it carries only heartbeats, each of which holds up the next.
    is_for_heartbeats: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &NodeInfo) -> Peer {
        Peer { network: self.clone(), node: target, address: node.peer_address.clone(), is_for_heartbeats: false }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &NodeInfo) -> Peer {
        Peer { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

impl Peer {
    async fn call(&self, request: &RpcRequest, time_limit: Duration) -> Rpc<RpcResponse> {
        let call = self.network.links.call(self.node, &self.address, Purpose::Control, request, time_limit);
        call.await.map_err(unreachable)
    }
}

/// openraft pauses before it retries an unreachable node. After any other error, it retries at once.
fn unreachable<E: From<Unreachable<TypeConfig>>>(error: impl ToString) -> E {
    Unreachable::from_string(error.to_string()).into()
}

impl NetStreamAppend<TypeConfig> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let pipeline = Pipeline::new(self, input.boxed(), option.hard_ttl());
        // An error ends the stream, because openraft drains a closed one without regard to errors.
        let responses = unfold(Some(pipeline), |pipeline| async {
            let mut pipeline = pipeline?;
            let response = pipeline.next().await?;
            let rest = response.is_ok().then_some(pipeline);
            Some((response, rest))
        });
        Box::pin(ready(Ok(responses.boxed())))
    }
}

impl NetVote<TypeConfig> for Peer {
    async fn vote(&mut self, request: VoteRequest<TypeConfig>, _: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        let rpc = RpcRequest::Vote { vote: request.vote.into(), last: request.last_log_id.map(Into::into) };
        match self.call(&rpc, VOTE_WITHIN).await? {
            RpcResponse::Voted { vote, last, granted, heard_ago } => {
                if granted {
                    // Before the core counts the vote, and after it has promised our own.
                    self.network.ballots.count(Term(request.vote.leader_id.term), &heard_ago);
                }
                Ok(VoteResponse::new(RaftVote::from(vote), last.map(Into::into), granted))
            }
            other => Err(unreachable(format!("unexpected response: {other:?}"))),
        }
    }
}

impl NetSnapshot<TypeConfig> for Peer {
    type SnapshotData = SnapshotFile;

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Network { links, outgoing, general, .. } = self.network.clone();
        let sender = SnapshotSender { links, outgoing, node: self.node, address: self.address.clone() };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = general.run(Box::pin(sender.send(vote.into(), snapshot, option.hard_ttl()))) => sent,
        }
    }
}

impl NetTransferLeader<TypeConfig> for Peer {
    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        Err(unreachable("the protocol has no such request: a leader hands over with `TakeOver`"))
    }
}

impl NetBackoff<TypeConfig> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_PAUSE)))
    }
}
