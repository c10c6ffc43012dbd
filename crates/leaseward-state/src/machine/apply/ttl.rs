//! Changes the TTL of a machine's open session.
//!
//! Invariant: the session's TTL is never shorter than one that a server's deadline still rests on.

use crate::command::{Outcome, Reply};
use crate::machine::host::TtlChange;
use crate::name::MachineName;
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::session::check_ttl;
use crate::state::State;
use crate::token::SessionId;

impl DocRow for TtlChange {
    const TABLE: &str = "machine_ttl_changes";
    type Key = MachineName;
}

pub(super) fn set_ttl(
    state: &mut State,
    name: &MachineName,
    (session, sequence): (SessionId, u64),
    ttl_ms: u64,
    waited_ms: u64,
) -> Outcome {
    check_ttl(ttl_ms)?;
    let is_own = state.machine(name).and_then(|machine| machine.session) == Some(session);
    let current = state.session(session).filter(|_| is_own).ok_or(Refusal::NoSession { session })?.ttl_ms;
    if state.machines.ttl_changes.get(name).is_some_and(|latest| sequence < latest.sequence) {
        return Err(Refusal::Outdated(format!("machine/{name} has requested another TTL since")));
    }
    state.machines.ttl_changes.set(name, TtlChange { sequence });

    // A longer TTL is safe at once. A shorter one waits out the current TTL, on which a server's deadline may rest.
    if ttl_ms == current || ttl_ms < current && waited_ms < current && !SafetyRule::TtlWait.is_disabled() {
        return Ok(Reply::from_ttl_ms(current));
    }
    state.sessions.set_ttl(session, ttl_ms);
    Ok(Reply::from_ttl_ms(ttl_ms))
}
