//! Tests the safeguards: the delay after a mass failure, machine quarantine and poison servers.

use expect_test::expect;
use leaseward_state::machine::Cordon;
use leaseward_state::server::Wanted;

use crate::constraints::{check, of, settle};
use crate::world::{World, machines, ms};

/// Loses machine after machine, each soon after server `a` was placed there.
fn takes_down(world: &mut World, machines: &[&str]) {
    for name in machines {
        settle(world, &["a"]);
        assert_eq!(world.at("a").as_deref(), Some(*name));
        world.clock(10_000);
        world.close(name);
        world.plan_text();
        world.now += ms(10_000);
    }
}

#[test]
fn in_need_a_machine_in_quarantine_is_better_than_none() {
    let mut world = of(&["m1", "m2"]);
    world.server("a", |spec| spec.candidates = machines(&["m1"]));
    world.server("b", |_| ());
    world.cordon_as("m1", Cordon { why: "lost 3 times".into(), drains: false, quarantine: true, until: None });
    check(&mut world, &expect!["assign a to m1 (Started)\nassign b to m2 (Started)\n"]);
}

#[test]
fn many_machines_lost_at_once_are_waited_for_once() {
    let mut world = of(&["m1", "m2", "m3", "m4", "m5"]);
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
    world.machine_again("m1");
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
    assert!(!world.plan_text().contains("at once"), "nobody is waited for for ever");
}

#[test]
fn a_server_that_takes_machine_after_machine_down_is_poison() {
    let mut world = of(&["m1", "m2", "m3", "m4"]);
    world.server("a", |spec| spec.restart.cluster = 2);
    takes_down(&mut world, &["m1", "m2", "m3"]);
    check(&mut world, &expect!["settle a proof Grace(100)\n"]);
    world.carry_out();
    check(
        &mut world,
        &expect![[r#"
            give up a: poison: machines m1, m2, m3 were lost in a row, each soon after the server was placed on it
        "#]],
    );
    world.carry_out();
    world.wanted("a", Wanted::Running);
    check(&mut world, &expect!["assign a to m4 (Started)\n"]);
}

/// There was no quorum for a while.
#[test]
fn cluster_wide_outage_counts_against_no_server_or_machine() {
    let mut world = of(&["m1", "m2", "m3", "m4"]);
    world.server("a", |_| ());
    takes_down(&mut world, &["m1", "m2"]);
    settle(&mut world, &["a"]);
    assert_eq!(world.at("a").as_deref(), Some("m3"));
    world.machine_again("m1");
    world.machine_again("m2");
    world.clock(10_000);
    for name in ["m1", "m2", "m3", "m4"] {
        world.close(name);
    }
    world.plan_text();
    world.now += ms(10_000);
    world.machine_again("m4");
    settle(&mut world, &["a"]);
    assert_eq!(world.at("a").as_deref(), Some("m4"));
}

#[test]
fn machines_that_are_lost_late_make_no_poison() {
    let mut world = of(&["m1", "m2", "m3", "m4"]);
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
fn a_machine_that_is_lost_too_often_gets_nothing_new_for_a_while() {
    let mut world = of(&["m1", "m2", "m3", "m4"]);
    for _ in 0..3 {
        check(&mut world, &expect![""]);
        world.close("m1");
        world.machine_again("m1");
        world.clock(1_000);
    }
    check(&mut world, &expect!["quarantine m1: quarantine: lost 3 times within 60 min\n"]);
    world.carry_out();
    world.server("a", |_| ());
    check(&mut world, &expect!["assign a to m2 (Started)\nagain in 10000 ms\n"]);
    // A second one would leave too few.
    for _ in 0..3 {
        world.close("m3");
        world.machine_again("m3");
    }
    check(&mut world, &expect!["assign a to m2 (Started)\nagain in 10000 ms\n"]);
    // Uncordoning a machine clears its losses.
    world.uncordon("m3");
    world.uncordon("m1");
    check(&mut world, &expect!["assign a to m1 (Started)\n"]);
}

#[test]
fn a_quarantine_ends_by_itself() {
    let mut world = of(&["m1", "m2", "m3", "m4"]);
    for _ in 0..3 {
        world.close("m1");
        world.machine_again("m1");
    }
    world.carry_out();
    world.clock(2 * 3_600_000 - 1);
    check(&mut world, &expect!["again in 1 ms\n"]);
    world.clock(1);
    world.server("a", |_| ());
    check(&mut world, &expect!["end pauses\nassign a to m2 (Started)\n"]);
    world.carry_out();
    world.server("b", |_| ());
    check(&mut world, &expect!["assign b to m1 (Started)\n"]);
}
