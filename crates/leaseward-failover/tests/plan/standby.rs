//! Tests how standby checks affect placement.

use std::assert_matches;

use leaseward_failover::placement::move_objection;
use leaseward_failover::predict::{predict, predict_deaths};
use leaseward_state::format::orders::Orders;
use leaseward_state::machine::MachinePoll;
use leaseward_state::poll::Respond;
use leaseward_state::server::{Failback, ManagerKind, ServerSpec, Wanted};
use leaseward_state::standby::{CheckKind, ReportStandby, Standby, StandbyCheck, StandbyPoll};
use leaseward_state::{Command, Reply, Revision, UnixMillis};

use crate::run::relate;
use crate::world::{World, machine, machines, ms, server};

fn put(change: impl FnOnce(&mut ServerSpec, &mut StandbyCheck)) -> Command {
    let mut spec = ServerSpec::new(["serve"]);
    spec.candidates = machines(&["m1", "m2", "m3"]);
    let command = vec!["/bin/fit".to_owned()];
    let mut check = StandbyCheck { command, user: None, interval_ms: 1_000, timeout_ms: 1_000, rise: 2, fall: 2 };
    change(&mut spec, &mut check);
    spec.standby_check = Some(check);
    Command::PutServer { server: server("web"), spec: spec.into(), if_version: None }
}

fn report(world: &World, name: &str, passed: bool) -> Command {
    let machine = machine(name);
    let session = world.state.machine(&machine).and_then(|it| it.session).expect("it is connected");
    let order = StandbyPoll(machine.clone()).respond(&world.state).1.remove(0);
    let failure = (!passed).then(|| "exit 1; output: secret".into());
    ReportStandby { machine, session, server: order.server, epoch: order.epoch, failure, kind: CheckKind::Standby }
        .into()
}

/// Applies reports such as `+m1 -m2`, and returns the resulting starts and stops.
fn checked(world: &mut World, reports: &str) -> String {
    for word in reports.split(' ') {
        assert_eq!(world.apply(report(world, &word[1..], word.starts_with('+'))), Reply::Done);
    }
    world.converge()
}

fn defined() -> World {
    let mut world = World::with_three_machines();
    world.apply(put(|_, _| ()));
    world
}

fn running() -> World {
    let mut world = defined();
    assert_eq!(checked(&mut world, "+m1 -m2 +m3"), "+web@m1");
    world.reload()
}

fn result<'a>(world: &'a World, name: &str) -> Option<Standby<'a>> {
    world.state.standby(&server("web"), &machine(name))
}

#[test]
fn first_placement_waits_for_a_preferred_machine_until_its_result_is_due() {
    let mut world = defined();
    assert_eq!(checked(&mut world, "+m2"), "");
    world.assert_plan("m1: waiting for the first result");
    assert_eq!(checked(&mut world.reload(), "+m1"), "+web@m1");
    assert_eq!(checked(&mut world.reload(), "-m1"), "+web@m2");
    assert_eq!(world.state.standby_wait(), Some(ms(6_000)));
    world.clock(6_000);
    assert_eq!((result(&world, "m1"), world.state.standby_wait()), (Some(Standby::Silent), None));
    assert_eq!(world.converge(), "+web@m2");
}

#[test]
fn unfit_machine_is_no_last_resort_and_the_reason_has_no_output() {
    let mut world = defined();
    assert_eq!(checked(&mut world, "-m1 -m2 -m3"), "");
    world.assert_plan("m1: the standby check failed: exit 1; m2:");
}

#[test]
fn failover_move_drain_and_failback_skip_an_unfit_machine() {
    let mut world = running();
    assert_eq!(predict_deaths(&world.state, &[machine("m1")])[0].to, Some(machine("m3")));
    assert!(move_objection(&world.state, &server("web"), &machine("m2")).is_some());
    world.drain("m1", "repair");
    assert_eq!(world.converge(), "-web +web@m3");
    world.uncordon("m1");
    world.apply(put(|spec, _| spec.failback = Failback::AutoAfter(0)));
    assert_eq!(checked(&mut world, "-m1"), "");
    assert_eq!(checked(&mut world, "+m1"), "-web +web@m1");
}

#[test]
fn failover_does_not_wait_for_a_first_result() {
    let mut world = defined();
    checked(&mut world, "+m1 +m3");
    world.close("m1");
    world.change_leader();
    assert_eq!(world.converge(), "+web@m3");
}

#[test]
fn added_check_affects_neither_the_instance_nor_its_restarts_on_any_agent() {
    let mut world = World::with_three_machines();
    world.server("web", |_| ());
    assert_eq!(world.converge(), "+web@m1");
    world.apply(put(|_, _| ()));
    assert!(!MachinePoll(machine("m1"), Revision(0)).respond(&world.state).into_released().has_withheld());
    assert_eq!(checked(&mut world, "-m2 -m3"), "");
    world.restart("web");
    world.dead("web", None);
    assert_eq!(result(&world, "m1"), None);
    assert_eq!(world.converge(), "+web@m1");
    world.dead("web", Some("exit 1"));
    assert_eq!(world.converge(), "+web@m1");
}

#[test]
fn machine_that_the_server_left_is_checked_only_once_no_rollback_needs_it() {
    let mut world = running();
    world.move_to("web", "m3");
    world.dead("web", None);
    world.apply_plan();
    assert_eq!(result(&world, "m1"), None);
    let mut failed = world.reload();
    failed.not_started("web");
    assert_eq!(failed.converge(), "+web@m1");
    world.ready("web");
    assert_eq!(result(&world, "m1"), Some(Standby::Passed));
    assert_eq!(world.state.machine(&machine("m1")).unwrap().orders_revision, world.state.revision());
}

#[test]
fn result_ends_with_its_command_candidacy_or_session() {
    let changes: [fn(&mut World); 5] = [
        |world| drop(world.apply(put(|_, check| check.command.push("-v".into())))),
        |world| drop(world.apply(put(|_, check| check.user = Some("web".into())))),
        |world| drop(world.apply(put(|spec, _| spec.environment.extend([("A".into(), "b".into())])))),
        |world| drop(world.apply(put(|spec, _| spec.candidates.truncate(2)))),
        |world| {
            world.close("m3");
            world.restart_agent("m3");
        },
    ];
    for change in changes {
        let mut world = running();
        let late = report(&world, "m3", true);
        world.apply(put(|_, check| check.rise = 9));
        assert_eq!(result(&world, "m3"), Some(Standby::Passed));
        change(&mut world);
        world.apply(late);
        assert_ne!(result(&world, "m3"), Some(Standby::Passed));
        world.apply(put(|_, _| ()));
        assert_eq!(result(&world, "m3"), Some(Standby::Pending));
    }
}

#[test]
fn lost_host_must_pass_when_it_returns() {
    let mut world = running();
    checked(&mut world, "-m3");
    world.close("m1");
    world.restart_agent("m1");
    assert_eq!(world.converge(), "");
    assert_eq!(checked(&mut world, "+m1"), "+web@m1");
}

#[test]
fn restore_and_removal_leave_no_results() {
    let has_rows = |state: &leaseward_state::State, table: &str| {
        state.records().any(|(key, _)| format!("{key:?}").contains(table))
    };
    let mut world = running();
    assert!(has_rows(&world.state, "standby_results"));
    assert!(!has_rows(&world.state.restored(UnixMillis(1)).unwrap(), "standby_results"));
    world.set_wanted("web", Wanted::Stopped);
    world.converge();
    world.apply(Command::RemoveServer { server: server("web"), if_version: None });
    assert!(!has_rows(&world.state, "standby_"));
}

#[test]
fn removal_wakes_an_agent_that_has_not_reported_yet() {
    let mut world = defined();
    world.apply(Command::RemoveServer { server: server("web"), if_version: None });
    assert_eq!(world.state.machine(&machine("m1")).unwrap().orders_revision, world.state.revision());
}

#[test]
fn group_waits_for_a_new_members_result_and_moves_only_where_it_passes() {
    let mut world = World::with_three_machines();
    world.server("db", |_| ());
    assert_eq!(world.converge(), "+db@m1");
    world.apply(put(|spec, _| relate(spec, &["db"], Some("db"))));
    assert_eq!(checked(&mut world, "-m2 +m3"), "");
    assert_eq!(checked(&mut world, "+m1"), "+web@m1");
    world.close("m1");
    assert_eq!(world.converge(), "+db@m3 +web@m3");
}

#[test]
fn dry_run_assumes_that_a_new_check_passes() {
    assert_eq!(predict(&World::with_three_machines().state, &put(|_, _| ())).unwrap()[0].to, Some(machine("m1")));
}

#[test]
fn check_that_could_never_run_is_refused() {
    for command in [put(|spec, _| spec.manager = ManagerKind::Ssh), put(|_, check| check.timeout_ms = u64::MAX)] {
        assert_matches!(World::with_three_machines().apply(command), Reply::Refused(_));
    }
}
