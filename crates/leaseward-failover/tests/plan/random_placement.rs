//! Tests that random priorities, rules and faults converge, and that no start breaks a rule.

use leaseward_failover::placement::{Load, choose};
use leaseward_state::server::{Failback, Placement, Server, Wanted};
use leaseward_state::{Command, Reply, Term};

use crate::displacement::pause;
use crate::revision::label;
use crate::run::relate;
use crate::world::{Rng, World, machines, ms, server};

const SERVERS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const MACHINES: [&str; 4] = ["m1", "m2", "m3", "m4"];
const ZONES: [&str; 2] = ["east", "west"];

fn pick(rng: &mut Rng, names: &[&'static str]) -> &'static str {
    names[rng.below(names.len() as u64) as usize]
}

fn sometimes(rng: &mut Rng, one_in: u64, names: &[&'static str]) -> Option<&'static str> {
    (rng.below(one_in) == 0).then(|| pick(rng, names))
}

/// The state refuses contradictory specs.
fn define(world: &mut World, rng: &mut Rng, name: &str, has_relations: bool) {
    world.edit(name, |spec| {
        (spec.priority, spec.weight) = (rng.below(4) as i32, rng.below(3) as u32);
        (spec.preemptible, spec.migrates) = (rng.below(2) == 0, rng.below(12) > 0);
        spec.candidates = machines(&MACHINES);
        spec.candidates.retain(|_| rng.below(2) == 0);
        spec.apart_from = sometimes(rng, 2, &SERVERS).map(server).into_iter().collect();
        spec.labels = sometimes(rng, 6, &ZONES).map(|zone| ("zone".into(), zone.into())).into_iter().collect();
        spec.failback = if rng.below(4) == 0 { Failback::AutoAfter(500) } else { Failback::Manual };
        (spec.restart.in_place, spec.restart.cluster) = (rng.below(2) as u32, rng.below(3) as u32);
        if has_relations {
            relate(spec, sometimes(rng, 4, &SERVERS).as_slice(), sometimes(rng, 4, &SERVERS));
        }
    });
}

/// Commits part of a plan in a random order, and checks each start.
fn propose(world: &mut World, rng: &mut Rng) {
    let mut commands = world.plan(Term(1)).commands;
    while !commands.is_empty() && rng.below(8) > 0 {
        let command = commands.swap_remove(rng.below(commands.len() as u64) as usize);
        let is_refused = matches!(world.apply(command.clone()), Reply::Refused(_));
        let (Command::Assign(start), false) = (command, is_refused) else { continue };
        let spec = &world.state.server(&start.server).expect("it exists").spec;
        let is_on_machine = |other: &Server| other.assignment().is_some_and(|at| at.machine == start.machine);
        let mut weight = spec.weight;
        for (name, other) in world.state.servers().filter(|(name, it)| **name != start.server && is_on_machine(it)) {
            assert!(!spec.apart_from.contains(name) && !other.spec.apart_from.contains(&start.server), "{start:?}");
            weight += other.spec.weight;
        }
        assert!(spec.weight == 0 || weight <= 3, "{start:?}");
        assert!(!world.state.misplacements().contains_key(&start.server), "{start:?}");
    }
    world.now += ms(200);
}

fn step(world: &mut World, rng: &mut Rng, has_relations: bool) {
    let (name, machine_name) = (pick(rng, &SERVERS), pick(rng, &MACHINES));
    match rng.below(36) {
        0..4 => define(world, rng, name, has_relations),
        4 => label(world, machine_name, pick(rng, &ZONES)),
        5 => world.set_wanted(name, Wanted::Stopped),
        6 | 7 => world.set_wanted(name, Wanted::Running),
        8 => world.dead(name, Some("exit 1")),
        9 => world.close(machine_name),
        10 | 11 => world.restart_agent(machine_name),
        12 => world.drain(machine_name, "repair"),
        13 | 14 => world.uncordon(machine_name),
        15 => world.pause(name, pause().filter(|_| rng.below(3) == 0)),
        16 => world.change_leader(),
        17..25 => drop(world.execute_orders(|| rng.below(4) > 0)),
        _ => propose(world, rng),
    }
}

/// Checks the end of an undisturbed run. Only an unrelated server stays up whatever happens to the others.
fn check_settled(before: &World, world: &World, has_relations: bool) {
    let (state, load) = (&world.state, Load::of(&world.state));
    for (name, now) in state.servers().filter(|(_, it)| it.wanted == Wanted::Running) {
        let old = before.state.server(name).expect("it exists");
        if old.is_staying() && !has_relations {
            assert!(now.is_staying() || now.spec.preemptible, "{name} was stopped");
            assert!(old.paused.is_none() || now.is_staying() && old.last_token == now.last_token, "{name} is paused");
        }
        let is_down = matches!(now.placement, Placement::Unplaced { .. });
        let is_free = |it: &Server| it.paused.is_none() && it.failures.is_empty();
        let group = state.group(name);
        let waits = state.start_blocker(name).is_some() || group.iter().any(|(_, it)| !is_free(it) || it.is_staying());
        if is_free(now) && is_down && !waits {
            assert_eq!(choose(state, &load, name, now).fit, [], "{name} could run");
        }
    }
}

#[test]
fn random_placements_converge() {
    for seed in crate::seeds(20, 2_000) {
        println!("seed {seed}");
        let (world, rng, has_relations) = (&mut World::with_three_machines(), &mut Rng(seed), seed % 2 == 0);
        for name in MACHINES {
            world.machine_with(name, |profile| {
                (profile.capacity, profile.start_slots) = (Some(3), rng.below(2) as u32);
            });
        }
        world.policy(|policy| {
            (policy.poison_after, policy.quarantine_losses, policy.concurrent_starts) = (0, 0, rng.below(3) as u32);
        });
        for name in SERVERS {
            define(world, rng, name, false);
        }
        for _ in 0..5 {
            (0..20).for_each(|_| step(world, rng, has_relations));
            let before = world.clone();
            world.converge();
            let waits = world.plan_text();
            assert!(!waits.contains("to leave") && !waits.contains("waiting for room"), "{waits}");
            check_settled(&before, world, has_relations);
        }
    }
}
