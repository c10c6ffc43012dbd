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

use super::{PEER_TIMEOUT, QuorumContent};
use crate::limits::PROGRESSING_TIMEOUT;

/// Counts the timeouts since the last large, fast response. Each one doubles the timeout.
#[derive(Debug, Default)]
pub(super) struct FetchTimeout(AtomicU32);

impl FetchTimeout {
    /// Calls `request` with the current timeout, and returns its response.
    async fn run<F: Future<Output = Result<RpcResponse, CallError>>>(
        &self,
        request: impl FnOnce(Duration) -> F,
    ) -> F::Output {
        let (began, factor) = (Instant::now(), 2u32.saturating_pow(self.0.load(Ordering::Relaxed)));
        let response = request(PEER_TIMEOUT.saturating_mul(factor).min(PROGRESSING_TIMEOUT)).await;
        match &response {
            Err(CallError::Timeout) => drop(self.0.fetch_add(1, Ordering::Relaxed)),
            Ok(RpcResponse::Frames { frames, .. }) if is_large(frames) && began.elapsed() < PEER_TIMEOUT / 4 => {
                self.0.store(0, Ordering::Relaxed);
            }
            _ => {}
        }
        response
    }
}

fn is_large(frames: &Frames) -> bool {
    frames.iter().map(|(_, frame)| frame.as_slice().len()).sum::<usize>() > FRAMES_BYTES_MAX / 2
}

impl QuorumContent {
    /// Asks another node for blobs in their stored form.
    pub(super) async fn request_frames(&self, id: NodeId, digests: &[Digest]) -> Result<RpcResponse, CallError> {
        let request = RpcRequest::GetFrames(digests.to_vec());
        self.time_limit.run(|timeout| self.replica.ask(id, Purpose::Bulk, &request, timeout)).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_grows_on_a_slow_link_and_resets_on_a_fast_one() {
        let time_limit = FetchTimeout::default();
        let succeeds = async |latency, bytes| {
            let response =
                RpcResponse::Frames { frames: vec![(Digest([0; 32]), vec![0; bytes].into())], lacking: Vec::new() };
            let request =
                async |within| timeout(within, sleep(latency)).await.map(|()| response).or(Err(CallError::Timeout));
            time_limit.run(request).await.is_ok()
        };
        let slow = async || succeeds(PEER_TIMEOUT * 3, FRAMES_BYTES_MAX).await;
        assert_eq!([slow().await, slow().await, slow().await], [false, false, true]);
        assert!(succeeds(Duration::ZERO, 1).await && slow().await, "a small response does not reset the timeout");
        assert!(succeeds(Duration::ZERO, FRAMES_BYTES_MAX).await && !slow().await);
    }
}
