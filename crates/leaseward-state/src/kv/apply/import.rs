//! Imports the keys and leases of another store.
//!
//! Invariants:
//! - Clients see all of an import or none of it.
//! - Only the import that began last can continue.
//! - The store's revision never falls, and earlier watchers must list the keys again.

use std::collections::BTreeSet;

use super::{check_quota, leases};
use crate::kv::KvStore;
use crate::kv::command::ImportStep;
use crate::kv::spec::KeyValue;
use crate::limits::keys::IMPORTED_REVISION_MAX;
use crate::refusal::Refusal;
use crate::session::SessionEnd;
use crate::session::apply::finish_sessions;
use crate::state::State;

fn refused(why: String) -> Refusal {
    Refusal::InUse { kind: "kv".into(), name: "import".into(), why }
}

pub(super) fn begin(state: &mut State) -> Result<i64, Refusal> {
    let (usage, id) = (state.kv.usage(), state.revision().0.cast_signed());
    if state.kv.head.import.is_none() && usage.keys + usage.leases > 0 {
        let fix = "stop its clients, delete the keys and let the leases expire";
        return Err(refused(format!("the store is not empty (keys: {}, leases: {}): {fix}", usage.keys, usage.leases)));
    }
    state.kv.head.edit().import = Some(id);
    clear(state);
    Ok(id)
}

pub(super) fn step(state: &mut State, import: i64, step: &ImportStep) -> Result<(), Refusal> {
    if state.kv.head.import != Some(import) {
        return Err(refused(format!("import {import} has ended, or another import has replaced it")));
    }
    match step {
        ImportStep::Keys(pairs) => add_keys(&mut state.kv, pairs)?,
        ImportStep::Lease { id: 0, .. } => return Err(Refusal::Invalid("an imported lease needs an ID".into())),
        ImportStep::Lease { id, ttl } => _ = leases::grant(state, *id, *ttl, None)?,
        ImportStep::Finish { revision } => {
            let min_revision = state.kv.history.last().0.max(1);
            if !(min_revision..=IMPORTED_REVISION_MAX).contains(revision) {
                let reason = format!("the revision of this import must be {min_revision} to {IMPORTED_REVISION_MAX}");
                return Err(Refusal::Invalid(reason));
            }
            open(&mut state.kv, *revision);
            let expired = leases::orphans(&state.kv);
            leases::delete(&mut state.kv, expired);
        }
        ImportStep::Abort => {
            clear(state);
            open(&mut state.kv, 1);
        }
    }
    Ok(())
}

fn add_keys(store: &mut KvStore, pairs: &[KeyValue]) -> Result<(), Refusal> {
    let mut keys = BTreeSet::new();
    for kv in pairs {
        let is_valid = !kv.key.is_empty()
            && kv.version > 0
            && [1, kv.create_revision, kv.mod_revision, IMPORTED_REVISION_MAX].is_sorted();
        if !is_valid || !keys.insert(&kv.key) || store.get(&kv.key).is_some() {
            let reason = "is empty or repeated, or has an invalid version or revision";
            return Err(Refusal::Invalid(format!("the imported key {:?} {reason}", kv.key)));
        }
    }
    check_quota(store, pairs.iter().map(KeyValue::size).sum())?;
    pairs.iter().for_each(|kv| store.history.push(kv.clone()));
    Ok(())
}

fn clear(state: &mut State) {
    let sessions: Vec<_> = state.kv.sessions.keys().copied().collect();
    finish_sessions(state, &sessions, SessionEnd::Ended, &mut Vec::new());
    state.kv.history.clear();
}

fn open(store: &mut KvStore, source: i64) {
    // A watcher that has caught up waits for the next revision, so the compaction point must pass that one too.
    let revision = if store.revision() == 1 { source } else { source.max(store.revision() + 2) };
    let head = store.head.edit();
    (head.import, head.changes, head.compacted, head.swept) = (None, revision - 1, Some(revision), (revision + 1, 0));
}
