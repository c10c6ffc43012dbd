//! Tests what tokens may do with each other's leases, the role that only reads, the reserves for small holders,
//! and the audit records of their writes.

use leaseward_state::access::{AccessToken, Credential, Role};
use leaseward_state::audit::{AuditRecord, Principal};
use leaseward_state::command::create_key_token;
use leaseward_state::config::Digest;
use leaseward_state::kv::*;
use leaseward_state::limits::EVENT_HISTORY_MAX;
use leaseward_state::{ClusterMillis, Command, Entry, Refusal, Reply, Revision, State, Term, UnixMillis};

use crate::driver::Driver;

/// A state with the tokens `root`, `red`, `red2`, `blue`, and `reader`, which reads the keys of `red`.
fn teams() -> State {
    let mut state = Driver::new().state;
    create(&mut state, "root", &[], &[]);
    for (name, prefix) in [("red", "red/"), ("red2", "red/jobs/"), ("blue", "blue/")] {
        create(&mut state, name, &[prefix], &[]);
    }
    create(&mut state, "reader", &[], &["red/"]);
    state
}

fn create(state: &mut State, name: &str, writable: &[&str], read_only: &[&str]) {
    let roles = Vec::from_iter((name == "root").then_some(Role::Admin));
    let token = AccessToken { hash: Digest([1; 32]), roles, until: None, by: "b".into(), made: UnixMillis(0) };
    let [writable, read_only] = [writable, read_only].map(|all| all.iter().map(ToString::to_string).collect());
    assert_eq!(apply(state, create_key_token(name.parse().expect("a name"), token, writable, read_only)), Reply::Done);
}

fn apply(state: &mut State, command: Command) -> Reply {
    let revision = state.revision().next();
    let (at, elapsed) = (UnixMillis(revision.0), ClusterMillis(revision.0));
    state.apply(&Entry { revision, term: Term(1), at, elapsed, request: command.into() }).reply
}

fn run(state: &mut State, token: &str, command: KvCommand) -> Result<(), KvError> {
    let (principal, credential) =
        (Principal::Token(token.parse().expect("a name")), Credential::Token(Digest([1; 32])));
    TxnOutcome::of(&apply(state, Command::from(command).authorized(principal, credential))).map(drop)
}

fn is_allowed(state: &State, token: &str, command: KvCommand) -> bool {
    !matches!(run(&mut state.clone(), token, command), Err(KvError::Refused(Refusal::Denied(_))))
}

fn put(key: &str, bytes: usize, lease: i64) -> KvCommand {
    KvCommand::Txn(Op::Put(Put { key: key.into(), value: vec![0; bytes].into(), lease, ..Put::default() }).into())
}

#[test]
fn lease_belongs_to_its_token_and_is_shared_only_within_a_prefix() {
    let mut state = teams();
    run(&mut state, "red", KvCommand::Grant { id: 1, ttl: 5 }).unwrap();
    run(&mut state, "root", KvCommand::Grant { id: 2, ttl: 5 }).unwrap();
    let revoke = |id| KvCommand::Revoke { id };
    assert!(!is_allowed(&state, "blue", put("blue/x", 0, 1)) && !is_allowed(&state, "blue", revoke(1)));
    assert!(is_allowed(&state, "red2", put("red/jobs/x", 0, 1)) && is_allowed(&state, "red2", revoke(1)));

    // An operator can hand a lease over, but does not lose it.
    run(&mut state, "blue", put("blue/x", 0, 2)).unwrap();
    assert!(!is_allowed(&state, "blue", revoke(2)));

    // A foreign key takes the lease from those who shared it, and not from its owner.
    run(&mut state, "root", put("other", 0, 1)).unwrap();
    assert!(!is_allowed(&state, "red2", revoke(1)) && is_allowed(&state, "red", put("red/x", 0, 1)));
    assert!(!state.key_access(&"red".parse().expect("a name")).may_read_lease(1));

    apply(&mut state, Command::ChangeToken { name: "red".parse().expect("a name"), token: None, by: "b".into() });
    create(&mut state, "red", &["red/"], &[]);
    assert!(!is_allowed(&state, "red", revoke(1)), "a new token of the same name is not the owner");
}

#[test]
fn read_only_role_reads_its_prefix_and_changes_nothing() {
    let mut state = teams();
    run(&mut state, "red", KvCommand::Grant { id: 1, ttl: 5 }).unwrap();
    run(&mut state, "red", put("red/leader", 0, 1)).unwrap();
    let delete = KvCommand::Txn(Op::Delete(Delete { keys: KeyRange::one("red/leader"), prev_kv: false }).into());
    for command in [put("red/x", 0, 0), delete, KvCommand::Grant { id: 0, ttl: 5 }, KvCommand::Revoke { id: 1 }] {
        assert!(!is_allowed(&state, "reader", command.clone()), "{command:?}");
    }

    let name = "reader".parse().expect("a name");
    let access = state.key_access(&name);
    assert!(access.may_read(&KeyRange::prefix("red/")) && access.may_read_lease(1));
    assert!(!access.may_read(&KeyRange::prefix("red")) && !access.may_use_lease(1));
    assert_eq!(state.role_names(&name, &[Role::Viewer]), ["keys-read:red/"]);
}

#[test]
fn lease_limit_keeps_a_reserve_for_other_tokens() {
    let mut state = teams();
    let mut grant = |token| run(&mut state, token, KvCommand::Grant { id: 0, ttl: 60 });
    (0..KEY_LEASES_MAX).for_each(|_| grant("red").unwrap());
    assert_eq!(grant("red"), Err(KvError::TooManyLeases));
    assert_eq!((0..600).filter(|_| grant("blue").is_ok()).count(), 500);
    assert_eq!(state.kv().most_leases().map(|(token, count)| (token.as_str(), count)), Some(("red", KEY_LEASES_MAX)));
}

#[test]
fn full_store_keeps_a_reserve_for_locks() {
    let mut state = teams();
    apply(&mut state, KvCommand::SetQuota { bytes: 1 << 20 }.into());
    run(&mut state, "red", put("red/all", (1 << 20) - 300, 0)).unwrap();
    let full = Err(KvError::QuotaExceeded(1 << 20));
    assert_eq!(run(&mut state, "red", put("red/more", 0, 0)), full);
    assert_eq!(run(&mut state, "blue", put("blue/large", 100_000, 0)), full);
    assert_eq!(run(&mut state, "blue", put("blue/lock", 100, 0)), Ok(()));
}

#[test]
fn long_lease_does_not_lengthen_the_wait_after_a_restore() {
    let mut state = teams();
    let longest = *KEY_TTL_SECONDS.end();
    assert_eq!(run(&mut state, "red", KvCommand::Grant { id: 1, ttl: longest + 1 }), Err(KvError::TtlTooLarge));
    run(&mut state, "red", KvCommand::Grant { id: 1, ttl: longest }).unwrap();
    let session = state.kv().lease(1).unwrap().session;
    assert_eq!(state.session(session).unwrap().ttl_ms, longest as u64 * 1_000);
    state.begin_restore_wait();
    assert!(state.restore_wait().unwrap().as_secs() < 2 * 86_400);
}

fn delete(keys: KeyRange) -> KvCommand {
    KvCommand::Txn(Op::Txn(Op::Delete(Delete { keys, prev_kv: false }).into()).into())
}

fn audited_after(state: &State, revision: Revision) -> Vec<String> {
    let lines = |record: &AuditRecord| {
        Vec::from_iter(record.actions.iter().map(|it| format!("{} {} {}", record.principal, it.action, it.object)))
    };
    state.audit_after(revision).flat_map(lines).collect()
}

#[test]
fn every_kind_of_key_write_is_audited_once_a_minute() {
    let mut state = teams();
    let before = state.revision();
    run(&mut state, "red", KvCommand::Grant { id: 1, ttl: 600 }).ok();
    for command in [put("red/a", 1, 0), put("red/a", 2, 0), put("red/lock", 1, 1), KvCommand::Revoke { id: 1 }] {
        run(&mut state, "red", command).ok();
        state = State::restore(state.records().collect::<Vec<_>>()).unwrap();
    }
    let range = KeyRange { key: "red/a".into(), end: "red/c".into() };
    for command in [put("red/a", 3, 0), delete(range), delete(KeyRange::one("absent"))] {
        run(&mut state, "root", command).unwrap();
    }
    let mut later = Driver { state, now_ms: 60_000 };
    later.apply(Command::from(put("red/a", 4, 0)).by(Principal::Program("red".parse().unwrap())));
    assert_eq!(
        audited_after(&later.state, before),
        [
            "token:red put_key key/red/a",
            "token:red put_key key/red/lock",
            "token:red delete_key key/red/lock",
            "token:root put_key key/red/a",
            "token:root delete_range key/red/a..red/c",
            "token:red put_key key/red/a",
        ]
    );
}

#[test]
fn many_writes_are_folded_but_hide_no_wider_delete() {
    let mut state = teams();
    let before = state.revision();
    for number in 100..200 {
        run(&mut state, "root", put(&format!("/{number}/a"), 1, 0)).unwrap();
        run(&mut state, "root", delete(KeyRange::prefix(format!("/{number}/").as_str()))).unwrap();
    }
    run(&mut state, "root", put("/last", 1, 0)).unwrap();
    run(&mut state, "root", delete(KeyRange::prefix("/"))).unwrap();
    state.check_invariants().unwrap();
    assert_eq!(
        audited_after(&state, before)[16..],
        ["token:root put_key *", "token:root delete_prefix *", "token:root delete_prefix key//"]
    );
}

#[test]
fn key_writes_do_not_push_administrative_records_out() {
    let mut state = teams();
    run(&mut state, "root", KvCommand::SetQuota { bytes: 1 << 20 }).ok();
    let first = state.audit_after(Revision(0)).next().unwrap().clone();
    for number in 0..=EVENT_HISTORY_MAX {
        let caller = Principal::Anonymous(number.to_string());
        apply(&mut state, Command::from(put("a", 1, 0)).by(caller));
    }
    state.check_invariants().unwrap();
    assert_eq!(state.audit_after(Revision(0)).count(), EVENT_HISTORY_MAX);
    assert_eq!(state.audit_after(Revision(0)).next(), Some(&first));
}
