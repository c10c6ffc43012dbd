//! Tests that random priorities, rules and faults converge, and that no start breaks a rule.

use leaseward_failover::placement::{Load, choose};
use leaseward_state::server::{Failback, Placement, Server, Wanted};
use leaseward_state::{Command, Reply, Term};

use crate::displacement::pause;
use crate::revision::label;
use crate::run::relate;
use crate::world::{Dice, World, machines, ms, server};

const SERVERS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const MACHINES: [&str; 4] = ["m1", "m2", "m3", "m4"];
const ZONES: [&str; 2] = ["east", "west"];

fn pick(dice: &mut Dice, names: &[&'static str]) -> &'static str {
    names[dice.below(names.len() as u64) as usize]
}

fn sometimes(dice: &mut Dice, one_in: u64, names: &[&'static str]) -> Option<&'static str> {
    (dice.below(one_in) == 0).then(|| pick(dice, names))
}

/// The state refuses contradictory specs.
fn define(world: &mut World, dice: &mut Dice, name: &str, has_relations: bool) {
    world.edit(name, |spec, added| {
        (spec.priority, spec.weight) = (dice.below(4) as i32, dice.below(3) as u32);
        (added.preemptible, spec.migrates) = (dice.below(2) == 0, dice.below(12) > 0);
        spec.candidates = machines(&MACHINES);
        spec.candidates.retain(|_| dice.below(2) == 0);
        spec.apart_from = sometimes(dice, 2, &SERVERS).map(server).into_iter().collect();
        spec.labels = sometimes(dice, 6, &ZONES).map(|zone| ("zone".into(), zone.into())).into_iter().collect();
        spec.failback = if dice.below(4) == 0 { Failback::AutoAfter(500) } else { Failback::Manual };
        (spec.restart.in_place, spec.restart.cluster) = (dice.below(2) as u32, dice.below(3) as u32);
        if has_relations {
            relate(spec, sometimes(dice, 4, &SERVERS).as_slice(), sometimes(dice, 4, &SERVERS));
        }
    });
}

/// Commits part of a plan in a random order, and checks each start.
fn propose(world: &mut World, dice: &mut Dice) {
    let mut commands = world.plan(Term(1)).commands;
    while !commands.is_empty() && dice.below(8) > 0 {
        let command = commands.swap_remove(dice.below(commands.len() as u64) as usize);
        let is_refused = matches!(world.apply(command.clone()), Reply::Refused(_));
        let (Command::Assign(start), false) = (command, is_refused) else { continue };
        let own = &world.state.server(&start.server).expect("it exists").spec;
        let is_there = |other: &Server| other.assignment().is_some_and(|at| at.machine == start.machine);
        let mut weight = own.weight;
        for (name, other) in world.state.servers().filter(|(name, it)| **name != start.server && is_there(it)) {
            assert!(!own.apart_from.contains(name) && !other.spec.apart_from.contains(&start.server), "{start:?}");
            weight += other.spec.weight;
        }
        assert!(own.weight == 0 || weight <= 3, "{start:?}");
        assert!(!world.state.misplacements().contains_key(&start.server), "{start:?}");
    }
    world.now += ms(200);
}

fn step(world: &mut World, dice: &mut Dice, has_relations: bool) {
    let (name, at) = (pick(dice, &SERVERS), pick(dice, &MACHINES));
    match dice.below(36) {
        0..4 => define(world, dice, name, has_relations),
        4 => label(world, at, pick(dice, &ZONES)),
        5 => world.wanted(name, Wanted::Stopped),
        6 | 7 => world.wanted(name, Wanted::Running),
        8 => world.dead(name, Some("exit 1")),
        9 => world.close(at),
        10 | 11 => world.machine_again(at),
        12 => world.drain(at, "repair"),
        13 | 14 => world.uncordon(at),
        15 => world.pause(name, pause().filter(|_| dice.below(3) == 0)),
        16 => world.new_master(),
        17..25 => drop(world.obey(|| dice.below(4) > 0)),
        _ => propose(world, dice),
    }
}

/// Checks the end of an undisturbed run of unrelated servers.
fn check_settled(before: &World, world: &World) {
    let (state, load) = (&world.state, Load::of(&world.state));
    for (name, now) in state.servers().filter(|(_, it)| it.wanted == Wanted::Running) {
        let old = before.state.server(name).expect("it exists");
        if old.is_staying() {
            assert!(now.is_staying() || state.server_extension(name).is_some(), "{name} was stopped");
            assert!(old.paused.is_none() || now.is_staying() && old.last_token == now.last_token, "{name} is paused");
        }
        let is_down = matches!(now.placement, Placement::Unplaced { .. });
        if now.paused.is_none() && now.failures.is_empty() && is_down {
            assert_eq!(choose(state, &load, name, now).fit, [], "{name} could run");
        }
    }
}

#[test]
fn random_placements_converge() {
    for seed in crate::seeds(20, 2_000) {
        println!("seed {seed}");
        let (world, dice, has_relations) = (&mut World::three(), &mut Dice(seed), seed % 2 == 0);
        for name in MACHINES {
            world.machine_with(name, |profile| {
                (profile.capacity, profile.start_slots) = (Some(3), dice.below(2) as u32);
            });
        }
        world.policy(|policy| {
            (policy.poison_after, policy.quarantine_losses, policy.concurrent_starts) = (0, 0, dice.below(3) as u32);
        });
        for name in SERVERS {
            define(world, dice, name, false);
        }
        for _ in 0..5 {
            (0..20).for_each(|_| step(world, dice, has_relations));
            let before = world.clone();
            world.converge();
            let waits = world.plan_text();
            assert!(!waits.contains("to leave") && !waits.contains("waiting for room"), "{waits}");
            if !has_relations {
                check_settled(&before, world);
            }
        }
    }
}
