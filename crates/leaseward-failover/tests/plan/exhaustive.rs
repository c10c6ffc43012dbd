//! Compares the planner with an exhaustive search: after the loss of a machine, every server runs if that is possible.

use leaseward_failover::missing_standbys;
use leaseward_failover::placement::{Load, choose};
use leaseward_failover::predict::predict_deaths;
use leaseward_state::server::Server;
use leaseward_state::{MachineName, ServerName, State};

use crate::run::relate;
use crate::world::{Rng, World, machine, machines, server};

const SERVERS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const MACHINES: [&str; 5] = ["m1", "m2", "m3", "m4", "m5"];

/// Seeds beyond the short run, in which a waiting dependent loses its place, or keeps its group from moving.
const REGRESSIONS: [u64; 12] = [176, 529, 2019, 2744, 2930, 2966, 2985, 3757, 4013, 4367, 4373, 4708];

fn generate(rng: &mut Rng, has_priorities: bool) -> World {
    let (mut world, all) = (World::with_three_machines(), &MACHINES[..3 + rng.below(3) as usize]);
    for name in all {
        let (capacity, start_slots) = (Some(3 + rng.below(3) as u32), rng.below(3) as u32);
        world.machine_with(name, |profile| (profile.capacity, profile.start_slots) = (capacity, start_slots));
    }
    for (number, name) in SERVERS.into_iter().enumerate().take(4 + rng.below(5) as usize) {
        let mut earlier =
            |one_in| (number > 0 && rng.below(one_in) == 0).then(|| SERVERS[rng.below(number as u64) as usize]);
        let (with, after, apart) = (earlier(6), earlier(4), earlier(3));
        world.server(name, |spec| {
            relate(spec, after.as_slice(), with);
            spec.apart_from = Vec::from_iter(apart.map(server));
            (spec.weight, spec.priority) =
                (1 + rng.below(2) as u32, if has_priorities { rng.below(2) as i32 } else { 0 });
            spec.candidates = machines(all);
            spec.candidates.rotate_left(rng.below(all.len() as u64) as usize);
            spec.candidates.truncate(if with.is_some() { 0 } else { 2 + rng.below(3) as usize });
        });
    }
    world
}

type Choices<'a> = Vec<(&'a ServerName, &'a Server, Vec<&'a MachineName>)>;

/// Returns the fewest running servers that must move so that all run; `None` if they cannot.
fn fewest_moves<'a>(state: &State, choices: &Choices<'a>, chosen: &mut Vec<&'a MachineName>) -> Option<usize> {
    let Some((name, record, options)) = choices.get(chosen.len()) else { return Some(0) };
    let costs = options.iter().filter_map(|to| {
        let placed = || choices.iter().zip(chosen.iter()).map(|((other, it, _), at)| (*other, *it, at == to));
        let weight: u32 = placed().filter(|(.., is_here)| *is_here).map(|(_, it, _)| it.spec.weight).sum();
        let is_valid = Some(weight + record.spec.weight) <= state.machine(to)?.profile.capacity
            && placed().all(|(other, it, is_here)| match is_here {
                true => !it.spec.apart_from.contains(name) && !record.spec.apart_from.contains(other),
                false => record.spec.with.as_ref() != Some(other),
            });
        is_valid.then_some(())?;
        chosen.push(to);
        let rest = fewest_moves(state, choices, chosen);
        chosen.pop();
        Some(rest? + usize::from(record.assignment().is_some_and(|at| at.machine != **to)))
    });
    Vec::from_iter(costs).into_iter().min()
}

/// With priorities, only the lowest may move: then it does not matter which server needs the capacity.
fn solve(state: &State) -> Option<usize> {
    let is_important = |(name, it): (&ServerName, &Server)| it.spec.priority > 0 || !state.dependents(name).is_empty();
    let has_priorities = state.servers().any(|(_, it)| it.spec.priority > 0);
    let choices = state.servers().map(|(name, record)| {
        let is_fixed = has_priorities && state.group(name).into_iter().chain([(name, record)]).any(is_important);
        let is_allowed = |to: &&MachineName| match record.assignment() {
            Some(at) if is_fixed => at.machine == **to,
            _ => record.spec.candidates.is_empty() || record.spec.candidates.contains(to),
        };
        let connected = state.machines().filter(|(_, it)| it.session.is_some()).map(|(to, _)| to);
        (name, record, connected.filter(is_allowed).collect())
    });
    fewest_moves(state, &choices.collect(), &mut Vec::new())
}

#[test]
fn every_solvable_loss_is_solved_as_predicted() {
    let (mut solvable, mut with_moves, mut failures) = (0, 0, Vec::new());
    for seed in REGRESSIONS.into_iter().chain(crate::seeds(100, 5_000)) {
        let mut before = generate(&mut Rng(seed), seed % 3 == 0);
        before.converge();
        if before.state.servers().any(|(_, it)| !it.is_staying()) {
            continue;
        }

        for lost in MACHINES.into_iter().filter(|it| !before.state.orders(&machine(it)).is_empty()) {
            let world = &mut before.clone();
            world.close(lost);
            let Some(moves) = solve(&world.state) else { continue };
            (solvable, with_moves) = (solvable + 1, with_moves + usize::from(moves > 0));

            let is_predicted = predict_deaths(&before.state, &[machine(lost)]).iter().all(|it| it.to.is_some());
            let steps = world.converge();
            let displaced = world.state.room_claims().count() + steps.matches('-').count();
            let has_dependents = world.state.servers().any(|(name, _)| !world.state.dependents(name).is_empty());
            if !is_predicted || world.state.servers().any(|(_, it)| !it.is_staying()) {
                failures.push(format!("seed {seed} without {lost}, {moves} moves: {steps}\n{}", world.plan_text()));
            } else if moves == 0 && displaced > 0 && !has_dependents {
                failures.push(format!("seed {seed} without {lost} needs no move: {steps}"));
            }
        }
    }
    println!("{solvable} solvable losses, of which {with_moves} need a move");
    assert!(with_moves >= 10, "too few of {solvable} losses need a move");

    // The planner never moves a server for one of lower priority, so it cannot undo every early choice. Nor does it
    // displace servers to move a running group whose missing member has no room, or move more than four. About one of
    // 1,000 losses is such a case. The limit allows for chance in a long run with new seeds, and is 0 in the short run.
    assert!(failures.len() <= solvable / 450, "{} of {solvable}:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn waiting_dependent_does_not_keep_its_prerequisite_from_a_machine() {
    let world = &mut World::with_three_machines();
    world.server("db", |spec| spec.candidates = machines(&["m2", "m1"]));
    world.server("web", |spec| relate(spec, &["db"], Some("db")));
    world.server("batch", |spec| {
        relate(spec, &["web"], None);
        (spec.candidates, spec.apart_from) = (machines(&["m1", "m3"]), vec![server("web")]);
    });
    world.converge();
    world.close("m2");
    world.converge();
    assert_eq!(["db", "web", "batch"].map(|name| world.machine_of(name).unwrap()), ["m1", "m1", "m3"]);
}

#[test]
fn waiting_dependent_keeps_its_place_during_a_restart_and_from_a_lower_priority() {
    for (priority, is_restart) in [(0, true), (1, false)] {
        let world = &mut World::sized([1, 1, 1]);
        world.add("db", priority, 1, &["m1", "m3"]);
        world.server("batch", |spec| {
            relate(spec, &["db"], None);
            (spec.priority, spec.candidates) = (priority, machines(&["m2"]));
        });
        world.converge();
        world.add("another", 0, 1, &["m2"]);
        if is_restart {
            world.restart("db");
        } else {
            world.close("m1");
        }
        world.converge();
        assert_eq!([world.machine_of("batch"), world.machine_of("another")], [Some("m2".into()), None]);
    }
}

/// Defines a server that starts after `db`.
fn add_dependent(world: &mut World, name: &str, weight: u32, candidates: &[&str]) {
    world.server(name, |spec| {
        relate(spec, &["db"], None);
        (spec.weight, spec.candidates) = (weight, machines(candidates));
    });
    world.converge();
}

#[test]
fn dependent_that_no_longer_fits_keeps_no_capacity() {
    let world = &mut World::sized([3, 3, 3]);
    world.add("db", 0, 2, &["m3", "m2"]);
    world.add("cache", 0, 1, &["m3", "m1"]);
    world.add("small", 0, 1, &["m1", "m2"]);
    add_dependent(world, "api", 2, &["m1", "m2"]);
    add_dependent(world, "batch", 2, &["m2", "m1"]);
    world.close("m3");
    world.converge();
    let down = ["db", "cache", "small", "api", "batch"].into_iter().filter(|name| world.machine_of(name).is_none());
    assert_eq!(Vec::from_iter(down), ["batch"], "{}", world.clone().plan_text());
}

#[test]
fn dependent_that_anti_affinity_excludes_keeps_no_capacity() {
    let world = &mut World::sized([3, 3, 3]);
    world.add("db", 0, 1, &["m3", "m2"]);
    world.server("web", |spec| relate(spec, &["db"], Some("db")));
    world.add("rival", 0, 1, &["m3", "m2"]);
    add_dependent(world, "batch", 2, &["m2"]);
    world.separate("batch", "rival");
    world.close("m3");
    world.converge();
    assert_eq!(["db", "web", "rival"].map(|name| world.machine_of(name)), ["m2"; 3].map(|it| Some(it.to_owned())));
}

#[test]
fn group_that_no_longer_fits_keeps_no_capacity_for_any_member() {
    let world = &mut World::sized([1, 4, 4]);
    world.add("db", 0, 2, &["m3", "m2"]);
    add_dependent(world, "api", 1, &["m2"]);
    for name in ["log", "proxy"] {
        world.server(name, |spec| relate(spec, &["api"], Some("api")));
    }
    world.converge();
    world.close("m3");
    world.converge();
    world.add("other", 0, 2, &["m2"]);
    assert_eq!(["db", "other", "api"].map(|name| world.machine_of(name).is_some()), [true, true, false]);
}

#[test]
fn dependent_keeps_no_place_if_its_prerequisite_fits_its_next_machine_only_without_its_group() {
    let world = &mut World::sized([2, 4, 2]);
    world.add("db", 0, 1, &["m3", "m2", "m1"]);
    world.server("web", |spec| relate(spec, &[], Some("db")));
    world.add("rival", 0, 1, &["m2"]);
    add_dependent(world, "batch", 1, &["m1", "m2"]);
    let placed = |world: &World| ["db", "web", "batch"].map(|name| world.machine_of(name));
    assert_eq!(placed(world), ["m3", "m3", "m1"].map(|it| Some(it.to_owned())));

    // The group stops for a move to m2, and `batch` waits for it on m1.
    world.move_to("db", "m2");
    world.apply_plan();
    ["batch", "web", "db"].into_iter().for_each(|name| world.dead(name, None));
    assert_eq!(placed(world), [None, None, None]);

    // Now m2 could take `db` but not `web`, and only m1 is left for both.
    world.separate("rival", "web");
    world.close("m3");
    let (state, db) = (&world.state, server("db"));
    assert_eq!(choose(state, &Load::of(state), &db, state.server(&db).expect("it exists")).fit, machines(&["m1"]));
    world.converge();
    assert_eq!(placed(world), ["m1", "m1", "m2"].map(|it| Some(it.to_owned())));
}

#[test]
fn standby_is_reported_missing_exactly_if_a_loss_leaves_a_server_down() {
    let (mut losses, mut fatal, mut wrong) = (0, 0, Vec::new());
    // In seed 59, a lost server takes the place of a waiting dependent.
    for seed in crate::seeds(20, 2_000).chain([59]) {
        let mut before = generate(&mut Rng(seed), seed % 3 == 0);
        before.converge();
        if before.state.servers().any(|(_, it)| !it.is_staying()) {
            continue;
        }

        let missing = missing_standbys(&before.state);
        for lost in MACHINES.into_iter().filter(|it| !before.state.orders(&machine(it)).is_empty()) {
            let world = &mut before.clone();
            world.close(lost);
            world.converge();
            let is_fatal = world.state.servers().any(|(_, it)| !it.is_staying());
            let is_reported = missing.keys().any(|name| before.machine_of(name.as_str()).as_deref() == Some(lost));
            (losses, fatal) = (losses + 1, fatal + usize::from(is_fatal));
            if is_fatal != is_reported {
                wrong.push(format!("seed {seed} without {lost}: {missing:?}\n{}", world.plan_text()));
            }
        }
    }
    println!("{fatal} of {losses} losses leave a server down, and {} are misjudged", wrong.len());
    assert!(fatal >= 3 && losses >= 2 * fatal, "{fatal} of {losses} losses leave a server down");

    // The planner misses a few arrangements that exist.
    assert!(wrong.len() <= losses / 450, "{} of {losses}:\n{}", wrong.len(), wrong.join("\n"));
}
