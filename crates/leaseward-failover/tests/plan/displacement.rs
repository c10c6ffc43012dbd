//! Tests that servers are displaced for those of higher priority.

use std::assert_matches;

use leaseward_failover::predict::predict_deaths;
use leaseward_state::command::Assign;
use leaseward_state::network::LinkFault;
use leaseward_state::policy::Pause;
use leaseward_state::server::{Cause, ServerSpec, Wanted};
use leaseward_state::{Command, Entry, Reply, Term};

use crate::run::{add_address, relate};
use crate::world::{World, machine, machines, ms, server};

impl World {
    /// Returns a cluster whose machines m1 to m3 have these capacities, and no limit on starts.
    pub(crate) fn sized(capacities: [u32; 3]) -> Self {
        let mut world = Self::with_three_machines();
        for (name, capacity) in ["m1", "m2", "m3"].into_iter().zip(capacities) {
            world.machine_with(name, |profile| (profile.capacity, profile.start_slots) = (Some(capacity), 0));
        }
        world
    }

    /// Changes a server's spec, or defines the server.
    pub(crate) fn edit(&mut self, name: &str, change: impl FnOnce(&mut ServerSpec)) {
        let name = server(name);
        let mut spec = self.state.server(&name).map_or_else(|| ServerSpec::new(["serve"]), |it| it.spec.clone());
        change(&mut spec);
        self.apply(Command::replace_server(&self.state, name, spec, None));
    }

    /// Defines a server, and returns the steps that follow.
    pub(crate) fn add(&mut self, name: &str, priority: i32, weight: u32, candidates: &[&str]) -> String {
        self.edit(name, |spec| {
            (spec.priority, spec.weight, spec.candidates) = (priority, weight, machines(candidates));
        });
        self.converge()
    }

    pub(crate) fn separate(&mut self, name: &str, other: &str) {
        self.edit(name, |spec| spec.apart_from = vec![server(other)]);
    }

    pub(crate) fn opt_in(&mut self, name: &str) {
        self.edit(name, |spec| spec.preemptible = true);
    }
}

pub(crate) fn pause() -> Option<Pause> {
    Some(Pause { why: "debugging".into(), until: None })
}

/// Runs `db` on m3 and `minor` on m2, the only other machine for `db`.
fn pair(capacity: u32, minor_on: &[&str]) -> World {
    let mut world = World::sized([capacity; 3]);
    world.add("db", 9, 1, &["m3", "m2"]);
    world.add("minor", 0, 1, minor_on);
    world
}

#[test]
fn capacity_and_anti_affinity_yield_to_a_failover() {
    for (capacity, name, other) in [(1, "db", "nobody"), (9, "db", "minor"), (9, "minor", "db")] {
        let mut world = pair(capacity, &["m2", "m1"]);
        world.separate(name, other);
        let predicted = predict_deaths(&world.state, &machines(&["m3"]));
        assert_eq!(predicted.iter().flat_map(|it| it.to.clone()).collect::<Vec<_>>(), machines(&["m2", "m1"]));
        assert_eq!(predicted[0].wait_ms, predicted[1].wait_ms.map(|stop| stop + 3_106));
        world.close("m3");
        assert_eq!(world.converge(), "-minor +minor@m1&+db@m2");
    }
}

#[test]
fn preemption_is_opt_in_and_ends_when_capacity_returns() {
    let mut world = pair(1, &["m2", "m3"]);
    world.drain("m3", "repair");
    assert_eq!(world.converge(), "");
    world.opt_in("minor");
    assert_eq!(world.converge(), "-minor -db +db@m2");
    world.reload().assert_plan("minor waits: preempted by db");
    world.uncordon("m3");
    assert_eq!(world.converge(), "+minor@m3");
}

#[test]
fn a_lost_link_displaces() {
    let mut world = pair(1, &["m2", "m1"]);
    world.edit("db", |spec| add_address(spec, "10.1.0.50"));
    world.link("m3", Some(LinkFault::Down));
    assert_eq!(world.converge(), "-minor +minor@m1&-db +db@m2");
}

#[test]
fn displacement_must_help_and_respects_pauses() {
    let obstacles: [fn(&mut World); 8] = [
        |world| world.pause("minor", pause()),
        |world| world.pause("db", pause()),
        |world| world.cordon("m2", "repair"),
        |world| world.edit("minor", |spec| spec.priority = 10),
        |world| world.edit("minor", |spec| spec.migrates = false),
        |world| world.edit("db", |spec| spec.weight = 2),
        |world| world.edit("db", |spec| spec.needs_sets = vec!["app".into()]),
        |world| {
            world.server("disk", |spec| spec.candidates = machines(&["m3"]));
            world.edit("db", |spec| relate(spec, &["disk"], None));
        },
    ];
    for (number, obstacle) in obstacles.into_iter().enumerate() {
        let mut world = pair(1, &["m2", "m1"]);
        world.close("m3");
        obstacle(&mut world);
        assert_eq!(world.converge(), "", "{number}");
    }
}

#[test]
fn prerequisite_moves_for_its_dependent() {
    let mut world = pair(1, &["m2", "m1"]);
    world.close("m3");
    world.edit("db", |spec| relate(spec, &["minor"], None));
    assert_eq!(world.converge(), "-minor +minor@m1 +db@m2");
}

#[test]
fn the_lowest_and_fewest_servers_move() {
    for (weight, victims) in [(1, "-a "), (2, "-c "), (3, "-a&-c "), (5, "-c&-d ")] {
        let mut world = World::sized([7, 9, 7]);
        for (name, priority, weight) in [("a", 0, 1), ("b", 0, 1), ("c", 0, 2), ("d", 1, 3)] {
            world.add(name, priority, weight, &["m1", "m2"]);
        }
        world.add("e", 2, 7, &["m3", "m2"]);
        let steps = world.add("db", 9, weight, &["m3", "m1"]);
        assert!(steps.starts_with(victims) && steps.contains("+db@m1"), "{steps}");
    }
}

#[test]
fn victims_do_not_overcommit_a_destination() {
    let mut world = World::sized([2, 1, 0]);
    world.add("a", 0, 1, &["m1", "m2"]);
    world.add("b", 0, 1, &["m1", "m2"]);
    assert_eq!(world.add("db", 9, 2, &["m1"]), "");
    world.opt_in("a");
    assert_eq!(world.converge(), "-a&-b +db@m1&+b@m2");
}

#[test]
fn capacity_stays_reserved_while_victims_stop() {
    let mut world = World::sized([2, 0, 0]);
    for name in ["x", "y"] {
        world.opt_in(name);
        world.converge();
    }
    world.server("db", |spec| (spec.priority, spec.weight) = (9, 2));
    world.apply_plan();
    world.dead("x", None);
    world.server("a", |spec| spec.priority = 9);
    world.change_leader();
    world.assert_plan("db waits: waiting for y to leave m1");
    assert_eq!(world.converge(), "-y +db@m1");
}

#[test]
fn anti_affinity_applies_to_an_unfenced_victim() {
    let mut world = pair(9, &["m2", "m1"]);
    world.separate("minor", "db");
    world.close("m3");
    world.confirm_dead("m3");
    world.apply_plan();
    world.open_machine("m2", false);
    world.apply_plan();
    assert_eq!(world.machine_of("db"), None);
    world.dead("minor", None);
    assert_eq!(world.converge(), "+minor@m1&+db@m2");
}

#[test]
fn displacement_treats_a_group_as_a_unit() {
    let mut world = World::sized([2, 0, 0]);
    world.opt_in("x");
    world.server("y", |spec| relate(spec, &["x"], Some("x")));
    world.converge();
    world.server("db", |_| ());
    world.server("app", |spec| relate(spec, &["db"], Some("db")));
    assert_eq!(world.add("app", 9, 1, &[]), "");
    world.opt_in("y");
    assert_eq!(world.converge(), "-y -x +db@m1 +app@m1");
    world.set_wanted("app", Wanted::Stopped);
    world.set_wanted("db", Wanted::Stopped);
    assert_eq!(world.converge(), "-app -db +x@m1 +y@m1");
}

#[test]
fn an_outdated_displacement_is_refused() {
    let changes: [fn(&mut World); 4] = [
        |world| world.pause("minor", pause()),
        |world| world.edit("minor", |spec| spec.priority = 99),
        |world| world.set_wanted("db", Wanted::Stopped),
        |world| world.close("m1"),
    ];
    for change in changes {
        let mut world = pair(1, &["m2", "m1"]);
        world.drain("m3", "repair");
        let command = world.plan(Term(1)).commands.remove(0);
        change(&mut world);
        assert_matches!(world.apply(command), Reply::Refused(_));
        assert!(world.state.server(&server("minor")).unwrap().is_staying());
    }
}

#[test]
fn a_futile_search_among_thousands_costs_little_more_than_ranking() {
    let mut world = World::sized([0; 3]);
    world.policy(|policy| policy.concurrent_starts = 0);
    (0..100).for_each(|n| world.machine_with(&format!("n{n}"), |profile| profile.capacity = Some(20)));
    for n in 0..2_000 {
        let (server, machine, term) = (server(&format!("s{n}")), machine(&format!("n{}", n % 100)), Term(1));
        let session = world.state.machine(&machine).unwrap().session.unwrap();
        let put =
            Command::PutServer { server: server.clone(), spec: ServerSpec::new(["serve"]).into(), if_version: None };
        let start = Assign { server, machine, session, after: None, fence: None, cause: Cause::Started, term };
        // `World::apply` would check every server after each entry.
        for command in [put, Command::Assign(start)] {
            let (revision, at, elapsed) = (world.state.revision().next(), world.state.now(), world.state.elapsed());
            world.state.apply(&Entry { revision, term, at, elapsed, request: command.into() });
        }
    }
    let [plain, searching] = [0, 1].map(|priority| {
        (0..10).for_each(|n| world.server(&format!("w{n}"), |spec| spec.priority = priority));
        let began = tokio::time::Instant::now();
        assert_eq!(world.plan(Term(1)).waiting.len(), 10);
        began.elapsed()
    });
    println!("{plain:?} without priorities, {searching:?} with them");
    assert!(searching < plain * 20 + ms(2_000));
}

#[test]
fn server_that_backs_off_displaces_only_when_its_attempt_is_due() {
    for is_apart in [false, true] {
        let mut world = World::sized([if is_apart { 9 } else { 1 }; 3]);
        world.add("db", 9, 1, &["m1"]);
        world.add("minor", 0, 1, &["m1"]);
        world.opt_in("minor");
        if is_apart {
            world.separate("minor", "db");
            world.converge();
        }

        // `db` fails as soon as it runs.
        let mut steps = Vec::new();
        for _ in 0..200 {
            if world.machine_of("db").is_some() {
                world.dead("db", Some("exit 1"));
            }
            let plan = world.plan(Term(1));
            plan.commands.iter().for_each(|command| drop(world.apply(command.clone())));
            steps.extend(world.execute_orders(|| true));
            if plan.commands.is_empty() {
                let again = plan.again.expect("`db` is tried again");
                world.now += again;
                world.clock(again.as_millis() as u64);
                steps.push("wait".to_owned());
            }
        }

        // It keeps its room at first. Once it counts as failed, `minor` runs between its attempts.
        steps.dedup();
        let expected = "+db@m1 wait ".repeat(4) + "+db@m1 " + &"+minor@m1 wait -minor +db@m1 ".repeat(20);
        assert!(steps.join(" ").starts_with(&expected), "{}", steps.join(" "));
    }
}
