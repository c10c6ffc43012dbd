//! The messages of the peer protocol.
//!
//! A connection starts with a [`Hello`] and a [`Welcome`]. After that, the side that connected sends [`RpcRequest`]s
//! and receives one [`RpcResponse`] for each, in any order. A request without a response may still have taken effect.
//!
//! Invariants:
//! - Variants are encoded by position, so enums grow only at the end.
//! - Messages use this crate's own consensus types, so openraft's layout is not part of the protocol.

mod agent;
mod block;
mod handshake;
pub(super) mod idle;
mod outcome;
pub mod own_cluster;
mod renewal;
mod security;
pub mod timer;
mod views;

use std::time::Duration;

use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::doc::Doc;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::service::ServiceOrder;
use leaseward_state::tls::CertificateStatus;
use leaseward_state::{FencingToken, LeaseName, MachineName, Request, Revision, SessionId, SetName};
use serde::{Deserialize, Serialize};

use crate::stored::{Entry, LogPosition, Membership, StoredMembership, Vote};
use crate::tls::tokens::Secret;
use crate::types::{NodeId, NodeInfo};

pub use self::agent::{ActionRequest, AgentQuery, AgentQueryKind, AgentQueryResult, ServerAction};
pub use self::handshake::{Hello, PROTOCOL, Purpose, Welcome};
pub use self::outcome::Outcome;
pub use self::renewal::{HeldLeases, LeaderAckAges, Renewal, Renewed};
pub use self::security::{EnrolRequest, Issued};
pub use self::views::{LeaseView, MachineView, SetOrder, SetView, VersionOrder};

/// A node's own view of its status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The ID of the reporting node.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// The Leaseward release that it runs.
    pub version: String,
    /// The node's current term.
    pub term: u64,
    /// The leader it follows, if it knows one.
    pub leader: Option<NodeId>,
    /// The index of its last entry.
    pub last_index: u64,
    /// The index of the last entry it applied.
    pub applied_index: u64,
    /// The revision of its state.
    pub revision: Revision,
    /// The index that its newest snapshot covers.
    pub snapshot_index: u64,
    /// Why the node is out of service, if it is quarantined, removed or diverged.
    pub quarantined: Option<String>,
    /// The members as it knows them.
    pub membership: Membership,
    /// Syncs of its log so far.
    pub log_syncs: u64,
    /// The feature level that it can read.
    pub feature_level: u32,
    /// The node stores the content of every config version up to this revision.
    pub content_complete: Revision,
}

/// A request to a node.
///
/// Any request can fail with [`RpcResponse::Failed`]. Some are for nodes only: see [`RpcRequest::is_for_peers`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RpcRequest {
    /// Replicates log entries (Raft's `AppendEntries`). Without entries, it is a heartbeat or a probe for a log match.
    /// The follower accepts it only if it knows no newer vote and its log contains `previous`, and acknowledges only
    /// durable entries. It rejects entries that do not follow `previous` or come from a later leader. If they
    /// contradict a committed entry, the follower halts (`LW0617`).
    Append {
        /// The leader's vote.
        vote: Vote,
        /// The entry that precedes `entries` in the leader's log.
        previous: Option<LogPosition>,
        /// The entries that follow `previous`. A heartbeat has none.
        entries: Vec<Entry>,
        /// The leader's commit position.
        committed: Option<LogPosition>,
    },
    /// Requests a vote (Raft's `RequestVote`). A voter grants it only if it knows no newer vote and the candidate's log
    /// is at least as up to date as its own. The vote is durable before the response is sent.
    Vote {
        /// The candidate's vote.
        vote: Vote,
        /// The last entry in the candidate's log.
        last: Option<LogPosition>,
    },
    /// Checks whether the sender could win an election, without changing any term or vote. The receiver agrees only if
    /// it too has no working leader, and the sender's log is at least as up to date as its own. This keeps a
    /// partitioned node from deposing a healthy leader.
    PreVote {
        /// The term it would campaign in.
        term: u64,
        /// The last entry in the candidate's log.
        last: Option<LogPosition>,
    },
    /// Confirms that the sender is still the leader, before it serves renewals or reads (rule R2). The receiver agrees
    /// only if it has promised no newer vote. Before it agrees, it records the time for the renewed sessions, so that
    /// the next leader honours the renewals (rule R4). Nothing is written to the log.
    Confirm {
        /// The leader's vote.
        vote: Vote,
        /// The highest committed index that each node has acknowledged. The receiver keeps it for
        /// [`RpcRequest::Recall`].
        acknowledged: Vec<(NodeId, u64)>,
        /// The sessions being renewed. `None` stands for all sessions, when there are too many to list.
        renewed: Option<Vec<SessionId>>,
    },
    /// Requests the highest committed index that the sender is known to have acknowledged. A restarted node sends this
    /// before it votes or acknowledges entries. If the index is beyond its log, its disk has lost writes, and it
    /// quarantines itself.
    Recall {
        /// The restarted node.
        node: NodeId,
        /// The index of its last entry.
        last_index: u64,
    },
    /// Starts or resumes a snapshot transfer. The receiver discards other partial transfers and returns the offset at
    /// which to continue.
    SnapshotBegin {
        /// The leader's vote.
        vote: Vote,
        /// The transfer ID. It becomes part of a file name: under 100 ASCII letters, digits, `-` and `_`.
        transfer: String,
        /// The snapshot's size in bytes.
        size: u64,
    },
    /// Sends one chunk of a snapshot. The chunk is durable before the response, so a transfer survives a restart.
    SnapshotPiece {
        /// The transfer ID.
        transfer: String,
        /// The offset of the chunk in the snapshot, in bytes.
        offset: u64,
        /// The snapshot's bytes at `offset`.
        #[serde(with = "block")]
        bytes: Vec<u8>,
    },
    /// Completes a snapshot transfer and installs the snapshot. The receiver verifies the whole file and stores it
    /// durably before it purges its log. If `last` contradicts a committed entry, the receiver halts (`LW0617`).
    SnapshotEnd {
        /// The leader's vote.
        vote: Vote,
        /// The transfer ID.
        transfer: String,
        /// The last entry in it.
        last: Option<LogPosition>,
        /// The membership in it.
        membership: StoredMembership,
    },
    /// Transfers leadership by telling a voter that has caught up to start an election without a pre-vote. The receiver
    /// refuses if it is in another term or its disk is nearly full. It must still win a normal election.
    TakeOver {
        /// The sender's current term.
        term: u64,
    },
    /// Commits and applies a command. A follower forwards a client's request to the leader. A retry must carry the same
    /// idempotency key, so that the command is applied once. The leader's internal commands are refused (`LW0206`).
    Propose(Request),
    /// Renews sessions without writing to the log. A follower forwards a client's request to the leader. The leader
    /// responds only after it has applied the log that it inherited, and after a confirmation round that started after
    /// the request arrived (rule R2).
    Renew(Vec<Renewal>),
    /// Requests the read index: the leader's commit index after a new confirmation round. A read is linearizable once
    /// the node that serves it has applied that index.
    ReadPoint,
    /// Long-polls for a machine's desired state. Returns when it is newer than `known`, or after ten seconds. With
    /// `known` at 0 the read is linearizable, so a restarted agent never gets older orders from a lagging node.
    View {
        /// The machine whose orders are requested.
        machine: MachineName,
        /// The revision of the view that the agent has, or 0 for none.
        known: Revision,
    },
    /// Adds a node to the cluster as a learner, under an ID that was never used before. The leader refuses a node that
    /// does not support the cluster's feature level, or has the name of a running node.
    Join {
        /// The new node's name, addresses and voting eligibility.
        info: NodeInfo,
        /// Whether it replaces the voter of the same name, whose disk is lost.
        replace: bool,
        /// The feature level that it can read.
        feature_level: u32,
    },
    /// Changes the membership. The leader makes one change at a time, and refuses to remove or demote a voter if no
    /// healthy quorum would remain. With access control enabled, clients must use the HTTP API instead.
    Members(MemberChange),
    /// Requests the node's term, leader, log indexes and membership. The response is local and may be stale.
    Status,
    /// Requests which of these blobs the node lacks. The others are durable before the response, so the sender can
    /// count the node towards their quorum.
    MissingBlobs(Vec<Digest>),
    /// Requests the plain bytes of a blob. The node verifies them against the digest.
    GetBlob(Digest),
    /// Stores blobs, each given with its digest. They are durable before the response.
    PutBlobs(Vec<(Digest, Vec<u8>)>),
    /// Shows that the sender is alive, and checks that the receiver is. It proves nothing about leadership.
    Ping,
    /// Long-polls for a query to a machine's agent. A query is delivered repeatedly until it has a result or times out.
    Questions {
        /// The machine that the polling agent runs on.
        machine: MachineName,
    },
    /// Delivers an agent's result for a query. The result is ignored if the query is no longer pending.
    Answered {
        /// The query ID.
        id: u128,
        /// The agent's result for that query.
        told: AgentQueryResult,
    },
    /// Queries a machine's agent through the receiver. It yields a result only if the agent polls that node, so the
    /// sender tries all nodes. Nothing is written to the log.
    Told {
        /// The machine whose agent is queried.
        machine: MachineName,
        /// What the agent must report.
        about: AgentQueryKind,
    },
    /// Requests blobs in their stored form. The node returns as many of the first ones as fit in one response.
    GetFrames(Vec<Digest>),
    /// Stores blobs in their stored form. The sender must have verified their digests, so only nodes may send this. A
    /// blob is durable only once [`RpcRequest::MissingBlobs`] no longer lists it.
    PutFrames(Vec<(Digest, SharedBytes)>),
    /// Requests a delta that builds one manifest of a set, and its chunks, from another. The node may have none.
    Delta {
        /// The config set that both manifests belong to.
        set: SetName,
        /// The manifest that the sender has.
        base: Digest,
        /// The manifest that the sender needs.
        next: Digest,
    },
    /// Long-polls for the version of a set that programs should use. Returns when the set has changed since `known`, or
    /// after ten seconds. "No change" is reported only after a linearizable read, so a stalled node cannot hide a new
    /// version.
    Set {
        /// The config set to watch.
        set: SetName,
        /// The revision that the client has. `None` requests an immediate, linearizable read.
        known: Option<Revision>,
    },
    /// Long-polls for whether a machine is drained, so that traffic should go elsewhere. Returns when that differs from
    /// `known`, or after ten seconds. The read is always linearizable, because a stale one could send traffic back to a
    /// drained machine.
    Drained {
        /// The machine to watch.
        machine: MachineName,
        /// The value that the client has.
        known: bool,
    },
    /// Applies a delta to stored blobs, then verifies and stores the resulting manifest and chunks. They become durable
    /// as with [`RpcRequest::PutFrames`].
    PutDelta(SharedBytes),
    /// Requests whether the node's disk was too full for proposals and content at its last check.
    Full,
    /// Requests the digest of the state after the entry with this index, to detect divergence.
    Digest(u64),
    /// Identifies a program by its access token. Allowed only as the first request of a TLS connection without a client
    /// certificate.
    Authenticate(Secret),
    /// Exchanges a join token for a certificate. Allowed only as the sole request of a TLS connection without a client
    /// certificate.
    Enrol(Box<EnrolRequest>),
    /// Reports a member's certificate, and requests the TLS policy and, if one is due, a new certificate for the key of
    /// this connection.
    CheckIn {
        /// The member's certificate.
        status: CertificateStatus,
        /// The revision of the policy that the member has.
        known: Revision,
    },
    /// Requests the private key of a CA. Allowed only over TLS, to a node that the receiver knows to be enrolled.
    AuthorityKey(Digest),
    /// Requests the callers that recently used plaintext on the receiver.
    PlaintextCallers,
    /// Tells a peer the sender's addresses, which may differ from those in the membership, and requests the peer's.
    /// Addresses only route connections: every connection still checks the cluster ID and the node ID.
    Announce {
        /// The sender. Only its addresses are used.
        info: NodeInfo,
        /// Whether the sender has passed its startup check. Only then does a leader record the addresses.
        admitted: bool,
    },
    /// Requests a service's order, with a linearizable read.
    ServiceOrder {
        /// The machine that holds the service's lease.
        machine: MachineName,
        /// The service whose order is requested.
        service: leaseward_state::ServiceName,
    },
    /// Long-polls for the holder of a lease. Returns when a later revision has another grant, or after ten seconds. "No
    /// change" is reported only after a linearizable read.
    Lease {
        /// The lease to watch.
        lease: LeaseName,
        /// The revision and token that the client has. `None` requests an immediate, linearizable read.
        known: Option<(Revision, Option<FencingToken>)>,
    },
    /// Long-polls, for ten seconds at most, until a session holds a lease or has ended. The response is only a hint:
    /// the waiter must confirm a grant by a renewal.
    AwaitGrant(SessionId),
    /// Requests the policy and the newest version of a set, whether or not it is rolled out, for a publisher. The read
    /// is linearizable.
    SetHead(SetName),
    /// A request about timers.
    Timers(timer::TimerQuery),
    /// Requests whether the cluster keeps its log in a database, for a machine that is about to enrol. It needs no
    /// credentials. The response is [`RpcResponse::Yes`]; a node without database leasing closes the connection.
    UsesDatabase,
    /// Fails with the reason why the node cannot use its database, or else yields [`RpcResponse::Done`]. Only for the
    /// nodes of a cluster that has a database.
    DatabaseHealth,
    /// Requests the time until these sessions expire, for display. It renews nothing, and proves nothing about
    /// leadership.
    Remaining(Vec<SessionId>),
    /// Requests the node's wall clock and disk sync time.
    Stats,
    /// A capability's read or long poll. Only for nodes that can read feature level 23; they refuse a later poll.
    Poll(Doc<NamedPoll>),
    /// An agent's long poll that waits longer.
    Idle(idle::IdlePoll),
}

impl RpcRequest {
    /// Returns whether only nodes of the cluster may send this request.
    #[must_use]
    pub fn is_for_peers(&self) -> bool {
        matches!(
            self,
            Self::Append { .. }
                | Self::Vote { .. }
                | Self::PreVote { .. }
                | Self::Confirm { .. }
                | Self::Recall { .. }
                | Self::SnapshotBegin { .. }
                | Self::SnapshotPiece { .. }
                | Self::SnapshotEnd { .. }
                | Self::TakeOver { .. }
                | Self::PutFrames(_)
                | Self::PutDelta(_)
                | Self::Told { .. }
                | Self::Digest(_)
                | Self::Remaining(_)
                | Self::PlaintextCallers
                | Self::Announce { .. }
                | Self::DatabaseHealth
                | Self::Stats
        )
    }

    /// Returns whether the response carries content, up to a full frame, and is sent without a long poll.
    #[must_use]
    pub fn is_for_content(&self) -> bool {
        matches!(self, Self::GetBlob(_) | Self::GetFrames(_) | Self::Delta { .. })
    }

    /// Returns whether the request carries so much for the log that it would delay renewals on a slow link.
    pub(super) fn has_large_entries(&self) -> bool {
        matches!(self, Self::Append { .. } | Self::Propose(_))
            && crate::codec::encoded_len(self) > crate::limits::SHARED_ENTRY_BYTES_MAX
    }

    /// Returns whether the request is part of a transfer to its receiver, which may take any time on a slow link.
    pub(super) fn is_upload(&self) -> bool {
        matches!(
            self,
            Self::MissingBlobs(_)
                | Self::PutBlobs(_)
                | Self::PutFrames(_)
                | Self::PutDelta(_)
                | Self::SnapshotPiece { .. }
        ) || self.has_large_entries()
    }
}

/// A membership change requested by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Makes a node eligible to vote. Autopilot decides whether it does.
    Promote(NodeId),
    /// Makes a node a learner, which never votes.
    Demote(NodeId),
    /// Removes a node from the cluster.
    Remove(NodeId),
    /// Transfers leadership to this voter, or to the most up-to-date one if `None`.
    Transfer(Option<NodeId>),
    /// Raises the feature level. Refused unless every node responds and supports the same level.
    FinishUpgrade,
    /// Replaces a node once its replacement has caught up, and then removes it.
    Replace {
        /// The node to remove.
        old: NodeId,
        /// The replacement, which must not be a voter yet.
        by: NodeId,
    },
}

/// The response to an [`RpcRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RpcResponse {
    /// To [`RpcRequest::Append`].
    Appended(Appended),
    /// To [`RpcRequest::Vote`].
    Voted {
        /// The voter's vote.
        vote: Vote,
        /// The last entry in the voter's log.
        last: Option<LogPosition>,
        /// Whether the vote was granted.
        granted: bool,
        /// When the voter last acknowledged a leader. Read after the vote is promised, and used only if `granted`.
        heard_ago: LeaderAckAges,
    },
    /// To [`RpcRequest::PreVote`], [`RpcRequest::Confirm`], [`RpcRequest::Drained`], [`RpcRequest::Full`] and
    /// [`RpcRequest::AwaitGrant`]: yes or no.
    Yes(bool),
    /// To [`RpcRequest::Recall`].
    Recalled {
        /// The highest committed index that the node is known to have acknowledged. This is a lower bound.
        acknowledged: Option<u64>,
    },
    /// To [`RpcRequest::SnapshotBegin`]: the number of bytes already received.
    SnapshotAt(u64),
    /// To [`RpcRequest::SnapshotPiece`], [`RpcRequest::TakeOver`], [`RpcRequest::Members`], [`RpcRequest::PutBlobs`],
    /// [`RpcRequest::Ping`], [`RpcRequest::Answered`], [`RpcRequest::PutFrames`], [`RpcRequest::PutDelta`].
    Done,
    /// To [`RpcRequest::SnapshotEnd`].
    SnapshotInstalled {
        /// The follower's vote.
        vote: Vote,
    },
    /// To [`RpcRequest::Propose`].
    Proposed(Outcome),
    /// To [`RpcRequest::Renew`], in request order. `None` if no leader could be confirmed; holders must not extend
    /// their deadlines then.
    Renewed(Option<Vec<Renewed>>),
    /// To [`RpcRequest::ReadPoint`]: the read index, or `None` if no leader could be confirmed.
    ReadPoint(Option<u64>),
    /// To [`RpcRequest::View`].
    View(Box<MachineView>),
    /// To [`RpcRequest::Join`].
    Joined {
        /// The ID of the cluster that the node has joined.
        cluster: u128,
        /// The new node.
        node: NodeId,
    },
    /// To [`RpcRequest::Status`].
    Status(Box<NodeStatus>),
    /// To [`RpcRequest::MissingBlobs`].
    Missing(Vec<Digest>),
    /// To [`RpcRequest::GetBlob`].
    Blob(Option<Vec<u8>>),
    /// To any request that failed. With `LW0502`, the request may still take effect.
    Failed {
        /// The stable code of the reason.
        code: String,
        /// Why the request failed, for people to read.
        why: String,
    },
    /// To [`RpcRequest::Questions`]; `None` if no query is pending.
    Question(Option<AgentQuery>),
    /// To [`RpcRequest::Told`]; `None` if the agent did not respond through this node in time.
    Told(Option<AgentQueryResult>),
    /// To [`RpcRequest::GetFrames`]. Blobs in neither list did not fit, and must be requested again.
    Frames {
        /// The blobs, each with its digest.
        frames: Vec<(Digest, SharedBytes)>,
        /// The blobs that the node does not have.
        lacking: Vec<Digest>,
    },
    /// To [`RpcRequest::Delta`]; `None` if there is no delta, and the missing blobs must be fetched.
    Delta(Option<SharedBytes>),
    /// To [`RpcRequest::Set`] and [`RpcRequest::SetHead`].
    Set(SetView),
    /// To [`RpcRequest::Digest`]; `None` if the node has not applied that entry yet, or applied it long ago.
    Digest(Option<u64>),
    /// To [`RpcRequest::Enrol`] and [`RpcRequest::CheckIn`].
    Issued(Box<Issued>),
    /// To [`RpcRequest::AuthorityKey`], in PEM format.
    AuthorityKey(Secret),
    /// To [`RpcRequest::PlaintextCallers`]: a description of each.
    PlaintextCallers(Vec<String>),
    /// To [`RpcRequest::Announce`]: the receiver's peer address.
    Address(String),
    /// To [`RpcRequest::ServiceOrder`]; `None` if the service is not granted on that machine.
    ServiceOrder(Option<Box<ServiceOrder>>),
    /// To [`RpcRequest::Lease`].
    Lease(LeaseView),
    /// The response to a request about timers.
    Timers(timer::TimerResponse),
    /// To [`RpcRequest::Remaining`]: the sessions that are open. Empty if the node does not lead.
    Remaining(Vec<(SessionId, Duration)>),
    /// To [`RpcRequest::Stats`].
    Stats {
        /// The wall clock, in Unix milliseconds.
        wall_ms: u64,
        /// The 99th percentile of recent disk syncs, in microseconds.
        fsync_p99_us: Option<u64>,
    },
    /// The encoded response to a poll.
    Polled(SharedBytes),
    /// The node has no capacity for a watch or a transfer; retry after so many milliseconds. An earlier release closes
    /// the connection instead, and retries too. It is therefore never sent on a connection that has carried a renewal.
    Busy(u32),
}

/// The result of an append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// All entries are durable in the follower's log.
    Success,
    /// The follower's log matches up to this position.
    Partial(Option<LogPosition>),
    /// The follower's log does not contain `previous`. The leader must retry from an earlier entry.
    Conflict,
    /// The follower knows a newer vote. The sender must step down.
    HigherVote(Vote),
    /// As [`Appended::Conflict`], with positions that the follower's log has, up to its last. Since feature level 31.
    ConflictWithHint(Vec<LogPosition>),
}
