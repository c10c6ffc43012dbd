//! Tests what tokens may do with each other's leases, the role that only reads, and the reserves for small holders.

use leaseward_state::access::{AccessToken, Credential, Role};
use leaseward_state::audit::Principal;
use leaseward_state::config::Digest;
use leaseward_state::internal::create_key_token;
use leaseward_state::internal::kv::*;
use leaseward_state::{ClusterMillis, Command, Entry, Refusal, Reply, State, Term, UnixMillis};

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
