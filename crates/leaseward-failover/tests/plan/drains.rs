//! Tests the deadlines and outcomes of drains, and the obstacles that reports name.

use std::assert_matches;

use leaseward_failover::{Obstacles, default_deadline, end_drains};
use leaseward_state::machine::{Cordon, DrainCommand};
use leaseward_state::policy::Pause;
use leaseward_state::server::{FenceLevel, Hook, HookStep};
use leaseward_state::{Command, Reply, Revision, Term};

use crate::world::{World, machine, machines, ms, server};

/// Each server runs on its machine, and may also run on `spare`.
fn running(servers: &[(&str, &str)]) -> World {
    let mut world = World::default();
    for name in ["m1", "m2", "spare"] {
        world.machine(name, FenceLevel::F2);
    }
    for (name, machine_name) in servers {
        world.server(name, |spec| {
            (spec.candidates, spec.start_timeout_ms, spec.stop_grace_ms) =
                (machines(&[machine_name, "spare"]), 2_000, 1_000);
        });
        world.apply_plan();
        world.ready(name);
    }
    world
}

pub(crate) fn begin(world: &mut World, name: &str, within_ms: u64) -> Revision {
    let cordon = Cordon { why: "firmware".into(), drains: true, quarantine: false, until: None };
    assert_eq!(world.apply(DrainCommand::Begin { machine: machine(name), cordon, within_ms }.into()), Reply::Done);
    world.state.revision()
}

/// Runs one round under a new leader, which has only the stored state.
fn run_leader_round(world: &mut World) {
    *world = world.reload();
    let mut plan = world.plan(Term(1));
    end_drains(&mut plan, &world.state, ms(0), Term(1));
    for command in plan.commands {
        assert!(!matches!(world.apply(command), Reply::Refused(_)));
    }
}

fn outcome<'a>(world: &'a World, name: &str, id: Revision) -> &'a str {
    let found = world.state.drain_outcome(&machine(name), id);
    found.map_or("running", |(_, outcome)| outcome.obstacles.as_deref().unwrap_or("done"))
}

fn stays(world: &World, name: &str) -> bool {
    world.state.server(&server(name)).expect("it exists").is_staying()
}

#[test]
fn missed_deadline_names_the_obstacle_and_stops_nothing() {
    let mut world = running(&[("a", "m1")]);
    assert_eq!(default_deadline(&world.state, &machine("m1")), ms(313_000));
    world.cordon("spare", "new disk");
    assert_eq!(default_deadline(&world.state, &machine("m1")), ms(13_000));
    let id = begin(&mut world, "m1", 5_000);
    world.clock(4_999);
    run_leader_round(&mut world);
    assert_eq!(outcome(&world, "m1", id), "running");
    world.clock(1);
    run_leader_round(&mut world);
    assert!(outcome(&world, "m1", id).contains("spare: cordoned: new disk"));
    world.uncordon("spare");
    run_leader_round(&mut world);
    assert!(stays(&world, "a"));
    assert!(world.state.machine(&machine("m1")).is_some_and(|it| it.cordoned.is_some()));
}

#[test]
fn no_move_begins_at_the_deadline() {
    let mut world = running(&[("a", "m1")]);
    let id = begin(&mut world, "m1", 5);
    world.clock(5);
    run_leader_round(&mut world);
    assert!(stays(&world, "a"));
    assert_eq!(outcome(&world, "m1", id), "server a (not moved yet)");
}

#[test]
fn slow_start_delays_only_its_own_drain() {
    let mut world = running(&[("a", "m1"), ("b", "m1"), ("c", "m2")]);
    let first = begin(&mut world, "m1", 500);
    run_leader_round(&mut world);
    world.dead("a", None);
    run_leader_round(&mut world);
    let second = begin(&mut world, "m2", 500);
    run_leader_round(&mut world);
    assert!(stays(&world, "b") && !stays(&world, "c"));
    world.dead("c", None);
    run_leader_round(&mut world);
    run_leader_round(&mut world);
    assert_eq!(outcome(&world, "m2", second), "running");
    world.ready("c");
    world.clock(500);
    run_leader_round(&mut world);
    assert_eq!(outcome(&world, "m2", second), "done");
    assert_eq!(outcome(&world, "m1", first), "server a (not ready on spare yet), server b (not moved yet)");
    begin(&mut world, "m1", 500);
    run_leader_round(&mut world);
    assert!(stays(&world, "b"), "a repeated drain still moves one server at a time");
}

#[test]
fn end_of_an_earlier_request_is_refused() {
    let mut world = running(&[("a", "m1")]);
    let id = begin(&mut world, "m1", 5);
    begin(&mut world, "m1", 5_000);
    let end = DrainCommand::End { machine: machine("m1"), id, obstacles: Some("late".into()), term: Term(1) };
    assert_matches!(world.apply(end.into()), Reply::Refused(_));
    world.uncordon("m1");
    assert_eq!(world.state.drains().count(), 0);
}

#[test]
fn idle_leader_advances_cluster_time_to_the_deadline() {
    let mut world = running(&[("a", "m1")]);
    begin(&mut world, "m1", 5_000);
    let mut plan = leaseward_failover::plan::Plan::default();
    end_drains(&mut plan, &world.state, ms(1_000), Term(1));
    assert_eq!(plan.again, Some(ms(4_000)));
    end_drains(&mut plan, &world.state, ms(5_000), Term(1));
    assert_eq!(plan.commands, [Command::EndPauses { term: Term(1) }]);
}

#[test]
fn fencing_is_the_obstacle_only_during_the_grace_period() {
    let mut world = running(&[("a", "m1")]);
    let obstacle = |world: &mut World| {
        world.apply_plan();
        Obstacles::new(&world.state).of(&server("a")).expect("it is blocked")
    };
    world.cordon("spare", "new disk");
    world.close("m1");
    assert_eq!(obstacle(&mut world), "waiting for proof that its instance on m1 is dead");
    world.now += ms(60_000);
    world.pause("a", Some(Pause { why: "surgery".into(), until: None }));
    assert_eq!(obstacle(&mut world), "paused: surgery");
    assert!(world.state.unfenced_since(&server("a")).is_some());
    world.pause("a", None);
    assert!(obstacle(&mut world).contains("spare: cordoned: new disk"));
}

#[test]
fn fence_hook_is_still_wanted_while_no_machine_fits() {
    let mut world = running(&[("a", "m1")]);
    world.server("a", |spec| {
        (spec.candidates, spec.grace_ms) = (machines(&["m1"]), Some(1_000));
        spec.hooks.insert(HookStep::Fence, Hook::new(vec!["off".into()], 1_000));
    });
    world.close("m1");
    world.apply_plan();
    world.now += ms(60_000);
    world.apply_plan();
    assert!(world.state.unfenced_since(&server("a")).is_some());
}
