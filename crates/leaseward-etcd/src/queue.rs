//! The Lock and Election services. Both are a queue of keys, in the layout of etcd's client library: `NAME/LEASE_ID`,
//! ordered by create revision. So they exclude `etcdctl lock` and `etcdctl elect` too.
//!
//! Invariants:
//! - A call succeeds only if its key exists and is the oldest of the queue, at a revision after the call arrived.
//! - The revision in a `Lock` response is one at which its key was the oldest, so it grows from holder to holder.
//! - A call that is cancelled removes its key only while an older one exists. A retry on another node may already have
//!   been told that it holds the lock.

use std::sync::Arc;

use hyper::body::Bytes;
use leaseward_os::spawn_on;
use leaseward_state::kv::{
    Compare, Delete, KeyRange, KvCommand, KvError, KvStore, Op, OpResult, Put, Range, Relation, Target, Txn,
    TxnOutcome, {self},
};

use crate::body::Outbox;
use crate::call::Call;
use crate::convert::{record, records_bytes};
use crate::limits::INLINE_KEYS_MAX;
use crate::messages::{
    CampaignRequest, CampaignResponse, HeaderResponse, LeaderKey, LeaderRequest, LeaderResponse, LockRequest,
    LockResponse, ProclaimRequest, ResignRequest, UnlockRequest,
};
use crate::status::{Result, Status};

/// The TTL of the lease that a request without one gets, in seconds. Nothing renews it.
const DEFAULT_TTL: i64 = 60;

const KEY_GONE: Status = Status::unknown("mutex: session is expired");
const NOT_LEADER: Status = Status::unknown("election: not leader");
const NO_LEADER: Status = Status::unknown("election: no leader");
const NO_LEADER_KEY: Status = Status::unknown("\"leader\" field must be provided");

/// The watchers of a waiting call.
const OWN_KEY: i64 = 0;
const KEY_AHEAD: i64 = 1;

/// A caller's key in a queue.
#[derive(Clone)]
struct QueueEntry {
    queue: KeyRange,
    key: kv::Bytes,
    lease: i64,
    created: i64,
    /// The revision at which the call found or put the key.
    entered: i64,
}

pub(crate) async fn lock(call: &Arc<Call>, request: LockRequest) -> Result<Bytes> {
    let entry = enter(call, &request.name, request.lease, None).await?;
    let revision = wait(call, &entry).await?;
    call.reply(LockResponse { header: call.node.header(revision), key: entry.key.to_vec() }).await
}

pub(crate) async fn unlock(call: &Call, request: UnlockRequest) -> Result<Bytes> {
    let outcome = commit(call, delete(&request.key.into()).into()).await?;
    call.reply(HeaderResponse { header: call.node.header(outcome.revision) }).await
}

pub(crate) async fn campaign(call: &Arc<Call>, request: CampaignRequest) -> Result<Bytes> {
    let entry = enter(call, &request.name, request.lease, Some(request.value.into())).await?;
    wait(call, &entry).await?;
    let leader = LeaderKey { name: request.name, key: entry.key.to_vec(), rev: entry.created, lease: entry.lease };
    call.reply(CampaignResponse { header: call.node.header(entry.entered), leader: Some(leader) }).await
}

pub(crate) async fn proclaim(call: &Call, request: ProclaimRequest) -> Result<Bytes> {
    let leader = request.leader.ok_or(NO_LEADER_KEY)?;
    let lease = lease_or_default(call, leader.lease).await?;
    let revision = replace_value(call, &leader.key.into(), leader.rev, request.value.into(), lease).await?;
    call.reply(HeaderResponse { header: call.node.header(revision) }).await
}

pub(crate) async fn resign(call: &Call, request: ResignRequest) -> Result<Bytes> {
    let leader = request.leader.ok_or(NO_LEADER_KEY)?;
    let key = leader.key.into();
    let outcome = commit(call, if_created(&key, leader.rev, delete(&key))).await?;
    call.reply(HeaderResponse { header: call.node.header(outcome.revision) }).await
}

pub(crate) async fn leader(call: &Arc<Call>, request: LeaderRequest) -> Result<Bytes> {
    call.node.catch_up().await?;
    let queue = queue_of(&request.name);
    let found = call.query(is_long(call, &queue), move |call, state| {
        call.caller.check(&call.node, state, |access| access.may_read(&queue))?;
        let first = first_of(state.kv(), &queue)?.ok_or(NO_LEADER)?;
        let header = call.node.header(state.kv().revision());
        Ok(call.draft(records_bytes([&first]), move || [LeaderResponse { header, kv: Some(record(first)) }]))
    });
    found.await
}

/// Sends the leader's key, and then each of its later values and each later leader that this node sees.
pub(crate) async fn observe(call: &Call, request: LeaderRequest, outbox: Outbox) -> Result<()> {
    let (node, queue) = (&call.node, queue_of(&request.name));
    node.catch_up().await?;

    let mut subscriber = node.hub.subscribe();
    let mut conditions = node.conditions.subscribe();
    let mut sent = None;
    subscriber.add(OWN_KEY, &queue);

    loop {
        let (state, _) = subscriber.poll();
        call.caller.check(node, &state, |access| access.may_read(&queue))?;
        let (keys, last) = (queue.clone(), sent.clone());
        match node.run(is_long(call, &queue), move || next_value(state.kv(), &keys, last.as_deref())).await?? {
            Some((revision, next)) => {
                let response = LeaderResponse { header: node.header(revision), kv: Some(record(Arc::clone(&next))) };
                outbox.send(call.reply(response).await?).await;
                sent = Some(next);
            }
            None => tokio::select! {
                () = subscriber.marked() => {}
                _ = conditions.changed() => {}
            },
        }
    }
}

/// Returns what an observer gets after `last`, with the revision of its header.
fn next_value(
    store: &KvStore,
    queue: &KeyRange,
    last: Option<&kv::KeyValue>,
) -> Result<Option<(i64, Arc<kv::KeyValue>)>> {
    // A leader may have proclaimed several values since. Without their history, the newest one must do.
    let changes =
        last.and_then(|last| store.changes(&KeyRange::one(last.key.clone()), last.mod_revision + 1, false, 1).ok());
    if let Some(next) = changes.and_then(|found| found.events.into_iter().next()).filter(|next| !next.kv.is_deleted()) {
        return Ok(Some((next.kv.mod_revision, next.kv)));
    }
    Ok(first_of(store, queue)?.filter(|first| Some(&**first) != last).map(|first| (store.revision(), first)))
}

fn queue_of(name: &[u8]) -> KeyRange {
    KeyRange::prefix([name, b"/"].concat())
}

fn first_of(store: &KvStore, queue: &KeyRange) -> Result<Option<Arc<kv::KeyValue>>> {
    Ok(store.scan(queue, 0)?.min_by_key(|kv| kv.create_revision).cloned())
}

fn is_long(call: &Call, queue: &KeyRange) -> bool {
    call.node.state().kv().scan(queue, 0).is_ok_and(|mut keys| keys.nth(INLINE_KEYS_MAX).is_some())
}

/// Puts the lease's key at the end of the queue, unless it is already queued. A candidate's key gets its `value`.
async fn enter(call: &Call, name: &[u8], lease: i64, value: Option<kv::Bytes>) -> Result<QueueEntry> {
    let queue = queue_of(name);
    call.caller.check(&call.node, &call.node.state(), |access| access.may_read(&queue))?;
    let lease = lease_or_default(call, lease).await?;
    let id = format!("{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    let key = kv::Bytes::from([name, b"/", id.as_bytes()].concat());

    let mut txn = if_created(&key, 0, put(&key, value.clone().unwrap_or_default(), lease));
    txn.failure.push(Op::Range(Range { keys: KeyRange::one(key.clone()), ..Range::default() }));
    let outcome = commit(call, txn.clone()).await?;
    let mut entry = QueueEntry { queue, key, lease, created: outcome.revision, entered: outcome.revision };
    if call.node.state().kv().revision() < outcome.revision {
        call.node.catch_up().await?;
    }
    if outcome.succeeded {
        return Ok(entry);
    }

    let result = call.node.state().kv().result_of(&txn, outcome)?.results.pop();
    let Some(OpResult::Range(mut found)) = result else { return Err(KEY_GONE) };
    let existing = found.kvs.pop().ok_or(KEY_GONE)?;
    entry.created = existing.create_revision;
    if let Some(value) = value.filter(|value| *value != existing.value) {
        replace_value(call, &entry.key, entry.created, value, lease).await?;
    }
    Ok(entry)
}

/// Waits until the key is the first of its queue, and returns a revision at which it was.
async fn wait(call: &Arc<Call>, entry: &QueueEntry) -> Result<i64> {
    // The keys ahead may have left since the call entered. That revision then belongs to an earlier holder, and clients
    // use the result as a fencing token.
    if key_ahead(call, entry).await?.is_none() {
        let (state, own) = (call.node.state(), entry.clone());
        if call.node.run(is_long(call, &entry.queue), move || entered_first(state.kv(), &own)).await? {
            return Ok(entry.entered);
        }
    }

    let mut waiter = Waiter { call: Arc::clone(call), entry: Some(entry.clone()) };
    tokio::select! {
        biased;
        end = call.interrupted() => end?,
        first = wait_for_older_keys(call, entry) => first?,
    }

    // This node may not have seen yet that the caller's own lease has ended.
    waiter.entry = None;
    call.node.catch_up().await?;
    let revision = call.node.state().kv().revision();
    key_ahead(call, entry).await.map(|_| revision)
}

/// Returns whether the key was first at the revision at which the call entered. False once that revision is compacted.
fn entered_first(store: &KvStore, entry: &QueueEntry) -> bool {
    store.scan(&entry.queue, entry.entered).is_ok_and(|mut keys| keys.all(|kv| kv.create_revision >= entry.created))
}

/// Watches only the key just ahead, so that an unlock wakes one waiter.
async fn wait_for_older_keys(call: &Call, entry: &QueueEntry) -> Result<()> {
    let mut subscriber = call.node.hub.subscribe();
    let mut conditions = call.node.conditions.subscribe();
    subscriber.add(OWN_KEY, &KeyRange::one(entry.key.clone()));
    while let Some(ahead) = key_ahead(call, entry).await? {
        subscriber.remove(KEY_AHEAD);
        subscriber.add(KEY_AHEAD, &KeyRange::one(ahead.key.clone()));
        let is_unchanged = subscriber.poll().0.kv().get(&ahead.key) == Some(&ahead);
        if is_unchanged {
            tokio::select! {
                () = subscriber.marked() => {}
                _ = conditions.changed() => {}
            }
        }
    }
    Ok(())
}

/// Returns the key just ahead of the caller's. Fails if the caller's key is gone, or its token no longer reaches it.
async fn key_ahead(call: &Call, entry: &QueueEntry) -> Result<Option<Arc<kv::KeyValue>>> {
    let (state, QueueEntry { queue, key, created, .. }) = (call.node.state(), entry.clone());
    call.caller.check(&call.node, &state, |access| access.may_read(&queue))?;
    let found = call.node.run(is_long(call, &queue), move || {
        let older = state.kv().scan(&queue, 0)?.filter(|kv| kv.create_revision < created);
        let exists = state.kv().get(&key).is_some_and(|own| own.create_revision == created);
        if exists { Ok(older.max_by_key(|kv| kv.create_revision).cloned()) } else { Err(KEY_GONE) }
    });
    found.await?
}

/// Leaves the queue when a call ends while it waits.
struct Waiter {
    call: Arc<Call>,
    entry: Option<QueueEntry>,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let Some(QueueEntry { queue, key, created, .. }) = self.entry.take() else { return };
        let is_first = Compare { keys: queue, relation: Relation::Greater, target: Target::Create(created - 1) };
        let remove_key = vec![Op::Txn(if_created(&key, created, delete(&key)))];
        let (call, txn) =
            (Arc::clone(&self.call), Txn { compare: vec![is_first], success: Vec::new(), failure: remove_key });
        // After a failure the key stays until its lease ends.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            spawn_on(&runtime, async move { commit(&call, txn).await.ok() });
        }
    }
}

async fn replace_value(call: &Call, key: &kv::Bytes, created: i64, value: kv::Bytes, lease: i64) -> Result<i64> {
    let outcome = commit(call, if_created(key, created, put(key, value, lease))).await?;
    if outcome.succeeded { Ok(outcome.revision) } else { Err(NOT_LEADER) }
}

async fn lease_or_default(call: &Call, lease: i64) -> Result<i64> {
    match lease {
        0 => Ok(call.commit(KvCommand::Grant { id: 0, ttl: DEFAULT_TTL }, 0).await?.kv_number()?),
        requested => Ok(requested),
    }
}

async fn commit(call: &Call, txn: Txn) -> Result<TxnOutcome> {
    // etcd's services call its client library, which loses the codes of these errors.
    let without_code = |error: KvError| match error {
        KvError::EmptyKey | KvError::LeaseNotFound(_) => Status::from(error).without_code(),
        other => other.into(),
    };
    txn.check().map_err(without_code)?;
    let bytes =
        txn.success.iter().map(|op| if let Op::Put(put) = op { 2 * put.key.len() + put.value.len() } else { 0 });
    let bytes = bytes.sum();
    TxnOutcome::of(&call.commit(KvCommand::Txn(txn), bytes).await?).map_err(without_code)
}

fn if_created(key: &kv::Bytes, revision: i64, op: Op) -> Txn {
    let compare =
        Compare { keys: KeyRange::one(key.clone()), relation: Relation::Equal, target: Target::Create(revision) };
    Txn { compare: vec![compare], ..Txn::from(op) }
}

fn put(key: &kv::Bytes, value: kv::Bytes, lease: i64) -> Op {
    Op::Put(Put { key: key.clone(), value, lease, ..Put::default() })
}

fn delete(key: &kv::Bytes) -> Op {
    Op::Delete(Delete { keys: KeyRange::one(key.clone()), prev_kv: false })
}

#[cfg(test)]
mod tests {
    use leaseward_state::{ClusterMillis, Command, Entry, Revision, State, Term, UnixMillis};

    use super::*;

    fn apply(state: &mut State, command: Command) {
        let (revision, request) = (Revision(state.revision().0 + 1), command.into());
        state.apply(&Entry { revision, term: Term(1), at: UnixMillis(1), elapsed: ClusterMillis(0), request });
    }

    fn enqueue(state: &mut State, key: &str) -> QueueEntry {
        let key = kv::Bytes::from(key);
        apply(state, KvCommand::Txn(put(&key, kv::Bytes::default(), 0).into()).into());
        let created = state.kv().revision();
        QueueEntry { queue: queue_of(b"q"), key, lease: 0, created, entered: created }
    }

    #[test]
    fn waiter_did_not_enter_first_even_after_the_holder_has_left() {
        let mut state = State::default();
        let (holder, waiter) = (enqueue(&mut state, "q/a"), enqueue(&mut state, "q/b"));
        assert!(entered_first(state.kv(), &holder));

        apply(&mut state, KvCommand::Txn(delete(&holder.key).into()).into());
        let revision = state.kv().revision();
        assert!(!entered_first(state.kv(), &waiter));
        // A retry finds the same key, which is now first.
        assert!(entered_first(state.kv(), &QueueEntry { entered: revision, ..waiter.clone() }));

        apply(&mut state, KvCommand::Compact { revision }.into());
        assert!(!entered_first(state.kv(), &waiter));
    }
}
