//! An adaptive timeout for fetching blobs from another voter.
//!
//! Invariant: the timeout grows, up to a limit, until it suffices for a slow link. Unresponsive peers are detected
//! separately.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use leaseward_raft::net::connection::CallError;
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_raft::{Frames, NodeId};
use leaseward_state::config::Digest;
use leaseward_sync::limits::FRAMES_BYTES_MAX;
use tokio::time::Instant;

use super::{PEER_WITHIN, QuorumContent};
use crate::limits::FLOWING_WITHIN;

/// Counts the timeouts since the last large, fast response. Each one doubles the timeout.
#[derive(Debug, Default)]
pub(super) struct FetchTimeout(AtomicU32);

impl FetchTimeout {
    /// Calls `ask` with the current timeout, and returns its response.
    async fn with<F: Future<Output = Result<RpcResponse, CallError>>>(
        &self,
        ask: impl FnOnce(Duration) -> F,
    ) -> F::Output {
        let (began, times) = (Instant::now(), 2u32.saturating_pow(self.0.load(Ordering::Relaxed)));
        let answer = ask(PEER_WITHIN.saturating_mul(times).min(FLOWING_WITHIN)).await;
        match &answer {
            Err(CallError::Timeout) => drop(self.0.fetch_add(1, Ordering::Relaxed)),
            Ok(RpcResponse::Frames { frames, .. }) if is_large(frames) && began.elapsed() < PEER_WITHIN / 4 => {
                self.0.store(0, Ordering::Relaxed);
            }
            _ => {}
        }
        answer
    }
}

fn is_large(frames: &Frames) -> bool {
    frames.iter().map(|(_, frame)| frame.as_slice().len()).sum::<usize>() > FRAMES_BYTES_MAX / 2
}

impl QuorumContent {
    /// Asks another node for blobs in their stored form.
    pub(super) async fn request_frames(&self, id: NodeId, digests: &[Digest]) -> Result<RpcResponse, CallError> {
        let ask = RpcRequest::GetFrames(digests.to_vec());
        self.time_limit.with(|within| self.replica.ask(id, Purpose::Bulk, &ask, within)).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_grows_on_a_slow_link_and_resets_on_a_fast_one() {
        let time_limit = FetchTimeout::default();
        let comes = async |takes, bytes| {
            let answer =
                RpcResponse::Frames { frames: vec![(Digest([0; 32]), vec![0; bytes].into())], lacking: Vec::new() };
            let ask = async |within| timeout(within, sleep(takes)).await.map(|()| answer).or(Err(CallError::Timeout));
            time_limit.with(ask).await.is_ok()
        };
        let slow = async || comes(PEER_WITHIN * 3, FRAMES_BYTES_MAX).await;
        assert_eq!([slow().await, slow().await, slow().await], [false, false, true]);
        assert!(comes(Duration::ZERO, 1).await && slow().await, "a small answer says nothing of the link");
        assert!(comes(Duration::ZERO, FRAMES_BYTES_MAX).await && !slow().await);
    }
}
