//! Tests machine capacity and the limits on concurrent starts.

use expect_test::expect;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{DriftedPath, SyncState};
use leaseward_state::server::{Failback, Wanted};
use leaseward_state::{Command, SetName, Term};

use crate::constraints::{check, settle, world_with};
use crate::world::{machine, machines, server};

#[test]
fn capacity_limits_placement() {
    let mut world = world_with(&[]);
    world.machine_with("m1", |profile| profile.capacity = Some(5));
    world.machine_with("m2", |profile| profile.capacity = Some(3));
    for (name, weight) in [("a", 3), ("b", 3), ("c", 2), ("d", 1)] {
        world.server(name, |spec| spec.weight = weight);
    }
    check(
        &mut world,
        &expect![[r#"
            assign a to m1 (Started)
            assign b to m2 (Started)
            assign c to m1 (Started)
            d waits: m1: not enough capacity: 1 needed, 0 free; m2: not enough capacity: 1 needed, 0 free
        "#]],
    );
}

#[test]
fn load_is_balanced_within_one_plan() {
    let mut world = world_with(&["m1", "m2"]);
    for (name, weight) in [("a", 5), ("b", 1), ("c", 1)] {
        world.server(name, |spec| spec.weight = weight);
    }
    check(&mut world, &expect!["assign a to m1 (Started)\nassign b to m2 (Started)\nassign c to m2 (Started)\n"]);
}

#[test]
fn start_slots_limit_concurrent_starts() {
    let mut world = world_with(&[]);
    world.machine_with("m1", |profile| profile.start_slots = 2);
    for name in ["a", "b", "c"] {
        world.server(name, |_| ());
    }
    check(
        &mut world,
        &expect![[r#"
            assign a to m1 (Started)
            assign b to m1 (Started)
            c waits: m1: all start slots are in use (limit 2)
        "#]],
    );
    world.apply_plan();
    check(
        &mut world,
        &expect![[r#"
            c waits: m1: all start slots are in use (limit 2)
            again in 60000 ms
        "#]],
    );
    world.ready("a");
    check(&mut world, &expect!["assign c to m1 (Started)\n"]);
}

#[test]
fn start_slot_goes_to_the_highest_priority() {
    let mut world = world_with(&[]);
    world.machine_with("m1", |profile| profile.start_slots = 1);
    for (name, priority) in [("a", 0), ("b", 1), ("c", 9), ("d", 5)] {
        world.server(name, |spec| spec.priority = priority);
        world.apply_plan();
    }
    for started in ["+a@m1", "+c@m1", "+d@m1"] {
        world.assert_plan("b waits: m1: all start slots are in use (limit 1)");
        assert_eq!(world.execute_orders(|| true), [started]);
        world.apply_plan();
    }
    assert_eq!(world.converge(), "+b@m1");
}

#[test]
fn a_server_that_failed_waits_for_a_busy_machine_rather_than_fail_again() {
    let mut world = world_with(&[]);
    world.machine_with("m2", |profile| profile.start_slots = 1);
    world.server("slow", |_| ());
    settle(&mut world, &[]);
    world.machine_with("m1", |_| ());
    world.server("a", |_| ());
    check(
        &mut world,
        &expect![[r"
        assign a to m1 (Started)
        again in 60000 ms
    "]],
    );
    world.apply_plan();
    world.not_started("a");
    check(
        &mut world,
        &expect![[r#"
            a waits: m1: the server failed there; m2: all start slots are in use (limit 1)
            again in 60000 ms
        "#]],
    );
    world.ready("slow");
    check(
        &mut world,
        &expect![[r"
        assign a to m2 (Crashed)
    "]],
    );
}

#[test]
fn concurrent_moves_respect_start_slots() {
    let mut world = world_with(&["m1"]);
    world.policy(|policy| policy.concurrent_starts = 2);
    for name in ["a", "b", "c"] {
        world.server(name, |_| ());
    }
    settle(&mut world, &["a", "b"]);
    settle(&mut world, &["c"]);
    world.machine_with("m2", |profile| profile.start_slots = 1);
    for name in ["a", "b", "c"] {
        world.move_to(name, "m2");
    }
    for name in ["a", "b", "c"] {
        world.dead(name, None);
    }
    check(
        &mut world,
        &expect![[r#"
            assign a to m2 (Moved)
            b waits: m2: all start slots are in use (limit 1)
            c waits: m2: all start slots are in use (limit 1)
        "#]],
    );
    settle(&mut world, &["a"]);
    settle(&mut world, &["b"]);
    // A stopped server neither waits for a slot nor blocks one.
    world.restart("a");
    world.dead("a", None);
    world.set_wanted("a", Wanted::Stopped);
    check(&mut world, &expect!["assign c to m2 (Moved)\n"]);
}

#[test]
fn policy_limits_concurrent_starts() {
    let mut world = world_with(&["m1", "m2"]);
    world.policy(|policy| policy.concurrent_starts = 1);
    for (name, priority) in [("a", 0), ("b", 9)] {
        world.server(name, |spec| spec.priority = priority);
    }
    check(
        &mut world,
        &expect![[r#"
            assign b to m1 (Started)
            a waits: the limit of 1 concurrent starts has been reached
        "#]],
    );
    settle(&mut world, &["b"]);
    check(&mut world, &expect!["assign a to m2 (Started)\n"]);
}

#[test]
fn concurrent_drains_do_not_overcommit_a_machine() {
    let mut world = world_with(&["m1", "m2"]);
    for (name, machine) in [("a", "m1"), ("b", "m2")] {
        world.server(name, |spec| spec.candidates = machines(&[machine, "m3"]));
    }
    settle(&mut world, &["a", "b"]);
    world.machine_with("m3", |profile| profile.capacity = Some(1));
    world.drain("m1", "x");
    world.drain("m2", "x");
    let expected = expect![[r#"
        relocate a to m3 (Drained)
        b waits: m3: not enough capacity: 1 needed, 0 free; m1: not one of the server's candidates
    "#]];
    check(&mut world, &expected);
    world.apply_plan();
    // The capacity stays reserved while `a` stops, and while it starts.
    for _ in 0..2 {
        assert!(!world.plan_text().contains("relocate b"), "b has no destination");
        world.dead("a", None);
        world.apply_plan();
    }
    assert_eq!((world.machine_of("a").as_deref(), world.machine_of("b").as_deref()), (Some("m3"), Some("m2")));
}

#[test]
fn server_past_its_start_timeout_blocks_no_other_start() {
    let mut world = world_with(&[]);
    world.machine_with("m1", |profile| profile.start_slots = 1);
    // It waits for the other one.
    world.server("a", |spec| spec.start_timeout_ms = 5_000);
    world.server("b", |_| ());
    world.apply_plan();
    world.clock(4_999);
    check(
        &mut world,
        &expect![[r#"
            b waits: m1: all start slots are in use (limit 1)
            again in 1 ms
        "#]],
    );
    world.clock(1);
    check(&mut world, &expect!["assign b to m1 (Started)\n"]);
}

#[test]
fn failback_respects_start_slots() {
    let mut world = world_with(&["m2"]);
    world.machine_with("m1", |profile| profile.start_slots = 1);
    world.close("m1");
    for name in ["a", "b"] {
        world.server(name, |spec| {
            spec.candidates = machines(&["m1", "m2"]);
            spec.failback = Failback::AutoAfter(0);
        });
    }
    settle(&mut world, &["a", "b"]);
    world.restart_agent("m1");
    check(&mut world, &expect!["relocate a to m1 (FailedBack)\n"]);
}

#[test]
fn servers_awaiting_config_block_only_each_other() {
    for is_cluster_limit in [false, true] {
        let mut world = world_with(&[]);
        world.machine_with("m1", |profile| profile.start_slots = if is_cluster_limit { 0 } else { 1 });
        world.policy(|policy| policy.concurrent_starts = u32::from(is_cluster_limit));
        for name in ["a", "b"] {
            world.server(name, |spec| spec.needs_sets = vec!["app".into()]);
        }
        world.server("c", |_| ());
        world.apply_plan();
        assert_eq!(["a", "b", "c"].map(|name| world.machine_of(name).is_some()), [true, false, true]);
        // Once the set has arrived, `a` takes an ordinary start slot.
        world.ready("c");
        world.server("d", |_| ());
        world.report_sync("m1", 1, SyncState::Applied);
        world.apply_plan();
        assert_eq!(["b", "d"].map(|name| world.machine_of(name)), [None, None]);
    }
}

#[test]
fn machine_that_rejects_a_required_set_ranks_last() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |spec| (spec.needs_sets, spec.candidates) = (vec!["app".into()], machines(&["m1", "m2"])));
    world.report_sync("m2", 1, SyncState::Applied);
    check(&mut world, &expect!["assign a to m1 (Started)\n"]);
    world.report_sync("m1", 0, SyncState::Rejected { version: 1, why: "no".into() });
    check(&mut world, &expect!["assign a to m2 (Started)\n"]);
    // A running server is not moved to that machine.
    settle(&mut world, &["a"]);
    world.drain("m2", "new disk");
    assert!(world.plan(Term(1)).commands.is_empty());
    world.report_sync("m1", 1, SyncState::Applied);
    assert!(!world.plan(Term(1)).commands.is_empty());
}

#[test]
fn set_missing_everywhere_keeps_the_candidate_order() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |spec| {
        (spec.needs_sets, spec.candidates) = (vec!["app".into()], machines(&["m2", "m1"]));
        spec.restart.in_place = 0;
    });
    world.apply_plan();
    assert_eq!(world.machine_of("a").as_deref(), Some("m2"));
    world.not_started("a");
    world.apply_plan();
    assert_eq!(world.machine_of("a").as_deref(), Some("m1"));
    // A machine where it failed is a last resort, but not for a running server.
    world.ready("a");
    world.drain("m1", "new disk");
    assert!(world.plan(Term(1)).commands.is_empty());
}

#[test]
fn machine_that_lost_a_required_set_is_skipped() {
    for is_missing in [false, true] {
        let mut world = world_with(&["m1"]);
        world.machine_with("m2", |profile| drop(profile.labels.insert("role".into(), "web".into())));
        world.server("a", |spec| (spec.needs_sets, spec.candidates) = (vec!["app".into()], machines(&["m1", "m2"])));
        ["m1", "m2"].into_iter().for_each(|machine| world.report_sync(machine, 1, SyncState::Applied));
        check(&mut world, &expect!["assign a to m1 (Started)\n"]);
        if is_missing {
            let root = DriftedPath { path: String::new(), what: "missing by ann".into(), owner: None, at: None };
            world.report_sync("m1", 1, SyncState::Drifted { paths: vec![root], all: 1 });
        } else {
            let spec = Box::new(SetSpec { members: [("role".into(), "web".into())].into(), ..SetSpec::default() });
            world.apply(Command::PutSet { set: SetName::new("app").unwrap(), spec, if_version: None });
        }
        check(&mut world, &expect!["assign a to m2 (Started)\n"]);
    }
}

#[test]
fn dry_run_places_more_servers_than_it_has_rounds_and_keeps_them_apart() {
    let mut world = world_with(&[]);
    for name in ["m1", "m2"] {
        world.machine_with(name, |profile| profile.start_slots = 1);
    }
    world.policy(|policy| policy.concurrent_starts = 1);
    // Only `a` names the rule, and m1 is the first choice of both.
    world.server("a", |spec| (spec.candidates, spec.apart_from) = (machines(&["m1"]), [server("z")].into()));
    world.server("z", |spec| spec.candidates = machines(&["m1", "m2"]));
    let count = leaseward_failover::limits::PREDICTION_ROUNDS_MAX * 2;
    (0..count).for_each(|i| world.server(&format!("s{i}"), |_| {}));

    let targets: Vec<_> = world.predict("a", |_| {}).into_iter().filter_map(|(_, to, _)| to).collect();
    assert_eq!(targets.len(), count + 2);
    assert_eq!([&targets[0], &targets[count + 1]], [&machine("m1"), &machine("m2")]);
}
