//! Tests the safeguards: the delay after a mass failure, machine quarantine and poison servers.

use std::assert_matches;

use expect_test::expect;
use leaseward_state::machine::{Cordon, MachineCommand, fence_run};
use leaseward_state::server::{ServerKind, Wanted};
use leaseward_state::{Command, Reply, Term};

use crate::constraints::{check, settle, world_with};
use crate::world::{World, machine, machines, ms};

/// Loses machine after machine, each soon after server `a` was placed there.
fn lose_hosts(world: &mut World, machines: &[&str]) {
    for name in machines {
        settle(world, &["a"]);
        assert_eq!(world.machine_of("a").as_deref(), Some(*name));
        world.clock(10_000);
        world.close(name);
        world.plan_text();
        world.now += ms(10_000);
    }
}

#[test]
fn quarantined_machine_is_a_last_resort() {
    let mut world = world_with(&["m1", "m2"]);
    world.server("a", |spec| spec.candidates = machines(&["m1"]));
    world.server("b", |_| ());
    world.cordon_as("m1", Cordon { why: "lost 3 times".into(), drains: false, quarantine: true, until: None });
    check(&mut world, &expect!["assign a to m1 (Started)\nassign b to m2 (Started)\n"]);
}

#[test]
fn mass_failure_delays_failover_once() {
    let mut world = world_with(&["m1", "m2", "m3", "m4", "m5"]);
    let servers = ["a", "b", "c", "d", "e"];
    for name in servers {
        world.server(name, |_| ());
    }
    settle(&mut world, &servers);
    for name in ["m1", "m2", "m3"] {
        world.close(name);
    }
    check(
        &mut world,
        &expect![[r#"
            a waits: waiting for the grace period: 100 ms left
            b waits: waiting for the grace period: 100 ms left
            c waits: waiting for the grace period: 100 ms left
            again in 100 ms
        "#]],
    );
    world.now = ms(1_000);
    check(
        &mut world,
        &expect![[r#"
            a waits: 3 of 5 machines were lost at once: waiting 2000 ms for them to return
            b waits: 3 of 5 machines were lost at once: waiting 2000 ms for them to return
            c waits: 3 of 5 machines were lost at once: waiting 2000 ms for them to return
            again in 2000 ms
        "#]],
    );
    // One machine returns, which releases the brake: two of five may be lost.
    world.restart_agent("m1");
    check(
        &mut world,
        &expect![[r#"
            assign a to m1 (MachineLost) proof Swept
            assign b to m1 (MachineLost) proof Grace(100)
            assign c to m4 (MachineLost) proof Grace(100)
        "#]],
    );
    world.close("m1");
    world.now = ms(3_000);
    world.plan_text();
    world.now = ms(9_000);
    assert!(!world.plan_text().contains("at once"), "the brake must time out");
}

#[test]
fn consecutive_host_losses_mark_a_server_as_poison() {
    let mut world = world_with(&["m1", "m2", "m3", "m4"]);
    world.server("a", |spec| spec.restart.cluster = 2);
    lose_hosts(&mut world, &["m1", "m2", "m3"]);
    check(&mut world, &expect!["settle a proof Grace(100)\n"]);
    world.apply_plan();
    check(
        &mut world,
        &expect![[r#"
            give up a: poison: machines m1, m2, m3 were lost in a row, each soon after the server was placed on it
        "#]],
    );
    world.apply_plan();
    world.set_wanted("a", Wanted::Running);
    check(&mut world, &expect!["assign a to m4 (Started)\n"]);
}

#[test]
fn address_alone_is_never_poison() {
    let mut world = World::with_three_machines();
    world.machine_with("m4", |profile| profile.start_slots = 1);
    world.server("a", |spec| spec.kind = ServerKind::ResourcesOnly);
    lose_hosts(&mut world, &["m1", "m2", "m3"]);
    check(&mut world, &expect!["assign a to m4 (MachineLost) proof Grace(100)\n"]);
}

/// There was no quorum for a while.
#[test]
fn cluster_wide_outage_counts_against_no_server_or_machine() {
    let mut world = world_with(&["m1", "m2", "m3", "m4"]);
    world.server("a", |_| ());
    lose_hosts(&mut world, &["m1", "m2"]);
    settle(&mut world, &["a"]);
    assert_eq!(world.machine_of("a").as_deref(), Some("m3"));
    world.restart_agent("m1");
    world.restart_agent("m2");
    world.clock(10_000);
    for name in ["m1", "m2", "m3", "m4"] {
        world.close(name);
    }
    world.plan_text();
    world.now += ms(10_000);
    world.restart_agent("m4");
    settle(&mut world, &["a"]);
    assert_eq!(world.machine_of("a").as_deref(), Some("m4"));
}

#[test]
fn late_host_losses_do_not_count_as_poison() {
    let mut world = world_with(&["m1", "m2", "m3", "m4"]);
    world.server("a", |_| ());
    for name in ["m1", "m2", "m3"] {
        settle(&mut world, &["a"]);
        world.clock(60_000);
        world.close(name);
        world.plan_text();
        world.now += ms(10_000);
    }
    check(&mut world, &expect!["assign a to m4 (MachineLost) proof Grace(100)\n"]);
}

#[test]
fn repeatedly_lost_machine_is_quarantined() {
    let mut world = world_with(&["m1", "m2", "m3", "m4"]);
    for _ in 0..3 {
        check(&mut world, &expect![""]);
        world.close("m1");
        world.restart_agent("m1");
        world.clock(1_000);
    }
    check(&mut world, &expect!["quarantine m1: lost 3 times within 60 min\n"]);
    world.apply_plan();
    world.server("a", |_| ());
    check(&mut world, &expect!["assign a to m2 (Started)\nagain in 7200000 ms\n"]);
    // A second one would leave too few.
    for _ in 0..3 {
        world.close("m3");
        world.restart_agent("m3");
    }
    check(&mut world, &expect!["assign a to m2 (Started)\nagain in 7200000 ms\n"]);
    // Uncordoning a machine clears its losses.
    world.uncordon("m3");
    world.uncordon("m1");
    check(&mut world, &expect!["assign a to m1 (Started)\n"]);
}

#[test]
fn quarantine_expires() {
    let mut world = world_with(&["m1", "m2", "m3", "m4"]);
    for _ in 0..3 {
        world.close("m1");
        world.restart_agent("m1");
    }
    world.apply_plan();
    world.clock(2 * 3_600_000 - 1);
    check(&mut world, &expect!["again in 1 ms\n"]);
    world.clock(1);
    world.server("a", |_| ());
    check(&mut world, &expect!["end pauses\nassign a to m2 (Started)\n"]);
    world.apply_plan();
    world.server("b", |_| ());
    check(&mut world, &expect!["assign b to m1 (Started)\n"]);
}

#[test]
fn nothing_starts_on_a_machine_while_a_fence_hook_runs_against_it() {
    let mut world = World::with_three_machines();
    let begin = |world: &World| -> Command {
        let (machine, seen) = (machine("m1"), world.state.revision());
        MachineCommand::BeginFence { machine, seen, timeout_ms: 1_000, term: Term(1) }.into()
    };
    assert_matches!(world.apply(begin(&world)), Reply::Refused(_), "the machine is connected");

    world.close("m1");
    assert_eq!(world.apply(begin(&world)), Reply::Done);
    world.restart_agent("m1");
    world.server("a", |spec| spec.candidates = machines(&["m1"]));
    world.reload().assert_plan("m1: waiting for the end of the fence hook");

    let until = fence_run(&world.state, &machine("m1")).expect("it is recorded").until;
    world.apply(MachineCommand::EndFence { machine: machine("m1"), until, term: Term(1) }.into());
    assert_eq!(world.converge(), "+a@m1");
}
