//! Which requests each kind of caller may send to the peer port. Commands are decided by [`State::authorize`].

use leaseward_state::access::Permission;
use leaseward_state::audit::Principal;
use leaseward_state::{MachineName, State};

use crate::net::wire::RpcRequest;

/// Returns whether a caller that uses TLS may send a request. `None` is a caller without credentials.
pub(super) fn permits(state: &State, principal: Option<&Principal>, request: &RpcRequest) -> bool {
    let Some(principal) = principal else { return matches!(request, RpcRequest::Enrol(_) | RpcRequest::UsesDatabase) };
    let (is_node, is_member) = (matches!(principal, Principal::Node(_)), matches!(principal, Principal::Member(_)));
    let is = |machine: &MachineName| matches!(principal, Principal::Member(own) if own == machine);
    let reads = || state.grants(principal, &Permission::Look);
    match request {
        RpcRequest::Enrol(_) | RpcRequest::Authenticate(_) => false,
        RpcRequest::Join { info, .. } => matches!(principal, Principal::Node(name) if name.as_str() == info.name),
        _ if is_node => true,

        RpcRequest::CheckIn { .. } => is_member,
        RpcRequest::Ping | RpcRequest::UsesDatabase => true,
        RpcRequest::Status | RpcRequest::Full | RpcRequest::ReadPoint | RpcRequest::Propose(_) => is_member || reads(),
        RpcRequest::Renew(renewals) => {
            (is_member || reads()) && renewals.iter().all(|renewal| state.may_use(principal, renewal.session))
        }
        RpcRequest::AwaitGrant(session) => (is_member || reads()) && state.may_use(principal, *session),

        // A caller learns a digest only from a version that it may read.
        RpcRequest::GetBlob(_) | RpcRequest::GetFrames(_) | RpcRequest::Delta { .. } => is_member || reads(),
        RpcRequest::Set { .. } | RpcRequest::Lease { .. } => reads(),
        RpcRequest::SetHead(set) => state.grants(principal, &Permission::Publish(set.clone())),
        RpcRequest::MissingBlobs(_) | RpcRequest::PutBlobs(_) => state.grants(principal, &Permission::PublishSome),

        RpcRequest::View { machine, .. } | RpcRequest::Drained { machine, .. } | RpcRequest::Questions { machine } => {
            is(machine)
        }
        RpcRequest::ServiceOrder { machine, .. } => is(machine),
        // The query ID is random, and only the queried machine has seen it.
        RpcRequest::Answered { .. } => is_member,
        RpcRequest::Timers(query) => super::timers::permits(state, principal, query),
        RpcRequest::Idle(poll) => permits(state, Some(principal), &poll.request()),
        // The handler refuses a poll that it cannot read, with the reason.
        RpcRequest::Poll(poll) => poll.get().ok().is_none_or(|poll| poll.rules().permits(state, principal)),

        RpcRequest::Append { .. }
        | RpcRequest::Vote { .. }
        | RpcRequest::PreVote { .. }
        | RpcRequest::Confirm { .. }
        | RpcRequest::Recall { .. }
        | RpcRequest::SnapshotBegin { .. }
        | RpcRequest::SnapshotPiece { .. }
        | RpcRequest::SnapshotEnd { .. }
        | RpcRequest::TakeOver { .. }
        | RpcRequest::Members(_)
        | RpcRequest::Remaining(_)
        | RpcRequest::Told { .. }
        | RpcRequest::PutFrames(_)
        | RpcRequest::PutDelta(_)
        | RpcRequest::Digest(_)
        | RpcRequest::AuthorityKey(_)
        | RpcRequest::PlaintextCallers
        | RpcRequest::DatabaseHealth
        | RpcRequest::Stats
        | RpcRequest::Announce { .. } => false,
    }
}
