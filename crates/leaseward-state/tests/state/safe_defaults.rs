//! What feature level 16 changes, in a new cluster and in an upgraded one.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use leaseward_state::command::{Assign, OpenMachine};
use leaseward_state::feature::SAFE_DEFAULTS;
use leaseward_state::machine::MachineProfile;
use leaseward_state::policy::Policy;
use leaseward_state::server::{Cause, Hook, HookStep, Placement, ServerSpec};
use leaseward_state::session::Incarnation;
use leaseward_state::{
    ClusterMillis, Command, Entry, MachineName, Refusal, Reply, ServerName, State, Term, UnixMillis,
};

fn apply(state: &mut State, command: Command) -> Reply {
    let (revision, request) = (state.revision().next(), command.into());
    state.apply(&Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request }).reply
}

fn through_levels(levels: &[u32]) -> State {
    let mut state = State::empty(leaseward_state::Generation(0));
    for level in levels {
        apply(&mut state, Command::RaiseFeatureLevel { to: *level, term: Term(1) });
    }
    state
}

fn put_server(spec: ServerSpec) -> Command {
    Command::PutServer { server: ServerName::new("db").unwrap(), spec: Box::new(spec), if_version: None }
}

#[test]
fn only_a_new_cluster_gets_the_new_defaults_and_a_restore_keeps_them() {
    for (levels, expected) in [(&[16][..], (true, 3)), (&[15, 16], (false, 1))] {
        let state = State::restore(through_levels(levels).restored(UnixMillis(0)).unwrap().records()).unwrap();
        assert_eq!((state.has_safe_defaults(), state.policy().voters_min), expected);
        assert_eq!(state.policy().version, 0);
    }
}

#[test]
fn finished_upgrade_gives_an_old_cluster_the_defaults_and_keeps_a_later_choice() {
    let mut state = through_levels(&[15, 30]);
    assert_eq!((state.has_safe_defaults(), state.raised_voters_min()), (false, Some(3)));
    let finish = Command::RaiseFeatureLevel { to: SAFE_DEFAULTS, term: Term(1) };
    apply(&mut state, finish.clone());
    assert_eq!((state.has_safe_defaults(), state.policy().voters_min, state.policy().version), (true, 3, 1));

    for mut state in [state, through_levels(&[16])] {
        let policy = Box::new(Policy { voters_min: 1, ..state.policy().clone() });
        apply(&mut state, Command::PutPolicy { policy, if_version: None });
        apply(&mut state, finish.clone());
        assert_eq!(state.policy().voters_min, 1);
    }
}

#[test]
fn lowering_voters_max_lowers_voters_min() {
    let mut state = through_levels(&[16]);
    let policy = Box::new(Policy { voters_max: 1, ..state.policy().clone() });
    assert_eq!(apply(&mut state, Command::PutPolicy { policy, if_version: Some(0) }), Reply::Version(1));
    assert_eq!(state.policy().voters_min, 1);
}

#[test]
fn success_codes_are_refused_while_a_leader_could_ignore_them() {
    let hook = Hook { success_codes: Some(vec![0]), ..Hook::new(vec!["/bin/true".into()], 1) };
    let put = put_server(ServerSpec { hooks: [(HookStep::Fence, hook)].into(), ..ServerSpec::new(["db"]) });
    assert_eq!(
        apply(&mut through_levels(&[15]), put.clone()),
        Reply::Refused(Refusal::FeatureLevel { needs: 16, level: 15 })
    );
    assert_eq!(apply(&mut through_levels(&[15, 16]), put), Reply::Version(1));
}

#[test]
fn unreadable_boot_id_does_not_prove_a_reboot() {
    let (server, machine) = (ServerName::new("db").unwrap(), MachineName::new("m1").unwrap());
    let open = |boot_id: &str| {
        let incarnation = Incarnation { boot_id: boot_id.into(), instance: 1 };
        Command::OpenMachine(OpenMachine {
            machine: machine.clone(),
            incarnation,
            profile: MachineProfile::default(),
            swept: false,
            ttl_ms: 2_000,
        })
    };
    for (before, after, proves) in
        [("a", "b", true), ("a", "unknown:m1", false), ("unknown:m1", "a", false), ("a", "", false)]
    {
        let mut state = through_levels(&[16]);
        let Reply::Session(session) = apply(&mut state, open(before)) else { panic!("no session") };
        apply(&mut state, put_server(ServerSpec::new(["db"])));
        apply(
            &mut state,
            Command::Assign(Assign {
                server: server.clone(),
                machine: machine.clone(),
                session,
                after: None,
                fence: None,
                cause: Cause::Started,
                term: Term(1),
            }),
        );
        apply(&mut state, Command::CloseSessions { sessions: vec![session], term: Term(1) });
        apply(&mut state, open(after));
        let Placement::Expired(expired) = &state.server(&server).unwrap().placement else { panic!("not expired") };
        assert_eq!(expired.fence.is_some(), proves, "{before} to {after}");
    }
}
