//! Opening and ending sessions.

use std::sync::Arc;

use imbl::OrdSet;

use super::{Owner, Session, SessionEnd, SessionHost, Sessions, check_ttl};
use crate::command::{Acquire, Outcome, Reply};
use crate::event::Event;
use crate::lease::GrantEnd;
use crate::lease::apply::{acquire_lease, end_grant, remove_waiters};
use crate::limits::{MACHINES_MAX, SESSIONS_MAX, TEXT_BYTES_MAX};
use crate::refusal::Refusal;
use crate::shares::{Pool, has_shares};
use crate::state::capability::{Capability, Hooks, Orphan};
use crate::state::{CAPABILITIES, State};
use crate::token::SessionId;

impl Capability for Sessions {
    const HOOKS: Hooks = Hooks { loaded: index_leases, check_invariants: check_sessions, ..Hooks::NONE };
}

pub(crate) fn open_session(state: &mut State, name: &str, ttl_ms: u64, events: &mut Vec<Event>) -> Outcome {
    Pool::Sessions.check_limit(state)?;
    open_named_session(state, name, ttl_ms, events)
}

fn open_named_session(state: &mut State, name: &str, ttl_ms: u64, events: &mut Vec<Event>) -> Outcome {
    if name.len() > TEXT_BYTES_MAX {
        return Err(Refusal::Invalid("the client's name is too long".into()));
    }
    Ok(Reply::Session(new_session(state, Owner::Client(name.to_owned()), ttl_ms, events)?))
}

pub(crate) fn new_session(
    state: &mut State,
    owner: Owner,
    ttl_ms: u64,
    events: &mut Vec<Event>,
) -> Result<SessionId, Refusal> {
    check_ttl(ttl_ms)?;
    let reserve = if matches!(owner, Owner::Client(_)) && has_shares(state) { MACHINES_MAX } else { 0 };
    if state.sessions.len() >= SESSIONS_MAX - reserve {
        return Err(Refusal::TooMany { what: "open sessions".into(), max: (SESSIONS_MAX - reserve) as u64 });
    }

    // A revision is never reused, so a late renewal cannot be mistaken for one of a newer session.
    let id = SessionId(state.revision().0);
    let session = Session {
        id,
        owner: owner.clone(),
        ttl_ms,
        opened_at: state.now(),
        leases: OrdSet::new(),
        leases_revision: state.revision(),
    };
    state.sessions.all.insert(id, Arc::new(session));
    events.push(Event::SessionOpened { session: id, owner });
    Ok(id)
}

/// Records the host of the session that the current entry has opened, if it opened one.
pub(crate) fn record_host(state: &mut State, host: &str) {
    let id = SessionId(state.revision().0);
    if state.sessions.all.contains_key(&id) {
        state.sessions.hosts.set(&id, SessionHost { host: host.to_owned() });
    }
}

pub(crate) fn end_session(state: &mut State, session: SessionId, events: &mut Vec<Event>) -> Outcome {
    if state.session(session).is_none() {
        return Err(Refusal::NoSession { session });
    }
    finish_sessions(state, &[session], SessionEnd::Ended, events);
    Ok(Reply::Done)
}

/// Ends the sessions that are still open. Other commands have already ended the rest.
pub(crate) fn close_sessions(state: &mut State, sessions: &[SessionId], events: &mut Vec<Event>) -> Reply {
    let open: Vec<_> = sessions.iter().copied().filter(|id| state.sessions.all.contains_key(id)).collect();
    finish_sessions(state, &open, SessionEnd::Expired, events);
    Reply::Done
}

/// Ends open sessions, and then their grants.
pub(crate) fn finish_sessions(state: &mut State, ids: &[SessionId], why: SessionEnd, events: &mut Vec<Event>) {
    // Remove all of the sessions and their queue entries before any lease is passed on. Otherwise a lease could be
    // granted to a session that ends in this same entry.
    let mut ended = Vec::with_capacity(ids.len());
    for id in ids {
        let why = if why == SessionEnd::Expired && state.is_session_idle(*id) { SessionEnd::Idle } else { why };
        let Some(session) = state.sessions.all.remove(id) else { continue };
        state.sessions.openers.remove(id);
        state.sessions.hosts.remove(id);
        if state.kv.lease_of(*id).is_none() {
            events.push(Event::SessionEnded { session: *id, owner: session.owner.clone(), why });
        }
        for capability in CAPABILITIES {
            (capability.session_ended)(state, &session, why);
        }
        ended.push(session);
    }
    remove_waiters(state, ids);
    debug_assert!(ids.iter().all(|id| state.leases.awaited_by(*id).is_none()), "an ended session waits for no lease");

    // A capability may take over an orphaned lease. Any other lease is delayed or goes to its next waiter.
    let why = match why {
        SessionEnd::Ended | SessionEnd::Idle => GrantEnd::Released,
        SessionEnd::Expired => GrantEnd::Expired,
        SessionEnd::Superseded => GrantEnd::Superseded,
    };
    for session in &ended {
        for lease in &session.leases {
            let orphan = Orphan { lease, why, ttl_ms: session.ttl_ms };
            if !CAPABILITIES.iter().any(|capability| (capability.lease_orphaned)(state, &orphan, events)) {
                end_grant(state, lease, why, session.ttl_ms, events);
            }
        }
    }
}

/// Opens a session and acquires with it.
pub(crate) fn acquire_opening(
    state: &mut State,
    name: &str,
    ttl_ms: u64,
    acquire: &Acquire,
    events: &mut Vec<Event>,
) -> Outcome {
    if !state.is_agent_lease(&acquire.lease) {
        Pool::Sessions.check_limit(state)?;
    }
    let mut new_events = Vec::new();
    open_named_session(state, name, ttl_ms, &mut new_events)?;
    let session = SessionId(state.revision().0);
    let reply = acquire_lease(state, &Acquire { session, ..acquire.clone() }, &mut new_events).inspect_err(|_| {
        // A refused acquire has changed nothing, so only the session is left to remove.
        state.sessions.all.undo_insert(&session);
    })?;
    events.append(&mut new_events);
    Ok(Reply::Atomic(vec![Reply::Session(session), reply]))
}

fn index_leases(state: &mut State) {
    for (name, lease) in state.clone().leases() {
        if let Some(session) = lease.grant().and_then(|grant| state.sessions.all.loading().get_mut(&grant.session)) {
            Arc::make_mut(session).leases.insert(name.clone());
        }
    }
}

fn check_sessions(state: &State) -> Result<(), String> {
    for (id, session) in state.sessions() {
        for name in &session.leases {
            let holder = state.lease(name).and_then(|lease| lease.grant()).map(|grant| grant.session);
            if holder != Some(*id) {
                return Err(format!("session {id} lists lease/{name}, but does not hold it"));
            }
        }
        if let Owner::Machine(machine) = &session.owner
            && state.machine(machine).and_then(|machine| machine.session) != Some(*id)
        {
            return Err(format!("session {id} of machine/{machine} is not that machine's session"));
        }
    }
    Ok(())
}
