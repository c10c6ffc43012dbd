//! Acquires a lease: opens a session, queues for the lease, and waits until a renewal confirms the grant.

mod claim;
mod notify;

use std::time::Duration;

use leaseward_raft_proto::runtime::random;
use leaseward_state::command::Acquire;
use leaseward_state::limits::{TTL_MS_MAX, TTL_MS_MIN};
use leaseward_state::{Code, FencingToken, LeaseName, Refusal, SessionId};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::claim::Claim;
use crate::client::Client;
use crate::client::clock::{Moment, Validity};
use crate::client::keepalive::{Keeper, SessionStatus};
use crate::client::lease::{Lease, Timing};
use crate::error::{Error, Result};
use crate::limits::{
    ATTEMPT, OWNER_BYTES_MAX, QUEUE_RETRY, RENEWAL_HEADROOM, RENEWALS_PER_TTL, STALL_LIMIT, TIMEOUT_MAX, TTL,
    WRITE_WITHIN,
};

/// The options for acquiring a lease, from [`Cluster::lease`](crate::Cluster::lease). Each acquisition opens its own
/// session.
#[derive(Clone)]
pub struct LeaseRequest {
    pub(crate) client: Client,
    pub(crate) lease: LeaseName,
    ttl: Duration,
    stop_budget: Option<Duration>,
    stall_limit: Duration,
    priority: i32,
    lock_delay: Duration,
    meta: std::collections::BTreeMap<String, String>,
    owner: String,
    pub(crate) cancel: CancellationToken,
}

impl LeaseRequest {
    pub(crate) fn new(client: Client, lease: LeaseName, owner: String) -> Self {
        Self {
            client,
            lease,
            ttl: TTL,
            stop_budget: None,
            stall_limit: STALL_LIMIT,
            priority: 0,
            lock_delay: Duration::ZERO,
            meta: Default::default(),
            owner,
            cancel: CancellationToken::new(),
        }
    }

    /// Stops waiting when `cancel` is cancelled. The request is then withdrawn, and fails with
    /// [`Error::NotGranted`] within about a second. Unlike dropping the future, this waits for the withdrawal, so the
    /// program can exit afterwards.
    #[must_use]
    pub fn until_cancelled(mut self, cancel: CancellationToken) -> Self {
        self.cancel = cancel;
        self
    }

    /// Sets the time to live: how long other clients wait after this holder crashes. Default: 3 s. The cluster accepts
    /// 200 ms to 24 h, unless its policy has a lower `max_ttl`.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long the holder needs to stop its work. [`Lease::lost`] completes this long before the lease can expire
    /// and be granted again. Default: a quarter of the TTL.
    ///
    /// Half of the TTL is always accepted. A budget within about 100 ms of three quarters of the TTL, or above that,
    /// would lose the lease between two renewals, so the acquisition fails with `LW0104`.
    #[must_use]
    pub fn stop_budget(mut self, budget: Duration) -> Self {
        self.stop_budget = Some(budget);
        self
    }

    /// Sets for how long the lease is still renewed while the runtime that acquired it runs no task, as when blocking
    /// calls occupy all its workers. After that the lease expires, so that a hung program gives way. Default: 2
    /// minutes.
    ///
    /// [`Duration::MAX`] removes the limit. With zero, the lease is renewed only while that runtime runs.
    #[must_use]
    pub fn stall_limit(mut self, limit: Duration) -> Self {
        self.stall_limit = limit;
        self
    }

    /// Sets the priority in the queue; higher goes first. Default: 0.
    #[must_use]
    pub fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets how long the lease stays unavailable after it expires, so that in-flight writes can finish. Default: zero.
    /// The cluster accepts up to 60 s.
    #[must_use]
    pub fn lock_delay(mut self, delay: Duration) -> Self {
        self.lock_delay = delay;
        self
    }

    /// Adds a metadata entry, for operators who inspect the lease.
    #[must_use]
    pub fn meta(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.meta.insert(key.into(), value.into());
        self
    }

    /// Sets the holder's name in `leaseward lease ls`. Default: the embedded node's name, or the program's name, host
    /// and process ID.
    #[must_use]
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = owner.into();
        self
    }

    /// Waits for the lease, with no timeout.
    ///
    /// Once queued, the request survives outages. If it is disconnected for longer than the TTL, it loses its place and
    /// queues again.
    ///
    /// # Errors
    /// - [`Error::Unavailable`] or [`Error::Unknown`] if the cluster does not respond to the first request.
    /// - [`Error::Refused`] or [`Error::Failed`] if the request is rejected, for example for a TTL out of range, or
    ///   if the access token is revoked during the wait.
    /// - [`Error::NotGranted`] if the token given to [`LeaseRequest::until_cancelled`] is cancelled.
    /// - [`Error::Failed`] with `LW0630` once the cluster handle shuts down.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future withdraws the request in the background, and releases a lease that was granted
    /// meanwhile. During an outage, the withdrawal is retried for one TTL, but for 10 s to 60 s.
    pub async fn acquire(self) -> Result<Lease> {
        self.acquire_until(None).await
    }

    /// Like [`LeaseRequest::acquire`], but gives up after `timeout`. The call can take longer if the cluster is slow:
    /// it allows at least one full attempt, and up to 1 s to leave the queue. [`Duration::MAX`] never times out.
    ///
    /// # Errors
    /// [`Error::NotGranted`] on timeout; otherwise as [`LeaseRequest::acquire`].
    pub async fn acquire_timeout(self, timeout: Duration) -> Result<Lease> {
        match self.acquire_until((timeout < TIMEOUT_MAX).then(|| Instant::now() + timeout)).await {
            Err(Error::Refused(Refusal::Held { .. } | Refusal::Delayed { .. })) => Err(Error::NotGranted),
            other => other,
        }
    }

    /// Acquires the lease without queueing. Returns `None` if the lease is held, is in its lock delay, or the grant
    /// could not be confirmed in time. Cancel safety is as for [`LeaseRequest::acquire`].
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn try_acquire(self) -> Result<Option<Lease>> {
        match self.acquire_timeout(Duration::ZERO).await {
            Err(Error::NotGranted) => Ok(None),
            other => other.map(Some),
        }
    }

    async fn acquire_until(self, deadline: Option<Instant>) -> Result<Lease> {
        let timing = Timing::checked(&self.lease, self.ttl, self.stop_budget, self.stall_limit)?;
        let closing = &self.client.shared.lifecycle.closing;
        let _waiting = self.client.work_guard();
        let mut was_queued = false;

        loop {
            let mut claim = Claim::new(self.client.clone(), self.lease.clone(), timing.ttl);
            let outcome = tokio::select! {
                biased;
                () = closing.cancelled() => Err(Error::shut_down()),
                () = self.cancel.cancelled() => Err(Error::NotGranted),
                outcome = self.attempt(&mut claim, timing, deadline) => outcome,
            };

            match outcome {
                Ok(Some(lease)) => {
                    claim.settle();
                    return Ok(lease);
                }
                // The session ended before the grant, so the next attempt queues under a new session.
                Ok(None) => {
                    claim.settle();
                    was_queued = true;
                }
                Err(Error::NotGranted) => {
                    claim.withdraw().await;
                    return Err(Error::NotGranted);
                }
                Err(error) if was_queued && error.is_retryable() => sleep(QUEUE_RETRY).await,
                Err(error) => return Err(error),
            }

            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(Error::NotGranted);
            }
        }
    }

    /// Requests the lease under a new session. Returns `None` if that session ends first.
    async fn attempt(&self, claim: &mut Claim, timing: Timing, deadline: Option<Instant>) -> Result<Option<Lease>> {
        let left = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        let acquire = Acquire {
            lease: self.lease.clone(),
            session: SessionId(0),
            holder: format!("{:.OWNER_BYTES_MAX$}#{:016x}", self.owner, random::unique() as u64),
            wait: !left.is_zero(),
            priority: self.priority,
            lock_delay_ms: millis(self.lock_delay),
            meta: self.meta.clone(),
        };

        // A short wait for the lease is also a short wait for an outage to end.
        let timeout =
            if left.is_zero() { WRITE_WITHIN } else { left.min(WRITE_WITHIN).max(ATTEMPT + self.client.allowance()) };
        // Rule R1 holds for the opening too: the clock is read before it is sent.
        let sent = Moment::now();
        let (session, granted) = claim.open(self.owner.clone(), acquire, timeout).await?;

        let now = Moment::now();
        let opened = SessionStatus::opened(sent, timing.ttl, &now);
        let usable = match granted {
            Some(token) if opened.validity.confirmed_at(&now) > timing.stop_budget => Some((token, opened)),
            _ => {
                let keepalive = Keeper::start(self.client.clone(), session, timing.ttl, sent);
                // Boxed, so that an immediate grant does not need this memory.
                Box::pin(self.until_usable(keepalive, granted, timing, deadline)).await?
            }
        };

        Ok(usable.map(|(token, status)| {
            Lease::new(self.client.clone(), self.lease.clone(), token, session, status, timing, self.stop_budget)
        }))
    }

    /// Waits until the lease is granted and valid beyond its stop budget. Returns `None` if the session ends first.
    async fn until_usable(
        &self,
        keepalive: Keeper,
        mut granted: Option<FencingToken>,
        timing: Timing,
        deadline: Option<Instant>,
    ) -> Result<Option<(FencingToken, SessionStatus)>> {
        if granted.is_none() {
            granted = with_deadline(deadline, self.confirmed_grant(&keepalive)).await??;
        }
        let Some(token) = granted else { return Ok(None) };

        // After a late response, the lease is usable only once a renewal extends it. That always gets one attempt.
        let deadline = deadline.map(|deadline| deadline.max(Instant::now() + ATTEMPT + self.client.allowance()));
        let usable = with_deadline(
            deadline,
            status(&keepalive, |now| now.remaining() > timing.stop_budget && !now.is_in_doubt()),
        )
        .await?;
        Ok(usable.map(|status| (token, status)))
    }

    /// Waits until a renewal lists the lease. Returns `None` if the session ends first.
    async fn confirmed_grant(&self, keepalive: &Keeper) -> Result<Option<FencingToken>> {
        tokio::select! {
            biased;
            now = status(keepalive, |now| now.held.contains_key(&self.lease)) => {
                Ok(now.and_then(|now| now.held.get(&self.lease).copied()))
            }
            error = notify::renew_when_granted(&self.client, keepalive) => Err(error),
        }
    }
}

/// Returns how long before its deadline a lease is reported as lost, unless the program chooses.
pub(crate) fn default_stop_budget(ttl: Duration) -> Duration {
    ttl / 4
}

impl Timing {
    fn checked(lease: &LeaseName, ttl: Duration, stop_budget: Option<Duration>, stall_limit: Duration) -> Result<Self> {
        let ttl_ms = millis(ttl);
        if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
            return Err(Refusal::Ttl { ttl_ms, min_ms: TTL_MS_MIN, max_ms: TTL_MS_MAX }.into());
        }

        // The holder must not count a fraction of a millisecond that the leader never learns.
        let ttl = Duration::from_millis(ttl_ms);
        let stop_budget = stop_budget.unwrap_or(default_stop_budget(ttl));
        let now = Moment::now();
        let valid_for = Validity::from_send(now, ttl).remaining_at(&now);
        let budget_max = valid_for - ttl / RENEWALS_PER_TTL - RENEWAL_HEADROOM.min(ttl / 5);
        if stop_budget > budget_max {
            let why = format!(
                "cannot acquire lease/{lease}: a stop budget of {stop_budget:?} leaves no time to renew a TTL of \
                 {ttl:?}; lower it to {}ms or raise the TTL",
                budget_max.as_millis()
            );
            return Err(Error::Failed { code: Code::BadValue.into(), why });
        }
        Ok(Self { ttl, stop_budget, stall_limit: stall_limit.min(TIMEOUT_MAX) })
    }
}

/// Saturates, so that a huge duration cannot wrap into the accepted range.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Waits for a status that meets `condition`. Returns `None` if the session ends first.
async fn status(keepalive: &Keeper, condition: impl Fn(&SessionStatus) -> bool) -> Option<SessionStatus> {
    let now = keepalive.session_status().wait_for(|now| now.over || condition(now)).await.ok()?.clone();
    (!now.over).then_some(now)
}

async fn with_deadline<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Result<T> {
    let Some(deadline) = deadline else { return Ok(work.await) };
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = sleep_until(deadline) => Err(Error::NotGranted),
    }
}
