//! Tests servers that move at their first failure and never give up.

use leaseward_failover::placement::move_objection;
use leaseward_state::Term;
use leaseward_state::server::ServerKind;

use crate::world::{World, machine, server};

fn address_only(backoff_ms: &[u64]) -> World {
    let mut world = World::with_three_machines();
    world.server("vip", |spec| {
        spec.kind = ServerKind::ResourcesOnly;
        (spec.restart.in_place, spec.restart.cluster, spec.restart.backoff_ms) = (0, 0, backoff_ms.to_vec());
    });
    world.apply_plan();
    world
}

/// Fails the instance. Returns the next machine, and the delay in milliseconds.
fn fail(world: &mut World) -> (String, u128) {
    world.dead("vip", Some("check failed"));
    if world.plan_text().contains("Named") {
        // The leader first reports the server as failed.
        world.apply_plan();
    }
    let delay = world.plan(Term(1)).again.unwrap_or_default();
    world.now += delay;
    world.apply_plan();
    (world.machine_of("vip").expect("placed"), delay.as_millis())
}

#[test]
fn backoff_grows_across_machines_and_resets_after_a_stable_run() {
    let world = &mut address_only(&[0, 1_000, 5_000]);
    for attempt in 0..50 {
        let delay = [0, 0, 0, 1_000].get(attempt).unwrap_or(&5_000);
        assert_eq!(fail(world), (format!("m{}", (attempt + 1) % 3 + 1), *delay), "{attempt}");
    }
    world.ready("vip");
    world.clock(10_000);
    world.apply_plan();
    assert_eq!(fail(world), ("m1".into(), 0));
}

#[test]
fn zero_backoff_does_not_busy_loop() {
    let world = &mut address_only(&[0]);
    assert_eq!([(); 5].map(|()| fail(world).1), [0, 0, 0, 100, 100]);
}

#[test]
fn machine_that_just_failed_is_last_even_with_the_fewest_failures() {
    let world = &mut address_only(&[0]);
    world.cordon("m3", "repair");
    for _ in 0..8 {
        fail(world);
    }
    world.uncordon("m3");
    assert_eq!([(); 3].map(|()| fail(world).0), ["m3", "m2", "m1"]);
}

#[test]
fn operator_can_move_it_back_to_a_repaired_machine() {
    let world = &mut address_only(&[0]);
    fail(world);
    assert_eq!(move_objection(&world.state, &server("vip"), &machine("m1")), None);
    world.move_to("vip", "m1");
    assert_eq!(world.converge(), "-vip +vip@m1");
}
