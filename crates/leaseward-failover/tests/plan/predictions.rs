//! Tests how the prediction of a machine's loss counts fence hooks and start queues.

use leaseward_failover::predict::{Estimate, Prediction, predict, predict_deaths};
use leaseward_state::machine::Cordon;
use leaseward_state::server::{FenceLevel, FenceProof, Hook, HookStep, Mount, ServerSpec};
use leaseward_state::{Command, Term};

use crate::run::relate;
use crate::world::{World, machine, machines, server};

/// The time until the session of a lost machine ends.
const TTL_MS: u64 = 3_006;

fn lose(world: &World, name: &str) -> Vec<Prediction> {
    predict_deaths(&world.state, &[machine(name)])
}

fn add_hook(spec: &mut ServerSpec) {
    spec.hooks.insert(HookStep::Fence, Hook::new(vec!["/off".into()], 60_000));
}

/// Runs `db` with a disk on m1.
fn with_disk(mut world: World, change: impl FnOnce(&mut ServerSpec)) -> World {
    world.server("db", |spec| {
        spec.mounts =
            vec![Mount { device: "/dev/a".into(), at: "/srv".into(), fs_type: "ext4".into(), options: vec![] }];
        change(spec);
    });
    world.clock(60_000);
    assert_eq!(world.converge(), "+db@m1");
    world
}

#[test]
fn fence_hook_takes_its_timeout_until_it_has_run() {
    let world = &mut with_disk(World::with_three_machines(), add_hook);
    world.server("web", |spec| relate(spec, &["db"], Some("db")));
    world.converge();
    let waits = |lost: Vec<Prediction>| Vec::from_iter(lost.into_iter().map(|it| (it.to, it.wait_ms, it.fence_hook)));
    let expected = |to, ms, is_limit| vec![(Some(machine(to)), Some(TTL_MS + ms), Some(Estimate { ms, is_limit })); 2];
    assert_eq!(waits(lose(world, "m1")), expected("m2", 60_000, true));

    let token = world.state.server(&server("db")).and_then(|it| it.last_token).unwrap();
    world.close("m1");
    world.clock(4_000);
    world.apply(Command::ProveDead {
        server: server("db"),
        token,
        proof: FenceProof::Hook("n1".into()),
        term: Term(1),
    });
    world.converge();
    assert_eq!(waits(lose(world, "m2")), expected("m3", 4_000, false));
}

#[test]
fn fence_hook_counts_if_the_grace_period_is_longer() {
    let world = &mut World::with_three_machines();
    world.server("web", |spec| {
        add_hook(spec);
        spec.grace_ms = Some(3_600_000);
    });
    assert_eq!(world.converge(), "+web@m1");
    let lost = lose(world, "m1").remove(0);
    assert_eq!((lost.to, lost.fence_hook), (Some(machine("m2")), Some(Estimate { ms: 60_000, is_limit: true })));
}

#[test]
fn disk_without_a_hook_or_a_watchdog_waits_for_proof() {
    let world = with_disk(World::with_three_machines(), |spec| spec.grace_ms = Some(1_000));
    let db = lose(&world, "m1").remove(0);
    assert_eq!((db.to, db.wait_ms), (None, None));
    assert!(db.why_not.is_some_and(|why| why.contains("waits for proof") && why.contains("confirm-dead m1")));
}

#[test]
fn watchdog_that_is_sooner_needs_no_hook() {
    let mut world = World::with_three_machines();
    world.machine_with("m1", |profile| (profile.fence, profile.watchdog_ms) = (FenceLevel::F4, Some(5_000)));
    let db = lose(&with_disk(world, add_hook), "m1").remove(0);
    assert_eq!((db.to, db.wait_ms, db.fence_hook), (Some(machine("m2")), Some(TTL_MS + 6_000), None));
}

#[test]
fn hook_that_has_not_succeeded_so_far_is_no_effect_of_another_change() {
    let world = &mut with_disk(World::with_three_machines(), add_hook);
    world.close("m1");
    assert_eq!(predict(&world.state, &Command::Cordon { machine: machine("m3"), cordon: None }), Ok(Vec::new()));
}

/// Runs servers on m1 that each took 4 s to start. m2 and m3 have `slots`, and the cluster has `limit`.
fn slow_servers(count: usize, candidates: &[&str], slots: u32, limit: u32) -> World {
    let mut world = World::sized([1_000; 3]);
    world.policy(|policy| policy.concurrent_starts = 0);
    (0..count).for_each(|number| world.server(&format!("s{number}"), |spec| spec.candidates = machines(candidates)));
    world.apply_plan();
    world.clock(4_000);
    world.converge();
    world.policy(|policy| policy.concurrent_starts = limit);
    ["m2", "m3"].into_iter().for_each(|name| world.machine_with(name, |profile| profile.start_slots = slots));
    world
}

#[test]
fn servers_wait_for_start_slots_and_for_concurrent_starts() {
    for (count, candidates, slots, limit, waves) in [
        (20, &["m1", "m2"][..], 2, 8, 10),
        (20, &["m1", "m2"], 0, 8, 3),
        (20, &["m1", "m2"], 0, 0, 1),
        (20, &["m1", "m2", "m3"], 2, 8, 5),
        (20, &["m1", "m2", "m3"], 2, 3, 7),
        // A queue of this length is placed in one round.
        (40, &["m1", "m2", "m3"], 2, 8, 10),
    ] {
        let lost = lose(&slow_servers(count, candidates, slots, limit), "m1");
        let longest = lost.iter().max_by_key(|it| it.gap_ms()).unwrap();
        let queue = (waves > 1).then_some(Estimate { ms: (waves - 1) * 4_000, is_limit: false });
        let expected = (Some(TTL_MS + 100 + waves * 4_000), queue);
        assert_eq!((longest.gap_ms(), longest.queue), expected, "{count} on {candidates:?}, {slots} and {limit}");
    }
}

#[test]
fn dependent_waits_for_the_turn_of_its_prerequisite() {
    let world = &mut slow_servers(4, &["m1", "m2"], 1, 8);
    world.server("web", |spec| {
        relate(spec, &["s3"], None);
        (spec.candidates, spec.stop_grace_ms) = (machines(&["m3"]), 1_000);
    });
    world.converge();
    assert_eq!(lose(world, "m1").pop().unwrap().wait_ms, Some(TTL_MS + 100 + 16_000));
}

#[test]
fn drain_has_no_queue_because_its_servers_run_until_their_turn() {
    let world = slow_servers(4, &["m1", "m2"], 1, 8);
    let cordon = Some(Cordon { why: String::new(), drains: true, quarantine: false, until: None });
    let moves = predict(&world.state, &Command::Cordon { machine: machine("m1"), cordon }).unwrap();
    assert_eq!(Vec::from_iter(moves.iter().map(|it| it.queue)), [None; 4]);
}
