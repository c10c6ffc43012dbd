//! Acquires a lease: opens a session, queues for the lease, and waits until a renewal confirms the grant.

use std::time::Duration;

use leaseward_raft::runtime::random;
use leaseward_state::command::Acquire;
use leaseward_state::{Code, Command, FencingToken, LeaseName, Reply, SessionId};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::keepalive::Keeper;
use crate::client::lease::Lease;
use crate::error::{Error, Result};
use crate::limits::{ATTEMPT, TTL, WRITE_WITHIN};

/// Whoever lost its place in an outage asks for another one after this.
const LINE_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// Whoever gives up waits so long until the cluster knows.
const LEFT_WITHIN: Duration = Duration::from_secs(1);

/// The outcome of one attempt to acquire a lease.
enum AcquireOutcome {
    Came(Box<Lease>),
    /// The time to wait is over.
    Late,
    /// The cluster did not hear of us for too long, or somebody ended the session.
    SessionOver,
}

/// The outcome of waiting for a grant.
enum WaitOutcome {
    Granted(FencingToken),
    Late,
    SessionOver,
}

/// The options for acquiring a lease, from [`Cluster::lease`](crate::Cluster::lease). Each acquisition opens its own session.
#[derive(Clone)]
pub struct LeaseRequest {
    client: Client,
    lease: LeaseName,
    ttl: Duration,
    stop_budget: Option<Duration>,
    priority: i32,
    lock_delay: Duration,
    meta: std::collections::BTreeMap<String, String>,
    owner: String,
    given_up: CancellationToken,
}

impl LeaseRequest {
    pub(crate) fn new(client: Client, lease: LeaseName, owner: String) -> Self {
        Self {
            client,
            lease,
            ttl: TTL,
            stop_budget: None,
            priority: 0,
            lock_delay: Duration::ZERO,
            meta: Default::default(),
            owner,
            given_up: CancellationToken::new(),
        }
    }

    /// Stops waiting when `given_up` is cancelled. A queued request then leaves the queue and fails with
    /// [`Error::NotGranted`] within about a second. A dropped future, by contrast, stays queued until its session
    /// expires.
    #[must_use]
    pub fn until_cancelled(mut self, given_up: CancellationToken) -> Self {
        self.given_up = given_up;
        self
    }

    /// Sets the time to live: how long other clients wait after this holder crashes. Default: 3 s. The cluster accepts
    /// 200 ms to 24 h.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long the holder needs to stop its work. [`Lease::lost`] completes this long before the lease can expire
    /// and be granted again. Default: a quarter of the TTL.
    ///
    /// Keep it well below three quarters of the TTL, or the lease is lost between two renewals.
    #[must_use]
    pub fn stop_budget(mut self, budget: Duration) -> Self {
        self.stop_budget = Some(budget);
        self
    }

    /// Sets the priority in the queue; higher goes first. Default: 0.
    #[must_use]
    pub fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets how long the lease stays unavailable after it expires, so that in-flight writes can finish. Default: zero.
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

    /// Sets the holder's name in `leaseward lease ls`. Default: the embedded node's name, or the program's name and
    /// process ID.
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
    /// - [`Error::Refused`] or [`Error::Failed`] if the request is rejected, for example for a TTL out of range.
    /// - [`Error::NotGranted`] if the token given to [`LeaseRequest::until_cancelled`] is cancelled.
    ///
    /// # Cancel safety
    /// Dropping the future stops the renewals. The session keeps its place, or a lease granted meanwhile, until the TTL
    /// expires. Use [`LeaseRequest::until_cancelled`] to leave sooner.
    pub async fn acquire(self) -> Result<Lease> {
        match self.acquire_until(None).await? {
            Some(lease) => Ok(lease),
            None => Err(Error::NotGranted),
        }
    }

    /// Like [`LeaseRequest::acquire`], but gives up after `within`. The call can take longer if the cluster is slow: it
    /// allows at least one full attempt, and up to 1 s to leave the queue.
    ///
    /// # Errors
    /// [`Error::NotGranted`] on timeout; otherwise as [`LeaseRequest::acquire`].
    pub async fn acquire_timeout(self, within: Duration) -> Result<Lease> {
        self.acquire_until(Some(Instant::now() + within)).await?.ok_or(Error::NotGranted)
    }

    /// Acquires the lease without queueing. Returns `None` if the lease is held, is in its lock delay, or the grant
    /// could not be confirmed in time. Cancel safety is as for [`LeaseRequest::acquire`].
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn try_acquire(self) -> Result<Option<Lease>> {
        match self.acquire_until(Some(Instant::now())).await {
            Err(Error::Refused(leaseward_state::Refusal::Held { .. } | leaseward_state::Refusal::Delayed { .. })) => {
                Ok(None)
            }
            other => other,
        }
    }

    async fn acquire_until(self, deadline: Option<Instant>) -> Result<Option<Lease>> {
        let mut stood_in_line = false;
        loop {
            match self.stand_in_line(deadline).await {
                Ok(AcquireOutcome::Came(lease)) => return Ok(Some(*lease)),
                Ok(AcquireOutcome::Late) => return Ok(None),
                Ok(AcquireOutcome::SessionOver) => stood_in_line = true,
                Err(error) if stood_in_line && error.is_retryable() => sleep(LINE_AGAIN_AFTER).await,
                Err(error) => return Err(error),
            }
            if self.given_up.is_cancelled() || deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Ok(None);
            }
        }
    }

    async fn stand_in_line(&self, deadline: Option<Instant>) -> Result<AcquireOutcome> {
        let ttl_ms = self.ttl.as_millis() as u64;
        let holder = format!("{:016x}", random::unique() as u64);
        let acquire = Acquire {
            lease: self.lease.clone(),
            session: SessionId(0),
            holder: format!("{}#{holder}", self.owner.chars().take(96).collect::<String>()),
            wait: deadline.is_none_or(|deadline| deadline > Instant::now()),
            priority: self.priority,
            lock_delay_ms: self.lock_delay.as_millis() as u64,
            meta: self.meta.clone(),
        };
        // Rule R1 holds for the opening too: the clock is read before it is sent.
        let sent = Moment::now();
        let command = Command::AcquireOpening { name: self.owner.clone(), ttl_ms, acquire };
        let strange = || Error::Failed {
            code: Code::MalformedMessage.into(),
            why: "unexpected response while acquiring a lease".into(),
        };
        // Whoever waits for so long only does not wait for an outage, either.
        let patience = match deadline {
            Some(deadline) if deadline > Instant::now() => (deadline - Instant::now()).clamp(ATTEMPT, WRITE_WITHIN),
            _ => WRITE_WITHIN,
        };
        let Reply::Atomic(replies) = self.client.write_within(command, patience).await?.reply else {
            return Err(strange());
        };
        let (Some(Reply::Session(session)), Some(reply)) = (replies.first(), replies.get(1)) else {
            return Err(strange());
        };
        let session = *session;
        let keeper = Keeper::start(self.client.clone(), session, self.ttl, sent);
        let mut waited = match reply {
            Reply::Granted { grant, .. } => WaitOutcome::Granted(grant.token),
            _ => self.wait_for_grant(&keeper, deadline).await?,
        };
        let budget = self.stop_budget.unwrap_or(self.ttl / 4);
        if let WaitOutcome::Granted(token) = waited {
            // If the answer came late, the lease is had only once a renewal says for how long.
            waited = tokio::select! {
                waited = until_believed(&keeper, token, budget.min(self.ttl * 3 / 4), deadline) => waited,
                () = self.given_up.cancelled() => WaitOutcome::Late,
            };
        }
        let token = match waited {
            WaitOutcome::Granted(token) => token,
            WaitOutcome::Late => {
                let client = self.client.clone();
                let leaving = tokio::spawn(async move { client.write(Command::EndSession { session }).await });
                // Whoever gave up may be about to exit, and would get the lease all the same.
                timeout(LEFT_WITHIN, leaving).await.ok();
                return Ok(AcquireOutcome::Late);
            }
            WaitOutcome::SessionOver => return Ok(AcquireOutcome::SessionOver),
        };
        let lease = Lease::new(self.client.clone(), keeper, self.lease.clone(), token, budget);
        Ok(AcquireOutcome::Came(Box::new(lease)))
    }

    /// The answers to renewals say what the session holds; the grant shows up there.
    async fn wait_for_grant(&self, keeper: &Keeper, deadline: Option<Instant>) -> Result<WaitOutcome> {
        let mut standing = keeper.standing();
        // Often enough that a waiter's turn is not wasted, seldom enough that waiting costs the leader nothing.
        let look = (keeper.ttl() / 16).clamp(Duration::from_millis(20), Duration::from_millis(250));
        loop {
            {
                let now = standing.borrow_and_update();
                if let Some(token) = now.held.get(&self.lease) {
                    return Ok(WaitOutcome::Granted(*token));
                }
                if now.over {
                    return Ok(WaitOutcome::SessionOver);
                }
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Ok(WaitOutcome::Late);
            }
            let wake = Instant::now() + look;
            tokio::select! {
                changed = standing.changed() => if changed.is_err() { return Err(Error::Unknown) },
                () = sleep_until(deadline.map_or(wake, |deadline| wake.min(deadline))) => keeper.renew_now(),
                () = self.given_up.cancelled() => return Ok(WaitOutcome::Late),
            }
        }
    }
}

/// Waits until the session that was granted a lease is believed in for longer than `least`.
async fn until_believed(
    keeper: &Keeper,
    token: FencingToken,
    least: Duration,
    deadline: Option<Instant>,
) -> WaitOutcome {
    let mut standing = keeper.standing();
    let late = async {
        match deadline {
            // One attempt is always worth it.
            Some(deadline) => sleep_until(deadline.max(Instant::now() + ATTEMPT)).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        now = standing.wait_for(|now| now.over || now.remaining() > least) => match now {
            Ok(now) if !now.over => WaitOutcome::Granted(token),
            _ => WaitOutcome::SessionOver,
        },
        () = late => WaitOutcome::Late,
    }
}
