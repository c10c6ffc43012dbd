//! Tests which keys a set's templates may read, and which members a change wakes.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;

use leaseward_state::access::{AccessToken, Credential};
use leaseward_state::audit::Principal;
use leaseward_state::command::{Assign, OpenMachine, PublishSet, create_token};
use leaseward_state::config::rollout::RolloutAction;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, InputReads, InputsPoll, SetExtension, TemplateInputs};
use leaseward_state::kv::{KvCommand, Op, Put};
use leaseward_state::machine::MachineProfile;
use leaseward_state::poll::{Poll, Respond, Topic};
use leaseward_state::server::{Cause, FenceLevel, ServerSpec};
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, Entry, Refusal, Reply, State, Term, UnixMillis};

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn apply(state: &mut State, command: Command) -> Reply {
    let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
    state.apply(&Entry { revision, term: Term(1), at, elapsed, request: command.into() }).reply
}

fn apply_ok(state: &mut State, command: Command) {
    let reply = apply(state, command);
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
}

fn open(machine: &str, role: &str) -> Command {
    let (labels, address) = ([("role".into(), role.into())].into(), format!("{machine}.example"));
    let profile = MachineProfile { labels, address, fence: FenceLevel::F2, ..MachineProfile::default() };
    let incarnation = Incarnation { boot_id: "boot".into(), instance: 1 };
    Command::OpenMachine(OpenMachine { machine: name(machine), incarnation, profile, swept: true, ttl_ms: 2_000 })
}

fn policy(prefixes: &[&str]) -> Command {
    let mut spec = SetSpec { templates: true, members: [("role".into(), "lb".into())].into(), ..SetSpec::default() };
    spec.rollout.canaries = 1;
    let mut added = SetExtension::default();
    added.keys = prefixes.iter().map(ToString::to_string).collect();
    Command::PutSet { set: name("lb"), spec: spec.into(), if_version: None }.extended(added, None)
}

fn put(key: &str, value: &[u8]) -> Command {
    KvCommand::Txn(Op::Put(Put { key: key.into(), value: value.into(), ..Put::default() }).into()).into()
}

fn publish(token: &str, content: u8) -> Command {
    let set =
        PublishSet { set: name("lb"), parent: None, manifest: Digest([content; 32]), files: 1, bytes: 1, delta: None };
    let commands = vec![Command::Publish { sets: vec![set], author: String::new(), message: String::new() }];
    Command::Atomic { conditions: Vec::new(), commands }
        .authorized(Principal::Token(name(token)), Credential::Token(Digest([0; 32])))
}

/// The member `m1` has version 1 of `lb` from the token `ci`, which reads the keys under `app/`.
fn cluster() -> State {
    let mut state = crate::driver::Driver::new().state;
    for (token, role, prefixes) in [("root", "admin", vec![]), ("ci", "publisher:lb", vec!["app/".into()])] {
        let stored = AccessToken {
            hash: Digest([0; 32]),
            roles: vec![name(role)],
            until: None,
            by: "t".into(),
            made: UnixMillis(0),
        };
        apply_ok(&mut state, create_token(name(token), stored, prefixes));
    }
    for command in [
        open("m1", "lb"),
        open("db1", "db"),
        put("app/a", b"1"),
        put("db/a", b"2"),
        policy(&["app/"]),
        publish("ci", 1),
    ] {
        apply_ok(&mut state, command);
    }
    state
}

fn poll(version: u64) -> InputsPoll {
    let reads = InputReads { keys: ["db/a".into()].into(), ..InputReads::everything() };
    InputsPoll { set: name("lb"), machine: Some(name("m1")), version, reads, seen: None }
}

/// Reads as after a restart.
fn read(state: &State, version: u64) -> TemplateInputs {
    poll(version).respond(&State::restore(state.records()).unwrap()).unwrap().inputs.unwrap()
}

#[test]
fn version_reads_only_what_its_publisher_could() {
    let state = &mut cluster();
    let steer = |version, steer| Command::SteerRollout { set: name("lb"), version, steer, by: "t".into() };
    apply_ok(state, steer(1, RolloutAction::Finish));
    apply_ok(state, policy(&["app/", "db/"]));
    assert_matches!(apply(state, publish("ci", 2)), Reply::Refused(Refusal::Denied(_)));
    apply_ok(state, publish("root", 2));
    apply_ok(state, steer(2, RolloutAction::Abort));
    assert_eq!(read(state, 2).key("db/a"), Ok(Some("2")));
    for inputs in [read(state, 1), read(state, 3)] {
        assert_eq!((inputs.key("app/a"), inputs.key("app/b"), inputs.keys.len()), (Ok(Some("1")), Ok(None), 1));
        assert!(inputs.key("db/a").is_err() && inputs.keys_under("").is_err());
    }
    assert!(read(state, 9).keys.is_empty());
    apply_ok(state, publish("root", 1));
    assert_eq!(read(state, 4).keys_under(""), Ok(vec![("app/a", "1"), ("db/a", "2")]));
}

#[test]
fn member_cannot_add_a_line_or_a_directive_to_another_machine_s_file() {
    let state = &mut cluster();
    let Command::OpenMachine(mut member) = open("m2", "lb\r\nroot\u{2028}x") else { unreachable!() };
    member.profile.labels.insert("a\nb".into(), "c".into());
    member.profile.address = "[fe80::1%eth-0]; include /x\n".into();
    apply_ok(state, Command::OpenMachine(member));

    let input = &read(state, 1).machines["m2"];
    assert_eq!(input.labels, [("a b".into(), "c".into()), ("role".into(), "lb  root x".into())].into());
    assert_eq!(input.address, "[fe80::1%eth-0]__include__x_");
}

#[test]
fn revoking_a_token_ends_the_rights_of_its_versions() {
    for role in ["operator", "publisher:lb"] {
        let state = &mut cluster();
        let token = AccessToken { roles: vec![name(role)], ..state.access().tokens[&name("root")].clone() };
        let create = create_token(name("gone"), token, vec!["app/".into()]);
        apply_ok(state, create.clone());
        apply_ok(state, publish("gone", 2));
        assert_eq!(read(state, 2).key("app/a"), Ok(Some("1")));
        let count_sets = |token| state.sets_reading_keys_as(&name(token)).count();
        assert_eq!((count_sets("gone"), count_sets("ci")), (1, 0));

        apply_ok(state, Command::ChangeToken { name: name("gone"), token: None, by: "t".into() });
        apply_ok(state, create);
        assert!(read(state, 2).key("app/a").is_err() && read(state, 2).keys.is_empty(), "{role}");
        assert_eq!(read(state, 1).key("app/a"), Ok(Some("1")));
        apply_ok(state, publish("ci", 2));
        assert_eq!(read(state, 3).key("app/a"), Ok(Some("1")));
    }
}

#[test]
fn caller_gets_no_key_beyond_the_policy_of_its_own_sets() {
    let state = &mut cluster();
    apply_ok(state, publish("root", 2));
    assert!(read(state, 2).key("db/a").is_err() && read(state, 2).keys.len() == 1);
    assert_eq!(InputsPoll { machine: Some(name("db1")), ..poll(2) }.respond(state), None);
    for (key, is_allowed) in [("app/a", true), ("db/a", false)] {
        let reads = InputReads { keys: [key.into()].into(), ..InputReads::default() };
        let poll = InputsPoll { machine: None, reads, ..poll(2) };
        assert_eq!(poll.permits(state, &Principal::Program(name("ci"))), is_allowed);
        assert!(!poll.permits(state, &Principal::Member(name("db1"))) && poll.is_secret() && !poll.is_unprivileged());
    }
    for bad in ["", "app/*", "a\n"] {
        assert_matches!(apply(state, policy(&[bad])), Reply::Refused(Refusal::Invalid(_)));
    }
}

#[test]
fn unusable_keys_are_errors_and_never_absent() {
    let state = &mut cluster();
    apply_ok(state, put("app/b", &[0xff]));
    assert!(read(state, 1).key("app/b").is_err() && read(state, 1).key("app/a").is_ok());
    (0..5).for_each(|n| apply_ok(state, put(&format!("app/{n}"), &vec![b'x'; 500_000])));
    assert!(read(state, 1).key("app/a").is_err());
}

#[test]
fn change_wakes_only_its_readers() {
    let state = &mut cluster();
    let join = |n| {
        let (machine, mut reads) = (format!("lb{n}"), InputReads::default());
        apply_ok(state, open(&machine, "lb"));
        reads.servers.names.insert(format!("s{}", n % 1_000));
        InputsPoll { machine: Some(name(&machine)), reads, ..poll(1) }
    };
    let mut polls: Vec<_> = (0..2_000).map(join).collect();
    let (server, session) = (|| name("s7"), state.machine(&name("db1")).unwrap().session.unwrap());
    let assign = Assign {
        server: server(),
        machine: name("db1"),
        session,
        after: None,
        fence: None,
        cause: Cause::Started,
        term: Term(1),
    };
    for (command, expected) in [
        (Command::PutServer { server: server(), spec: ServerSpec::new(["true"]).into(), if_version: None }, 2),
        (Command::Assign(assign), 2),
        (open("db2", "db"), 0),
        (put("app/a", b"3"), 0),
    ] {
        polls.iter_mut().for_each(|poll| poll.seen = poll.respond(state).map(|view| view.fingerprint));
        let topics: Vec<_> = polls.iter().map(|poll| poll.topics_in(state)).collect();
        state.take_touched();
        apply_ok(state, command);
        let touched: Vec<_> = state.take_touched().iter().flat_map(Topic::of).flatten().collect();
        let woken = topics.iter().filter(|own| own.iter().any(|topic| touched.contains(topic))).count();
        assert_eq!((woken, polls.iter().filter(|poll| poll.has_update(state)).count()), (expected, expected));
    }
    assert_eq!(read(state, 1).servers["s7"].address.as_deref(), Some("db1.example"));
}
