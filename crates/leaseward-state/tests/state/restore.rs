//! Tests what a restore preserves from the previous generation, and what it invalidates.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;
use std::collections::BTreeMap;

use leaseward_state::command::{Acquire, Assign, OpenMachine, PublishSet};
use leaseward_state::config::Digest;
use leaseward_state::lease::LeaseState;
use leaseward_state::machine::MachineProfile;
use leaseward_state::server::{Cause, Placement, ServerSpec};
use leaseward_state::session::Incarnation;
use leaseward_state::{
    ClusterMillis, Command, Entry, Generation, LeaseName, MachineName, Refusal, Reply, Request, RequestKey, ServerName,
    SessionId, SetName, State, Term, UnixMillis,
};

fn apply(state: &mut State, command: Command) -> Reply {
    let key = Some(RequestKey { client: 1, sequence: state.revision().0 });
    let request = Request { key, named: false, command };
    state
        .apply(&Entry {
            revision: state.revision().next(),
            term: Term(1),
            at: UnixMillis(5),
            elapsed: ClusterMillis(0),
            request,
        })
        .reply
}

fn acquire(session: SessionId) -> Command {
    Command::Acquire(Acquire {
        lease: LeaseName::new("job").unwrap(),
        session,
        holder: "h".into(),
        wait: true,
        priority: 0,
        lock_delay_ms: 0,
        meta: BTreeMap::new(),
    })
}

fn publish(content: u8) -> Command {
    let set = PublishSet {
        set: SetName::new("app").unwrap(),
        parent: None,
        manifest: Digest([content; 32]),
        files: 1,
        bytes: 1,
        delta: None,
    };
    Command::Publish { sets: vec![set], author: "ann".into(), message: "m".into() }
}

fn open_session(state: &mut State, command: Command) -> SessionId {
    match apply(state, command) {
        Reply::Session(session) => session,
        other => panic!("{other:?}"),
    }
}

/// Two clients, one holding and one waiting; a server on a machine; two versions of a set.
fn old() -> State {
    let mut state = State::default();
    let holder = open_session(&mut state, Command::OpenSession { name: "one".into(), ttl_ms: 3_000 });
    let waiter = open_session(&mut state, Command::OpenSession { name: "two".into(), ttl_ms: 3_000 });
    apply(&mut state, acquire(holder));
    apply(&mut state, acquire(waiter));
    let open = OpenMachine {
        machine: MachineName::new("m1").unwrap(),
        incarnation: Incarnation { boot_id: "b".into(), instance: 1 },
        profile: MachineProfile::default(),
        swept: true,
        ttl_ms: 2_000,
    };
    let session = open_session(&mut state, Command::OpenMachine(open));
    let server = ServerName::new("web").unwrap();
    let spec = Box::new(ServerSpec::new(["serve"]));
    apply(&mut state, Command::PutServer { server: server.clone(), spec, if_version: None });
    let machine = MachineName::new("m1").unwrap();
    let (after, fence, cause, term) = (None, None, Cause::Started, Term(1));
    apply(&mut state, Command::Assign(Assign { server, machine, session, after, fence, cause, term }));
    apply(&mut state, publish(1));
    apply(&mut state, publish(2));
    state
}

#[test]
fn restore_delays_leases_and_advances_all_counters() {
    let (old, job) = (old(), LeaseName::new("job").unwrap());
    let mut continued = old.clone();
    for content in 3..100 {
        apply(&mut continued, publish(content));
    }
    let before = old.token(&job).unwrap();
    let mut new = old.restored(UnixMillis(9)).expect("it was never restored");
    new.check_invariants().expect("the state is consistent");
    assert_eq!(new.generation(), Generation(1));
    assert!(new.revision() > continued.revision());
    assert_eq!(new.sessions().count(), 0);

    // The holder may still consider the lease valid, so it is not granted for a whole TTL.
    let lease = new.lease(&job).expect("the lease is delayed");
    assert_eq!(lease.state, LeaseState::Delayed { token: before, delay_ms: 3_000 });
    assert!(lease.waiters.is_empty());
    assert_matches!(apply(&mut new, acquire(SessionId(1))), Reply::Refused(Refusal::NoSession { .. }));
    let release = Command::Release { lease: job.clone(), token: before };
    assert_matches!(apply(&mut new, release), Reply::Refused(_), "an old token cannot end the delay");

    // The server is lost, and its instance may live on for a whole TTL.
    let web = new.server(&ServerName::new("web").unwrap()).unwrap();
    let Placement::Expired(expired) = &web.placement else { panic!("{:?}", web.placement) };
    assert_eq!((expired.wait_ms, &expired.fence), (2_000, &None));

    // The set's content becomes a new version, numbered above any that the old generation published after the backup.
    let app = SetName::new("app").unwrap();
    let (set, lost_set) = (new.set(&app).unwrap(), continued.set(&app).unwrap());
    assert!(set.head > lost_set.head, "{} and {}", set.head, lost_set.head);
    assert_eq!(set.newest().unwrap().manifest, Digest([2; 32]));
    assert_eq!(set.versions.keys().copied().collect::<Vec<_>>(), [1, 2, set.head]);

    // A new session and its grant are above everything that the old generation can have issued.
    let term = Term(1);
    apply(&mut new, Command::EndDelay { lease: job.clone(), token: before, term });
    let session = open_session(&mut new, Command::OpenSession { name: "three".into(), ttl_ms: 3_000 });
    assert!(session.0 > continued.revision().0);
    apply(&mut new, acquire(session));
    assert!(new.token(&job).unwrap() > before);
    assert_eq!(new.token(&job).unwrap().generation(), Generation(1));
    assert!(new.events_after(continued.revision()).is_none(), "earlier watchers must list again");
}

#[test]
fn set_created_after_a_restore_does_not_reuse_versions() {
    let mut old = State::default();
    let mut new = old.restored(UnixMillis(9)).unwrap();
    let app = SetName::new("app").unwrap();
    for (state, first) in [(&mut old, 1), (&mut new, 1_000_001)] {
        for number in [first, first + 1] {
            assert_eq!(apply(state, publish(1)), Reply::Versions(vec![(app.clone(), number)]));
        }
        state.check_invariants().unwrap();
    }
}

#[test]
fn retry_from_before_a_restore_does_not_get_its_old_grant() {
    let old = old();
    let mut new = old.restored(UnixMillis(9)).unwrap();
    let key = Some(RequestKey { client: 1, sequence: 0 });
    let retry = Request { key, named: false, command: Command::OpenSession { name: "one".into(), ttl_ms: 3_000 } };
    let entry = Entry {
        revision: new.revision().next(),
        term: Term(1),
        at: UnixMillis(9),
        elapsed: ClusterMillis(0),
        request: retry,
    };
    assert_eq!(new.apply(&entry).reply, Reply::Session(SessionId(entry.revision.0)));
}

#[test]
fn tokens_increase_across_repeated_restores() {
    let (mut state, job) = (old(), LeaseName::new("job").unwrap());
    let mut newest = state.token(&job).unwrap();
    for generation in 1..=5 {
        state = state.restored(UnixMillis(generation)).unwrap();
        state.check_invariants().expect("the state is consistent");
        apply(&mut state, Command::EndDelay { lease: job.clone(), token: newest, term: Term(1) });
        let session = open_session(&mut state, Command::OpenSession { name: "x".into(), ttl_ms: 3_000 });
        apply(&mut state, acquire(session));
        let token = state.token(&job).unwrap();
        assert!(token > newest, "generation {generation}: {token} after {newest}");
        newest = token;
    }
}

#[test]
fn older_backup_continues_above_the_generation_of_a_newer_one() {
    let (monday, mut tuesday) = (old(), old());
    open_session(&mut tuesday, Command::OpenSession { name: "x".into(), ttl_ms: 3_000 });
    let first = tuesday.restored(UnixMillis(1)).unwrap();
    let second = monday.restored_as(Generation(2), UnixMillis(2)).unwrap();
    second.check_invariants().expect("the state is consistent");
    assert!(second.generation() > first.generation() && second.revision().0 > first.revision().0 + 1_000_000_000);
    assert!(first.sets().count() > 0);
    assert!(first.sets().zip(second.sets()).all(|((_, first), (_, second))| second.head > first.head + 500_000));
    // A generation is refused if it is not later, or too large for a token.
    assert!([0, 3_000].iter().all(|generation| monday.restored_as(Generation(*generation), UnixMillis(2)).is_none()));
}
