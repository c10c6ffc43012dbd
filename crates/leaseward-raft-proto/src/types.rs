//! The type parameters of openraft, and the node types that other crates use instead of openraft's.

use std::fmt::Debug;
use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_state::{ClusterMillis, Reply, Request, Revision, UnixMillis};
use openraft::raft::VoteResponse;
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use serde::{Deserialize, Serialize};

use crate::limits::VOTE_WITHIN;

#[doc(hidden)]
pub use self::{BatchReplies as Answers, VotingEligibility as Standing};

/// A node: the index of a committed entry, fresh for each data directory, never used again.
pub type NodeId = u64;

/// A node's membership record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// What people call it. A replacement may have the name of the node it replaces.
    pub name: String,
    /// Where peers and clients of the framed protocol reach it.
    pub peer_address: String,
    /// Where its HTTP API is.
    pub api_address: String,
    /// Whether it may vote.
    pub standing: VotingEligibility,
    /// The node whose place it takes then.
    pub replaces: Option<NodeId>,
}

/// Whether a node may vote. Autopilot chooses an odd number of voters among the eligible nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VotingEligibility {
    /// Eligible to vote.
    #[default]
    Voter,
    /// Votes only when there are too few other voters. It runs no servers, so its machine can be small.
    Witness,
    /// Never votes. It keeps a full replica for reads and backups.
    Learner,
}

/// The commands of one log entry. Each is one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The proposer's wall clock, for people.
    pub at: UnixMillis,
    /// The proposer's cluster time (`cluster_time.rs`).
    pub elapsed: ClusterMillis,
    /// The commands.
    pub requests: Vec<Request>,
}

/// The replies to the commands of one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BatchReplies {
    /// One for each command, with the revision that made it.
    pub replies: Vec<(Revision, Reply)>,
}

openraft::declare_raft_types!(
    /// How openraft is instantiated.
    pub TypeConfig:
        D = Batch,
        R = BatchReplies,
        NodeId = NodeId,
        Node = NodeInfo,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotFile,
        AsyncRuntime = Runtime,
);

/// openraft's consensus core.
pub(crate) type Raft = openraft::Raft<TypeConfig>;

/// What it says of itself, as it goes on.
pub(crate) type Metrics = openraft::RaftMetrics<NodeId, NodeInfo>;

/// Tokio, with a source of randomness that a simulation may seed.
#[derive(Debug, Default, PartialEq, Eq, Clone, Copy, PartialOrd, Ord)]
pub struct Runtime;

type Tokio = TokioRuntime;

/// Returns whether this is what comes of asking somebody for a vote. openraft gives that no longer than a follower protects its leader,
/// and has one setting for both: on disks that take longer to keep a vote nobody would ever be elected.
fn is_vote<R>() -> bool {
    std::any::type_name::<R>().contains(std::any::type_name::<VoteResponse<NodeId>>())
}

impl AsyncRuntime for Runtime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = crate::runtime::random::Source;
    type OneshotSender<T: OptionalSend> = <Tokio as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = <Tokio as AsyncRuntime>::OneshotReceiver<T>;
    type OneshotReceiverError = <Tokio as AsyncRuntime>::OneshotReceiverError;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        Tokio::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Tokio::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Tokio::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        Tokio::timeout(if is_vote::<R>() { duration.max(VOTE_WITHIN) } else { duration }, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        Tokio::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        crate::runtime::random::Source
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        Tokio::oneshot()
    }
}

/// A whole snapshot on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Where it is.
    pub path: PathBuf,
    /// Its size in bytes.
    pub size: u64,
}
