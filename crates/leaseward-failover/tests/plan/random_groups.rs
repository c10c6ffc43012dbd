//! Tests that random groups converge after random faults and commands, and that agents receive every changed order.

use leaseward_state::Term;
use leaseward_state::network::LinkFault;
use leaseward_state::policy::Pause;
use leaseward_state::server::{Failback, RestartPolicy, Wanted};

use crate::run::{add_address, relate};
use crate::world::{Rng, World, machine, machines, ms, server};

const SERVERS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const MACHINES: [&str; 3] = ["m1", "m2", "m3"];

fn pick(rng: &mut Rng, names: &[&'static str]) -> &'static str {
    names[rng.below(names.len() as u64) as usize]
}

/// Gives a server a random spec that m3 suits. The state refuses those that form a cycle.
fn define(world: &mut World, rng: &mut Rng, name: &str) {
    world.server(name, |spec| {
        let after: Vec<_> = (0..rng.below(3)).map(|_| pick(rng, &SERVERS)).collect();
        relate(spec, &after, (rng.below(2) == 0).then(|| pick(rng, &SERVERS)));
        (spec.restart.cluster, spec.restart.in_place, spec.priority) = (0, rng.below(2) as u32, rng.below(3) as i32);
        if rng.below(2) == 0 {
            add_address(spec, &format!("10.1.0.{}", name.as_bytes()[0]));
        }
        if rng.below(3) == 0 {
            spec.candidates = machines(&[pick(rng, &MACHINES[..2]), "m3"]);
            spec.failback = Failback::AutoAfter(500);
        }
    });
}

fn step(world: &mut World, rng: &mut Rng) {
    let (name, machine_name) = (pick(rng, &SERVERS), pick(rng, &MACHINES));
    match rng.below(36) {
        0 => define(world, rng, name),
        1 => world.move_to(name, machine_name),
        2 => world.restart(name),
        3 => world.set_wanted(name, Wanted::Stopped),
        4 | 5 => world.set_wanted(name, Wanted::Running),
        6 => world.dead(name, Some("exit 1")),
        7 => world.crashed(name, 1),
        8 => world.close(machine_name),
        9 => world.restart_agent(machine_name),
        10 => world.drain(machine_name, "repair"),
        11 => world.uncordon(machine_name),
        12 => world.link(machine_name, (rng.below(2) == 0).then_some(LinkFault::Down)),
        13 => world.pause(name, (rng.below(3) == 0).then(|| Pause { why: "debugging".into(), until: None })),
        14 => world.change_leader(),
        15..25 => drop(world.execute_orders(|| rng.below(4) > 0)),
        _ => {
            // Proposals are concurrent: they commit in any order, or not at all.
            let mut commands = world.plan(Term(1)).commands;
            while !commands.is_empty() && rng.below(8) > 0 {
                world.apply(commands.swap_remove(rng.below(commands.len() as u64) as usize));
            }
            world.now += ms(200);
        }
    }
}

#[test]
fn random_groups_converge() {
    for seed in crate::seeds(20, 1_000) {
        println!("seed {seed}");
        let (world, rng) = (&mut World::with_three_machines(), &mut Rng(seed));
        world.machine_with("m2", |profile| profile.capacity = Some(3));
        world.policy(|policy| {
            (policy.poison_after, policy.quarantine_losses, policy.concurrent_starts) = (0, 0, rng.below(3) as u32);
        });
        for name in SERVERS {
            world.server(name, |spec| spec.restart.cluster = 0);
        }
        for name in SERVERS {
            define(world, rng, name);
        }
        for _ in 0..100 {
            let before = world.state.clone();
            step(world, rng);
            for (name, now) in world.state.machines().filter(|(_, machine)| machine.session.is_some()) {
                let is_notified = now.orders_revision > before.revision();
                assert!(is_notified || before.orders(name) == world.state.orders(name), "{name} missed an order");
            }
        }
        world.converge();

        if world.state.machine(&machine("m3")).unwrap().session.is_none() {
            world.restart_agent("m3");
        }
        world.uncordon("m3");
        world.link("m3", None);
        world.drain("m1", "repair");
        for name in SERVERS {
            world.pause(name, None);
            world.set_wanted(name, Wanted::Running);
        }
        world.converge();
        for name in SERVERS {
            assert!(world.machine_of(name).is_some_and(|at| at != "m1"), "{name}");
            assert!(
                world
                    .state
                    .group(&server(name))
                    .iter()
                    .all(|(other, _)| world.machine_of(other.as_str()) == world.machine_of(name))
            );
        }
        // A misplaced server avoids a machine until its failures there have expired.
        world.clock(RestartPolicy::default().per_ms + 1);
        world.converge();
        assert_eq!(world.plan_text(), "");
    }
}
