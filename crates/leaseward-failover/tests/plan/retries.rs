//! Tests that a failing server tries every machine before it is given up.

use std::collections::BTreeSet;

use leaseward_state::server::{Placement, Wanted};

use crate::run::relate;
use crate::world::{World, machines, ms, server};

/// Has more machines than the failure history can cover.
fn twelve_machines() -> World {
    let mut world = World::with_three_machines();
    (4..=12).for_each(|number| world.machine_with(&format!("m{number}"), |_| ()));
    world
}

/// Runs the cluster while servers crash wherever `fails` says. Returns the machines of those attempts.
fn attempts(world: &mut World, fails: impl Fn(&str, &str) -> bool) -> Vec<String> {
    let mut tried = Vec::new();
    for _ in 0..80 {
        world.now += ms(60_000);
        world.apply_plan();
        for (name, record) in world.state.clone().servers().filter(|(_, record)| record.is_staying()) {
            let Some(machine_name) =
                world.machine_of(name.as_str()).filter(|machine_name| fails(name.as_str(), machine_name))
            else {
                continue;
            };
            (1..=record.spec.restart.in_place).for_each(|restart| world.crashed(name.as_str(), restart));
            world.dead(name.as_str(), Some("exit 1"));
            tried.push(machine_name);
            *world = world.reload();
        }
        world.execute_orders(|| true);
    }
    tried
}

fn has_failed(world: &World, name: &str) -> bool {
    world.state.server(&server(name)).is_some_and(|it| matches!(it.placement, Placement::Failed { .. }))
}

#[test]
fn the_last_machine_is_reached_with_any_budget() {
    for budget in [0, 1, 6, 32, 1_000] {
        let world = &mut twelve_machines();
        world.server("a", |spec| spec.restart.cluster = budget);
        assert_eq!(attempts(world, |_, machine_name| machine_name != "m9").len(), 11, "{budget}");
        assert_eq!(world.machine_of("a").unwrap(), "m9");
    }
}

#[test]
fn a_broken_server_tries_each_eligible_machine_once_per_start() {
    let world = &mut twelve_machines();
    world.close("m5");
    world.server("a", |spec| spec.restart.cluster = 6);
    for _ in 0..2 {
        let tried = attempts(world, |_, _| true);
        assert_eq!((tried.len(), BTreeSet::from_iter(&tried).len()), (11, 11));
        assert!(has_failed(world, "a"));
        world.set_wanted("a", Wanted::Running);
    }
}

#[test]
fn a_later_series_tries_the_machines_again() {
    let world = &mut World::with_three_machines();
    world.server("a", |spec| spec.restart.cluster = 1);
    assert_eq!(attempts(world, |_, machine_name| machine_name != "m3"), ["m1", "m2"]);
    world.clock(2 * 3_600_000);
    assert_eq!(attempts(world, |_, machine_name| machine_name != "m2"), ["m3", "m1"]);
}

#[test]
fn an_untried_machine_is_awaited_and_cleared() {
    let world = &mut World::with_three_machines();
    world.server("minor", |spec| spec.candidates = machines(&["m3", "m1"]));
    world.converge();
    world.suspect("m3", true);
    world.server("a", |spec| (spec.priority, spec.apart_from) = (1, vec![server("minor")]));
    assert_eq!(attempts(world, |name, _| name == "a").len(), 2);
    world.suspect("m3", false);
    assert_eq!(world.converge(), "-minor +minor@m1&+a@m3");
}

#[test]
fn a_group_follows_its_failing_member() {
    for (failing, after) in [("db", &["db"][..]), ("app", &["db"]), ("db", &[]), ("app", &[])] {
        let world = &mut twelve_machines();
        world.server("db", |_| ());
        world.server("app", |spec| relate(spec, after, Some("db")));
        attempts(world, |name, machine_name| name == failing && machine_name != "m9");
        assert_eq!(["db", "app"].map(|name| world.machine_of(name).unwrap()), ["m9", "m9"]);
    }
}

#[test]
fn members_that_need_different_machines_do_not_alternate_forever() {
    let world = &mut World::with_three_machines();
    world.server("db", |spec| spec.restart.cluster = 6);
    world.server("app", |spec| {
        relate(spec, &[], Some("db"));
        spec.restart.cluster = 6;
    });
    attempts(world, |name, machine_name| (name == "db") != (machine_name == "m1"));
    assert!(has_failed(world, "db") || has_failed(world, "app"));
}
