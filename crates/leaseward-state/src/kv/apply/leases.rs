//! Grants and ends the leases of keys. Some clients leak a lease with each request, so their sessions have no events.

use std::sync::Arc;

use crate::feature::KEY_OWNERS;
use crate::kv::command::{granted_ms, granted_ttl};
use crate::kv::error::KvError;
use crate::kv::spec::Bytes;
use crate::kv::{KeyLease, KvStore};
use crate::limits::TTL_MS_MAX;
use crate::limits::keys::{KEY_LEASES_MAX, KEY_TTL_SECONDS, RESERVE_THRESHOLD_LEASES, RESERVED_LEASES};
use crate::name::TokenName;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::session::apply::{finish_sessions, new_session};
use crate::session::{Owner, SessionEnd, check_ttl};
use crate::shares::Pool;
use crate::state::State;
use crate::token::{REVISION_BITS, SessionId};

pub(super) fn grant(state: &mut State, id: i64, ttl: i64, owner: Option<&TokenName>) -> Result<i64, Refusal> {
    let (ttl_ms, max_ms) = (granted_ms(ttl), granted_ms(*KEY_TTL_SECONDS.end()));
    if state.feature_level() < KEY_OWNERS {
        check_ttl(ttl_ms)?;
    } else if ttl_ms > max_ms {
        return Err(Refusal::Ttl { ttl_ms, min_ms: granted_ms(0), max_ms });
    }

    if state.kv.lease(id).is_some() {
        return Err(KvError::LeaseExists(id).into());
    }
    // Key leases leave sessions free for machines and for lease holders.
    if !has_capacity(&state.kv, owner) || state.sessions.len() >= Pool::Sessions.limit() {
        return Err(KvError::TooManyLeases.into());
    }

    let id = if id == 0 { new_id(state).ok_or(KvError::TooManyLeases)? } else { id };
    let session = new_session(state, Owner::Client("key lease".into()), ttl_ms.min(TTL_MS_MAX), &mut Vec::new())?;
    // Only this kind of session may last longer than a day.
    state.sessions.set_ttl(session, ttl_ms);
    state.kv.leases.insert(id, Arc::new(KeyLease { session, ttl: granted_ttl(ttl), owner: owner.cloned() }));
    state.kv.sessions.insert(session, id);
    Ok(id)
}

/// At the limit, only a token with few leases gets another.
fn has_capacity(store: &KvStore, owner: Option<&TokenName>) -> bool {
    let is_below_threshold =
        || store.leases.iter().filter(|(_, it)| it.owner.as_ref() == owner).nth(RESERVE_THRESHOLD_LEASES - 1).is_none();
    let count = store.leases.len();
    count < KEY_LEASES_MAX || owner.is_some() && count < KEY_LEASES_MAX + RESERVED_LEASES && is_below_threshold()
}

/// The entry's revision makes the ID unique in this cluster. The time makes it unlikely that another cluster has used
/// it.
fn new_id(state: &State) -> Option<i64> {
    let upper_bits = (0x1000 + state.now().0 % 0x6000)..0x8000;
    let mut ids = upper_bits.map(|upper| ((upper << REVISION_BITS) | state.revision().0).cast_signed());
    ids.find(|id| state.kv.lease(*id).is_none())
}

pub(super) fn revoke(state: &mut State, id: i64) -> Result<(), KvError> {
    let session = state.kv.lease(id).ok_or(KvError::LeaseNotFound(id))?.session;
    finish_sessions(state, &[session], SessionEnd::Ended, &mut Vec::new());
    Ok(())
}

/// Ends the lease of a session, if it has one. During an import, the keys stay until the store has its revision.
pub(super) fn end(store: &mut KvStore, session: SessionId) {
    let Some(id) = store.sessions.remove(&session) else { return };
    store.leases.remove(&id);
    if store.head.import.is_none() && !SafetyRule::KeyLeaseEnd.is_disabled() {
        let keys = store.lease_keys(id).cloned().collect();
        delete(store, keys);
    }
}

/// Returns the keys whose leases do not exist.
pub(super) fn orphans(store: &KvStore) -> Vec<Bytes> {
    let leased = store.history.index().leased.keys();
    leased.filter(|(id, _)| store.lease(*id).is_none()).map(|(_, key)| key.clone()).collect()
}

/// Deletes keys under one new revision.
pub(super) fn delete(store: &mut KvStore, keys: Vec<Bytes>) {
    if !keys.is_empty() {
        store.head.edit().changes += 1;
        let revision = store.revision();
        store.history.delete(keys, revision);
    }
}
