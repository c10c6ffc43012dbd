//! Sends requests for content to one voter, and tracks whether it is unresponsive, slow or wrong.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft_proto::net::{is_here, last_known};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::client::Client;
use crate::limits::{
    ATTEMPT, PROGRESS_BYTES_MIN, PROGRESSING_TIMEOUT, REFUSED_FOR, SLOW_FOR, UNRESPONSIVE_PROBE_INTERVAL,
};

/// If a voter's process is dead, its machine refuses a connection within this time.
const REFUSAL_DELAY_MAX: Duration = Duration::from_millis(250);

/// One voter, with what is known of its health.
pub(super) struct Voter {
    pub(super) address: String,
    pub(super) client: Client,
    /// Whether the voter is on this machine.
    pub(super) is_local: bool,
    /// Set while the voter is unresponsive: when to probe it next.
    next_probe: Mutex<Option<Instant>>,
    /// The voter returned wrong content, and is tried last until this time.
    refused_until: Mutex<Option<Instant>>,
    /// The voter counts as slow until this time.
    slow_until: Mutex<Option<Instant>>,
    /// Whether the connection broke during the last request.
    is_disconnected: AtomicBool,
}

impl Voter {
    pub(super) fn new(client: &Client, address: &str) -> Self {
        Self {
            address: address.to_owned(),
            client: client.for_address(address),
            is_local: last_known(address).is_some_and(|resolved| is_here(&resolved.to_string())),
            next_probe: Mutex::default(),
            refused_until: Mutex::default(),
            slow_until: Mutex::default(),
            is_disconnected: AtomicBool::default(),
        }
    }

    /// Sends a request, and records whether the voter is unresponsive or slow. Gives up after `timeout`, unless bytes
    /// are arriving and none of the voters in `next` may be faster.
    pub(super) async fn request(
        &self,
        request: &RpcRequest,
        timeout: Duration,
        next: &[Arc<Self>],
    ) -> Result<RpcResponse, CallError> {
        // Progress is checked twice, so that all voters behind a slow link are marked slow before the first is
        // abandoned.
        let (began, check_interval, mut is_first) = (Instant::now(), timeout / 2, true);
        let should_continue = |bytes: u64| {
            let is_progressing = bytes as f64 >= PROGRESS_BYTES_MIN as f64 * check_interval.as_secs_f64();
            if is_progressing {
                *self.slow_until() = Some(Instant::now() + SLOW_FOR);
            }
            std::mem::take(&mut is_first) || is_progressing && !next.iter().any(|other| other.may_be_fast())
        };

        let response = self
            .client
            .request_while_responsive(request, PROGRESSING_TIMEOUT, check_interval, should_continue)
            .await
            .map(|(response, _)| response);

        self.is_disconnected.store(matches!(response, Err(CallError::Broken(_))), Ordering::Relaxed);
        match &response {
            Ok(_) => *self.next_probe() = None,
            Err(CallError::Silent) => self.mark_unresponsive(),
            // A connection that takes this long to fail means that packets are being lost.
            Err(CallError::Broken(_)) if began.elapsed() > REFUSAL_DELAY_MAX => self.mark_unresponsive(),
            // A dead voter fails at once, and a slow one does respond, so neither counts as unresponsive.
            Err(_) => {}
        }
        response
    }

    fn mark_unresponsive(&self) {
        if self.next_probe().replace(Instant::now() + UNRESPONSIVE_PROBE_INTERVAL).is_none() {
            info!(voter = self.address, "voter is not responding; preferring other voters");
        }
    }

    /// Returns whether the voter failed to respond to its last request. Such a voter is probed in the background.
    pub(super) fn is_unresponsive(self: &Arc<Self>) -> bool {
        let mut unresponsive = self.next_probe();
        let Some(probe_at) = unresponsive.as_mut() else { return false };
        if *probe_at <= Instant::now() {
            *probe_at = Instant::now() + UNRESPONSIVE_PROBE_INTERVAL;
            let voter = Arc::clone(self);
            spawn(async move {
                match voter.request(&RpcRequest::Ping, ATTEMPT, &[]).await {
                    Ok(_) => info!(voter = voter.address, "voter is responding again"),
                    Err(error) => debug!(voter = voter.address, %error, "voter is still not responding"),
                }
            });
        }
        true
    }

    pub(super) fn refuse(&self, why: &str) {
        if self.refused_until().replace(Instant::now() + REFUSED_FOR).is_none() {
            warn!(voter = self.address, why, "voter returned wrong content; preferring other voters");
        }
    }

    /// Returns whether the voter has recently returned wrong content.
    pub(super) fn is_refused(&self) -> bool {
        self.refused_until().take_if(|until| *until <= Instant::now());
        self.refused_until().is_some()
    }

    fn may_be_fast(&self) -> bool {
        !(self.is_slow()
            || self.is_refused()
            || self.next_probe().is_some()
            || self.is_disconnected.load(Ordering::Relaxed))
    }

    pub(super) fn is_slow(&self) -> bool {
        self.slow_until().is_some_and(|until| until > Instant::now())
    }

    fn slow_until(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.slow_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn refused_until(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.refused_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn next_probe(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.next_probe.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
