//! Instantiates openraft with Leaseward's types and runtime.

use std::time::Duration;

use openraft::raft::VoteResponse;
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};

use super::{Batch, BatchReplies, NodeId, NodeInfo, SnapshotFile};
use crate::limits::VOTE_WITHIN;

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
pub type Raft = openraft::Raft<TypeConfig>;

/// The metrics that the core publishes.
pub type Metrics = openraft::RaftMetrics<NodeId, NodeInfo>;

/// Tokio, with a source of randomness that a simulation may seed.
#[derive(Debug, Default, PartialEq, Eq, Clone, Copy, PartialOrd, Ord)]
pub struct Runtime;

type Tokio = TokioRuntime;

/// Returns whether `R` is the result of a vote request, which needs a longer timeout. openraft uses one setting for
/// that timeout and for how long a follower protects its leader. On disks that take longer than that to persist a vote,
/// no leader would ever be elected.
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
        leaseward_os::spawn(future)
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
