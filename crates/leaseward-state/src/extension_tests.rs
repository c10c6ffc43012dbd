//! Puts each kind of spec with an added setting, which exists only in tests.

use std::assert_matches;

use crate::config::SetExtension;
use crate::doc::{Doc, Document};
use crate::extension::Extension;
use crate::format::server_extension::ServerExtension;
use crate::record::RecordKey;
use crate::server::{Announce, FloatingAddress, ServerSpec};
use crate::service::{MigrationPolicy, ServiceAction, ServiceExtension, ServiceSpec};
use crate::timer::{Schedule, TimerCommand, TimerExtension, TimerSpec};
use crate::{Command, Entry, Refusal, Reply, State, Term};

/// Applies a command, and reloads the state from its records.
fn apply(state: &mut State, command: Command) -> Reply {
    let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
    let reply = state.apply(&Entry { revision, term: Term(1), at, elapsed, request: command.into() }).reply;
    *state = State::restore(state.records().collect::<Vec<_>>()).unwrap();
    reply
}

fn puts(example: bool) -> [(Command, Extension); 4] {
    let (command, if_version) = (vec!["true".to_owned()], None);
    let service = ServiceSpec {
        candidates: vec!["a".parse().unwrap()],
        policy: MigrationPolicy::Manual,
        activate: command.clone(),
        activate_timeout_ms: 1_000,
        deactivate: command.clone(),
        deactivate_timeout_ms: 1_000,
        environment: [].into(),
        check: None,
    };
    let server = Command::PutServer { server: "a".parse().unwrap(), spec: ServerSpec::new(command).into(), if_version };
    let service = ServiceAction::Put { spec: service, if_version }.on(&"a".parse().unwrap());
    let timer = TimerCommand::Put("a".parse().unwrap(), TimerSpec::new(Schedule::Every(1_000)).into(), if_version);
    let set = Command::PutSet { set: "a".parse().unwrap(), spec: Box::default(), if_version };
    [
        (server, Extension::Server(ServerExtension { preemptible: example, ..ServerExtension::default() })),
        (service, Extension::Service(ServiceExtension { example, ..ServiceExtension::default() })),
        (timer.into(), Extension::Timer(TimerExtension { example, ..TimerExtension::default() })),
        (set, Extension::Set(SetExtension { example, ..SetExtension::default() })),
    ]
}

fn extended(put: &Command, extension: &Extension) -> Command {
    Command::Extended { put: put.clone().into(), extension: Doc::new(extension) }
}

fn stored(state: &State) -> usize {
    state.keys().filter(|key| matches!(key, RecordKey::Doc(table, _) if table.ends_with("_extensions"))).count()
}

#[test]
fn added_setting_is_versioned_and_an_old_client_cannot_drop_it() {
    let state = &mut State::default();
    for ((put, added), (_, cleared)) in puts(true).into_iter().zip(puts(false)) {
        assert_eq!((apply(state, put.clone()), stored(state)), (Reply::Version(1), 0));
        assert_eq!((apply(state, extended(&put, &added)), stored(state)), (Reply::Version(2), 1));
        assert_matches!((apply(state, put.clone()), stored(state)), (Reply::Refused(Refusal::InUse { .. }), 1));
        assert_eq!((apply(state, extended(&put, &cleared)), stored(state)), (Reply::Version(3), 0));
    }
}

#[test]
fn added_setting_needs_its_feature_level_and_its_own_kind_of_put() {
    for (put, added) in puts(true) {
        let (needs, level) = (added.level(), added.level() - 1);
        let too_old = Reply::Refused(Refusal::FeatureLevel { needs, level });
        assert_eq!(apply(&mut State::at_level(level), extended(&put, &added)), too_old);
        let other = extended(&Command::EndPauses { term: Term(1) }, &added);
        assert_matches!(apply(&mut State::at_level(needs), other), Reply::Refused(Refusal::Invalid(_)));
    }
}

#[test]
fn unprobed_address_is_stored_only_if_the_server_has_it() {
    let state = &mut State::default();
    for ip in ["10.0.0.51", "fd00::51"] {
        let unprobed = std::collections::BTreeSet::from([ip.parse().unwrap()]);
        let put = |ip: &str| {
            let announce = Announce::BeforeStart;
            let address =
                FloatingAddress { ip: ip.into(), interface: None, announce, tickle: true, network_fence: false };
            let spec = ServerSpec {
                addresses: vec![address],
                unprobed: unprobed.clone(),
                ..ServerSpec::new(vec!["true".to_owned()])
            };
            Command::PutServer { server: "a".parse().unwrap(), spec: spec.into(), if_version: None }
        };
        assert_matches!(apply(state, put("10.0.0.52")), Reply::Refused(Refusal::Invalid(_)));
        assert_matches!(apply(state, put(ip)), Reply::Version(_));
        assert_eq!(state.server(&"a".parse().unwrap()).unwrap().spec.unprobed, unprobed);
    }
}

#[test]
fn only_specs_with_added_settings_are_withheld_from_an_old_agent() {
    use crate::format::orders::{Extended, Orders};
    use crate::machine::{MachinePoll, MachineView, SetOrder};
    use crate::order::{Action, Order, OrderedSpec};
    use crate::poll::Respond;

    let state = &mut State::default();
    for (put, added) in puts(true) {
        apply(state, extended(&put, &added));
    }
    let (kind, unit) = (crate::server::ServerKind::ResourcesOnly, Some("a.service".into()));
    let spec = ServerSpec { kind, unit, preemptible: true, ..ServerSpec::new([""; 0]) };
    apply(state, Command::PutServer { server: "a".parse().unwrap(), spec: spec.into(), if_version: None });
    let mut view = MachineView::default();
    for name in ["a", "b"] {
        let action = Action::Run { version: 1, spec: ServerSpec::new(["true"]).into(), paused: false, clients: vec![] };
        view.orders.push(Order { server: name.parse().unwrap(), token: crate::FencingToken(1), action });
        let set = SetOrder {
            live: None,
            staged: None,
            attempt: 0,
            labels: Default::default(),
            directory: None,
            spec: std::sync::Arc::default(),
        };
        view.sets.insert(name.parse().unwrap(), set);
    }
    let response = MachinePoll::decode(&crate::doc::to_cbor(&Extended::new(state, view.clone()))).unwrap();
    let withheld: Vec<_> = response.clone().into_released().specs().iter().map(OrderedSpec::is_withheld).collect();
    assert_eq!(withheld, [true, false, true, false]);
    if let Action::Run { spec, .. } = &mut view.orders[0].action {
        spec.unit = Some("a.service".into());
    }
    assert_eq!(response.read(), view);
}
