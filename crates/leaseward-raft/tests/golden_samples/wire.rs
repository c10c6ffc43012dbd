//! Samples of peer protocol messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_raft::net::wire::{
    AgentQuery, AgentQueryKind, AgentQueryResult, Appended, HeldLeases, Hello, LeaderAckAges, MachineView,
    MemberChange, NodeStatus, Outcome, Purpose, Renewal, Renewed, RpcRequest, RpcResponse, SetOrder, SetView,
    VersionOrder, Welcome,
};
use leaseward_state::config::Digest;
use leaseward_state::config::links::Links;
use leaseward_state::format::StoredIgnore;
use leaseward_state::order::{Action, Order};
use leaseward_state::{Reply, Revision, SessionId};

use super::{
    TOKEN, entries, lease, machine, membership, node_info, position, requests, server, set, spec, stored_membership,
    votes,
};

pub(crate) fn hellos() -> Vec<Hello> {
    let hello =
        Hello { protocol: 1, cluster: Some(1 << 100), node: Some(3), instance: 1 << 99, purpose: Purpose::Control };
    vec![hello.clone(), Hello { cluster: None, node: None, purpose: Purpose::Client, ..hello }]
}

pub(crate) fn welcomes() -> Vec<Welcome> {
    vec![
        Welcome::Welcome { cluster: 1 << 100, node: 3, instance: 4 },
        Welcome::Refused { code: "LW0602".into(), why: "w".into() },
    ]
}

pub(crate) fn rpc_requests() -> Vec<RpcRequest> {
    let vote = votes()[0];
    let transfer = || "t".to_owned();
    vec![
        RpcRequest::Append { vote, previous: Some(position()), entries: entries(), committed: None },
        RpcRequest::Vote { vote, last: Some(position()) },
        RpcRequest::PreVote { term: 4, last: None },
        RpcRequest::Confirm { vote, acknowledged: vec![(1, 2)], renewed: Some(vec![SessionId(3)]) },
        RpcRequest::Recall { node: 1, last_index: 2 },
        RpcRequest::SnapshotBegin { vote, transfer: transfer(), size: 3 },
        RpcRequest::SnapshotPiece { transfer: transfer(), offset: 4, bytes: vec![5, 6] },
        RpcRequest::SnapshotEnd { vote, transfer: transfer(), last: Some(position()), membership: stored_membership() },
        RpcRequest::TakeOver { term: 5 },
        RpcRequest::Propose(requests().remove(1)),
        RpcRequest::Renew(vec![Renewal { session: SessionId(3), known: Revision(4) }]),
        RpcRequest::ReadPoint,
        RpcRequest::View { machine: machine(), known: Revision(5) },
        RpcRequest::Join { info: node_info(), replace: false, feature_level: 9 },
        RpcRequest::Members(MemberChange::Promote(2)),
        RpcRequest::Status,
        RpcRequest::MissingBlobs(vec![Digest([1; 32])]),
        RpcRequest::GetBlob(Digest([2; 32])),
        RpcRequest::PutBlobs(vec![(Digest([3; 32]), vec![4])]),
        RpcRequest::Ping,
        RpcRequest::Questions { machine: machine() },
        RpcRequest::Answered { id: 1 << 98, told: agent_query_results().remove(0) },
        RpcRequest::Told { machine: machine(), about: agent_query_kinds().remove(0) },
        RpcRequest::GetFrames(vec![Digest([2; 32])]),
        RpcRequest::PutFrames(vec![(Digest([3; 32]), vec![4].into())]),
        RpcRequest::Delta { set: set(), base: Digest([5; 32]), next: Digest([6; 32]) },
        RpcRequest::Set { set: set(), known: Some(Revision(7)) },
        RpcRequest::Drained { machine: machine(), known: true },
        RpcRequest::PutDelta(vec![8].into()),
        RpcRequest::Full,
        RpcRequest::Digest(7),
    ]
}

pub(crate) fn rpc_responses() -> Vec<RpcResponse> {
    let vote = votes()[0];
    let view = MachineView {
        revision: Revision(1),
        orders: actions().into_iter().map(|action| Order { server: server(), token: TOKEN, action }).collect(),
        sets: BTreeMap::from([(
            set(),
            SetOrder {
                live: Some(VersionOrder { number: 2, manifest: Digest([3; 32]) }),
                staged: None,
                attempt: 1,
                spec: Arc::default(),
                labels: None,
                directory: None,
            },
        )]),
        ..MachineView::default()
    };
    let status = NodeStatus {
        node: 1,
        name: "n".into(),
        version: "v".into(),
        term: 2,
        leader: Some(3),
        last_index: 4,
        applied_index: 5,
        revision: Revision(6),
        snapshot_index: 7,
        quarantined: Some("q".into()),
        membership: membership(),
        log_syncs: 8,
        feature_level: 9,
        content_complete: Revision(8),
    };
    vec![
        RpcResponse::Appended(Appended::Success),
        RpcResponse::Voted {
            vote,
            last: None,
            granted: true,
            heard_ago: LeaderAckAges { named_ms: vec![(SessionId(3), 1)], others_ms: 2 },
        },
        RpcResponse::Yes(true),
        RpcResponse::Recalled { acknowledged: Some(1) },
        RpcResponse::SnapshotAt(2),
        RpcResponse::Done,
        RpcResponse::SnapshotInstalled { vote },
        RpcResponse::Proposed(Outcome::NotLeader),
        RpcResponse::Renewed(Some(renewed())),
        RpcResponse::ReadPoint(Some(3)),
        RpcResponse::View(Box::new(view)),
        RpcResponse::Joined { cluster: 4, node: 5 },
        RpcResponse::Status(Box::new(status)),
        RpcResponse::Missing(vec![Digest([6; 32])]),
        RpcResponse::Blob(Some(vec![7])),
        RpcResponse::Failed { code: "LW0501".into(), why: "w".into() },
        RpcResponse::Question(Some(AgentQuery { id: 1 << 98, about: agent_query_kinds().remove(0) })),
        RpcResponse::Told(Some(AgentQueryResult::NotHere)),
        RpcResponse::Frames { frames: vec![(Digest([3; 32]), vec![4].into())], lacking: vec![Digest([2; 32])] },
        RpcResponse::Delta(Some(vec![7].into())),
        RpcResponse::Set(SetView {
            revision: Revision(8),
            created: Revision(7),
            version: Some(VersionOrder { number: 9, manifest: Digest([3; 32]) }),
            spec: Arc::default(),
        }),
        RpcResponse::Digest(Some(8)),
    ]
}

pub(crate) fn agent_query_kinds() -> Vec<AgentQueryKind> {
    use leaseward_raft::net::wire::{ActionRequest, ServerAction};
    let act = |action| {
        let (id, token) = (Revision(9), leaseward_state::FencingToken(7));
        AgentQueryKind::Act(Box::new(ActionRequest {
            id,
            agent: "a".into(),
            may_start: true,
            server: server(),
            token,
            action,
        }))
    };
    vec![
        AgentQueryKind::Printed { server: server(), lines: 10 },
        AgentQueryKind::Tree {
            set: set(),
            ignore: StoredIgnore::new(&["*.pid".into()], Links::Inside),
            only: Some(vec!["a".into()]),
            xattrs: true,
        },
        AgentQueryKind::Pieces { set: set(), digests: vec![Digest([5; 32])] },
        AgentQueryKind::identify(),
        act(ServerAction::Exec { argv: vec!["id".into()], timeout_ms: 5 }),
        act(ServerAction::Reload { timeout_ms: 5 }),
        act(ServerAction::Suspend),
        act(ServerAction::Resume),
        act(ServerAction::AnnounceKill),
        act(ServerAction::Kill),
        AgentQueryKind::Directory(set()),
        AgentQueryKind::Unit("a.service".into()),
        AgentQueryKind::UnitSetup { unit: "a.service".into(), mounts: Vec::new() },
        AgentQueryKind::BusyMounts(vec!["/srv".into()]),
        AgentQueryKind::level(),
        AgentQueryKind::PrivateMode(super::set()),
        AgentQueryKind::TimerLogs { timer: "app".parse().expect("a name"), lines: 10 },
    ]
}

pub(crate) fn agent_query_results() -> Vec<AgentQueryResult> {
    let failed = AgentQueryResult::Failed { code: "LW0320".into(), why: "w".into() };
    let pieces = AgentQueryResult::Pieces(vec![(Digest([6; 32]), vec![1].into())]);
    vec![
        AgentQueryResult::Lines(vec!["l".into()]),
        AgentQueryResult::NotHere,
        failed,
        AgentQueryResult::Tree(vec![2].into()),
        pieces,
        AgentQueryResult::Pending,
        AgentQueryResult::Done,
        AgentQueryResult::Output { exit: None, stdout: vec![1].into(), stderr: vec![2].into(), truncated: true },
        AgentQueryResult::Unit { fault: Some("f".into()), is_stray: true, delegate: Some("docker".into()) },
        AgentQueryResult::UnitSetup {
            hazards: vec!["h".into()],
            warnings: vec!["w".into()],
            timeouts_ms: Some((1, 2)),
        },
    ]
}

pub(crate) fn outcomes() -> Vec<Outcome> {
    vec![
        Outcome::Committed { revision: Revision(1), reply: Reply::Done },
        Outcome::NotLeader,
        Outcome::Unknown,
        Outcome::Overloaded("o".into()),
    ]
}

pub(crate) fn appended() -> Vec<Appended> {
    vec![
        Appended::Success,
        Appended::Partial(Some(position())),
        Appended::Conflict,
        Appended::HigherVote(votes()[0]),
        Appended::ConflictWithHint(vec![position()]),
    ]
}

pub(crate) fn renewed() -> Vec<Renewed> {
    let held = HeldLeases { revision: Revision(1), leases: vec![(lease(), TOKEN)] };
    vec![Renewed::Alive { leases: Some(held), orders: Revision(2) }, Renewed::Over]
}

pub(crate) fn member_changes() -> Vec<MemberChange> {
    vec![
        MemberChange::Promote(1),
        MemberChange::Demote(2),
        MemberChange::Remove(3),
        MemberChange::Transfer(Some(4)),
        MemberChange::FinishUpgrade,
        MemberChange::Replace { old: 3, by: 4 },
    ]
}

pub(crate) fn actions() -> Vec<Action> {
    vec![
        Action::Run { version: 1, spec: Box::new(spec()), paused: true, clients: vec![super::connection()] },
        Action::Stop { grace_ms: 2 },
        Action::Kill,
        Action::Prepare { spec: Box::new(spec()) },
    ]
}
