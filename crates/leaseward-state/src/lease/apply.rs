//! Granting, queueing for, and ending leases.

pub(crate) mod restore_wait;

use std::collections::BTreeSet;

use self::restore_wait::{check_max_ttl, end_restore_wait, is_own_lease, is_withheld, set_max_ttl, withheld};
use super::{Grant, GrantEnd, Lease, LeaseBounds, LeaseState, Leases, WITHHELD, Waiter};
use crate::command::{Acquire, Outcome, Reply};
use crate::event::Event;
use crate::lease::command::LeaseCommand;
use crate::limits::{LEASES_MAX, LOCK_DELAY_MS_MAX, META_BYTES_MAX, NAME_BYTES_MAX, WAITERS_MAX};
use crate::name::LeaseName;
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, not_found};
use crate::rules::SafetyRule;
use crate::shares::{Pool, has_shares};
use crate::state::capability::{Capability, Hooks};
use crate::state::{CAPABILITIES, State};
use crate::token::{FencingToken, SessionId};

stored!(Leases: all, bounds; waits, waiter_count);

impl Capability for Leases {
    const HOOKS: Hooks = Hooks {
        loaded: |state| {
            state.leases.waits = state.leases.index_waiters();
            state.leases.waiter_count = state.leases.count_waiters();
        },
        check_invariants: check_leases,
        ..Hooks::NONE
    };
}

impl DocRow for LeaseBounds {
    const TABLE: &str = "lease_bounds";
    type Key = ();
}

pub(crate) fn acquire_lease(state: &mut State, acquire: &Acquire, events: &mut Vec<Event>) -> Outcome {
    // Every refusal precedes the first change. `acquire_opening` relies on that to undo only its session.
    check_acquire(acquire)?;
    check_not_of_service(state, &acquire.lease)?;
    if let Some((timer, _)) = state.timer_of(&acquire.lease) {
        let why = format!("it belongs to a timer: use `leaseward timer run {timer}`, or another name");
        return Err(Refusal::InUse { kind: "lease".into(), name: acquire.lease.to_string(), why });
    }
    let session = state.session(acquire.session).filter(|_| !state.is_session_revoked(acquire.session));
    let session = session.ok_or(Refusal::NoSession { session: acquire.session })?;
    if !is_own_lease(state, &acquire.lease) {
        check_max_ttl(state, session.ttl_ms, acquire.lock_delay_ms)?;
    }

    // A free lease has no record, and is granted at once. The exception is the wait after a restore, when a holder that
    // the backup does not know may still consider it valid.
    let unknown;
    let is_for_agent = has_shares(state) && state.is_agent_lease(&acquire.lease);
    let lease = match state.lease(&acquire.lease) {
        Some(lease) => lease,
        None if state.leases.all.len() >= LEASES_MAX && !is_for_agent => {
            return Err(Refusal::TooMany { what: "leases".into(), max: LEASES_MAX as u64 });
        }
        None if is_withheld(state, &acquire.lease) => {
            unknown =
                Lease { created: state.revision(), modified: state.revision(), state: WITHHELD, waiters: Vec::new() };
            &unknown
        }
        None => return Ok(grant_lease(state, &acquire.lease, waiter(acquire, state.revision()), Vec::new(), events)),
    };

    // The holder is retrying after a lost reply, and already has the lease.
    if let Some(grant) = lease.grant()
        && grant.session == acquire.session
        && grant.holder == acquire.holder
    {
        return Ok(Reply::Granted { lease: acquire.lease.clone(), grant: grant.clone() });
    }
    if let Some(ahead) = position(&lease.waiters, acquire.session, &acquire.holder) {
        return Ok(Reply::Queued { ahead });
    }

    if !acquire.wait {
        return Err(unavailable(state, &acquire.lease, lease));
    }
    if lease.waiters.len() >= WAITERS_MAX {
        return Err(Refusal::TooMany { what: format!("waiters for {}", acquire.lease), max: WAITERS_MAX as u64 });
    }
    if !is_for_agent {
        Pool::Waiters.check_limit(state)?;
    }

    let mut lease = Lease::clone(lease);
    // Queue behind all waiters of the same or a higher priority.
    let index = lease.waiters.partition_point(|other| other.priority >= acquire.priority);
    lease.waiters.insert(index, waiter(acquire, state.revision()));
    state.leases.waits.entry(acquire.session).or_default().insert(acquire.lease.clone());
    put_lease(state, &acquire.lease, lease);
    events.push(Event::LeaseQueued { lease: acquire.lease.clone(), holder: acquire.holder.clone() });
    Ok(Reply::Queued { ahead: index as u32 })
}

pub(crate) fn withdraw(state: &mut State, name: &LeaseName, session: SessionId, holder: &str) -> Reply {
    if let Some(lease) = state.lease(name)
        && position(&lease.waiters, session, holder).is_some()
    {
        let mut lease = Lease::clone(lease);
        lease.waiters.retain(|waiter| waiter.session != session || waiter.holder != holder);
        unindex_waiter(state, name, session, &lease.waiters);
        put_lease(state, name, lease);
    }
    Reply::Done
}

pub(crate) fn release(state: &mut State, name: &LeaseName, token: FencingToken, events: &mut Vec<Event>) -> Outcome {
    check_token(state, name, token)?;
    if name.server().is_some() {
        return Err(server_lease(name));
    }
    check_not_of_service(state, name)?;
    if state.timer_of(name).is_some_and(|(_, timer)| timer.running().is_some()) {
        let why = "a timer's run holds it: an operator can end that attempt with `leaseward lease revoke`".into();
        return Err(Refusal::InUse { kind: "lease".into(), name: name.to_string(), why });
    }
    end_grant(state, name, GrantEnd::Released, 0, events);
    Ok(Reply::Done)
}

/// The holder may consider the lease valid until its deadline, so the leader ends the delay only after the session's
/// full TTL.
pub(crate) fn revoke(
    state: &mut State,
    name: &LeaseName,
    token: Option<FencingToken>,
    events: &mut Vec<Event>,
) -> Outcome {
    let lease = state.lease(name).ok_or_else(|| not_found("lease", name))?;
    let current = lease.grant().ok_or_else(|| unavailable(state, name, lease))?.token;
    check_token(state, name, token.unwrap_or(current))?;
    if name.server().is_some() {
        return Err(server_lease(name));
    }
    check_not_of_service(state, name)?;
    end_grant(state, name, GrantEnd::Revoked, holder_ttl_ms(state, name), events);
    Ok(Reply::Done)
}

pub(crate) fn end_delay(state: &mut State, name: &LeaseName, token: FencingToken, events: &mut Vec<Event>) -> Outcome {
    check_not_of_service(state, name)?;
    let delayed = state.lease(name).map(|lease| &lease.state);
    match delayed {
        Some(LeaseState::Delayed { token: delayed_token, .. })
            if *delayed_token == token && name.server().is_none() =>
        {
            grant_to_next_waiter(state, name, events);
            Ok(Reply::Done)
        }
        _ => Err(Refusal::Outdated(format!("lease/{name} is not delayed under token {token}"))),
    }
}

/// Ends a grant that is not a server's, and passes the lease on or delays it.
///
/// A revoked or superseded holder may consider its lease valid for its session's TTL.
pub(crate) fn end_grant(state: &mut State, name: &LeaseName, why: GrantEnd, ttl_ms: u64, events: &mut Vec<Event>) {
    let Some(grant) = state.lease(name).and_then(|lease| lease.grant()).cloned() else { return };
    state.sessions.remove_lease(name, grant.session, state.revision());
    events.push(Event::LeaseEnded { lease: name.clone(), token: grant.token, why });

    // The delay covers the time for which the former holder may still act. An expiry comes after the holder's deadline,
    // so only the lock-delay is left. A revoked or superseded holder may still have its whole TTL.
    let may_still_run = CAPABILITIES.iter().any(|capability| (capability.grant_ended)(state, name, events));
    let delay_ms = match why {
        _ if may_still_run && SafetyRule::TimerFence.is_disabled() => 0,
        // The worker has not reported, so it may run until its deadline, and then needs the grace period.
        _ if may_still_run && why != GrantEnd::Expired => ttl_ms + grant.lock_delay_ms,
        GrantEnd::Released => 0,
        GrantEnd::Expired => grant.lock_delay_ms,
        GrantEnd::Revoked | GrantEnd::Superseded => grant.lock_delay_ms.max(ttl_ms),
    };

    if delay_ms == 0 {
        grant_to_next_waiter(state, name, events);
    } else {
        let mut lease = Lease::clone(state.lease(name).expect("a lease with a grant exists"));
        lease.state = LeaseState::Delayed { token: grant.token, delay_ms };
        put_lease(state, name, lease);
    }
}

fn holder_ttl_ms(state: &State, name: &LeaseName) -> u64 {
    let session = state.lease(name).and_then(|lease| lease.grant()).and_then(|grant| state.session(grant.session));
    session.map_or(0, |session| session.ttl_ms)
}

/// Grants a free lease to its next waiter, or deletes it.
fn grant_to_next_waiter(state: &mut State, name: &LeaseName, events: &mut Vec<Event>) {
    let Some(lease) = state.lease(name) else { return };
    let mut waiters = lease.waiters.clone();
    if waiters.is_empty() {
        state.leases.all.remove(name);
    } else if is_withheld(state, name) {
        put_lease(state, name, Lease { state: WITHHELD, ..Lease::clone(lease) });
    } else {
        let next = waiters.remove(0);
        unindex_waiter(state, name, next.session, &waiters);
        grant_lease(state, name, next, waiters, events);
    }
}

/// Grants a lease. Its fencing token is the generation and the revision of this entry (rule R7).
pub(crate) fn grant_lease(
    state: &mut State,
    name: &LeaseName,
    to: Waiter,
    waiters: Vec<Waiter>,
    events: &mut Vec<Event>,
) -> Reply {
    let grant = Grant {
        session: to.session,
        holder: to.holder,
        token: FencingToken::new(state.generation(), state.revision()),
        at: state.now(),
        meta: to.meta,
        lock_delay_ms: to.lock_delay_ms,
    };

    // The lease and its session's list change together, because ending a session finds its leases in that list.
    let created = state.lease(name).map_or(state.revision(), |lease| lease.created);
    let lease = Lease { created, modified: state.revision(), state: LeaseState::Held(grant.clone()), waiters };
    state.leases.store(name, lease);
    state.sessions.add_lease(name, to.session, state.revision());
    events.push(Event::LeaseGranted {
        lease: name.clone(),
        token: grant.token,
        session: grant.session,
        holder: grant.holder.clone(),
    });
    Reply::Granted { lease: name.clone(), grant }
}

pub(crate) fn put_lease(state: &mut State, name: &LeaseName, mut lease: Lease) {
    lease.modified = state.revision();
    state.leases.store(name, lease);
}

/// Updates the index after a waiter leaves a queue. Its session may still be in `left`, under another holder name.
fn unindex_waiter(state: &mut State, name: &LeaseName, session: SessionId, left: &[Waiter]) {
    if left.iter().any(|waiter| waiter.session == session) {
        return;
    }
    let Some(waits) = state.leases.waits.get_mut(&session) else { return };
    waits.remove(name);
    if waits.is_empty() {
        state.leases.waits.remove(&session);
    }
}

/// Takes these sessions out of every queue.
pub(crate) fn remove_waiters(state: &mut State, ended: &[SessionId]) {
    let waited: BTreeSet<LeaseName> = ended.iter().filter_map(|id| state.leases.waits.remove(id)).flatten().collect();
    for name in waited {
        let mut lease = Lease::clone(state.lease(&name).expect("a lease in the waiter index exists"));
        lease.waiters.retain(|waiter| state.leases.waits.contains_key(&waiter.session));
        put_lease(state, &name, lease);
    }
}

pub(crate) fn check_token(state: &State, lease: &LeaseName, given: FencingToken) -> Result<(), Refusal> {
    let current = state.token(lease);
    if current == Some(given) {
        return Ok(());
    }
    Err(Refusal::StaleToken { lease: lease.to_string(), given, current })
}

pub(crate) fn unavailable(state: &State, name: &LeaseName, lease: &Lease) -> Refusal {
    match &lease.state {
        LeaseState::Held(grant) => {
            let owner = state.session(grant.session).map_or("?", |session| session.owner.name());
            let holder = if grant.holder.is_empty() { owner.to_owned() } else { grant.holder.clone() };
            Refusal::Held { lease: name.to_string(), holder, token: grant.token }
        }
        LeaseState::Delayed { .. } if is_withheld(state, name) => withheld(name),
        LeaseState::Delayed { token, .. } => Refusal::Delayed { lease: name.to_string(), token: *token },
    }
}

fn check_acquire(acquire: &Acquire) -> Result<(), Refusal> {
    if acquire.lease.as_str().starts_with("server/") {
        return Err(server_lease(&acquire.lease));
    }
    if acquire.lock_delay_ms > LOCK_DELAY_MS_MAX {
        return Err(Refusal::Invalid(format!("the lock-delay must be at most {LOCK_DELAY_MS_MAX} ms")));
    }
    if acquire.holder.len() > NAME_BYTES_MAX {
        return Err(Refusal::Invalid(format!("the holder name must be at most {NAME_BYTES_MAX} bytes")));
    }
    let meta: usize = acquire.meta.iter().map(|(key, value)| key.len() + value.len()).sum();
    if meta > META_BYTES_MAX {
        return Err(Refusal::Invalid(format!("lease metadata must be at most {META_BYTES_MAX} bytes, not {meta}")));
    }
    Ok(())
}

fn server_lease(name: &LeaseName) -> Refusal {
    Refusal::InUse {
        kind: "lease".into(),
        name: name.to_string(),
        why: "leases under server/ are reserved for servers: use `leaseward server start`, `stop` or `move`".into(),
    }
}

fn waiter(acquire: &Acquire, queued: crate::token::Revision) -> Waiter {
    Waiter {
        session: acquire.session,
        holder: acquire.holder.clone(),
        priority: acquire.priority,
        queued,
        meta: acquire.meta.clone(),
        lock_delay_ms: acquire.lock_delay_ms,
    }
}

fn position(waiters: &[Waiter], session: SessionId, holder: &str) -> Option<u32> {
    let index = waiters.iter().position(|waiter| waiter.session == session && waiter.holder == holder)?;
    Some(index as u32)
}

pub(crate) fn apply_lease(state: &mut State, command: &LeaseCommand, events: &mut Vec<Event>) -> Outcome {
    match command {
        LeaseCommand::SetMaxTtl { ttl_ms } => set_max_ttl(state, *ttl_ms, events),
        LeaseCommand::ReplaceMaxTtl { from_ms, .. } if *from_ms != state.max_ttl_ms() => {
            Err(Refusal::Outdated("max_ttl was changed after it was read".into()))
        }
        LeaseCommand::ReplaceMaxTtl { to_ms, .. } => set_max_ttl(state, *to_ms, events),
        LeaseCommand::EndRestoreWait => Ok(end_restore_wait(state, events)),
    }
}

fn check_not_of_service(state: &State, lease: &LeaseName) -> Result<(), Refusal> {
    let Some(service) = state.service_of(lease) else { return Ok(()) };
    let why = format!("it belongs to the service {service}: use `leaseward service move` or `rm`");
    Err(Refusal::InUse { kind: "lease".into(), name: lease.to_string(), why })
}

fn check_leases(state: &State) -> Result<(), String> {
    if state.leases.waiter_count != state.leases.count_waiters() {
        return Err(format!("{} waiters are counted, but the queues have another number", state.leases.waiter_count));
    }
    for (name, lease) in state.leases() {
        match &lease.state {
            LeaseState::Held(grant) => {
                let Some(session) = state.session(grant.session) else {
                    return Err(format!("lease/{name} is held by session {}, which has ended", grant.session));
                };
                if !session.leases.contains(name) {
                    return Err(format!("session {} holds lease/{name}, but does not list it", session.id));
                }
                if grant.token.revision() > state.revision() || grant.token.generation() > state.generation() {
                    return Err(format!("token {} of lease/{name} is newer than the state", grant.token));
                }
            }
            LeaseState::Delayed { token, .. } => {
                if *token == FencingToken::UNKNOWN && state.restore_wait().is_none() {
                    return Err(format!("lease/{name} waits for the end of a wait that is over"));
                }
                if token.revision() > state.revision() {
                    return Err(format!("token {token} of lease/{name} is newer than the state"));
                }
            }
        }

        // The highest priority comes first, and then the earliest arrival.
        for pair in lease.waiters.windows(2) {
            let ordered =
                (-i64::from(pair[0].priority), pair[0].queued) <= (-i64::from(pair[1].priority), pair[1].queued);
            if !ordered {
                return Err(format!("the waiters of lease/{name} are out of order"));
            }
        }
        if let Some(waiter) = lease.waiters.iter().find(|waiter| state.is_session_revoked(waiter.session)) {
            return Err(format!("session {} is queued for lease/{name}, but its token is revoked", waiter.session));
        }
        if let Some(waiter) = lease.waiters.iter().find(|w| state.session(w.session).is_none()) {
            return Err(format!("session {} is queued for lease/{name}, but has ended", waiter.session));
        }
    }

    if state.leases.index_waiters() != state.leases.waits {
        return Err("the waiter index does not match the lease queues".into());
    }
    Ok(())
}
