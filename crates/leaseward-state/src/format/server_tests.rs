//! A server spec keeps its bytes through `lift` and `lower`, and a live command acts as its stored form does.

use std::assert_matches;
use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::select;

use super::server_extension::ServerExtension;
use super::server_options::KEY;
use super::server_spec::StoredSpec;
use crate::doc::{from_cbor, to_cbor};
use crate::server::{Announce, FloatingAddress, ServerKind, ServerSpec};
use crate::standby::spec::StandbyCheck;
use crate::{Command, Entry, Refusal, Reply, State, Term};

/// What 0.1.2 writes for a spec with every option.
const EVERY_OPTION: &str = r#"{"kind":{"forking":{"pid_file":"/p"}},"stop_signal":"SIGINT","env_file":"/e","reload":{"signal":"SIGHUP"},"after":["a"],"with":"a"}"#;

/// Returns the bytes of a spec with this stored environment.
fn stored(environment: BTreeMap<String, String>) -> Vec<u8> {
    let spec = ServerSpec::new(["true"]);
    let mut stored = StoredSpec::lower(&spec);
    *stored.environment.to_mut() = environment;
    to_cbor(&stored)
}

fn with_entry(text: &str) -> ServerSpec {
    from_cbor(&stored([(KEY.into(), text.into())].into())).unwrap()
}

/// Canonical options, other spellings, explicit defaults, options of a later release, and text that is no JSON.
fn options_text() -> impl Strategy<Value = String> {
    let fields = [
        &[r#""kind":"simple""#, r#""kind":"resources_only""#, r#""kind":{"forking":{}}"#, r#""kind":"later""#][..],
        &[r#""stop_signal":null"#, r#""stop_signal":"SIGINT""#, r#""stop_signal":"int""#],
        &[r#""env_file":null"#, r#""env_file":"/e""#, r#""env_file":"\/e""#],
        &[r#""reload":null"#, r#""reload":{"command":["a"]}"#],
        &[r#""after":[]"#, r#""after": []"#],
        &[r#""with":null"#, r#""later":1"#],
    ];
    let object = |fields: Vec<&str>| format!("{{{}}}", fields.join(","));
    let all = Vec::from(fields.map(select));
    let some = all.clone().prop_flat_map(|fields| proptest::sample::subsequence(fields, 0..=6)).prop_shuffle();
    prop_oneof![all.prop_map(object), some.prop_map(object), Just(EVERY_OPTION.to_owned()), ".{0,8}"]
}

fn environment() -> impl Strategy<Value = BTreeMap<String, String>> {
    let names = select(&[KEY, KEY, "leaseward=options ", "LEASEWARD=OPTIONS", "leaseward", "A"][..]);
    proptest::collection::btree_map(names.prop_map(str::to_owned), options_text(), 0..3)
}

/// Any spec that a program can build, whether or not the cluster accepts it.
fn live_spec() -> impl Strategy<Value = ServerSpec> {
    let uses = proptest::array::uniform12(proptest::bool::weighted(0.15));
    (environment(), uses).prop_map(|(environment, uses)| {
        let mut spec = ServerSpec { environment, ..ServerSpec::new(["true"]) };
        if uses[0] {
            spec = from_cbor(&to_cbor(&spec)).unwrap();
        }
        let (ip, command) = ("10.0.0.1", vec!["/check".to_owned()]);
        let check = StandbyCheck { command, user: None, interval_ms: 1_000, timeout_ms: 1_000, rise: 1, fall: 1 };
        if uses[1] || uses[2] {
            let announce = Announce::BeforeStart;
            let address =
                FloatingAddress { ip: ip.into(), interface: None, announce, tickle: true, network_fence: false };
            spec.addresses.push(address);
        }
        spec.unprobed.extend(uses[1].then(|| ip.parse::<std::net::IpAddr>().unwrap()));
        spec.prefixes.extend(uses[2].then(|| (ip.parse::<std::net::IpAddr>().unwrap(), 24)));
        (spec.per_machine, spec.preemptible, spec.inherited_timeouts.stop) = (uses[3], uses[4], uses[5]);
        (spec.standby_check, spec.preference_check) = (uses[6].then(|| check.clone()), uses[7].then_some(check));
        spec.with_service = uses[8].then(|| "db".parse().unwrap());
        if uses[9] {
            (spec.kind, spec.command, spec.unit) = (ServerKind::ResourcesOnly, Vec::new(), Some("a.service".into()));
        }
        if uses[10] {
            spec.env_file = uses[11].then(|| "/other".into());
        }
        spec
    })
}

fn apply(state: &mut State, command: Command) -> Reply {
    let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
    state.apply(&Entry { revision, term: Term(1), at, elapsed, request: command.into() }).reply
}

fn put(spec: ServerSpec) -> Command {
    Command::PutServer { server: "a".parse().unwrap(), spec: spec.into(), if_version: None }
}

proptest! {
    #[test]
    fn stored_specs_keep_their_bytes_and_are_equal_only_if_those_are(one in environment(), other in environment()) {
        let bytes = [one, other].map(stored);
        let specs = bytes.each_ref().map(|bytes| from_cbor::<ServerSpec>(bytes).unwrap());
        prop_assert_eq!(&specs.each_ref().map(to_cbor), &bytes);
        prop_assert_eq!(specs[0] == specs[1], bytes[0] == bytes[1]);
        prop_assert!(!specs[0].environment.contains_key(KEY));
    }

    /// The leader applies the live command. A follower decodes it, and may have restarted before.
    #[test]
    fn leader_and_follower_store_every_setting_alike(
        puts in proptest::collection::vec((live_spec(), 0..3), 1..5),
    ) {
        let (mut leader, mut follower, name) = (State::default(), State::default(), "a".parse::<crate::ServerName>().unwrap());
        for (spec, form) in puts {
            let extension = ServerExtension::of(&spec);
            let live = match form {
                0 => put(spec),
                1 => Command::replace_server(&leader, name.clone(), spec, None),
                _ => put(spec).extended(extension.clone(), Some(&extension)),
            };
            let decoded: Command = from_cbor(&to_cbor(&live)).unwrap();
            prop_assert_eq!((to_cbor(&decoded), decoded.feature_level()), (to_cbor(&live), live.feature_level()));

            let reply = apply(&mut leader, live);
            prop_assert_eq!(&reply, &apply(&mut follower, decoded));
            let records: Vec<_> = from_cbor(&to_cbor(&Vec::from_iter(follower.records()))).unwrap();
            prop_assert_eq!(&Vec::from_iter(leader.records()), &records);
            follower = State::restore(records).unwrap();
            prop_assert_eq!(leader.server(&name), follower.server(&name));
            if matches!(reply, Reply::Version(_)) {
                prop_assert_eq!(ServerExtension::of(&follower.server(&name).unwrap().spec), extension);
            }
        }
    }
}

#[test]
fn options_are_written_as_the_releases_write_them() {
    let spec = ServerSpec {
        kind: ServerKind::Forking { pid_file: Some("/p".into()) },
        stop_signal: "INT".parse().ok(),
        env_file: Some("/e".into()),
        reload: "HUP".parse().ok().map(crate::server::Reload::Signal),
        after: vec!["a".parse().unwrap()],
        with: "a".parse().ok(),
        ..ServerSpec::new(["true"])
    };
    assert_eq!(with_entry(EVERY_OPTION), spec);
    assert_eq!(to_cbor(&ServerSpec::new(["true"])), stored(BTreeMap::new()), "the defaults have no entry");
}

#[test]
fn another_spelling_is_another_version_that_runs_alike() {
    let (mut state, plain, explicit) = (State::default(), ServerSpec::new(["true"]), with_entry("{}"));
    assert!(plain.runs_alike(&explicit) && explicit.has_options() && !plain.has_options());
    let replies = [plain, explicit.clone(), explicit].map(|spec| apply(&mut state, put(spec)));
    assert_eq!(replies, [1, 2, 2].map(Reply::Version));
}

#[test]
fn unreadable_options_are_refused_even_after_a_change() {
    let spec = ServerSpec { env_file: Some("/e".into()), ..with_entry(r#"{"later":1}"#) };
    assert!(spec.check_readable().is_err());
    assert_matches!(apply(&mut State::default(), put(spec)), Reply::Refused(Refusal::Invalid(_)));
}

#[test]
fn a_variable_cannot_pose_as_the_options() {
    let spec = ServerSpec { environment: [(KEY.into(), "{}".into())].into(), ..ServerSpec::new(["true"]) };
    assert!(spec.check_storable().is_err() && with_entry("{}").check_storable().is_ok());
}

#[test]
fn only_the_settings_of_the_process_need_a_restart() {
    let plain = ServerSpec::new(["true"]);
    assert!(plain.runs_alike(&ServerSpec { with: "db".parse().ok(), preemptible: true, ..plain.clone() }));
    assert!(!plain.runs_alike(&ServerSpec { stop_signal: "INT".parse().ok(), ..plain.clone() }));
}
