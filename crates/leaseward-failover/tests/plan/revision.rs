//! Tests that running servers follow changes of candidates, labels and anti-affinity.

use leaseward_failover::Obstacles;
use leaseward_state::Command;
use leaseward_state::label::LabelChange;

use crate::displacement::pause;
use crate::run::relate;
use crate::world::{World, machine, machines, server};

pub(crate) fn label(world: &mut World, name: &str, zone: &str) {
    let change = LabelChange { set: [("zone".into(), zone.into())].into(), ..LabelChange::default() };
    world.apply(Command::LabelMachine { machine: machine(name), change: Box::new(change) });
}

fn warning(world: &World, name: &str) -> String {
    Obstacles::new(&world.state).misplaced().remove(&server(name)).unwrap_or_default()
}

#[test]
fn each_kind_of_change_moves_the_whole_group() {
    let world = &mut World::with_three_machines();
    world.server("db", |_| ());
    world.server("app", |spec| relate(spec, &["db"], Some("db")));
    world.converge();
    let moves_to = |world: &mut World, to: &str| assert_eq!(world.converge(), format!("-app -db +db@{to} +app@{to}"));
    world.policy(|policy| policy.candidates = machines(&["m2", "m3"]));
    moves_to(world, "m2");
    label(world, "m3", "east");
    world.edit("app", |spec| spec.labels = [("zone".into(), "east".into())].into());
    moves_to(world, "m3");
    label(world, "m3", "west");
    assert_eq!(world.converge(), "");
    assert!(warning(world, "app").contains("lacks the label zone=east; no other machine can take it"));
    label(world, "m2", "east");
    moves_to(world, "m2");
}

#[test]
fn misplaced_server_stays_until_its_failure_on_the_only_candidate_expires() {
    let world = &mut World::with_three_machines();
    world.server("a", |spec| (spec.restart.in_place, spec.restart.per_ms) = (0, 60_000));
    assert_eq!(world.converge(), "+a@m1");
    world.dead("a", Some("exit 1"));
    assert_eq!(world.converge(), "+a@m2");
    world.edit("a", |spec| spec.candidates = machines(&["m1"]));
    world.clock(60_000);
    assert_eq!(world.converge(), "");
    assert!(warning(world, "a").contains("m1: the server failed there"));
    assert!(world.state.has_running_periods(), "an idle leader would not advance cluster time");
    world.clock(1);
    assert_eq!(world.converge(), "-a +a@m1");
}

#[test]
fn a_dry_run_shows_the_move_or_that_there_is_none() {
    let world = &mut World::with_three_machines();
    world.add("a", 0, 1, &["m1"]);
    world.close("m3");
    for (candidate, to) in [("m2", "m2"), ("m3", "m1")] {
        assert_eq!(world.predict("a", |spec| spec.candidates = machines(&[candidate]))[0].1, Some(machine(to)));
    }
}

#[test]
fn one_of_two_separated_servers_moves() {
    for (priority, candidates, steps) in
        [(0, &["m1", "m2"][..], "-a +a@m2"), (1, &["m1", "m2"], "-b +b@m2"), (0, &["m1"], "-b +b@m2")]
    {
        let world = &mut World::with_three_machines();
        world.add("a", priority, 1, candidates);
        world.add("b", 0, 1, &["m1", "m2", "m3"]);
        world.separate("a", "b");
        assert_eq!(world.converge(), steps);
    }
}

#[test]
fn a_pause_and_an_operators_move_hold() {
    let world = &mut World::with_three_machines();
    world.add("a", 0, 1, &["m1"]);
    world.pause("a", pause());
    assert_eq!(world.add("a", 0, 1, &["m2", "m3"]), "");
    assert!(warning(world, "a").ends_with("paused: debugging"));
    world.move_to("a", "m3");
    world.pause("a", None);
    assert_eq!(world.converge(), "-a +a@m3");
    assert_eq!(world.add("a", 0, 1, &["m1", "m2", "m3"]), "");
}

#[test]
fn many_moves_keep_to_the_start_limit() {
    let world = &mut World::sized([9; 3]);
    world.policy(|policy| (policy.candidates, policy.concurrent_starts) = (machines(&["m1"]), 1));
    world.add("a", 0, 1, &[]);
    world.add("b", 0, 1, &[]);
    world.policy(|policy| policy.candidates = machines(&["m2"]));
    assert_eq!(world.converge(), "-a +a@m2 -b +b@m2");
}

#[test]
fn upgrade_from_level_23_moves_nothing() {
    let mut world = World::at_level(23);
    ["m1", "m2", "m3"].into_iter().for_each(|name| world.machine_with(name, |_| ()));
    world.add("a", 0, 1, &["m1"]);
    assert_eq!(world.add("a", 0, 1, &["m2"]), "");
    world.finish_upgrade();
    let world = &mut world.reload();
    assert_eq!(world.add("a", 5, 1, &["m2"]), "");
    assert!(warning(world, "a").contains("predates feature level 24"));
    assert_eq!(world.add("a", 5, 1, &["m3"]), "-a +a@m3");
}
