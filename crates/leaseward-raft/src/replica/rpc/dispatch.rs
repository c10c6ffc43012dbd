//! Routes each request to its handler.

use std::sync::Arc;

use futures_util::TryFutureExt;
use leaseward_state::Code;
use leaseward_state::machine::{MachinePoll, NodeHealth};
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::service::ServicePoll;

use crate::net::wire::{Hello, RpcRequest, RpcResponse};
use crate::replica::leasing::LeasingStatus;
use crate::replica::rpc::consensus::{handle_vote, take_over};
use crate::replica::rpc::content::ContentHandler;
use crate::replica::rpc::{PeerServer, failed};
use crate::replica::view::Core;
use crate::runtime::BoxedFuture;
use crate::runtime::clock::wall_millis;

fn boxed<'a>(
    handler: impl Future<Output = Result<RpcResponse, (Code, String)>> + Send + 'a,
) -> BoxedFuture<'a, RpcResponse> {
    Box::pin(handler.unwrap_or_else(|(code, reason)| failed(code, reason)))
}

impl PeerServer {
    /// Returns the consensus core, if this node may use it on behalf of the caller.
    pub(super) fn core_for(&self, from: &Hello) -> Result<&Core, (Code, String)> {
        match (self.view.core(), self.health.quarantined()) {
            (Some(_), None) if from.node.is_none() && self.view.awaits_raise() => {
                Err((Code::Unavailable, "this node waits for the cluster's feature level to be raised".to_owned()))
            }
            (Some(core), None) => Ok(core),
            // Peers may add a removed node again.
            (Some(core), _) if from.node.is_some() && !self.health.is_halted() => Ok(core),
            (_, Some(reason)) => Err((Code::Quarantined, reason)),
            (None, None) => Err((Code::Unavailable, "this node is still starting".to_owned())),
        }
    }

    /// Handles a request that the caller is allowed to make. Boxed, so that only this crate compiles the handlers.
    ///
    /// The future of `dispatch` is as large as its largest handler. Proposals, and the requests that agents keep
    /// pending, therefore have futures of their own.
    pub(crate) fn handle(self: Arc<Self>, from: &Hello, request: RpcRequest) -> BoxedFuture<'_, RpcResponse> {
        match request {
            RpcRequest::Propose(request) => boxed(async move {
                self.core_for(from)?;
                Ok(self.handle_proposal(request, from.node.is_none()).await)
            }),
            RpcRequest::Renew(renewals) => boxed(async move {
                self.core_for(from)?;
                Ok(RpcResponse::Renewed(match from.node {
                    None => self.forwarder.renewer().renew_for_client(renewals).await,
                    Some(_) => self.forwarder.renewer().renew(renewals, false).await,
                }))
            }),
            RpcRequest::View { machine, known } => boxed(async move {
                self.core_for(from)?;
                Ok(RpcResponse::View(Box::new(self.poll(MachinePoll(machine, known)).await?.into_released())))
            }),
            RpcRequest::Poll(poll) => boxed(async move {
                self.core_for(from)?;
                let poll = poll.get().map_err(|refusal| (Code::Unsupported, refusal.to_string()))?;
                if matches!(poll, NamedPoll::NodeHealth(_)) {
                    let health = self.health.local();
                    if from.node.is_some() {
                        return Ok(RpcResponse::Polled(health.encode()));
                    }
                    // A machine that joins needs the timing, and no more.
                    let state = self.view.state();
                    let ttls = state.machines().filter_map(|(_, it)| Some(state.session(it.session?)?.ttl_ms));
                    let (election_ms, machine_ttl_ms) = (health.election_ms, ttls.min());
                    let timing = NodeHealth { election_ms, machine_ttl_ms, ..NodeHealth::default() };
                    return Ok(RpcResponse::Polled(timing.encode()));
                }
                self.state_for(poll.rules()).await.map(|state| RpcResponse::Polled(poll.respond(&state)))
            }),
            RpcRequest::Drained { machine, known } => boxed(async move {
                self.core_for(from)?;
                Ok(self.drained(&machine, known).await)
            }),
            RpcRequest::Timers(query) => boxed(async move {
                self.core_for(from)?;
                self.handle_timers(query).await.map(RpcResponse::Timers)
            }),
            RpcRequest::Questions { machine } => {
                Box::pin(async move { RpcResponse::Question(self.agent_queries.next(&machine).await) })
            }
            // The listener has already waited for those that arrive on a connection.
            RpcRequest::Idle(poll) => self.handle(from, poll.request()),
            other => boxed(async move { self.dispatch(from, other).await }),
        }
    }

    async fn dispatch(&self, from: &Hello, request: RpcRequest) -> Result<RpcResponse, (Code, String)> {
        // Both fail on a node that is starting or quarantined. A request that uses neither is served in any state.
        let core = || self.core_for(from);
        let raft = || core()?.log.raft().ok_or((Code::BackendMismatch, "this node does not use Raft".to_owned()));
        let active = || core().map(|_| self);
        // A request that a peer forwarded is not forwarded again.
        let may_forward = from.node.is_none();
        let content = || ContentHandler { blobs: self.content.blobs(), sender: self.content.sender(from) };
        Ok(match request {
            RpcRequest::Ping => RpcResponse::Done,
            RpcRequest::Full => RpcResponse::Yes(self.health.is_disk_full()),
            RpcRequest::Status => RpcResponse::Status(Box::new(self.members.status_for(from.node))),
            RpcRequest::Stats => RpcResponse::Stats {
                wall_ms: wall_millis(),
                fsync_p99_us: self.view.log_store().writer().sync_times.recent_p99_us(),
            },
            RpcRequest::UsesDatabase => RpcResponse::Yes(self.node.database().is_some()),
            RpcRequest::DatabaseHealth => {
                return LeasingStatus::current(&self.node, &self.view).problem.map_or(Ok(RpcResponse::Done), Err);
            }

            RpcRequest::Recall { node, .. } => self.acknowledged_by(node),
            RpcRequest::Announce { info, admitted } => self.members.handle_announcement(from, info, admitted).await,
            RpcRequest::PlaintextCallers => RpcResponse::PlaintextCallers(self.certificates.plaintext_callers()),
            RpcRequest::Authenticate(_)
            | RpcRequest::Enrol(_)
            | RpcRequest::CheckIn { .. }
            | RpcRequest::AuthorityKey(_) => {
                return Err((Code::TlsRequired, "this request is accepted only over TLS".to_owned()));
            }
            RpcRequest::Append { vote, previous, entries, committed } => {
                self.append(core()?, vote, previous, entries, committed).await
            }
            RpcRequest::Vote { vote, last } => handle_vote(raft()?, vote, last).await,
            RpcRequest::PreVote { term, last } => RpcResponse::Yes(raft()?.elections.would_vote(from.node, term, last)),
            RpcRequest::Confirm { vote, acknowledged, renewed } => {
                self.confirm_leader(raft()?, &vote, &acknowledged, renewed.as_deref())
            }
            RpcRequest::Digest(index) => RpcResponse::Digest(active()?.health.digest_at(index)),
            RpcRequest::TakeOver { term } => take_over(self, core()?, term).await,

            RpcRequest::SnapshotBegin { transfer, size, .. } => active()?.snapshot_begin(transfer, size).await,
            RpcRequest::SnapshotPiece { transfer, offset, bytes } => {
                active()?.snapshot_chunk(transfer, offset, bytes).await
            }
            RpcRequest::SnapshotEnd { vote, transfer, last, membership } => {
                self.snapshot_end(raft()?, vote, &transfer, last, membership).await
            }

            RpcRequest::Remaining(ids) => RpcResponse::Remaining(Vec::from_iter(core()?.sessions.remaining_of(&ids))),
            RpcRequest::ReadPoint => RpcResponse::ReadPoint(active()?.forwarder.reader().read_point(may_forward).await),
            RpcRequest::Set { set, known } => active()?.set_view(&set, known).await,
            RpcRequest::SetHead(set) => active()?.set_head(&set).await,
            RpcRequest::Lease { lease, known } => active()?.lease_view(&lease, known).await,
            RpcRequest::AwaitGrant(session) => active()?.await_grant(session).await,
            // A node with a database names the cluster that it found there.
            RpcRequest::Join { .. } if self.node.database().is_some() && from.cluster.is_none() => {
                let reason = "this cluster uses PostgreSQL for leasing: join with --pg URL, or set leasing.backend";
                return Err((Code::BackendMismatch, reason.to_owned()));
            }
            RpcRequest::Join { info, replace, feature_level } => {
                active()?.handle_join(info, replace, feature_level, may_forward).await
            }
            RpcRequest::Members(change) => active()?.handle_member_change(change, may_forward).await,

            RpcRequest::MissingBlobs(digests) => content().missing(&digests).await,
            RpcRequest::GetBlob(digest) => content().blob(digest).await,
            RpcRequest::GetFrames(digests) => content().frames(digests).await,
            RpcRequest::Delta { set, base, next } => content().delta(&set, base, next).await,
            RpcRequest::PutBlobs(batch) => content().store(|blobs, _| blobs.put(batch)).await,
            RpcRequest::PutFrames(frames) => content().store(|blobs, sender| blobs.put_frames(sender, frames)).await,
            RpcRequest::PutDelta(delta) => content().store(|blobs, sender| blobs.put_delta(sender, delta)).await,

            RpcRequest::Propose(_)
            | RpcRequest::Renew(_)
            | RpcRequest::View { .. }
            | RpcRequest::Drained { .. }
            | RpcRequest::Timers(_)
            | RpcRequest::Poll(_)
            | RpcRequest::Idle(_)
            | RpcRequest::Questions { .. } => unreachable!("`handle` serves these requests"),
            RpcRequest::ServiceOrder { machine, service } => {
                let (_, order) = active()?.poll(ServicePoll(machine, service)).await?.into_released();
                RpcResponse::ServiceOrder(order)
            }
            RpcRequest::Told { machine, about } => RpcResponse::Told(self.agent_queries.submit(machine, about).await),
            RpcRequest::Answered { id, told } => {
                self.agent_queries.complete(id, told);
                RpcResponse::Done
            }
        })
    }
}
