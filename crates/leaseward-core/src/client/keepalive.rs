//! Session keepalive: renews a session and tracks how long it is valid (rule R1 in `docs/explanation/leases.md`).
//!
//! Invariants:
//! - Validity counts from when the acknowledged renewal was *sent*, on the holder's clock.
//! - The list of leases comes from the same response, so it was accurate at some point within the validity.
//! - A forward step of the wall clock triggers a renewal.
//! - When the cluster reports that the session has ended, it is invalid immediately.
//! - A longer TTL counts only for renewals that are sent after the cluster has committed it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_raft_proto::net::wire::{Renewal, Renewed};
use leaseward_raft_proto::rules::{Rule, broken};
use leaseward_state::{FencingToken, LeaseName, Revision, SessionId};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, warn};

use crate::client::Client;
use crate::client::clock::{Moment, Validity};
use crate::client::renewal::LateRenewal;
use crate::limits::{CLOCK_STEP_CHECK, RENEWALS_PER_TTL};

/// The holder's latest view of its session.
#[derive(Debug, Clone)]
pub struct SessionStatus {
    /// How long the holder may consider the session valid.
    pub validity: Validity,
    /// Whether the cluster reported that the session has ended.
    pub over: bool,
    /// The session's leases and fencing tokens, from the last response that listed them.
    pub held: Arc<BTreeMap<LeaseName, FencingToken>>,
    /// The revision at which `held` last changed.
    pub held_revision: Revision,
    /// For a machine's session, the revision of its orders.
    pub orders: Revision,
    /// Number of acknowledged renewals.
    pub renewals: u64,
}

impl SessionStatus {
    /// Returns the status of a session that was opened or last renewed by a request sent at `sent`.
    pub(super) fn opened(sent: Moment, ttl: Duration, now: &Moment) -> Self {
        let mut validity = Validity::from_send(sent, ttl);
        validity.check_step(now);
        Self {
            validity,
            over: false,
            held: Arc::default(),
            held_revision: Revision(0),
            orders: Revision(0),
            renewals: 0,
        }
    }

    /// Applies the response to a renewal that was sent at `sent`.
    pub(super) fn record(&mut self, sent: Moment, renewed: Renewed) {
        let Renewed::Alive { leases, orders } = renewed else {
            self.over = true;
            return;
        };
        let now = Moment::now();
        self.validity.renew(if broken(Rule::R1) { now } else { sent });
        self.validity.check_step(&now);
        self.orders = orders;
        self.renewals += 1;
        if let Some(held) = leases {
            self.held = Arc::new(held.leases.into_iter().collect());
            self.held_revision = held.revision;
        }
    }

    /// Returns the remaining validity, or zero if the session has expired or ended.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        if self.over { Duration::ZERO } else { self.validity.remaining() }
    }

    /// Returns whether the session is valid only because a step of the wall clock is still deferred.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.validity.confirmed().is_zero() && !self.remaining().is_zero()
    }
}

/// Waits for a renewal that is recent enough to list `token`, for as long as the session lasts. A renewal may take
/// seconds on a distant machine, so only from then on can a missing token be called stale.
#[cfg(feature = "server")]
pub(crate) async fn renewed_since(status: &mut watch::Receiver<SessionStatus>, token: FencingToken) {
    let remaining = status.borrow().remaining();
    let is_recent = |status: &SessionStatus| status.over || status.held_revision >= token.revision();
    tokio::time::timeout(remaining, status.wait_for(is_recent)).await.ok();
}

/// The settings in which keepalives differ.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeeperOptions {
    /// The interval between checks for a step of the wall clock.
    pub(crate) clock_check: Duration,
    pub(crate) late_renewal: LateRenewal,
}

impl KeeperOptions {
    /// For the session of a machine with a control script.
    pub(crate) fn control_script() -> Self {
        Self { late_renewal: LateRenewal::Ping, ..Self::default() }
    }
}

impl Default for KeeperOptions {
    fn default() -> Self {
        Self { clock_check: CLOCK_STEP_CHECK, late_renewal: LateRenewal::Wait }
    }
}

/// Renews a session in the background. Dropping it stops the renewals and lets the session expire.
#[derive(Debug)]
pub struct Keeper {
    session: SessionId,
    ttl: watch::Sender<Duration>,
    status: watch::Receiver<SessionStatus>,
    now: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Keeper {
    /// Starts renewing `session`, which was opened with `ttl`. `sent` must have been read *before* sending the request
    /// that opened or last renewed the session.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    #[must_use]
    pub fn start(client: Client, session: SessionId, ttl: Duration, sent: Moment) -> Self {
        Self::start_with(KeeperOptions::default(), client, session, ttl, sent)
    }

    /// As [`Keeper::start`], with other options.
    pub(crate) fn start_with(
        options: KeeperOptions,
        client: Client,
        session: SessionId,
        ttl: Duration,
        sent: Moment,
    ) -> Self {
        let (publish, status) = watch::channel(SessionStatus::opened(sent, ttl, &Moment::now()));
        let now = Arc::new(Notify::new());
        let (early, (ttl, ttls)) = (Arc::clone(&now), watch::channel(ttl));
        let task = spawn(async move {
            tokio::select! {
                biased;
                () = renew_until_ended(client, session, options.late_renewal, ttls, &publish, &early) => {}
                () = watch_clock(&publish, &early, options.clock_check) => {}
            }
        });
        Self { session, ttl, status, now, task }
    }

    /// Returns the session ID.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// Returns the session's time to live.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        *self.ttl.borrow()
    }

    /// Subscribes to the TTL that the keepalive relies on. It only grows.
    #[cfg(feature = "server")]
    pub(crate) fn ttls(&self) -> watch::Receiver<Duration> {
        self.ttl.subscribe()
    }

    /// Relies on a longer TTL from the next renewal on. The cluster must have committed it.
    pub(crate) fn raise_ttl(&self, ttl: Duration) {
        self.ttl.send_modify(|known| *known = ttl.max(*known));
        self.renew_now();
    }

    /// Subscribes to the session's status. Local expiry sends no update: check [`SessionStatus::remaining`].
    #[must_use]
    pub fn session_status(&self) -> watch::Receiver<SessionStatus> {
        self.status.clone()
    }

    /// Triggers a renewal ahead of schedule, without waiting for the response.
    pub fn renew_now(&self) {
        self.now.notify_one();
    }

    /// Waits for the response to a renewal sent after this call, and returns `false` if none arrives within `timeout`.
    /// Also returns `true` if the session has ended: check [`SessionStatus::over`]. Cancel safe.
    pub async fn renewed(&self, timeout: Duration) -> bool {
        let mut status = self.status.clone();
        let before = status.borrow_and_update().renewals;
        self.now.notify_one();
        // Wait for two responses, because the first may belong to a renewal that was sent before this call.
        let renewed = status.wait_for(|status| status.over || status.renewals >= before + 2);
        tokio::pin!(renewed);
        let timed_out = tokio::time::sleep(timeout);
        tokio::pin!(timed_out);
        loop {
            tokio::select! {
                done = &mut renewed => return done.is_ok(),
                () = tokio::time::sleep(Duration::from_millis(10)) => self.now.notify_one(),
                () = &mut timed_out => return false,
            }
        }
    }
}

/// Requests renewals while a forward step of the wall clock is unconfirmed. Never returns.
async fn watch_clock(publish: &watch::Sender<SessionStatus>, renew: &Notify, interval: Duration) {
    loop {
        publish.send_if_modified(|status| {
            if status.validity.check_step(&Moment::now()) {
                renew.notify_one();
            }
            // Subscribers take a change for a renewal.
            false
        });
        sleep(interval).await;
    }
}

/// The minimum timeout of a renewal, however short the TTL is.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// Returns the timeout of a renewal. If it were shorter than the round trip, no renewal could ever succeed.
pub(super) fn response_timeout(client: &Client, period: Duration) -> Duration {
    period.max(RESPONSE_TIMEOUT_MIN).max(2 * client.round_trip())
}

/// Returns the delay after a failed renewal.
pub(super) fn retry_pause(period: Duration) -> Duration {
    (period / 8).min(Duration::from_millis(50))
}

async fn renew_until_ended(
    client: Client,
    session: SessionId,
    late: LateRenewal,
    ttls: watch::Receiver<Duration>,
    publish: &watch::Sender<SessionStatus>,
    now: &Notify,
) {
    loop {
        // Rule R1: the clock and the TTL are read before the request leaves.
        let (sent, ttl) = (Moment::now(), *ttls.borrow());
        let period = ttl / RENEWALS_PER_TTL;
        let next = Instant::now() + period;
        let renewal = Renewal { session, known: publish.borrow().held_revision };

        // A slower response counts as lost. If the node has lost power, the renewal must reach another one before the
        // leader suspects this session.
        match client.renew_with(late, vec![renewal], response_timeout(&client, period)).await {
            Ok(Some(responses)) => match responses.into_iter().next() {
                Some(alive @ Renewed::Alive { .. }) => publish.send_modify(|status| {
                    status.validity.set_ttl(ttl);
                    status.record(sent, alive);
                }),
                Some(Renewed::Over) | None => {
                    warn!(%session, "the cluster reports that the session has ended");
                    publish.send_modify(|status| status.over = true);
                    return;
                }
            },
            Ok(None) => debug!(%session, "session renewal failed: no confirmed leader"),
            // The session expires, as it does during an outage.
            Err(_) if client.closed().is_cancelled() => return publish.closed().await,
            Err(error) => debug!(%session, %error, "session renewal failed"),
        }

        // Keep to the schedule only if a renewal from the last period is confirmed. Otherwise retry sooner.
        let is_confirmed = publish.borrow().validity.confirmed() > ttl.saturating_sub(period);
        let retry = if is_confirmed { next } else { Instant::now() + retry_pause(period) };
        tokio::select! {
            () = sleep_until(retry) => {}
            () = now.notified() => {}
            () = publish.closed() => return,
        }
    }
}
