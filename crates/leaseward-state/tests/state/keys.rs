//! Tests the key-value store: its history against a model, and its limits, leases, roles, restores and imports.

use std::collections::BTreeMap;

use leaseward_state::access::{AccessToken, Credential, Role};
use leaseward_state::audit::Principal;
use leaseward_state::command::create_token;
use leaseward_state::config::Digest;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::kv::*;
use leaseward_state::policy::{KeyHistory, SetKeyHistory, history_limits};
use leaseward_state::poll::Topic;
use leaseward_state::{ClusterMillis, Command, Entry, Refusal, Reply, State, Term, UnixMillis};

use crate::driver::{Driver, acquire};

fn put(key: &str, value: impl Into<Bytes>, lease: i64) -> Op {
    Op::Put(Put { key: key.into(), value: value.into(), lease, prev_kv: true, ..Put::default() })
}

fn delete(prefix: &str) -> Op {
    Op::Delete(Delete { keys: KeyRange::prefix(prefix), prev_kv: true })
}

fn all(revision: i64) -> Range {
    Range { keys: KeyRange::prefix(""), revision, ..Range::default() }
}

fn write(op: Op) -> KvCommand {
    KvCommand::Txn(op.into())
}

fn run(cluster: &mut Driver, command: KvCommand) -> Result<i64, KvError> {
    TxnOutcome::of(&cluster.apply(command.into())).map(|outcome| outcome.revision)
}

/// Unlike the driver, this keeps the changed keys and does not reload the state.
fn apply(state: &mut State, command: impl Into<Command>) -> Reply {
    let (revision, request) = (state.revision().next(), Into::<Command>::into(command).into());
    state.apply(&Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request }).reply
}

type Model = BTreeMap<Bytes, Bytes>;

fn pairs<'a>(kvs: impl IntoIterator<Item = &'a std::sync::Arc<KeyValue>>) -> Model {
    kvs.into_iter().map(|kv| (kv.key.clone(), kv.value.clone())).collect()
}

#[test]
fn sweeps_free_the_values_of_the_last_delete_without_another_write() {
    let mut cluster = Driver::new();
    for number in 0..34 {
        apply(&mut cluster.state, write(put(&format!("k{number}"), vec![0; 1 << 20], 0)));
    }
    let deleted_at = run(&mut cluster, write(delete("k"))).unwrap();
    run(&mut cluster, KvCommand::Sweep).unwrap();
    assert!(cluster.state.kv().usage().history_bytes > 34 << 20, "a node may still need the result of the delete");

    for _ in 0..8 {
        cluster.now_ms += 10_000;
        run(&mut cluster, KvCommand::Sweep).unwrap();
    }
    assert!(!cluster.state.has_keys_to_sweep());
    assert_eq!((cluster.state.kv().usage().history_bytes, cluster.state.kv().revision()), (0, deleted_at + 1));
}

#[test]
fn reads_results_and_changes_match_a_model_through_compactions() {
    let (mut cluster, mut seed) = (Driver::new(), 1_u64);
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    let (mut models, mut last) = (vec![Model::new(); 2], None::<(Txn, TxnOutcome, TxnResult)>);
    for step in 0..400 {
        cluster.now_ms += 2_000;
        let ops = (0..4).map(|_| match (below(6), ["a", "ab", "b", "ba", "bb", "c", "d"][below(7)]) {
            (0, key) => delete(key),
            (1 | 2, _) => Op::Range(all(0)),
            (_, key) => put(key, step.to_string(), 0),
        });
        let txn = Txn { success: ops.collect(), ..Txn::default() };
        let outcome = TxnOutcome::of(&cluster.apply(KvCommand::Txn(txn.clone()).into()));
        assert_eq!(outcome.is_ok(), txn.check().is_ok());
        let Ok(outcome) = outcome else { continue };
        if below(15) == 0 {
            run(&mut cluster, KvCommand::Compact { revision: outcome.revision - below(3) as i64 }).ok();
        }

        let (store, mut model) = (cluster.state.kv(), models.last().unwrap().clone());
        let result = store.result_of(&txn, outcome).unwrap();
        for pair in txn.success.iter().zip(&result.results) {
            match pair {
                (Op::Put(put), OpResult::Put { previous, .. }) => {
                    assert_eq!(model.insert(put.key.clone(), put.value.clone()), pairs(previous).remove(&put.key));
                }
                (Op::Delete(delete), OpResult::Delete { previous, .. }) => {
                    assert!(model.extract_if(.., |key, _| delete.keys.contains(key)).eq(pairs(previous)));
                }
                (Op::Range(_), OpResult::Range(found)) => assert_eq!(pairs(&found.kvs), model),
                other => panic!("{other:?}"),
            }
        }
        models.extend(outcome.wrote.then_some(model));
        if let Some((txn, outcome, result)) = last.replace((txn, outcome, result)) {
            assert_eq!(store.result_of(&txn, outcome), Ok(result), "a later write changes no result");
        }
        for revision in store.compacted().max(2)..=store.revision() {
            let (mut before, after) = (models[revision as usize - 1].clone(), &models[revision as usize]);
            assert_eq!(&pairs(&store.range(&all(revision)).unwrap().kvs), after);
            let changes = store.changes(&KeyRange::prefix(""), revision, false, 1).unwrap();
            for KeyEvent { kv, .. } in changes.events {
                before.remove(&kv.key);
                before.extend(pairs((!kv.is_deleted()).then_some(&kv)));
            }
            assert_eq!((&before, changes.next), (after, revision + 1));
        }
    }
    let revision = run(&mut cluster, write(put("new", "", 0))).unwrap();
    for _ in 0..50 {
        cluster.now_ms += 20_000;
        run(&mut cluster, KvCommand::Compact { revision }).ok();
    }
    let store = cluster.state.kv();
    assert_eq!(
        (store.usage().history_bytes, store.live_history(revision - 1).err()),
        (0, Some(KvError::Compacted(revision)))
    );
    let old = TxnOutcome { revision: 2, succeeded: true, wrote: true };
    assert_eq!(store.result_of(&delete("a").into(), old), Err(KvError::ResultUnavailable));
}

#[test]
fn history_stays_bounded_while_no_time_passes() {
    let (mut state, large) = (Driver::new().state, Command::from(write(put("large", vec![0_u8; 1 << 20], 0))));
    for _ in 0..300 {
        apply(&mut state, large.clone());
        assert!(state.kv().usage().history_bytes <= HISTORY_BYTES_MAX + (2 << 20));
    }
    assert!((30..=66).contains(&(state.kv().revision() - state.kv().compacted())));
}

#[test]
fn history_follows_the_policy_and_an_upgraded_cluster_keeps_its_defaults() {
    let limits = |state: &State| (history_limits(state).revisions, history_limits(state).bytes >> 20);
    let mut upgraded = State::at_level(27);
    apply(&mut upgraded, Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term: Term(1) });
    let mut state = Driver::new().state;
    assert_eq!([limits(&upgraded), limits(&state)], [(100_000, 64), (32_000, 32)]);

    for (revisions, bytes) in [(Some(999), None), (None, Some(1))] {
        KeyHistory::new(revisions, bytes).unwrap_err();
    }
    apply(&mut state, SetKeyHistory(KeyHistory::new(Some(1_000), None).unwrap()));
    for _ in 0..1_010 {
        apply(&mut state, write(put("small", "", 0)));
    }
    assert_eq!((state.kv().compacted(), limits(&state)), (11, (1_000, 32)));
}

#[test]
fn the_quota_refuses_only_growth() {
    let (cluster, quota) = (&mut Driver::new(), RECORD_OVERHEAD_BYTES + 2);
    run(cluster, KvCommand::SetQuota { bytes: quota }).unwrap();
    for (op, expected) in [
        (put("a", "1", 0), Ok(2)),
        (put("b", "", 0), Err(KvError::QuotaExceeded(quota))),
        (put("a", "2", 0), Ok(3)),
        (delete("a"), Ok(4)),
        (delete("a"), Ok(4)),
        (put("b", "", 0), Ok(5)),
    ] {
        assert_eq!(run(cluster, write(op)), expected);
    }
}

#[test]
fn the_deepest_transaction_is_decoded_and_the_costliest_refused() {
    let (mut state, mut txn) = (Driver::new().state, Txn::from(Op::Range(Range { sort: SortBy::Mod, ..all(0) })));
    for _ in 1..TXN_DEPTH_MAX {
        txn = Op::Txn(txn).into();
    }
    TxnOutcome::of(&apply(&mut state, KvCommand::Txn(txn.clone()))).unwrap();
    assert_eq!(Txn::from(Op::Txn(txn)).check(), Err(KvError::TooManyOps));

    for key in 0..1_100 {
        apply(&mut state, write(put(&key.to_string(), "", 0)));
    }
    let exists = Compare { keys: KeyRange::prefix(""), relation: Relation::Greater, target: Target::Version(0) };
    let nested = Op::Txn(Txn { compare: vec![exists; 32], ..Txn::default() });
    let costly = Command::from(KvCommand::Txn(Txn { success: vec![nested; 32], ..Txn::default() }));
    assert!(state.kv().may_take_long(&costly) && !state.kv().may_take_long(&write(put("a", "", 0)).into()));
    assert_eq!(TxnOutcome::of(&apply(&mut state, costly)), Err(KvError::TooManyOps));
}

#[test]
fn a_lease_ends_with_its_keys_and_leaves_no_event() {
    let mut state = Driver::new().state;
    state.take_touched();
    let (events, grant) = (state.events_kept(), Command::from(KvCommand::Grant { id: -7, ttl: 0 }));
    assert!(grant.opens_session() && grant.ttl_above(1_999).is_none());
    assert_eq!(apply(&mut state, grant.clone().by(Principal::Anonymous("a".into()))).kv_number(), Ok(-7));
    assert_eq!(apply(&mut state, grant).kv_number(), Err(KvError::LeaseExists(-7)));
    assert_eq!(apply(&mut state, KvCommand::Grant { id: -7, ttl: i64::MAX }).kv_number(), Err(KvError::TtlTooLarge));
    for (key, lease) in [("a", -7), ("b", -7), ("c", -7), ("b", 0)] {
        apply(&mut state, write(put(key, "", lease)));
    }
    let session = state.kv().lease(-7).unwrap().session;
    for misuse in [Command::EndSession { session }, acquire("job", session, false)] {
        assert_eq!(apply(&mut state, misuse), Reply::Refused(Refusal::NoSession { session }));
    }
    assert_eq!(state.sessions().count(), 0);
    apply(&mut state, Command::CloseSessions { sessions: vec![session], term: Term(1) });
    assert_eq!((state.kv().revision(), state.kv().usage().keys, state.events_kept()), (6, 1, events));
    assert_eq!(apply(&mut state, write(put("a", "", -7))).kv_number(), Err(KvError::LeaseNotFound(-7)));
    let topics: Vec<_> = state.take_touched().iter().flat_map(Topic::of).flatten().collect();
    assert!(topics.contains(&Topic::Keys) && !topics.contains(&Topic::Objects), "{topics:?}");
}

#[test]
fn a_restore_keeps_a_lock_but_not_its_renewals() {
    let cluster = &mut Driver::new();
    let old = run(cluster, KvCommand::Grant { id: 0, ttl: 5 }).unwrap();
    run(cluster, write(put("lock", "", old))).unwrap();
    cluster.state = cluster.state.restored(UnixMillis(0)).unwrap();
    let new = run(cluster, KvCommand::Grant { id: 0, ttl: 5 }).unwrap();
    let store = cluster.state.kv();
    assert_eq!([old, new].map(|id| cluster.state.is_session_revoked(store.lease(id).unwrap().session)), [true, false]);
    assert_eq!(store.get(b"lock").unwrap().lease, old);
    assert_eq!(store.history(1_000_000_000).err(), Some(KvError::Compacted(store.revision())));
}

#[test]
fn a_token_reaches_only_its_prefixes_and_their_leases() {
    let cluster = &mut Driver::new();
    let create = |name: &str, roles, prefixes: &[&str]| {
        let token = AccessToken { hash: Digest([1; 32]), roles, until: None, by: "b".into(), made: UnixMillis(0) };
        create_token(name.parse().unwrap(), token, prefixes.iter().map(ToString::to_string).collect())
    };
    cluster.apply(create("root", vec![Role::Admin], &[]));
    cluster.apply(create("app", Vec::new(), &["a/", "c/"]));
    for (id, key) in [(1, "a/1"), (1, "c/1"), (2, "a/2"), (2, "b/2"), (2, "c/2")] {
        cluster.apply(KvCommand::Grant { id, ttl: 5 }.into());
        run(cluster, write(put(key, "", id))).unwrap();
    }
    let is_allowed = |state: &State, command: KvCommand| {
        [Principal::Token, Principal::Program].map(|kind| {
            let (principal, credential) = (kind("app".parse().unwrap()), Credential::Token(Digest([1; 32])));
            let reply = apply(&mut state.clone(), Command::from(command.clone()).authorized(principal, credential));
            !matches!(reply, Reply::Refused(Refusal::Denied(_)))
        })
    };
    let until = |end: &str| Op::Range(Range { keys: KeyRange { key: "a/".into(), end: end.into() }, ..all(0) });
    let peek = Compare { keys: KeyRange::one("b/2"), ..Compare::default() };
    for (command, expected) in [
        (write(put("a/x", "", 1)), true),
        (write(put("a/x", "", 2)), false),
        (write(put("a", "", 0)), false),
        (write(until("a0")), true),
        (write(until("a00")), false),
        (write(until("\0")), false),
        (write(Op::Txn(Txn { failure: vec![delete("b/")], ..Txn::default() })), false),
        (KvCommand::Txn(Txn { compare: vec![peek], ..Txn::default() }), false),
        (KvCommand::Revoke { id: 1 }, true),
        (KvCommand::Revoke { id: 2 }, false),
        (KvCommand::Compact { revision: 1 }, false),
        (KvCommand::BeginImport, false),
    ] {
        assert_eq!(is_allowed(&cluster.state, command.clone()), [expected; 2], "{command:?}");
    }
    cluster.apply(Command::ChangeToken { name: "app".parse().unwrap(), token: None, by: "b".into() });
    cluster.apply(create("app", vec![Role::Holder(String::new())], &[]));
    assert_eq!(is_allowed(&cluster.state, KvCommand::Grant { id: 0, ttl: 5 }), [false; 2]);
}

#[test]
fn an_import_is_invisible_until_it_finishes_and_replaces_an_earlier_one() {
    let cluster = &mut Driver::new();
    let kv = |key: &str, mod_revision, lease| KeyValue {
        key: key.into(),
        value: "v".into(),
        create_revision: 2,
        mod_revision,
        version: 3,
        lease,
    };
    let import = |cluster: &mut Driver, id, step| run(cluster, KvCommand::Import { id, step });
    let failed = run(cluster, KvCommand::BeginImport).unwrap();
    import(cluster, failed, ImportStep::Keys(vec![kv("stale", 99, 5)])).unwrap();
    import(cluster, failed, ImportStep::Lease { id: 5, ttl: 9 }).unwrap();

    let id = run(cluster, KvCommand::BeginImport).unwrap();
    import(cluster, failed, ImportStep::Abort).unwrap_err();
    import(cluster, id, ImportStep::Keys(vec![kv("a", 7, 5), kv("b", 9, 0), kv("c", 7, 0), kv("d", 4, 6)])).unwrap();
    import(cluster, id, ImportStep::Keys(vec![kv("e", 7, 0), kv("a", 8, 0)])).unwrap_err();
    import(cluster, id, ImportStep::Lease { id: 5, ttl: 9 }).unwrap();
    assert_eq!(run(cluster, write(delete(""))), Err(KvError::Importing));
    assert_eq!(cluster.state.kv().range(&all(0)), Err(KvError::Importing));
    import(cluster, id, ImportStep::Finish { revision: 8 }).unwrap_err();
    assert_eq!(import(cluster, id, ImportStep::Finish { revision: 20 }), Ok(21), "the lease of d has expired");
    let found = cluster.state.kv().range(&all(0)).unwrap().kvs;
    assert_eq!(found, [kv("a", 7, 5), kv("b", 9, 0), kv("c", 7, 0)].map(std::sync::Arc::new));
    assert_eq!(cluster.state.kv().range(&all(19)), Err(KvError::Compacted(20)));
    run(cluster, KvCommand::BeginImport).unwrap_err();
}
