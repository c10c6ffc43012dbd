//! Tests servers without a failure limit: they are reported as failed, and retried for ever.

use std::assert_matches;

use leaseward_state::order::Action;
use leaseward_state::server::{Placement, RestartPolicy, Wanted, failure_of, retrying};
use leaseward_state::{Event, Term};

use crate::run::relate;
use crate::world::{World, machine, machines, ms, server};

/// Runs the cluster for some seconds, in which a start fails wherever `fails` says. Returns the starts.
fn run(world: &mut World, seconds: u64, fails: impl Fn(&str, &str) -> bool) -> Vec<String> {
    let mut starts = Vec::new();
    for _ in 0..seconds {
        world.now += ms(1_000);
        world.clock(1_000);
        world.apply_plan();
        for (name, record) in world.state.clone().servers() {
            let Some(at) = record.assignment().filter(|at| !at.ready && at.moving.is_none()) else { continue };
            starts.push(format!("{name}@{}", at.machine));
            if fails(name.as_str(), at.machine.as_str()) {
                world.not_started(name.as_str());
            }
        }
        world.execute_orders(|| true);
    }
    starts
}

fn announcements(world: &World) -> usize {
    world.state.event_history().filter(|recorded| matches!(recorded.event, Event::ServerFailed { .. })).count()
}

#[test]
fn failed_server_is_announced_once_and_runs_within_a_minute_of_a_repair_of_any_machine() {
    for count in [1, 3, 12] {
        let mut broken = World::with_three_machines();
        let all: Vec<_> = (1..=count).map(|number| format!("m{number}")).collect();
        all.iter().for_each(|name| broken.machine_with(name, |_| ()));
        broken.server("a", |spec| spec.candidates = machines(&Vec::from_iter(all.iter().map(String::as_str))));

        run(&mut broken, 200, |_, _| true);
        let attempts = run(&mut broken, 120, |_, _| true).len();
        assert!(attempts <= 5 * count, "{attempts} attempts in two minutes on {count} machines");
        assert!(failure_of(&broken.state, &server("a")).is_some_and(|why| why.reason().ends_with("no such file")));
        assert_eq!(announcements(&broken), 1);

        for repaired in [&all[0], &all[count / 2], &all[count - 1]] {
            let world = &mut broken.reload();
            run(world, 60, |_, machine| machine != repaired);
            assert_eq!(world.machine_of("a").as_ref(), Some(repaired), "of {count}");
            run(world, 11, |_, _| false);
            assert_eq!(failure_of(&world.state, &server("a")), None);
        }
    }
}

#[test]
fn failover_target_of_a_waiting_member_does_not_decide_where_its_group_is_retried() {
    // The disk comes late, and only to the machine that the preparation ranked last.
    for (lacking, working) in [(None, "m3"), (Some("there is no program serve"), "m2")] {
        let world = &mut World::with_three_machines();
        world.server("db", |spec| spec.candidates = machines(&["m1", "m2", "m3"]));
        world.server("web", |spec| relate(spec, &["db"], Some("db")));
        world.converge();
        world.suspect("m1", true);
        world.apply_plan();
        ["db", "web"].into_iter().for_each(|name| world.prepared("m2", name, lacking));
        world.close("m1");

        run(world, 200, |_, _| true);
        let starts = run(world, 60, |_, machine| machine != working);
        assert_eq!(world.machine_of("web").as_deref(), Some(working), "{starts:?}");
    }
}

#[test]
fn waiting_dependent_does_not_keep_a_group_where_its_prerequisite_fails() {
    for cluster_budget in [RestartPolicy::default().cluster, 0] {
        let world = &mut World::sized([2, 2, 2]);
        world.add("cache", 0, 1, &["m1", "m2", "m3"]);
        world.server("db", |spec| {
            relate(spec, &[], Some("cache"));
            spec.restart.cluster = cluster_budget;
        });
        world.server("web", |spec| {
            relate(spec, &["db"], None);
            spec.candidates = machines(&["m3", "m2"]);
        });
        world.converge();
        world.close("m1");

        let starts = run(world, 120, |name, machine| name == "db" && machine == "m2");
        let placed = ["cache", "db", "web"].map(|name| world.machine_of(name));
        assert_eq!(placed, ["m3", "m3", "m2"].map(|it| Some(it.to_owned())), "{starts:?}");
    }
}

#[test]
fn stored_limit_still_gives_up_and_a_new_default_restarts_nothing() {
    let world = &mut World::with_three_machines();
    world.server("kept", |spec| spec.restart.cluster = 6);
    world.server("applied", |spec| spec.restart.cluster = 6);
    run(world, 100, |name, _| name == "kept");
    assert_matches!(world.state.server(&server("kept")).unwrap().placement, Placement::Failed { .. });

    world.server("applied", |spec| spec.restart = RestartPolicy::default());
    assert_eq!(run(world, 100, |_, _| false), [""; 0]);
}

#[test]
fn start_or_new_spec_retries_at_once() {
    let changes: [fn(&mut World); 2] =
        [|world| world.set_wanted("a", Wanted::Running), |world| world.server("a", |spec| spec.weight = 2)];
    for change in changes {
        let world = &mut World::with_three_machines();
        world.server("a", |_| ());
        run(world, 100, |_, _| true);
        change(world);
        assert_eq!(retrying(&world.state, &server("a")), None);
        assert_eq!(run(world, 1, |_, _| false), ["a@m1"]);
    }
}

#[test]
fn failing_member_of_a_running_group_displaces_only_a_less_important_server() {
    for (priority, expected) in [(0, ["m1", "m2"]), (5, ["m2", "m3"])] {
        let world = &mut World::sized([2, 2, 1]);
        world.add("other", 0, 1, &["m2", "m3"]);
        world.add("db", priority, 1, &["m1", "m2"]);
        world.server("app", |spec| relate(spec, &[], Some("db")));
        run(world, 60, |name, machine| name == "app" && machine == "m1");
        assert_eq!(["db", "other"].map(|name| world.machine_of(name).unwrap()), expected);
    }
}

#[test]
fn crashing_server_displaces_an_equal_only_if_it_has_no_eligible_machine() {
    for (is_apart, in_place) in [(false, 3), (true, 3), (false, 0), (true, 0)] {
        let world = &mut World::sized([if is_apart { 9 } else { 1 }; 3]);
        world.add("db", 0, 1, &["m2", "m3"]);
        world.server("broken", |spec| {
            (spec.candidates, spec.restart.in_place) = (machines(&["m1", "m2"]), in_place);
            spec.apart_from.extend(is_apart.then(|| server("db")));
        });
        let starts = run(world, 200, |name, _| name == "broken");
        assert!(starts.iter().all(|start| start == "broken@m1"), "{starts:?}");
        assert_eq!(announcements(world), 1);

        world.close("m1");
        run(world, 60, |_, _| false);
        assert_eq!(["broken", "db"].map(|name| world.machine_of(name).unwrap()), ["m2", "m3"]);
    }
}

/// Returns the restarts in place that the order of the one server on a machine allows.
fn ordered_restarts(world: &World, name: &str) -> Option<u32> {
    match world.state.orders(&machine(name)).pop()?.action {
        Action::Run { spec, .. } => Some(spec.restart.in_place),
        _ => None,
    }
}

#[test]
fn retry_has_one_attempt_until_the_server_has_recovered() {
    let world = &mut World::with_three_machines();
    world.server("a", |spec| spec.candidates = machines(&["m1"]));
    world.apply_plan();
    assert_eq!(ordered_restarts(world, "m1"), Some(3));
    run(world, 100, |_, _| true);
    while world.machine_of("a").is_none() {
        run(world, 1, |_, _| false);
    }
    assert_eq!(ordered_restarts(world, "m1"), Some(0));

    let woken = |world: &World| world.state.machine(&machine("m1")).unwrap().orders_revision;
    let before = woken(world);
    run(world, 11, |_, _| false);
    assert_eq!(ordered_restarts(world, "m1"), Some(3));
    assert!(woken(world) > before, "the agent must fetch the order again");
}

#[test]
fn server_whose_starts_time_out_is_retried_without_a_further_wait() {
    let world = &mut World::with_three_machines();
    world.server("a", |spec| spec.candidates = machines(&["m1"]));
    run(world, 100, |_, _| true);
    let timeout_ms = world.state.server(&server("a")).unwrap().spec.start_timeout_ms;
    let mut waits = Vec::new();
    for _ in 0..4 {
        let seconds = (1..).find(|_| {
            world.now += ms(1_000);
            world.clock(1_000);
            world.apply_plan();
            world.machine_of("a").is_some()
        });
        waits.extend(seconds);
        world.now += ms(timeout_ms);
        world.clock(timeout_ms);
        world.dead("a", Some("not ready in time"));
    }
    assert!(waits[1..].iter().all(|seconds| *seconds <= 2), "{waits:?}");
}

#[test]
fn broken_member_interrupts_its_group_ever_more_rarely_and_finds_a_repaired_machine() {
    let world = &mut World::with_three_machines();
    world.server("db", |_| ());
    world.server("app", |spec| relate(spec, &[], Some("db")));
    let restarts = |starts: Vec<String>| starts.iter().filter(|start| start.starts_with("db")).count();
    run(world, 30, |name, _| name == "app");

    let mut repaired = world.clone();
    let other = if world.machine_of("db").unwrap() == "m1" { "m2" } else { "m1" };
    run(&mut repaired, 90, |name, machine| name == "app" && machine != other);
    assert_eq!(repaired.machine_of("app").unwrap(), other);

    assert!(restarts(run(world, 1_000, |name, _| name == "app")) <= 10);
    assert!(restarts(run(world, 1_000, |name, _| name == "app")) <= 2);
}

#[test]
fn members_that_need_different_machines_rarely_alternate() {
    let world = &mut World::with_three_machines();
    world.server("db", |_| ());
    world.server("app", |spec| relate(spec, &[], Some("db")));
    let fails = |name: &str, machine: &str| (name == "db") != (machine == "m1");
    run(world, 300, fails);
    let starts = run(world, 1_200, fails);
    let interruptions = starts.iter().filter_map(|start| start.split_once('@')).filter(|(name, at)| !fails(name, at));
    assert!(interruptions.count() <= 12, "{starts:?}");
}

#[test]
fn server_that_crashed_its_hosts_is_retried_after_its_window() {
    let world = &mut World::with_three_machines();
    (4..=7).for_each(|number| world.machine_with(&format!("m{number}"), |_| ()));
    world.server("a", |_| ());
    for name in ["m1", "m2", "m3"] {
        assert_eq!(world.converge(), format!("+a@{name}"));
        world.clock(10_000);
        world.close(name);
    }
    assert_eq!(world.converge(), "");
    assert!(failure_of(&world.state, &server("a")).is_some_and(|why| why.reason().starts_with("poison")));
    assert_eq!(world.plan(Term(1)).commands, []);

    world.clock(RestartPolicy::default().cluster_per_ms);
    assert_eq!(world.converge(), "+a@m4");
}
