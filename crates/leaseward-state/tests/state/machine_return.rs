//! Tests a restarted agent that resumes its session with a different machine profile.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::collections::BTreeMap;

use leaseward_state::command::{Assign, OpenMachine};
use leaseward_state::label::LabelChange;
use leaseward_state::machine::MachineProfile;
use leaseward_state::server::{Cause, FenceCapability, FenceLevel, OcfResource, ServerKind, ServerSpec};
use leaseward_state::session::Incarnation;
use leaseward_state::{
    ClusterMillis, Command, Entry, MachineName, Reply, ServerName, SessionId, State, Term, UnixMillis,
};

fn apply(state: &mut State, command: Command) -> Reply {
    let (revision, request) = (state.revision().next(), command.into());
    let entry = Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request };
    let reply = state.apply(&entry).reply;
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    state.check_invariants().unwrap();
    reply
}

fn open(state: &mut State, profile: &MachineProfile) -> SessionId {
    let machine = MachineName::new("m1").unwrap();
    let incarnation = Incarnation { boot_id: "b".into(), instance: 1 };
    let open = OpenMachine { machine, incarnation, profile: profile.clone(), swept: false, ttl_ms: 2_000 };
    match apply(state, Command::OpenMachine(open)) {
        Reply::Session(session) => session,
        other => panic!("{other:?}"),
    }
}

#[test]
fn resumed_session_updates_the_profile_and_lowers_the_fence_level() {
    let mut state = State::default();
    let (machine, server) = (MachineName::new("m1").unwrap(), ServerName::new("db").unwrap());
    let guarded = MachineProfile { fence: FenceLevel::F4, watchdog_ms: Some(20_000), ..MachineProfile::default() };
    let session = open(&mut state, &guarded);
    let spec = Box::new(ServerSpec::new(["db"]));
    apply(&mut state, Command::PutServer { server: server.clone(), spec, if_version: None });
    let (after, fence, cause, term) = (None, None, Cause::Started, Term(1));
    let assign = Assign { server: server.clone(), machine: machine.clone(), session, after, fence, cause, term };
    apply(&mut state, Command::Assign(assign));

    let plain = MachineProfile { fence: FenceLevel::F2, start_slots: 2, ..MachineProfile::default() };
    assert_eq!(open(&mut state, &plain), session, "it is the same session");
    let record = state.machine(&machine).unwrap();
    let fence = state.server(&server).unwrap().assignment().unwrap().fence;
    assert_eq!((&record.profile, fence.level), (&plain, FenceLevel::F2));
    assert_eq!(record.orders_revision, state.revision(), "a new profile wakes the agent");

    // A higher fence level does not apply to instances that are already running.
    open(&mut state, &guarded);
    let fence = state.server(&server).unwrap().assignment().unwrap().fence;
    assert_eq!(fence, FenceCapability { level: FenceLevel::F2, watchdog_ms: Some(20_000) });
}

#[test]
fn label_overrides_outlast_sessions_and_snapshots_but_not_the_machine() {
    let labels = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect()
    };
    let profile = |zone| MachineProfile {
        labels: labels(&[("zone", zone), ("disk", "ssd"), ("rack", zone)]),
        ..MachineProfile::default()
    };
    let machine = MachineName::new("m1").unwrap();
    let label = |change| Command::LabelMachine { machine: machine.clone(), change: Box::new(change) };
    let effective = |state: &State| state.machine(&machine).unwrap().profile.labels.clone();
    let change = LabelChange { set: labels(&[("zone", "x")]), remove: ["disk".into()].into(), reset: [].into() };
    assert_eq!(label(change.clone()).feature_level(), 21);

    // At level 30, an agent can still change the labels that it declares.
    for (mut state, [second, third]) in [(State::default(), ["a", "a"]), (State::at_level(30), ["b", "c"])] {
        open(&mut state, &profile("a"));
        apply(&mut state, label(change.clone()));
        let session = open(&mut state, &profile(second));
        assert_eq!(effective(&state), labels(&[("zone", "x"), ("rack", second)]));

        apply(&mut state, Command::EndSession { session });
        let mut state = State::restore(state.records()).unwrap();
        let session = open(&mut state, &profile(third));
        assert_eq!(effective(&state), labels(&[("zone", "x"), ("rack", third)]));
        apply(&mut state, label(LabelChange { reset: ["zone".into()].into(), ..LabelChange::default() }));
        assert_eq!(effective(&state), labels(&[("zone", third), ("rack", third)]));

        apply(&mut state, Command::EndSession { session });
        apply(&mut state, Command::RemoveMachine { machine: machine.clone() });
        open(&mut state, &profile("d"));
        assert_eq!(effective(&state), profile("d").labels);
    }
}

#[test]
fn a_reboot_fences_an_ocf_resource_only_if_the_agent_found_it_stopped() {
    for swept in [false, true] {
        let mut state = crate::driver::Driver::new().state;
        let (machine, server) = (MachineName::new("m1").unwrap(), ServerName::new("db").unwrap());
        let (profile, term) = (MachineProfile::default(), Term(1));
        let session = open(&mut state, &profile);
        let resource = OcfResource {
            agent: "site:db".into(),
            params: BTreeMap::new(),
            monitor_interval_ms: 1_000,
            monitor_timeout_ms: 1_000,
        };
        let spec = ServerSpec { kind: ServerKind::Ocf(resource), ..ServerSpec::new([""; 0]) };
        apply(&mut state, Command::PutServer { server: server.clone(), spec: spec.into(), if_version: None });
        let (after, fence, cause) = (None, None, Cause::Started);
        let assign = Assign { server: server.clone(), machine: machine.clone(), session, after, fence, cause, term };
        apply(&mut state, Command::Assign(assign));
        apply(&mut state, Command::CloseSessions { sessions: vec![session], term });
        let incarnation = Incarnation { boot_id: "next".into(), instance: 1 };
        apply(&mut state, Command::OpenMachine(OpenMachine { machine, incarnation, profile, swept, ttl_ms: 2_000 }));
        assert_eq!(state.unfenced_since(&server).is_none(), swept);
    }
}
