//! Tests that a server runs where its preference check passes, and stays up if it fails everywhere.

use leaseward_failover::placement::move_objection;
use leaseward_state::Reply;
use leaseward_state::server::Failback;
use leaseward_state::standby::{CheckKind, ReportStandby, StandbyCheck, check_orders};

use crate::run::relate;
use crate::world::{World, machine, machines, ms, server};

fn add_check(world: &mut World, name: &str) {
    let command = vec!["/bin/good".to_owned()];
    let check = StandbyCheck { command, user: None, interval_ms: 1_000, timeout_ms: 1_000, rise: 2, fall: 2 };
    world.edit(name, |spec| {
        (spec.candidates, spec.preference_check) = (machines(&["m1", "m2", "m3"]), Some(check));
    });
}

/// Applies reports such as `+m1 -m2`.
fn report(world: &mut World, reports: &str) {
    for word in reports.split(' ') {
        let (machine, kind) = (machine(&word[1..]), CheckKind::Preference);
        let session = world.state.machine(&machine).and_then(|it| it.session).expect("it is connected");
        let order = check_orders(&world.state, kind, &machine).remove(0);
        let failure = word.starts_with('-').then(|| "exit 1".into());
        let report = ReportStandby { machine, session, server: order.server, epoch: order.epoch, failure, kind };
        assert_eq!(world.apply(report.into()), Reply::Done);
    }
    *world = world.reload();
}

fn checked(world: &mut World, reports: &str) -> String {
    report(world, reports);
    world.converge()
}

fn running() -> World {
    let mut world = World::with_three_machines();
    add_check(&mut world, "vip");
    assert_eq!(checked(&mut world, "+m1 +m2 +m3"), "+vip@m1");
    world
}

#[test]
fn new_server_waits_for_the_first_results_and_starts_even_if_all_fail() {
    for (reports, start) in [("-m1 +m2", ""), ("-m1 -m2 +m3", "+vip@m3"), ("-m1 -m2 -m3", "+vip@m1")] {
        let world = &mut World::with_three_machines();
        add_check(world, "vip");
        assert_eq!(checked(world, reports), start, "{reports}");
        world.clock(10_000);
        assert_eq!(world.converge(), if start.is_empty() { "+vip@m2" } else { "" });
    }
}

#[test]
fn server_follows_the_check_and_stays_where_it_fails_last() {
    let world = &mut running();
    assert_eq!(checked(world, "-m1 -m2"), "-vip +vip@m3");
    assert_eq!(checked(world, "-m3"), "");
    assert_eq!(checked(world, "+m2"), "-vip +vip@m2");
    assert_eq!(checked(world, "+m1"), "");
}

#[test]
fn fault_that_all_machines_report_within_an_interval_moves_nothing() {
    let world = &mut running();
    report(world, "-m1");
    world.assert_plan("again in 1250 ms");
    world.now += ms(1_000);
    world.apply_plan();
    assert_eq!(checked(world, "-m2 -m3"), "");
}

#[test]
fn failover_prefers_a_passing_machine_and_takes_a_failing_one() {
    for (reports, start) in [("-m2", "+vip@m3"), ("-m2 -m3", "+vip@m2")] {
        let world = &mut running();
        report(world, reports);
        world.close("m1");
        assert_eq!(world.converge(), start);
    }
}

#[test]
fn failback_and_moves_go_only_where_the_check_passes() {
    let world = &mut running();
    world.edit("vip", |spec| spec.failback = Failback::AutoAfter(500));
    assert_eq!(checked(world, "-m1"), "-vip +vip@m2");
    assert!(move_objection(&world.state, &server("vip"), &machine("m1")).is_some_and(|why| why.contains("move back")));
    assert_eq!(checked(world, "-m2 -m3"), "");
    assert_eq!(move_objection(&world.state, &server("vip"), &machine("m1")), None);
    assert_eq!(checked(world, "+m1 +m2"), "-vip +vip@m1");
}

#[test]
fn server_that_cannot_start_on_the_better_machine_returns_and_stays() {
    let world = &mut running();
    report(world, "-m1 -m3");
    world.apply_plan();
    world.now += ms(2_000);
    world.apply_plan();
    world.dead("vip", None);
    world.apply_plan();
    world.not_started("vip");
    assert_eq!(world.converge(), "+vip@m1");
}

#[test]
fn check_of_one_member_moves_its_group() {
    let world = &mut World::with_three_machines();
    world.server("db", |_| ());
    world.server("vip", |spec| relate(spec, &[], Some("db")));
    world.converge();
    add_check(world, "vip");
    checked(world, "-m1 +m2 -m3");
    assert_eq!(["db", "vip"].map(|name| world.machine_of(name).unwrap()), ["m2", "m2"]);
}

/// Runs the cluster while the check fails under the server's load on the `weak` machines. Returns the seconds of the moves.
fn run_under_load(world: &mut World, seconds: u64, weak: &[&str]) -> Vec<u64> {
    let is_moved = |_: &u64| {
        let host = world.machine_of("vip").expect("it runs");
        let sign = |name: &str| if name == host && weak.contains(&name) { '-' } else { '+' };
        world.clock(10_000);
        !checked(world, &["m1", "m2", "m3"].map(|name| format!("{}{name}", sign(name))).join(" ")).is_empty()
    };
    (0..seconds).step_by(10).filter(is_moved).collect()
}

#[test]
fn check_that_fails_under_the_servers_load_backs_off_and_is_reported_until_it_calms_down() {
    let (world, vip) = (&mut running(), &server("vip"));
    assert_eq!(run_under_load(world, 20, &["m1", "m2", "m3"]), [0, 10]);
    assert_eq!(world.state.preference_flaps(vip), None);
    assert_eq!(run_under_load(world, 2_740, &["m1", "m2", "m3"]), [0, 30, 90, 210, 450, 930, 1_830, 2_730]);
    assert_eq!((world.state.preference_flaps(vip), world.state.standby_wait()), (Some(10), Some(ms(900_000))));

    // A hold delays no failover.
    let failed_over = &mut world.clone();
    failed_over.close(&world.machine_of("vip").unwrap());
    assert!(failed_over.converge().starts_with("+vip"));

    assert_eq!(run_under_load(world, 1_500, &[]), [0; 0]);
    assert_eq!(world.state.preference_flaps(vip), None);
    assert_eq!(run_under_load(world, 30, &["m1", "m2", "m3"]), [0, 10, 20]);
}

#[test]
fn failback_to_a_machine_that_cannot_carry_the_load_backs_off_too() {
    let world = &mut running();
    world.edit("vip", |spec| spec.failback = Failback::AutoAfter(500));
    assert_eq!(run_under_load(world, 200, &["m1"]), [0, 10, 20, 30, 40, 70, 80, 140, 150]);
    assert_eq!(world.machine_of("vip").unwrap(), "m2");
}

#[test]
fn changed_check_ends_the_hold() {
    let world = &mut running();
    run_under_load(world, 70, &["m1", "m2", "m3"]);
    world.edit("vip", |spec| spec.preference_check.as_mut().unwrap().command = vec!["/bin/better".into()]);
    assert_eq!(run_under_load(world, 10, &["m1", "m2", "m3"]), [0]);
}
