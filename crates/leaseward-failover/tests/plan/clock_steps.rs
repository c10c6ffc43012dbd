//! Tests that steps of the leader's wall clock change no window and no deadline.

use leaseward_state::policy::Pause;
use leaseward_state::server::{FenceLevel, RestartPolicy};
use leaseward_state::{State, Term, UnixMillis};

use crate::world::{World, server};

const DAY: u64 = 86_400_000;

/// Runs a test with each pattern of steps. The test calls its second argument to step the clock.
fn with_steps(test: impl Fn(&mut World, &dyn Fn(&mut World))) {
    for days in [vec![11], vec![9], vec![11, 10], vec![9, 10], [12, 7].repeat(150)] {
        // As in a real cluster, the first entry sets the level and the time, and is no step.
        let mut world = World::at_level(0);
        world.wall_ahead = 10 * DAY;
        world.finish_upgrade();
        world.machine_with("m1", |profile| profile.start_slots = 1);
        test(&mut world, &|world| {
            for day in &days {
                world.wall_ahead = day * DAY;
                world.clock(0);
            }
            world.state = State::restore(world.state.records()).expect("the records are complete");
        });
    }
}

/// Asserts that the plan contains `action` after exactly this much cluster time.
fn is_planned_after(world: &mut World, ms: u64, action: &str) {
    assert!(world.state.has_running_periods());
    for (later, is_due) in [(ms - 1, false), (1, true)] {
        world.clock(later);
        let plan = world.plan_text();
        assert_eq!(plan.contains(action), is_due, "{plan}");
    }
}

fn pause(world: &World, ms: u64) -> Option<Pause> {
    Some(Pause { why: "work".into(), until: Some(UnixMillis(world.state.now().0 + ms)) })
}

#[test]
fn maintenance_and_pauses_keep_their_length() {
    with_steps(|world, step| {
        let maintenance = pause(world, 3_000);
        world.policy(|policy| policy.maintenance = maintenance);
        world.server("a", |_| ());
        world.pause("a", pause(world, 5_000));
        step(world);
        is_planned_after(world, 3_000, "end pauses");
        world.apply_plan();
        is_planned_after(world, 2_000, "end pauses");
    });
}

#[test]
fn losses_count_across_a_step_and_a_quarantine_keeps_its_length() {
    with_steps(|world, step| {
        ["m2", "m3", "m4"].iter().for_each(|name| world.machine(name, FenceLevel::F2));
        for _ in 0..3 {
            world.close("m1");
            world.restart_agent("m1");
            step(world);
        }
        let planned = world.plan(Term(1)).commands;
        world.wall_ahead += DAY;
        planned.into_iter().for_each(|command| drop(world.apply(command)));
        step(world);
        is_planned_after(world, 2 * 3_600_000, "end pauses");
    });
}

#[test]
fn clock_step_preserves_the_failure_window() {
    for (age, is_counted) in [(1_000, true), (RestartPolicy::default().cluster_per_ms + 1, false), (DAY / 2, false)] {
        with_steps(|world, step| {
            world.server("a", |spec| spec.restart.cluster = 2);
            world.apply_plan();
            world.dead("a", Some("exit 3"));
            world.clock(age);
            step(world);
            world.apply_plan();
            world.dead("a", Some("exit 4"));
            assert_eq!(world.plan_text().contains("give up"), is_counted, "after {age} ms");
        });
    }
}

#[test]
fn a_placement_keeps_its_age_for_start_slots_and_poison_detection() {
    for (age, is_suspect) in [(0, true), (60_000, false)] {
        with_steps(|world, step| {
            world.server("a", |spec| spec.start_timeout_ms = 5_000);
            world.server("b", |_| ());
            world.apply_plan();
            step(world);
            is_planned_after(world, 5_000, "assign b");
            world.clock(age);
            assert_eq!(world.state.has_running_periods(), is_suspect);
            world.close("m1");
            let failures = &world.state.server(&server("a")).unwrap().failures;
            assert_eq!(failures.iter().any(|failure| failure.machine_lost), is_suspect);
        });
    }
}

#[test]
fn upgrade_from_level_22_or_restore_corrects_a_future_time() {
    let mut world = World::at_level(22);
    world.wall_ahead = DAY;
    world.clock(0);
    world.wall_ahead = 0;
    let maintenance = pause(&world, 3_000);
    world.policy(|policy| policy.maintenance = maintenance);
    world.finish_upgrade();
    assert_eq!(world.state.now(), UnixMillis(DAY), "earlier levels keep the greatest stamp");
    let restored = world.state.restored(UnixMillis(7)).unwrap();
    assert_eq!(restored.policy().maintenance.as_ref().unwrap().until, Some(UnixMillis(3_007)));
    // This entry heals the state, and also writes back the deadline from before.
    world.policy(|policy| policy.concurrent_starts = 9);
    assert_eq!(world.state.now(), UnixMillis(0));
    is_planned_after(&mut world, 3_000, "end pauses");
}
