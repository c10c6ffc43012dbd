//! Tests that no client can use up what machines and other clients need.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;

use leaseward_state::access::{AccessToken, Credential};
use leaseward_state::audit::Principal;
use leaseward_state::command::{OpenMachine, create_token};
use leaseward_state::config::Digest;
use leaseward_state::kv::KvCommand;
use leaseward_state::lease::LeaseState;
use leaseward_state::machine::MachineProfile;
use leaseward_state::session::Incarnation;
use leaseward_state::shares::Pool;
use leaseward_state::{Command, Entry, Refusal, Reply, SessionId, State, Term, UnixMillis};

use crate::driver::{Driver, acquire, open};

const HOUR_MS: u64 = 3_600_000;

fn apply(state: &mut State, command: Command) -> Reply {
    let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
    state.apply(&Entry { revision, term: Term(1), at, elapsed, request: command.into() }).reply
}

fn is_accepted(state: &mut State, command: Command) -> bool {
    !matches!(apply(state, command), Reply::Refused(_))
}

fn over_http(token: &str, command: Command) -> Command {
    command.authorized(Principal::Token(token.parse().unwrap()), Credential::Token(Digest([1; 32])))
}

fn from_library(token: &str, command: Command) -> Command {
    command.authorized(Principal::Program(token.parse().unwrap()), Credential::Token(Digest([1; 32])))
}

fn acquire_opening(lease: &str) -> Command {
    let Command::Acquire(acquire) = acquire(lease, SessionId(0), false) else { unreachable!() };
    Command::AcquireOpening { name: "client".into(), ttl_ms: HOUR_MS, acquire }
}

fn open_machine(name: &str) -> Command {
    let (incarnation, profile) = (Incarnation { boot_id: "boot".into(), instance: 1 }, MachineProfile::default());
    let machine = name.parse().unwrap();
    Command::OpenMachine(OpenMachine { machine, incarnation, profile, swept: true, ttl_ms: 2_000 })
}

/// Returns a state with the tokens `root`, `red` and `blue`, which may hold any lease and write any key.
fn teams() -> State {
    let mut state = Driver::new().state;
    for (name, role) in [("root", "admin"), ("red", "holder:"), ("blue", "holder:")] {
        let roles = vec![role.parse().unwrap()];
        let token = AccessToken { hash: Digest([1; 32]), roles, until: None, by: "b".into(), made: UnixMillis(0) };
        assert!(is_accepted(&mut state, create_token(name.parse().unwrap(), token, vec![String::new()])));
    }
    state
}

#[test]
fn sessions_remain_for_other_tokens_and_machines_and_revocation_frees_them() {
    let state = &mut teams();
    assert!(is_accepted(state, over_http("red", acquire_opening("job"))));
    while is_accepted(state, over_http("red", open(HOUR_MS))) {}
    assert_eq!(Pool::Sessions.largest_holder(state), Some((&"red".parse().unwrap(), 70_000)));
    assert!(!is_accepted(state, from_library("red", acquire_opening("other"))));
    assert!(!is_accepted(state, over_http("red", KvCommand::Grant { id: 0, ttl: 60 }.into())));
    assert!(is_accepted(state, from_library("blue", acquire_opening("other"))));
    assert!(is_accepted(state, over_http("blue", KvCommand::Grant { id: 0, ttl: 60 }.into())));

    // Clients without a token have no share, but the same limit.
    while is_accepted(state, open(HOUR_MS)) {}
    assert_eq!(Pool::Sessions.total(state), 80_000);
    assert!(!is_accepted(state, over_http("root", acquire_opening("third"))));
    assert!(is_accepted(state, acquire_opening("config-drain/0")));
    assert!(is_accepted(state, open_machine("m1")));

    assert!(is_accepted(state, Command::ChangeToken { name: "red".parse().unwrap(), token: None, by: "b".into() }));
    assert_eq!(Pool::Sessions.total(state), 10_002);
    // The holder may not know of the revocation.
    let lease = state.lease(&"job".parse().unwrap()).unwrap();
    assert_matches!(lease.state, LeaseState::Delayed { delay_ms: HOUR_MS, .. }, "{lease:?}");
    state.check_invariants().unwrap();
}

#[test]
fn holder_cannot_take_the_leases_of_agents() {
    let state = &mut teams();
    apply(state, open_machine("m1"));
    let Reply::Session(session) = apply(state, over_http("red", open(HOUR_MS))) else { panic!("no session") };
    for sign in [over_http, from_library] {
        for lease in ["config-drain/0", "remote/m1"] {
            for command in [acquire_opening(lease), acquire(lease, session, true)] {
                assert_matches!(apply(state, sign("red", command)), Reply::Refused(Refusal::Denied(_)), "{lease}");
            }
            assert!(is_accepted(&mut state.clone(), sign("root", acquire_opening(lease))));
        }
        assert!(is_accepted(&mut state.clone(), sign("red", acquire_opening("remote/office"))));
    }
}

#[test]
fn every_queue_entry_counts_for_its_token() {
    let state = &mut teams();
    apply(state, over_http("blue", acquire_opening("job")));
    let Reply::Session(session) = apply(state, over_http("red", open(HOUR_MS))) else { panic!("no session") };
    for holder in ["a", "b", "c"] {
        let Command::Acquire(mut wait) = acquire("job", session, true) else { unreachable!() };
        wait.holder = holder.into();
        assert!(is_accepted(state, over_http("red", Command::Acquire(wait))));
    }

    let state = &mut State::restore(state.records().collect::<Vec<_>>()).unwrap();
    assert_eq!(Pool::Waiters.total(state), 3);
    assert_eq!(Pool::Waiters.largest_holder(state), Some((&"red".parse().unwrap(), 3)));
    assert_eq!(Pool::Leases.largest_holder(state), Some((&"blue".parse().unwrap(), 1)));
    apply(state, Command::EndSession { session });
    assert_eq!(Pool::Waiters.total(state), 0);
}
