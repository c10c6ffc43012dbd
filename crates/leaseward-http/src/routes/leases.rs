//! Routes to list, get, acquire, release and revoke leases.
//!
//! Invariants: a client that stops waiting leaves the queue. A session opened for an acquire ends if the lease is not
//! granted, or if the grant cannot be reported. A client with an idempotency key can still learn of the grant by
//! retrying at any node.

mod poll;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use leaseward_os::spawn;
use leaseward_raft::net::wire::Renewal;
use leaseward_state::command::Acquire;
use leaseward_state::lease::LeaseCommand;
use leaseward_state::propose::{NotCommitted, Propose};
use leaseward_state::{Code, Command, LeaseName, Refusal, Reply, Revision, SessionId};
use serde::Deserialize;
use tokio::time::{Duration, Instant, sleep, sleep_until};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Freshness, NoParams, Params, Write, check_applied, name, not_found, wait};
use crate::limits::TTL_MS_DEFAULT;
use crate::model::{
    AcquireLease, Lease, LeaseList, Revoke, StringU64, {self},
};
use crate::page::Page;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::{ListParams, sessions};
use crate::{problem, view};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, acquire, release))
        .routes(routes!(revoke))
        .routes(routes!(resume))
}

/// Lists leases.
#[utoipa::path(get, path = "/v1/leases", params(ListParams), responses((status = 200, body = LeaseList)))]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<LeaseList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.leases().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (leases, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let records: Vec<_> = leases.iter().map(|(_, lease)| *lease).collect();
    let remaining = remaining(&api, &fresh, records).await;
    let items = leases.into_iter().map(|(name, lease)| view::lease(&page.state, &remaining, name, lease)).collect();
    Ok(AtRevision(page.revision, Json(LeaseList { revision: page.revision.into(), items, next_page })))
}

/// Returns the remaining time of the sessions that hold these leases.
pub(super) fn remaining<'a>(
    api: &Api,
    fresh: &Freshness,
    leases: impl IntoIterator<Item = &'a leaseward_state::lease::Lease>,
) -> impl Future<Output = view::Remaining> {
    sessions::remaining(api, fresh, leases.into_iter().filter_map(|lease| Some(lease.grant()?.session)).collect())
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct PollParams {
    /// How long to wait for the lease to change. Maximum: 10m.
    #[serde(default)]
    wait: Option<model::Duration>,
    /// Wait for a change after this revision: the `Leaseward-Revision` of the previous response. Default: the current
    /// revision.
    #[serde(default)]
    after: Option<StringU64>,
}

/// Returns a lease that is held, is delayed or has waiters.
///
/// With `wait`, the response is sent when the lease's holder, state or queue changes, or when the time is up. A renewal
/// is not a change. A poll of a free lease may return early.
#[utoipa::path(
    get, path = "/v1/leases/{*name}", params(("name" = String, Path, description = "May contain slashes"), PollParams),
    responses((status = 200, body = Lease), (status = 404, description = "The lease is free"))
)]
async fn get(
    State(api): State<Api>,
    fresh: Freshness,
    Path(lease): Path<String>,
    Params(params): Params<PollParams>,
) -> Result<AtRevision<Response>, Fault> {
    let lease: LeaseName = name(&lease)?;
    let deadline = Instant::now() + params.wait.map(wait).transpose()?.unwrap_or_default();
    let state = poll::next_change(&api, &fresh, &lease, params.after.map(Into::into), deadline).await?;
    let Some(found) = state.lease(&lease) else {
        // The next poll resumes at this revision, so it must be one at which the lease was free.
        return Ok(AtRevision(state.revision(), not_found("lease", &lease).into_response()));
    };
    let object = view::lease(&state, &remaining(&api, &fresh, [found]).await, &lease, found);
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.modified.0, object)))
}

/// Acquires a lease, optionally waiting for it.
///
/// Repeating the request with the same holder and session is safe. Renew the session immediately after the response:
/// the time to live counts from when a renewal is sent.
#[utoipa::path(
    put, path = "/v1/leases/{*name}", params(("name" = String, Path, description = "May contain slashes")),
    request_body = AcquireLease, responses((status = 200, body = Lease))
)]
async fn acquire(
    State(api): State<Api>,
    Path(lease): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    mut write: Write,
    Body(body): Body<AcquireLease>,
) -> Result<AtRevision<Response>, Fault> {
    let lease: LeaseName = name(&lease)?;
    write.without_version()?;
    let time_limit = body.wait.map(wait).transpose()?.filter(|wait| !wait.is_zero());
    let ttl_ms = body.ttl.map_or(TTL_MS_DEFAULT, model::Duration::millis);
    let started = Instant::now();
    // A claim that fails is withdrawn, and reports an uncertain withdrawal itself.
    write.change_slot = Default::default();

    // Propose in a separate task. If the client disconnects meanwhile, the task still produces the claim, and dropping
    // it withdraws the acquire.
    let claim = Claim::propose(api.clone(), write, lease, body, ttl_ms, time_limit.is_some());
    let mut claim = spawn(claim).await.map_err(|error| problem::of(Code::Internal, error.to_string()))??;

    let outcome = match claim.queued {
        true => claim.wait(started + time_limit.unwrap_or_default(), ttl_ms).await,
        false => Ok(()),
    };
    let granted = match outcome {
        Ok(()) => claim.granted(started),
        Err(mut fault) => {
            if let Fault::Problem(problem) = &mut fault {
                problem.waited = time_limit.map(|_| started.elapsed().into());
            }
            Err(fault)
        }
    };

    match granted {
        Ok(granted) => {
            claim.open = false;
            Ok(granted)
        }
        Err(fault) => {
            // Clean up here and not on drop, so that the caller has left the queue when it reads the response.
            claim.open = false;
            // If the outcome is unknown, keep a possible grant: the caller can retry with the same key.
            if !matches!(&fault, Fault::Problem(problem) if problem.code == Code::OutcomeUnknown) {
                claim.cancel().await;
            }
            Err(fault)
        }
    }
}

/// Opens a session for the holder and acquires with it, in one entry.
async fn open_and_acquire(
    api: &Api,
    write: &Write,
    ttl_ms: u64,
    acquire: Acquire,
) -> Result<(SessionId, Revision, Reply), Fault> {
    let command = Command::AcquireOpening { name: acquire.holder.clone(), ttl_ms, acquire };
    match api.commit(write, 2, Vec::new(), command).await? {
        (committed, Reply::Atomic(replies)) => match <[Reply; 2]>::try_from(replies) {
            Ok([Reply::Session(session), reply]) => Ok((session, committed, reply)),
            Ok([other, _]) => Err(unexpected(&other)),
            Err(replies) => Err(unexpected(&Reply::Atomic(replies))),
        },
        (_, other) => Err(unexpected(&other)),
    }
}

fn unexpected(reply: &Reply) -> Fault {
    problem::of(Code::Internal, format!("unexpected reply while acquiring the lease: {reply:?}")).into()
}

/// Under overload, a waiter that gives up retries its withdrawal for this long, at the interval below.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);
const WITHDRAW_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// An acquire in progress. It is withdrawn if the client disconnects, unless it was granted under an idempotency key.
struct Claim {
    api: Api,
    lease: LeaseName,
    session: SessionId,
    holder: String,
    /// The session was opened for this request.
    owns_session: bool,
    queued: bool,
    /// The caller has an idempotency key, with which it can get the result from any node.
    is_named: bool,
    /// The entry that granted the lease, or queued the waiter.
    committed: Revision,
    /// The caller has not been sent the outcome yet.
    open: bool,
}

impl Claim {
    /// Proposes the acquire. That is one entry, even if a session is opened for it.
    async fn propose(
        api: Api,
        write: Write,
        lease: LeaseName,
        body: AcquireLease,
        ttl_ms: u64,
        wait: bool,
    ) -> Result<Self, Fault> {
        let requested_session = body.session.map(|session| SessionId(session.0));
        if requested_session.is_none() && write.fence.is_some() {
            let detail = "an acquire with Leaseward-Fence requires an existing `session`";
            return Err(problem::of(Code::Unsupported, detail).into());
        }

        let acquire = Acquire {
            lease: lease.clone(),
            session: requested_session.unwrap_or(SessionId(0)),
            holder: body.holder.clone(),
            wait,
            priority: body.priority,
            lock_delay_ms: body.lock_delay.map_or(0, model::Duration::millis),
            meta: body.meta,
        };
        let (session, committed, reply) = match requested_session {
            Some(session) => {
                let (committed, reply) = api.commit_single(&write, Command::Acquire(acquire)).await?;
                (session, committed, reply)
            }
            None => open_and_acquire(&api, &write, ttl_ms, acquire).await?,
        };

        let queued = match reply {
            Reply::Granted { .. } => false,
            Reply::Queued { .. } => true,
            other => return Err(unexpected(&other)),
        };
        let (owns_session, is_named) = (requested_session.is_none(), write.is_named());
        Ok(Self { api, lease, session, holder: body.holder, owns_session, queued, is_named, committed, open: true })
    }

    /// Waits for the grant. Meanwhile it renews a session that it opened, because the client does not know it yet.
    async fn wait(&self, deadline: Instant, ttl_ms: u64) -> Result<(), Fault> {
        let mut published = self.api.replica.published();
        let renew_interval = Duration::from_millis(ttl_ms / 4);
        let mut renew_at = Instant::now() + renew_interval;

        loop {
            let state = std::sync::Arc::clone(&published.borrow_and_update().state);
            // Until this node has applied the claim's entry, its queue does not show the waiter.
            check_applied(&state, self.committed, &self.subject())?;
            if self.is_granted(&state) {
                return Ok(());
            }
            if state.session(self.session).is_none() {
                return Err(self.api.refusal_fault(&Refusal::NoSession { session: self.session }));
            }
            let waits = state.lease(&self.lease).is_some_and(|lease| {
                lease.waiters.iter().any(|waiter| waiter.session == self.session && waiter.holder == self.holder)
            });
            if !waits {
                return Err(self.held());
            }

            tokio::select! {
                changed = published.changed() => if changed.is_err() { return Err(self.held()) },
                () = sleep_until(deadline) => return self.withdraw().await,
                () = sleep_until(renew_at), if self.owns_session => {
                    renew_at = Instant::now() + renew_interval;
                    self.renew().await;
                }
            }
        }
    }

    fn subject(&self) -> String {
        format!("the request of {} for lease/{}", self.holder, self.lease)
    }

    async fn renew(&self) {
        self.api.replica.renew(vec![Renewal { session: self.session, known: Revision(0) }]).await;
    }

    /// Leaves the queue, unless the grant came first.
    ///
    /// If the withdrawal is uncertain and the session is the caller's own, the outcome is reported as unknown. The
    /// waiter could be granted the lease later, and the caller would renew it without knowing.
    async fn withdraw(&self) -> Result<(), Fault> {
        let has_left = self.leave().await;
        if self.is_granted(&self.api.local_state()) {
            return Ok(());
        }
        match has_left || self.owns_session {
            true => Err(self.held()),
            false => {
                let detail = format!(
                    "{} timed out, but may still be queued and granted later: check the lease, or retry",
                    self.subject()
                );
                Err(problem::of(Code::OutcomeUnknown, detail).into())
            }
        }
    }

    /// Leaves the queue, with retries under overload. Returns whether the withdrawal is committed and applied here.
    async fn leave(&self) -> bool {
        let until = Instant::now() + WITHDRAW_TIMEOUT;
        loop {
            let (lease, session, holder) = (self.lease.clone(), self.session, self.holder.clone());
            match self.api.replica.propose(Command::Withdraw { lease, session, holder }.into()).await {
                // A node with a stalled disk gets the reply without applying it, and so may miss an earlier grant.
                Ok(done) => return self.api.local_state().revision() >= done.revision,
                Err(error @ NotCommitted::Rejected(_)) if error.is_retryable() && Instant::now() < until => {
                    sleep(WITHDRAW_RETRY_INTERVAL).await;
                }
                Err(_) => return false,
            }
        }
    }

    fn is_granted(&self, state: &leaseward_state::State) -> bool {
        let grant = state.lease(&self.lease).and_then(leaseward_state::lease::Lease::grant);
        grant.is_some_and(|grant| grant.session == self.session && grant.holder == self.holder)
    }

    fn held(&self) -> Fault {
        let state = self.api.local_state();
        match state.lease(&self.lease).and_then(leaseward_state::lease::Lease::grant) {
            Some(grant) => self.api.refusal_fault(&Refusal::Held {
                lease: self.lease.to_string(),
                holder: grant.holder.clone(),
                token: grant.token,
            }),
            None => {
                let wait = leaseward_core::internal::problems::restore_wait(&state)
                    .map_or_else(String::new, |wait| format!(": {wait}"));
                let detail = format!("lease/{} was not granted in time{wait}", self.lease);
                problem::of(Code::LeaseHeld, detail).into()
            }
        }
    }

    fn granted(&self, started: Instant) -> Result<AtRevision<Response>, Fault> {
        let state = self.api.local_state();
        check_applied(&state, self.committed, &self.subject())?;
        if !self.is_granted(&state) {
            return Err(self.held());
        }
        let found = state.lease(&self.lease).ok_or_else(|| not_found("lease", &self.lease))?;
        let mut remaining = sessions::local_remaining(&self.api, self.session);
        if let Some(session) = state.session(self.session).filter(|_| self.owns_session && !self.queued)
            && let Some(grant) = found.grant()
        {
            // This request opened the session, unless it is a retry under an idempotency key.
            let retried = self.is_named.then(|| self.api.replica.age_of(grant.at, grant.token.revision()));
            let age = started.elapsed().max(retried.unwrap_or_default());
            remaining.entry(self.session).or_insert(Duration::from_millis(session.ttl_ms).saturating_sub(age));
        }
        let object = view::lease(&state, &remaining, &self.lease, found);
        Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.modified.0, object)))
    }

    /// Undoes the request, but keeps a grant that another node may have reported to the caller. If none did, the
    /// session is not renewed, and expires.
    async fn cancel(&self) {
        let has_left = !self.queued || self.leave().await;
        if !self.owns_session || self.is_named && (!has_left || self.is_granted(&self.api.local_state())) {
            return;
        }
        self.api.replica.propose(Command::EndSession { session: self.session }.into()).await.ok();
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // A caller with a key may have learned of the grant from another node. If not, the session expires.
        if !self.open || self.is_named && !self.queued {
            return;
        }
        let claim = Self {
            api: self.api.clone(),
            lease: self.lease.clone(),
            holder: self.holder.clone(),
            open: false,
            ..*self
        };
        spawn(async move { claim.cancel().await });
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ReleaseParams {
    /// The holder's fencing token.
    token: StringU64,
}

/// Releases a lease.
///
/// Its session stays open for other leases. If it has none and is not renewed, it is closed as idle.
#[utoipa::path(
    delete, path = "/v1/leases/{*name}",
    params(("name" = String, Path, description = "May contain slashes"), ReleaseParams), responses((status = 204))
)]
async fn release(
    State(api): State<Api>,
    Path(lease): Path<String>,
    Params(params): Params<ReleaseParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    write.without_version()?;
    let command = Command::Release { lease: name(&lease)?, token: params.token.into() };
    let (revision, _) = api.commit_single(&write, command).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}

/// Revokes a lease.
///
/// The next holder must wait until the previous one can no longer consider the lease valid.
#[utoipa::path(post, path = "/v1/leases:revoke", request_body = Revoke, responses((status = 204)))]
async fn revoke(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<Revoke>,
) -> Result<AtRevision<StatusCode>, Fault> {
    write.without_condition()?;
    let command = Command::Revoke { lease: name(&body.name)?, token: body.token.map(Into::into) };
    let (revision, _) = api.commit_single(&write, command).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}

/// Ends the wait after a restore, during which clients get no leases.
///
/// Stop every program that may hold a lease of the old cluster first, or a lease can have two holders.
#[utoipa::path(post, path = "/v1/leases:resume", responses((status = 204)))]
async fn resume(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    write.without_condition()?;
    let (revision, _) = api.commit_single(&write, LeaseCommand::EndRestoreWait.into()).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}
