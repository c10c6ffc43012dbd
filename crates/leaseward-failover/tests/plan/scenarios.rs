//! Planner scenarios: servers that are placed, delayed, moved, settled and marked as failed.

use std::time::Duration;

use expect_test::{Expect, expect};
use leaseward_state::policy::Pause;
use leaseward_state::server::{FenceLevel, Hook, HookStep, Mount, RestartPolicy, Wanted};
use leaseward_state::{Term, UnixMillis};

use crate::proofs::wait;
use crate::world::{Rng, World, machines, ms};

#[track_caller]
fn check(world: &mut World, expected: &Expect) {
    expected.assert_eq(&world.plan_text());
}

#[test]
fn the_least_loaded_machine_is_taken_and_names_break_ties() {
    let mut world = World::default();
    world.machine("m2", FenceLevel::F2);
    world.machine("m1", FenceLevel::F2);
    world.server("a", |_| ());
    check(&mut world, &expect!["assign a to m1 (Started)\n"]);
    world.apply_plan();
    world.server("b", |_| ());
    check(&mut world, &expect!["assign b to m2 (Started)\n"]);
    world.apply_plan();
    check(&mut world, &expect![""]);
}

#[test]
fn only_candidates_are_used_and_in_their_order() {
    let mut world = World::default();
    for name in ["m1", "m2", "m3"] {
        world.machine(name, FenceLevel::F2);
    }
    world.server("a", |spec| spec.candidates = machines(&["m3", "m9", "m2"]));
    check(&mut world, &expect!["assign a to m3 (Started)\n"]);
    world.close("m3");
    check(&mut world, &expect!["assign a to m2 (Started)\n"]);
    world.close("m2");
    check(
        &mut world,
        &expect![[r#"
            a waits: m2: its agent is not connected; m3: its agent is not connected; m9: unknown machine; m1: not one of the server's candidates
        "#]],
    );
}

#[test]
fn higher_priority_goes_first_then_names() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    for (name, priority) in [("a", 0), ("b", 5), ("c", 5), ("d", i32::MIN)] {
        world.server(name, |spec| spec.priority = priority);
    }
    check(
        &mut world,
        &expect![[r"
            assign b to m1 (Started)
            assign c to m1 (Started)
            assign a to m1 (Started)
            assign d to m1 (Started)
        "]],
    );
}

#[test]
fn low_fence_level_or_cordon_excludes_a_machine() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F1);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| spec.requires_fence = FenceLevel::F2);
    check(&mut world, &expect!["assign a to m2 (Started)\n"]);
    world.cordon("m2", "new disk");
    check(&mut world, &expect!["a waits: m1: its fence level is F1; F2 is required; m2: cordoned: new disk\n"]);
}

#[test]
fn grace_period_elapses_on_the_leaders_clock() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F1);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| spec.candidates = machines(&["m1", "m2"]));
    world.apply_plan();
    world.now = ms(50_000);
    world.close("m1");
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 2000 ms left
        again in 2000 ms
    "#]],
    );
    world.now = ms(51_999);
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 1 ms left
        again in 1 ms
    "#]],
    );
    world.now = ms(52_000);
    check(&mut world, &expect!["assign a to m2 (MachineLost) proof Grace(2000)\n"]);
}

#[test]
fn grace_period_uses_the_fence_level_at_start() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F1);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| spec.candidates = machines(&["m1", "m2"]));
    world.apply_plan();
    world.close("m1");
    // Its agent returns with more privileges, which proves nothing about the old instance.
    world.machine("m1", FenceLevel::F2);
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 2000 ms left
        again in 2000 ms
    "#]],
    );
}

#[test]
fn superseded_session_leaves_its_instance_a_full_ttl() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    world.server("a", |_| ());
    world.apply_plan();
    // The agent of m1 restarts without its records, so the old instance may have been extended a moment ago.
    world.open_machine("m1", false);
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 3100 ms left
        again in 3100 ms
    "#]],
    );
    world.now = ms(3_100);
    check(&mut world, &expect!["assign a to m1 (MachineRestarted) proof Grace(100)\n"]);
}

#[test]
fn new_leader_restarts_the_grace_period() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |_| ());
    world.apply_plan();
    world.close("m1");
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 100 ms left
        again in 100 ms
    "#]],
    );
    world.now = ms(99);
    world.change_leader();
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 100 ms left
        again in 100 ms
    "#]],
    );
    world.now = ms(199);
    check(&mut world, &expect!["assign a to m2 (MachineLost) proof Grace(100)\n"]);
}

#[test]
fn certificate_skips_the_grace_period() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F0);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| spec.requires_fence = FenceLevel::F0);
    world.apply_plan();
    world.close("m1");
    world.dead("a", None);
    check(&mut world, &expect!["assign a to m2 (MachineLost) proof Certificate\n"]);
}

#[test]
fn server_with_the_default_spec_avoids_an_unfenced_machine() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F0);
    world.machine("m2", FenceLevel::F1);
    world.server("a", |spec| spec.candidates = machines(&["m1", "m2"]));
    check(&mut world, &expect!["assign a to m2 (Started)\n"]);
}

#[test]
fn f0_failover_needs_an_explicit_grace_period() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F0);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| spec.requires_fence = FenceLevel::F0);
    world.server("b", |spec| {
        (spec.requires_fence, spec.grace_ms) = (FenceLevel::F0, Some(700));
        spec.candidates = machines(&["m1", "m2"]);
    });
    world.apply_plan();
    world.close("m1");
    check(
        &mut world,
        &expect![[r#"
            a waits: waiting for proof that its instance on m1 is dead
            b waits: waiting for the grace period: 700 ms left
            again in 700 ms
        "#]],
    );
    world.now = ms(3_600_000);
    check(
        &mut world,
        &expect![[r#"
            assign b to m2 (MachineLost) proof Grace(700)
            a waits: waiting for proof that its instance on m1 is dead
        "#]],
    );
}

#[test]
fn reconnected_machine_is_preferred() {
    let mut world = World::default();
    for name in ["m1", "m2"] {
        world.machine(name, FenceLevel::F2);
    }
    world.server("a", |spec| spec.candidates = machines(&["m2", "m1"]));
    world.server("b", |_| ());
    world.apply_plan();
    world.close("m2");
    world.restart_agent("m2");
    check(&mut world, &expect!["assign a to m2 (MachineLost) proof Swept\n"]);
    // Even if it is the more loaded one.
    world.apply_plan();
    world.close("m1");
    world.restart_agent("m1");
    check(&mut world, &expect!["assign b to m1 (MachineLost) proof Swept\n"]);
}

#[test]
fn machine_with_repeated_failures_is_a_last_resort() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| spec.candidates = machines(&["m1", "m2"]));
    world.apply_plan();
    for attempt in 1..=3 {
        world.crashed("a", attempt);
    }
    world.dead("a", Some("too often"));
    check(&mut world, &expect!["assign a to m2 (Crashed)\n"]);
    world.close("m2");
    check(&mut world, &expect!["assign a to m1 (Crashed)\n"]);
    // Its failures there expire with their window.
    world.restart_agent("m2");
    world.clock(RestartPolicy::default().per_ms + 1);
    check(&mut world, &expect!["assign a to m1 (Crashed)\n"]);
}

#[test]
fn exhausted_restart_budget_fails_the_server() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| spec.restart.cluster = 3);
    for _ in 0..3 {
        world.apply_plan();
        world.dead("a", Some("exit 3"));
    }
    check(
        &mut world,
        &expect![[r#"
        give up a: failed 3 times, most recently on m1: exit 3
    "#]],
    );
    world.apply_plan();
    check(&mut world, &expect![""]);
    world.set_wanted("a", Wanted::Running);
    check(&mut world, &expect!["assign a to m1 (Started)\n"]);
}

#[test]
fn failures_before_the_window_do_not_count() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    world.server("a", |spec| spec.restart.cluster = 2);
    world.apply_plan();
    world.dead("a", Some("exit 3"));
    world.clock(RestartPolicy::default().cluster_per_ms + 1);
    world.apply_plan();
    world.dead("a", Some("exit 4"));
    check(&mut world, &expect!["assign a to m1 (Crashed)\n"]);
}

#[test]
fn stop_on_a_lost_machine_waits_for_the_grace_period() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    world.server("a", |_| ());
    world.apply_plan();
    world.close("m1");
    world.set_wanted("a", Wanted::Stopped);
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 100 ms left
        again in 100 ms
    "#]],
    );
    world.now = ms(100);
    check(&mut world, &expect!["settle a proof Grace(100)\n"]);
    world.apply_plan();
    check(&mut world, &expect![""]);
}

#[test]
fn move_goes_to_its_target() {
    let mut world = World::default();
    for name in ["m1", "m2", "m3"] {
        world.machine(name, FenceLevel::F2);
    }
    world.server("a", |_| ());
    world.apply_plan();
    world.move_to("a", "m3");
    check(&mut world, &expect![""]);
    world.dead("a", None);
    check(&mut world, &expect!["assign a to m3 (Moved)\n"]);
    // The target has died meanwhile, so any machine will do.
    world.close("m3");
    check(&mut world, &expect!["assign a to m1 (Moved)\n"]);
}

#[test]
fn a_stopped_server_and_a_cluster_without_machines_wait() {
    let mut world = World::default();
    world.server("a", |_| ());
    check(
        &mut world,
        &expect![[r#"
            a waits: no machine is available
        "#]],
    );
    world.set_wanted("a", Wanted::Stopped);
    world.machine("m1", FenceLevel::F2);
    check(&mut world, &expect![""]);
}

/// Random histories: equal states give equal plans, the state accepts each plan, and no placement precedes its proof.
#[test]
fn plans_are_deterministic_and_wait_for_fencing() {
    for seed in crate::seeds(15, 200) {
        let mut rng = Rng(seed);
        let mut world = World::default();
        for name in ["m1", "m2", "m3"] {
            world.machine(name, [FenceLevel::F0, FenceLevel::F1, FenceLevel::F2][rng.below(3) as usize]);
        }
        for name in ["a", "b", "c"] {
            let grace = (rng.below(2) == 0).then_some(500);
            world.server(name, |spec| (spec.requires_fence, spec.grace_ms) = (FenceLevel::F0, grace));
        }
        for _ in 0..120 {
            world.now += Duration::from_millis(rng.below(300));
            let machine = ["m1", "m2", "m3"][rng.below(3) as usize];
            let server = ["a", "b", "c"][rng.below(3) as usize];
            match rng.below(16) {
                0 => world.close(machine),
                1 => world.open_machine(machine, rng.below(2) == 0),
                2 => world.dead(server, (rng.below(2) == 0).then_some("w")),
                3 => world.set_wanted(server, if rng.below(3) == 0 { Wanted::Stopped } else { Wanted::Running }),
                4 => world.move_to(server, machine),
                5 => world.change_leader(),
                6 => world.drain(machine, "w"),
                7 | 8 => world.uncordon(machine),
                9 => world.restart(server),
                10 => {
                    let until = (rng.below(2) == 0).then_some(UnixMillis(1));
                    world.pause(server, (rng.below(2) == 0).then(|| Pause { why: "w".into(), until }));
                }
                11 | 12 => world.ready(server),
                13 => drop(world.confirm_dead(machine)),
                _ => {}
            }
            world.check_proofs();
            let reloaded = world.reload();
            assert_eq!(
                world.plan(Term(1)),
                reloaded.clone().plan(Term(1)),
                "seed {seed}: two members plan differently"
            );
            if rng.below(2) == 0 {
                world.apply_plan();
            }
        }
    }
}

#[test]
fn grace_period_is_the_shortest_that_meets_requires_fence() {
    let mut world = World::default();
    world.machine_with("m1", |profile| {
        profile.fence = FenceLevel::F4;
        profile.watchdog_ms = Some(10_000);
    });
    world.machine_with("m2", |profile| {
        profile.fence = FenceLevel::F4;
        profile.watchdog_ms = Some(10_000);
    });
    for (name, level) in [("a", FenceLevel::F1), ("b", FenceLevel::F4)] {
        world.server(name, |spec| {
            spec.requires_fence = level;
            spec.candidates = machines(&["m1", "m2"]);
        });
    }
    world.apply_plan();
    world.close("m1");
    check(
        &mut world,
        &expect![[r#"
            a waits: waiting for the grace period: 100 ms left
            b waits: waiting for the grace period: 11000 ms left
            again in 100 ms
        "#]],
    );
    world.now = ms(11_000);
    check(
        &mut world,
        &expect![[r"
            assign a to m2 (MachineLost) proof Grace(100)
            assign b to m2 (MachineLost) proof Grace(11000)
        "]],
    );
}

#[test]
fn disk_that_relies_on_a_fence_hook_waits_for_proof() {
    let mut world = World::default();
    world.machine("m1", FenceLevel::F2);
    world.machine("m2", FenceLevel::F2);
    world.server("a", |spec| {
        spec.mounts =
            vec![Mount { device: "/dev/x".into(), at: "/srv".into(), fs_type: "ext4".into(), options: vec![] }];
        spec.hooks.insert(HookStep::Fence, Hook::new(vec!["/bin/fence".into()], 1_000));
    });
    wait(&mut world, 0);
    assert_eq!(world.machine_of("a").as_deref(), Some("m1"));
    world.close("m1");
    for now in [0, 3_600_000] {
        world.now = ms(now);
        world.clock(now);
        let plan = world.plan_text();
        assert!(plan.contains("a waits") && !plan.contains("assign"), "{plan}");
    }
    world.dead("a", None);
    wait(&mut world, 0);
    assert_eq!(world.machine_of("a").as_deref(), Some("m2"));
}
