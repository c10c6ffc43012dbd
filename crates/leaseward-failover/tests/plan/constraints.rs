//! Tests placement by label, capacity and anti-affinity, and the plans for running servers and their machines.

use std::assert_matches;

use expect_test::{Expect, expect};
use leaseward_failover::placement::move_objection;
use leaseward_state::policy::Pause;
use leaseward_state::server::{Failback, FenceLevel, ManagerKind, Wanted};
use leaseward_state::{Command, Reply, ServerName, Term, UnixMillis};

use crate::world::{World, machine, machines, ms, server};

#[track_caller]
pub(super) fn check(world: &mut World, expected: &Expect) {
    expected.assert_eq(&world.plan_text());
}

pub(super) fn world_with(machines: &[&str]) -> World {
    let mut world = World::default();
    for name in machines {
        world.machine(name, FenceLevel::F2);
    }
    world
}

/// Applies the plan, and reports these servers as ready.
pub(super) fn settle(world: &mut World, servers: &[&str]) {
    world.apply_plan();
    for name in servers {
        world.ready(name);
    }
}

#[test]
fn required_label_restricts_placement() {
    let mut world = world_with(&["m3"]);
    world.machine_with("m1", |profile| drop(profile.labels.insert("disk".into(), "hdd".into())));
    world.machine_with("m2", |profile| drop(profile.labels.insert("disk".into(), "ssd".into())));
    world.server("a", |spec| drop(spec.labels.insert("disk".into(), "ssd".into())));
    check(&mut world, &expect!["assign a to m2 (Started)\n"]);
    world.close("m2");
    check(
        &mut world,
        &expect![[r#"
            a waits: m1: label disk=ssd is required, but the machine has disk=hdd; m2: its agent is not connected; m3: label disk=ssd is required, but missing
        "#]],
    );
}

#[test]
fn anti_affinity_applies_in_both_directions() {
    let mut world = world_with(&["m1"]);
    world.server("a", |_| ());
    world.server("b", |spec| spec.apart_from = vec![ServerName::new("a").unwrap()]);
    // Within one plan too.
    check(
        &mut world,
        &expect![[r#"
            assign a to m1 (Started)
            b waits: m1: runs a, which must not share a machine with this server
        "#]],
    );
    let mut world = world_with(&["m1", "m2"]);
    world.server("b", |spec| spec.apart_from = vec![ServerName::new("c").unwrap()]);
    settle(&mut world, &["b"]);
    world.server("c", |spec| spec.candidates = machines(&["m1", "m2"]));
    check(&mut world, &expect!["assign c to m2 (Started)\n"]);
}

#[test]
fn labels_and_anti_affinity_hold_at_start_move_and_failover() {
    let mut world = World::default();
    for (name, disk) in [("m1", "local"), ("m2", "san"), ("m3", "san")] {
        world.machine_with(name, |profile| drop(profile.labels.insert("disk".into(), disk.into())));
    }
    for (name, apart_from, start) in [("db", vec![], "+db@m2"), ("reports", vec![server("db")], "+reports@m3")] {
        world.server(name, |spec| {
            (spec.candidates, spec.apart_from) = (machines(&["m1", "m2", "m3"]), apart_from);
            spec.labels.insert("disk".into(), "san".into());
        });
        assert_eq!(world.converge(), start);
    }

    for (target, reason) in [("m1", "label disk=san is required"), ("m3", "runs reports")] {
        let objection = move_objection(&world.state, &server("db"), &machine(target)).unwrap();
        assert!(objection.contains(reason), "{objection}");
    }

    world.close("m2");
    assert_eq!(world.converge(), "");
    world.assert_plan("m3: runs reports, which must not share a machine with this server");
    world.set_wanted("reports", Wanted::Stopped);
    assert_eq!(world.converge(), "-reports +db@m3");
}

#[test]
fn failover_skips_a_cordoned_candidate() {
    let mut world = with_a_on_m1();
    world.cordon("m2", "its fan is loud");
    world.close("m1");
    assert_eq!(world.converge(), "+a@m3");
}

#[test]
fn move_and_restart_finish_despite_a_new_pause() {
    let mut world = world_with(&["m1", "m2"]);
    for name in ["a", "b"] {
        world.server(name, |spec| spec.candidates = machines(&["m1", "m2"]));
    }
    settle(&mut world, &["a", "b"]);
    world.move_to("a", "m2");
    world.restart("b");
    world.policy(|policy| policy.maintenance = Some(Pause { why: "network".into(), until: None }));
    world.dead("a", None);
    world.dead("b", None);
    check(&mut world, &expect!["assign a to m2 (Moved)\nassign b to m1 (Restarted)\n"]);
}

#[test]
fn policy_candidates_are_the_default() {
    let mut world = world_with(&["m1", "m2", "m3"]);
    world.policy(|policy| policy.candidates = machines(&["m3", "m2"]));
    world.server("a", |_| ());
    world.server("b", |spec| spec.candidates = machines(&["m1"]));
    check(&mut world, &expect!["assign a to m3 (Started)\nassign b to m1 (Started)\n"]);
}

#[test]
fn a_server_that_does_not_migrate_waits_for_its_machine() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |spec| spec.migrates = false);
    settle(&mut world, &["a"]);
    world.close("m1");
    world.now = ms(100);
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 100 ms left
        again in 100 ms
    "#]],
    );
    world.now = ms(200);
    check(
        &mut world,
        &expect![[r#"
            prove a dead: Grace(100)
            a waits: m1: its agent is not connected; m2: the server is waiting for m1: automatic migration is disabled
        "#]],
    );
    world.restart_agent("m1");
    check(&mut world, &expect!["assign a to m1 (MachineLost) proof Swept\n"]);
}

#[test]
fn restart_without_migration_waits_for_the_same_machine() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |spec| spec.migrates = false);
    settle(&mut world, &["a"]);
    world.restart("a");
    world.dead("a", None);
    world.close("m1");
    check(
        &mut world,
        &expect![[r#"
            a waits: m1: its agent is not connected; m2: the server is waiting for m1: automatic migration is disabled
        "#]],
    );
    // The cordon keeps away only new servers.
    world.restart_agent("m1");
    world.cordon("m1", "new fans");
    check(&mut world, &expect!["assign a to m1 (Restarted)\n"]);
    // It would go elsewhere if it could.
    world.drain("m1", "new fans");
    check(&mut world, &expect!["assign a to m1 (Restarted)\n"]);
}

#[test]
fn move_finishes_despite_earlier_failures() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |_| ());
    settle(&mut world, &["a"]);
    // The crashes are far apart, so each causes a restart in place.
    for restarts in 1..=6 {
        world.clock(540_000);
        world.crashed("a", restarts);
        world.ready("a");
    }
    world.drain("m1", "new fans");
    check(&mut world, &expect!["relocate a to m2 (Drained)\n"]);
    world.apply_plan();
    world.dead("a", None);
    check(&mut world, &expect!["assign a to m2 (Drained)\n"]);
}

#[test]
fn failed_start_tries_other_machines_first() {
    let mut world = world_with(&["m1", "m2", "m3"]);
    world.server("a", |spec| spec.candidates = machines(&["m1", "m2", "m3"]));
    for name in ["m1", "m2", "m3"] {
        world.apply_plan();
        assert_eq!(world.machine_of("a").as_deref(), Some(name));
        world.not_started("a");
    }
    check(&mut world, &expect!["assign a to m1 (Crashed)\n"]);
}

#[test]
fn drain_moves_one_server_at_a_time() {
    let mut world = world_with(&["m1"]);
    for name in ["a", "b"] {
        world.server(name, |_| ());
    }
    world.server("c", |spec| spec.migrates = false);
    settle(&mut world, &["a", "b", "c"]);
    world.drain("m1", "firmware");
    check(
        &mut world,
        &expect![[r#"
            a waits: no machine is available
            b waits: no machine is available
            c waits: automatic migration is disabled: move or stop the server
        "#]],
    );
    world.machine("m2", FenceLevel::F2);
    let first = expect![[r#"
        relocate a to m2 (Drained)
        c waits: automatic migration is disabled: move or stop the server
    "#]];
    check(&mut world, &first);
    world.apply_plan();
    world.dead("a", None);
    world.apply_plan();
    check(
        &mut world,
        &expect![[r#"
            c waits: automatic migration is disabled: move or stop the server
        "#]],
    );
    world.ready("a");
    check(
        &mut world,
        &expect![[r#"
            relocate b to m2 (Drained)
            c waits: automatic migration is disabled: move or stop the server
        "#]],
    );
    world.uncordon("m1");
    check(&mut world, &expect![""]);
}

#[test]
fn failback_is_automatic_only_if_configured_and_after_its_delay() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |spec| {
        spec.candidates = machines(&["m1", "m2"]);
        spec.failback = Failback::AutoAfter(60_000);
    });
    world.server("b", |spec| spec.candidates = machines(&["m1", "m2"]));
    settle(&mut world, &["a", "b"]);
    world.close("m1");
    world.plan_text();
    world.now = ms(200);
    settle(&mut world, &["a", "b"]);
    assert_eq!((world.machine_of("a").as_deref(), world.machine_of("b").as_deref()), (Some("m2"), Some("m2")));
    world.now = ms(10_000);
    world.restart_agent("m1");
    check(&mut world, &expect!["again in 60000 ms\n"]);
    // The machine was briefly lost, so the wait starts again.
    world.now = ms(50_000);
    world.close("m1");
    check(&mut world, &expect![""]);
    world.restart_agent("m1");
    check(&mut world, &expect!["again in 60000 ms\n"]);
    world.now = ms(109_999);
    check(&mut world, &expect!["again in 1 ms\n"]);
    world.now = ms(110_000);
    check(&mut world, &expect!["relocate a to m1 (FailedBack)\n"]);
    // A new leader has no observations yet.
    world.change_leader();
    check(&mut world, &expect!["again in 60000 ms\n"]);
}

#[test]
fn failed_move_rolls_back() {
    let mut world = world_with(&["m1", "m2", "m3"]);
    world.server("a", |spec| spec.candidates = machines(&["m1", "m3", "m2"]));
    settle(&mut world, &["a"]);
    world.move_to("a", "m2");
    world.dead("a", None);
    check(&mut world, &expect!["assign a to m2 (Moved)\n"]);
    world.apply_plan();
    world.not_started("a");
    check(&mut world, &expect!["assign a to m1 (RolledBack)\n"]);
    // Once the server has been ready on its target, a failure is not a rollback.
    settle(&mut world, &["a"]);
    world.move_to("a", "m2");
    world.dead("a", None);
    settle(&mut world, &["a"]);
    world.dead("a", Some("exit 1"));
    check(&mut world, &expect!["assign a to m1 (Crashed)\n"]);
}

#[test]
fn restart_keeps_the_machine() {
    let mut world = world_with(&["m1", "m2", "m3"]);
    world.server("a", |spec| spec.candidates = machines(&["m3", "m2"]));
    settle(&mut world, &["a"]);
    world.restart("a");
    check(&mut world, &expect![""]);
    world.dead("a", None);
    check(&mut world, &expect!["assign a to m3 (Restarted)\n"]);
}

#[test]
fn pause_blocks_placement_until_it_expires() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |_| ());
    settle(&mut world, &["a"]);
    world.pause("a", Some(Pause { why: "surgery".into(), until: Some(UnixMillis(5_000)) }));
    world.drain("m1", "firmware");
    check(
        &mut world,
        &expect![[r"
        a waits: paused: surgery
        again in 5000 ms
    "]],
    );
    world.dead("a", Some("killed"));
    check(&mut world, &expect!["a waits: paused: surgery\nagain in 5000 ms\n"]);
    world.clock(5_000);
    check(&mut world, &expect!["end pauses\na waits: paused: surgery\n"]);
    world.apply_plan();
    check(&mut world, &expect!["assign a to m2 (Crashed)\n"]);
}

#[test]
fn in_maintenance_nothing_is_moved_and_stopped_servers_are_still_settled() {
    let mut world = world_with(&["m1", "m2"]);
    for name in ["a", "b"] {
        world.server(name, |spec| spec.candidates = machines(&["m1", "m2"]));
    }
    settle(&mut world, &["a", "b"]);
    world.policy(|policy| policy.maintenance = Some(Pause { why: "network".into(), until: None }));
    world.close("m1");
    world.set_wanted("b", Wanted::Stopped);
    world.plan_text();
    world.now = ms(1_000);
    check(
        &mut world,
        &expect![[r#"
        settle b proof Grace(100)
        a waits: paused: network; it can start only on m1: its agent is not connected
    "#]],
    );
    world.policy(|policy| policy.maintenance = None);
    world.apply_plan();
    assert_eq!(world.machine_of("a").as_deref(), Some("m2"));
}

#[test]
fn maintenance_defers_failover_until_it_expires() {
    // The old instance is proven dead by its grace period, or by an operator.
    for (grace_ms, is_confirmed) in [(100, false), (3_600_000, true)] {
        let mut world = world_with(&["m1", "m2"]);
        world.server("a", |spec| spec.grace_ms = Some(grace_ms));
        settle(&mut world, &["a"]);
        world.policy(|policy| policy.maintenance = Some(Pause { why: "work".into(), until: Some(UnixMillis(5_000)) }));
        world.close("m1");
        world.apply_plan();
        world.now = ms(1_000);
        if is_confirmed {
            assert_eq!(world.confirm_dead("m1"), Reply::Done);
        }

        world.clock(4_999);
        world.apply_plan();
        world.assert_plan("a waits: paused: work");
        world.clock(1);
        assert_eq!(world.converge(), "+a@m2");
    }
}

#[test]
fn confirm_dead_applies_only_to_a_lost_machine() {
    let mut world = world_with(&["m2"]);
    world.machine("m1", FenceLevel::F0);
    world.server("a", |spec| (spec.candidates, spec.requires_fence) = (machines(&["m1", "m2"]), FenceLevel::F0));
    settle(&mut world, &["a"]);
    assert_matches!(world.confirm_dead("m1"), Reply::Refused(_), "its agent is connected");
    world.close("m1");
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for proof that its instance on m1 is dead
    "#]],
    );
    assert_eq!(world.confirm_dead("m1"), Reply::Done);
    check(
        &mut world,
        &expect![[r#"
        assign a to m2 (MachineLost) proof Operator("ann")
    "#]],
    );
}

#[test]
fn recent_failure_blocks_failback() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |spec| {
        spec.candidates = machines(&["m1", "m2"]);
        spec.failback = Failback::AutoAfter(60_000);
        spec.restart.in_place = 0;
    });
    settle(&mut world, &["a"]);
    world.dead("a", Some("exit 1"));
    settle(&mut world, &["a"]);
    assert_eq!(world.machine_of("a").as_deref(), Some("m2"));
    world.now = ms(600_000);
    check(&mut world, &expect![""]);
    world.clock(3_600_001);
    world.plan_text();
    world.now = ms(660_000);
    check(&mut world, &expect!["relocate a to m1 (FailedBack)\n"]);
}

#[test]
fn control_script_runs_only_compatible_servers() {
    let mut world = world_with(&[]);
    let by_ssh = |profile: &mut leaseward_state::machine::MachineProfile, level| {
        profile.labels.insert("manager".into(), "ssh".into());
        profile.fence = level;
    };
    world.machine_with("m2", |profile| by_ssh(profile, FenceLevel::F0));
    world.server("a", |spec| (spec.manager, spec.requires_fence) = (ManagerKind::Ssh, FenceLevel::F0));
    world.server("b", |spec| spec.requires_fence = FenceLevel::F0);
    world.server("c", |spec| {
        (spec.manager, spec.requires_fence) = (ManagerKind::Ssh, FenceLevel::F0);
        spec.limits.processes = Some(9);
    });
    check(
        &mut world,
        &expect![[r#"
            assign a to m2 (Started)
            b waits: m2: managed by a control script over SSH, but the server does not set manager = "ssh"
            c waits: m2: its control script cannot provide the addresses, mounts, hooks, limits or process options in the spec
        "#]],
    );
    // An agent that is reached over SSH can run any server.
    world.machine_with("m3", |profile| by_ssh(profile, FenceLevel::F2));
    check(&mut world, &expect!["assign a to m2 (Started)\nassign b to m3 (Started)\nassign c to m3 (Started)\n"]);
}

/// Three machines, `a` on the first one.
fn with_a_on_m1() -> World {
    let mut world = world_with(&["m1", "m2", "m3"]);
    world.server("a", |spec| spec.candidates = machines(&["m1", "m2", "m3"]));
    settle(&mut world, &["a"]);
    check(&mut world, &expect![""]);
    world
}

#[test]
fn failover_target_prepares_during_a_suspicion_and_then_gets_the_server() {
    let mut world = with_a_on_m1();
    world.suspect("m1", true);
    check(&mut world, &expect!["m2 prepares for a\n"]);
    world.apply_plan();
    check(&mut world, &expect![""]);
    // The machine returns and is suspected again, so the preparation starts again.
    world.suspect("m1", false);
    check(&mut world, &expect![""]);
    world.suspect("m1", true);
    world.apply_plan();
    world.prepared("m2", "a", None);
    world.close("m1");
    check(
        &mut world,
        &expect![[r#"
        a waits: waiting for the grace period: 100 ms left
        again in 100 ms
    "#]],
    );
    world.now += ms(100);
    check(&mut world, &expect!["assign a to m2 (MachineLost) proof Grace(100)\n"]);
    // The machine itself is first, if it is back.
    world.restart_agent("m1");
    check(&mut world, &expect!["assign a to m1 (MachineLost) proof Swept\n"]);
}

#[test]
fn failover_target_is_ranked_by_readiness() {
    let mut world = with_a_on_m1();
    world.suspect("m1", true);
    world.apply_plan();
    world.prepared("m2", "a", Some("there is no program serve"));
    check(&mut world, &expect![""]);
    world.close("m1");
    world.plan_text();
    world.now += ms(100);
    check(&mut world, &expect!["assign a to m3 (MachineLost) proof Grace(100)\n"]);
    world.close("m3");
    check(&mut world, &expect!["assign a to m2 (MachineLost) proof Grace(100)\n"]);

    // A prepared failover target outranks a preferred candidate that reconnects later.
    let mut world = with_a_on_m1();
    world.close("m2");
    world.suspect("m1", true);
    world.apply_plan();
    world.prepared("m3", "a", None);
    world.close("m1");
    world.restart_agent("m2");
    world.plan_text();
    world.now += ms(100);
    check(&mut world, &expect!["assign a to m3 (MachineLost) proof Grace(100)\n"]);
}

#[test]
fn suspected_machine_gets_no_new_server_and_one_that_stays_has_no_failover_target() {
    let mut world = with_a_on_m1();
    world.server("b", |spec| spec.candidates = machines(&["m1"]));
    world.server("c", |spec| {
        spec.candidates = machines(&["m3", "m2"]);
        spec.migrates = false;
    });
    world.suspect("m1", true);
    check(
        &mut world,
        &expect![[r#"
            m2 prepares for a
            assign c to m3 (Started)
            b waits: m1: its agent missed two renewals; m2: not one of the server's candidates; m3: not one of the server's candidates
        "#]],
    );
    settle(&mut world, &["c"]);
    world.pause("a", Some(Pause { why: "work".into(), until: None }));
    world.suspect("m1", false);
    world.suspect("m1", true);
    world.suspect("m3", true);
    check(
        &mut world,
        &expect![[r#"
            b waits: m1: its agent missed two renewals; m2: not one of the server's candidates; m3: not one of the server's candidates
        "#]],
    );
}

#[test]
fn restart_in_place_after_a_spec_change_is_predicted() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |_| ());
    settle(&mut world, &["a"]);
    assert_eq!(world.predict("a", |spec| spec.priority = 7), []);
    let m1 = || machines(&["m1"]).pop();
    assert_eq!(world.predict("a", |spec| spec.command.push("more".into())), [(m1(), m1(), Some(30_000))]);
}

#[test]
fn server_that_was_stopped_meanwhile_is_not_given_up() {
    let mut world = World::with_three_machines();
    world.server("web", |_| ());
    world.set_wanted("web", Wanted::Stopped);
    let reply = world.apply(Command::GiveUp { server: server("web"), why: "crashes".into(), term: Term(1) });
    assert_matches!(reply, Reply::Refused(_));
}
