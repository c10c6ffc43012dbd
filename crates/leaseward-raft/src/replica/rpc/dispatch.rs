//! Routes each request to its handler.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::TryFutureExt;
use leaseward_state::Code;

use crate::net::wire::{Hello, RpcRequest, RpcResponse};
use crate::replica::rpc::consensus::{take_over, vote_answer};
use crate::replica::rpc::content::ContentHandler;
use crate::replica::rpc::failed;
use crate::replica::shared::{Core, Shared};
use crate::runtime::BoxedFuture;

fn boxed<'a>(
    handler: impl Future<Output = Result<RpcResponse, (Code, String)>> + Send + 'a,
) -> BoxedFuture<'a, RpcResponse> {
    Box::pin(handler.unwrap_or_else(|(code, why)| failed(code, why)))
}

impl Shared {
    /// Returns the consensus core, if this node may use it on behalf of the caller.
    fn core_for(&self, from: &Hello) -> Result<&Core, (Code, String)> {
        match (self.core.get(), self.quarantined()) {
            (Some(core), None) => Ok(core),
            // Peers may add a removed node again.
            (Some(core), _) if from.node.is_some() && !self.is_halted() => Ok(core),
            (_, Some(why)) => Err((Code::Quarantined, why)),
            (None, None) => Err((Code::Unavailable, "this node is still starting".to_owned())),
        }
    }

    /// Handles a request that the caller is allowed to make. Boxed, so that only this crate compiles the handlers.
    ///
    /// The future of `dispatch` is as large as its largest handler. Proposals, and the requests that agents keep pending,
    /// therefore have futures of their own.
    pub(crate) fn answer(self: Arc<Self>, from: &Hello, request: RpcRequest) -> BoxedFuture<'_, RpcResponse> {
        match request {
            RpcRequest::Propose(request) => boxed(async move {
                self.core_for(from)?;
                Ok(self.handle_proposal(request, from.node.is_none()).await)
            }),
            RpcRequest::Renew(renewals) => boxed(async move {
                let core = self.core_for(from)?;
                Ok(RpcResponse::Renewed(match from.node {
                    None => self.renew_for_client(core, renewals).await,
                    Some(_) => self.renew(renewals, false).await,
                }))
            }),
            RpcRequest::View { machine, known } => boxed(async move {
                self.core_for(from)?;
                Ok(self.view(&machine, known).await)
            }),
            RpcRequest::Drained { machine, known } => boxed(async move {
                self.core_for(from)?;
                Ok(self.drained(&machine, known).await)
            }),
            RpcRequest::Timers(query) => boxed(async move {
                self.core_for(from)?;
                self.answer_timers(query).await.map(RpcResponse::Timers)
            }),
            RpcRequest::Questions { machine } => {
                Box::pin(async move { RpcResponse::Question(self.questions.next(&machine).await) })
            }
            other => boxed(async move { self.dispatch(from, other).await }),
        }
    }

    async fn dispatch(self: &Arc<Self>, from: &Hello, request: RpcRequest) -> Result<RpcResponse, (Code, String)> {
        // Both fail on a node that is starting or quarantined. A request that uses neither is served in any state.
        let core = || self.core_for(from);
        let raft = || core()?.log.raft().ok_or((Code::BackendMismatch, "this node does not use Raft".to_owned()));
        let active = || core().map(|_| self);
        // A request that a peer forwarded is not forwarded again.
        let may_forward = from.node.is_none();
        let content = || ContentHandler { blobs: self.blobs.get().map(Arc::as_ref), sender: self.giver(from) };
        Ok(match request {
            RpcRequest::Ping => RpcResponse::Done,
            RpcRequest::Full => RpcResponse::Yes(self.disk_full.load(Ordering::Relaxed)),
            RpcRequest::Status => RpcResponse::Status(Box::new(self.status())),
            RpcRequest::Stats => self.stats(),
            RpcRequest::UsesDatabase => RpcResponse::Yes(self.database.is_some()),
            RpcRequest::DatabaseHealth => return self.leasing().problem.map_or(Ok(RpcResponse::Done), Err),

            RpcRequest::Recall { node, .. } => self.acknowledged_by(node),
            RpcRequest::Announce { info, admitted } => self.handle_announcement(from, info, admitted).await,
            RpcRequest::PlaintextCallers => RpcResponse::PlaintextCallers(self.plaintext_callers()),
            RpcRequest::Authenticate(_)
            | RpcRequest::Enrol(_)
            | RpcRequest::CheckIn { .. }
            | RpcRequest::AuthorityKey(_) => {
                return Err((Code::TlsRequired, "this request is accepted only over TLS".to_owned()));
            }
            RpcRequest::Append { vote, previous, entries, committed } => {
                self.append(core()?, vote, previous, entries, committed).await
            }
            RpcRequest::Vote { vote, last } => vote_answer(raft()?, vote, last).await,
            RpcRequest::PreVote { term, last } => RpcResponse::Yes(raft()?.elections.would_vote(from.node, term, last)),
            RpcRequest::Confirm { vote, acknowledged, renewed } => {
                self.confirm_leader(raft()?, &vote, &acknowledged, renewed.as_deref())
            }
            RpcRequest::Digest(index) => RpcResponse::Digest(active()?.digests.at(index)),
            RpcRequest::TakeOver { term } => take_over(self, core()?, term).await,

            RpcRequest::SnapshotBegin { transfer, size, .. } => active()?.snapshot_begin(&transfer, size),
            RpcRequest::SnapshotPiece { transfer, offset, bytes } => {
                active()?.snapshot_piece(transfer, offset, bytes).await
            }
            RpcRequest::SnapshotEnd { vote, transfer, last, membership } => {
                self.snapshot_end(raft()?, vote, &transfer, last, membership).await
            }

            RpcRequest::Remaining(ids) => RpcResponse::Remaining(Vec::from_iter(core()?.sessions.remaining_of(&ids))),
            RpcRequest::ReadPoint => RpcResponse::ReadPoint(active()?.read_point(may_forward).await),
            RpcRequest::Set { set, known } => active()?.set_view(&set, known).await,
            RpcRequest::SetHead(set) => active()?.set_head(&set).await,
            RpcRequest::Lease { lease, known } => active()?.lease_view(&lease, known).await,
            RpcRequest::AwaitGrant(session) => active()?.await_grant(session).await,
            // A node with a database names the cluster that it found there.
            RpcRequest::Join { .. } if self.database.is_some() && from.cluster.is_none() => {
                let why = "this cluster uses PostgreSQL for leasing: join with --pg URL, or set leasing.backend";
                return Err((Code::BackendMismatch, why.to_owned()));
            }
            RpcRequest::Join { info, replace, feature_level } => {
                active()?.handle_join(info, replace, feature_level, may_forward).await
            }
            RpcRequest::Members(change) => active()?.handle_member_change(change, may_forward).await,

            RpcRequest::MissingBlobs(digests) => content().missing(&digests).await,
            RpcRequest::GetBlob(digest) => content().blob(digest).await,
            RpcRequest::GetFrames(digests) => content().frames(digests).await,
            RpcRequest::Delta { set, base, next } => content().delta(&set, base, next).await,
            RpcRequest::PutBlobs(all) => content().store(|blobs, _| blobs.put(all)).await,
            RpcRequest::PutFrames(frames) => content().store(|blobs, sender| blobs.put_frames(sender, frames)).await,
            RpcRequest::PutDelta(delta) => content().store(|blobs, sender| blobs.put_delta(sender, delta)).await,

            RpcRequest::Propose(_)
            | RpcRequest::Renew(_)
            | RpcRequest::View { .. }
            | RpcRequest::Drained { .. }
            | RpcRequest::Timers(_)
            | RpcRequest::Questions { .. } => unreachable!("`answer` handles these requests"),
            RpcRequest::ServiceOrder { machine, service } => active()?.service_order(&machine, &service).await,
            RpcRequest::Told { machine, about } => RpcResponse::Told(self.questions.ask(machine, about).await),
            RpcRequest::Answered { id, told } => {
                self.questions.answered(id, told);
                RpcResponse::Done
            }
        })
    }
}
