//! Decides whether a request runs at once, is throttled or is refused.
//!
//! Invariants:
//! - Renewals, pings and the requests of nodes never wait here.
//! - Under load, only watches and content are refused, and never on a connection that has carried a renewal.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leaseward_state::Code;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::codec;
use crate::limits::{BUSY_RETRY_MS, CLIENT_READ_WAITS_MAX, STRUCTURED_REQUEST_BYTES_MAX};
use crate::net::slots::Slot;
use crate::net::slots::shares::Traffic;
use crate::net::throttle::Throttle;
use crate::net::wire::timer::TimerQuery;
use crate::net::wire::{RpcRequest, RpcResponse};

/// How a request is handled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Immediate,
    Throttled,
    /// Throttled, and counted among the node's content reads.
    ContentRead,
    Refused,
}

/// Admits the requests of one connection.
pub(super) struct Admission {
    is_node: bool,
    renews: AtomicBool,
    downloads: AtomicBool,
    throttle: Arc<Throttle>,
    reads: Arc<Semaphore>,
}

impl Admission {
    pub(super) fn new(is_node: bool, throttle: Arc<Throttle>, reads: Arc<Semaphore>) -> Self {
        Self { is_node, renews: AtomicBool::new(false), downloads: AtomicBool::new(false), throttle, reads }
    }

    fn renews(&self) -> bool {
        self.renews.load(Ordering::Relaxed)
    }

    pub(super) fn classify(&self, slot: &Slot, request: &RpcRequest) -> Verdict {
        match request {
            _ if self.is_node => Verdict::Immediate,
            RpcRequest::Ping => Verdict::Immediate,
            RpcRequest::Renew(_) => {
                self.renews.store(true, Ordering::Relaxed);
                Traffic::Renewals.claim(slot);
                Verdict::Immediate
            }
            _ if is_deferrable(request) && !self.renews() && !Traffic::Deferrable.claim(slot) => Verdict::Refused,
            _ if request.is_for_content() => {
                self.downloads.store(true, Ordering::Relaxed);
                Verdict::ContentRead
            }
            _ => Verdict::Throttled,
        }
    }

    /// Runs the handler of a request, or returns the refusal.
    pub(super) async fn run<T>(
        &self,
        verdict: Verdict,
        handler: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, RpcResponse> {
        let _read = match verdict {
            Verdict::Immediate => return Ok(handler.await),
            Verdict::Refused if !self.renews() => return Err(RpcResponse::Busy(BUSY_RETRY_MS)),
            Verdict::Throttled | Verdict::Refused => None,
            Verdict::ContentRead => match timeout(CLIENT_READ_WAITS_MAX, self.reads.acquire()).await {
                Ok(read) => read.ok(),
                Err(_) if self.renews() => self.reads.acquire().await.ok(),
                Err(_) => return Err(RpcResponse::Busy(BUSY_RETRY_MS)),
            },
        };
        Ok(self.throttle.run(handler).await)
    }

    /// Runs the connection's writer, which encrypts and copies whatever content the client downloads.
    pub(super) async fn write(&self, writer: Pin<&mut impl Future<Output = ()>>) {
        self.throttle.run_if(|| self.downloads.load(Ordering::Relaxed) && !self.renews(), writer).await;
    }
}

/// Refuses a large request before it is decoded, unless it takes about as much memory as its encoding. Returns its ID.
pub(super) fn refuse_oversized(payload: &[u8]) -> Option<(u64, RpcResponse)> {
    /// The positions in [`RpcRequest`] of renewals, lists of digests, content, and an agent's result of a query.
    const FLAT_VARIANTS: [u32; 7] = [10, 16, 18, 21, 23, 24, 28];

    let (id, variant): (u64, u32) = codec::decode("request", payload.get(..12)?).ok()?;
    (payload.len() > STRUCTURED_REQUEST_BYTES_MAX && !FLAT_VARIANTS.contains(&variant)).then(|| {
        let why = format!("the request exceeds the limit of {STRUCTURED_REQUEST_BYTES_MAX} bytes");
        (id, RpcResponse::Failed { code: Code::LimitReached.into(), why })
    })
}

/// Returns whether a request is a watch or a transfer, which can occupy its connection for long.
fn is_deferrable(request: &RpcRequest) -> bool {
    request.is_for_content()
        || matches!(
            request,
            RpcRequest::MissingBlobs(_)
                | RpcRequest::PutBlobs(_)
                | RpcRequest::View { .. }
                | RpcRequest::Questions { .. }
                | RpcRequest::Drained { .. }
                | RpcRequest::Set { known: Some(_), .. }
                | RpcRequest::Lease { known: Some(_), .. }
                | RpcRequest::AwaitGrant(_)
                | RpcRequest::Timers(TimerQuery::Needed(_) | TimerQuery::Orders(..))
                | RpcRequest::Poll(_)
                | RpcRequest::Idle(_)
        )
}
