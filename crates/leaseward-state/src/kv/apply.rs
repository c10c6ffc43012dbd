//! The rules of the key-value store. Each command makes all its checks before its first change.

mod compact;
mod import;
mod leases;

use std::sync::Arc;

use super::audit::{NAMED_MAX, Write, record_each, record_folded};
use super::command::KvCommand;
use super::error::KvError;
use super::history::END;
use super::reply::TxnOutcome;
use super::spec::{KeyRange, KeyValue};
use super::txn::{Op, Put, Txn};
use super::{ClientUrl, KvStore};
use crate::audit::Principal;
use crate::command::Outcome;
use crate::command::Reply;
use crate::feature::{KEY_OWNERS, KEYS, SAFE_DEFAULTS};
use crate::limits::keys::{QUOTA_BYTES_MAX, RESERVE_SHARE, RESERVE_THRESHOLD_BYTES};
use crate::limits::{RESTORE_SKIPPED_REVISIONS, TEXT_BYTES_MAX};
use crate::name::TokenName;
use crate::policy::query::history_limits;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};

impl Capability for KvStore {
    const HOOKS: Hooks = Hooks {
        loaded: |state| {
            state.kv.history.reindex();
            state.kv.sessions = state.kv.leases.iter().map(|(id, lease)| (lease.session, *id)).collect();
        },
        check_invariants: check_store,
        session_ended: |state, session, _| leases::end(&mut state.kv, session.id),
        applied: |state, _| compact::follow(state),
        restored: |state, backup, _| restore(state, backup),
        ..Hooks::NONE
    };
}

/// Applies a command, and records in the audit log what it did to keys.
pub(crate) fn apply_kv(state: &mut State, command: &KvCommand, caller: Option<&Principal>) -> Outcome {
    let mut writes = Vec::new();
    let reply = execute(state, command, caller.and_then(Principal::token), &mut writes)?;
    match (command, caller) {
        (KvCommand::AuditedTxn(_) | KvCommand::FencedTxn { .. }, Some(caller)) => record_each(state, caller, &writes),
        _ if state.feature_level() < SAFE_DEFAULTS => {}
        _ => record_folded(state, caller.unwrap_or(&Principal::Anonymous(String::new())), &writes),
    }
    Ok(reply)
}

/// `token` is the caller's access token, if it has one.
fn execute(state: &mut State, command: &KvCommand, token: Option<&TokenName>, writes: &mut Vec<Write>) -> Outcome {
    let token = token.filter(|_| state.feature_level() >= KEY_OWNERS);
    match command {
        KvCommand::SetQuota { bytes } => {
            if !(1..=QUOTA_BYTES_MAX).contains(bytes) {
                return Err(Refusal::Invalid(format!("the quota of keys must be 1 to {QUOTA_BYTES_MAX} bytes")));
            }
            state.kv.head.edit().quota = Some(*bytes);
        }
        KvCommand::SetClientUrl { node, url } => {
            let url = url.clone().unwrap_or_default();
            if url.len() > TEXT_BYTES_MAX {
                return Err(Refusal::Invalid(format!("a client URL must be at most {TEXT_BYTES_MAX} bytes")));
            }
            state.kv.urls.set(node, ClientUrl { url });
        }
        KvCommand::BeginImport => return import::begin(state).map(Reply::from_kv_number),
        KvCommand::Import { id, step } => import::step(state, *id, step)?,
        _ if state.kv.head.import.is_some() => return Err(KvError::Importing.into()),
        KvCommand::Txn(txn) | KvCommand::AuditedTxn(txn) => {
            return Ok(transact(state, txn, token, writes)?.reply());
        }
        KvCommand::FencedTxn { lease, token: given, txn } => {
            state.check_fence(lease, *given)?;
            return Ok(transact(state, txn, token, writes)?.reply());
        }
        KvCommand::Grant { id, ttl } => return leases::grant(state, *id, *ttl, token).map(Reply::from_kv_number),
        KvCommand::Revoke { id } => {
            writes.extend(state.kv.lease_keys(*id).take(NAMED_MAX + 1).map(Write::deletion));
            leases::revoke(state, *id)?;
        }
        KvCommand::Compact { revision } => compact::compact(&mut state.kv, *revision)?,
        KvCommand::Sweep => compact::sweep_on_request(state),
    }
    Ok(Reply::from_kv_number(state.kv.revision()))
}

fn transact(
    state: &mut State,
    txn: &Txn,
    token: Option<&TokenName>,
    writes: &mut Vec<Write>,
) -> Result<TxnOutcome, KvError> {
    txn.check()?;
    let (store, limits) = (&state.kv, history_limits(state));
    let (mut ops, mut versions, revision) = (Vec::new(), Vec::new(), store.revision() + 1);
    let succeeded = store.choose_ops(txn, &mut ops, &mut 0)?;
    let (mut written, mut replaced) = (0, 0);
    for op in &ops {
        let Op::Put(put) = op else { continue };
        let old = store.get(&put.key).map(Arc::as_ref);
        let new = next_version(put, old, revision)?;
        if put.lease != 0 && store.lease(put.lease).is_none() {
            return Err(KvError::LeaseNotFound(put.lease));
        }
        written += new.size();
        replaced += old.map_or(0, KeyValue::size);
        versions.push(new);
    }
    store.check_ranges(&ops)?;
    let growth = u64::saturating_sub(written, replaced);
    check_quota(store, growth).or_else(|full| fits_reserve(state, growth, token).ok_or(full))?;

    let audits_nested = state.feature_level() >= SAFE_DEFAULTS;
    let (store, mut versions) = (&mut state.kv, versions.into_iter());
    for op in &ops {
        match op {
            Op::Put(_) => store.history.push(versions.next().expect("each put has a version")),
            Op::Delete(delete) => {
                let keys = store.history.scan(&delete.keys, END).map(|kv| kv.key.clone()).collect();
                store.history.delete(keys, revision);
            }
            Op::Range(_) | Op::Txn(_) => {}
        }
    }
    let wrote = store.history.last().0 == revision;
    if wrote {
        store.head.edit().changes += 1;
        compact::sweep_after_write(store, limits, written);
        let audited = if audits_nested { ops } else { txn.branch(succeeded).iter().collect() };
        writes.extend(audited.into_iter().filter_map(Write::of));
    }
    Ok(TxnOutcome { revision: store.revision(), succeeded, wrote })
}

fn next_version(put: &Put, old: Option<&KeyValue>, revision: i64) -> Result<KeyValue, KvError> {
    let existing = || old.ok_or(KvError::KeyNotFound);
    Ok(KeyValue {
        key: old.map_or(&put.key, |old| &old.key).clone(),
        value: if put.ignore_value { existing()?.value.clone() } else { put.value.clone() },
        create_revision: old.map_or(revision, |old| old.create_revision),
        mod_revision: revision,
        version: old.map_or(1, |old| old.version.saturating_add(1)),
        lease: if put.ignore_lease { existing()?.lease } else { put.lease },
    })
}

/// Only growth is refused, so the holder of a lock can still rewrite its key in a full store.
fn check_quota(store: &KvStore, growth: u64) -> Result<(), KvError> {
    let usage = store.usage();
    if growth > 0 && usage.bytes + growth > usage.quota { Err(KvError::QuotaExceeded(usage.quota)) } else { Ok(()) }
}

/// Returns whether a token holds so little that it may write although others have filled the store.
fn fits_reserve(state: &State, growth: u64, token: Option<&TokenName>) -> bool {
    let Some(token) = token.filter(|token| state.key_access(token).readable().is_some()) else { return false };
    let (usage, mut token_bytes) = (state.kv.usage(), growth);
    let threshold = RESERVE_THRESHOLD_BYTES.min(usage.quota / RESERVE_SHARE);
    let is_below_threshold = state.key_prefixes(token).iter().all(|prefix| {
        state.kv.history.scan(&KeyRange::prefix(prefix.as_str()), END).all(|kv| {
            token_bytes += kv.size();
            token_bytes <= threshold
        })
    });
    is_below_threshold && growth <= threshold && usage.bytes + growth <= usage.quota + usage.quota / RESERVE_SHARE
}

/// Continues above every revision that clients may have seen, and makes watchers list the keys again.
fn restore(state: &mut State, backup: &State) {
    if state.feature_level() < KEYS {
        return;
    }
    let (generations, restored) = (i64::from(state.generation().0 - backup.generation().0), state.revision());
    let head = state.kv.head.edit();
    if !SafetyRule::KeyRestoreRevision.is_disabled() {
        head.changes += generations * RESTORE_SKIPPED_REVISIONS.cast_signed();
    }
    (head.compacted, head.restored) = (Some(head.changes + 1), restored);
    // The nodes of the new generation may reuse IDs.
    state.kv.urls.remove_where(|_, _| true);
}

/// Not a hook, because a state that is being loaded has just derived its indexes.
pub(crate) fn check_key_indexes(state: &State) -> Result<(), String> {
    let differ = || "the indexes of the key-value store differ from its records".into();
    state.kv.history.is_consistent().ok_or_else(differ)
}

fn check_store(state: &State) -> Result<(), String> {
    let store = &state.kv;
    if store.sessions.len() != store.leases.len() {
        return Err("the leases of the key-value store do not have one session each".into());
    }
    if let Some((id, _)) = store.leases.iter().find(|(_, lease)| state.session(lease.session).is_none()) {
        return Err(format!("key lease {id} has no session"));
    }

    if store.head.import.is_some() {
        return Ok(());
    }
    if store.history.last().0.max(store.compacted()) > store.revision() {
        return Err(format!("the key-value store has history after its revision, {}", store.revision()));
    }
    match leases::orphans(store).first() {
        Some(key) if !SafetyRule::KeyLeaseEnd.is_disabled() => Err(format!("key {key:?} has outlived its lease")),
        _ => Ok(()),
    }
}
