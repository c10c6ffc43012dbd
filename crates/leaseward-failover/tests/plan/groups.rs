//! Tests `after` and `with`.

use std::assert_matches;

use leaseward_failover::predict::{predict, predict_deaths};
use leaseward_state::network::LinkFault;
use leaseward_state::policy::Pause;
use leaseward_state::server::{ServerSpec, Wanted};
use leaseward_state::{Command, Reply};

use crate::revision::label;
use crate::run::{add_address, relate};
use crate::world::{World, machine, machines, server};

const TO_M2: &str = "-vip -app -db +db@m2 +app@m2 +vip@m2";

/// Runs `db`, `app` and `vip` in this order on m1.
fn stack() -> World {
    let mut world = World::with_three_machines();
    world.server("db", |_| ());
    world.server("app", |spec| relate(spec, &["db"], Some("db")));
    world.server("vip", |spec| {
        relate(spec, &["app"], Some("app"));
        add_address(spec, "10.1.0.50");
    });
    assert_eq!(world.converge(), "+db@m1 +app@m1 +vip@m1");
    world
}

fn after(action: impl FnOnce(&mut World)) -> String {
    let mut world = stack().reload();
    action(&mut world);
    world.converge()
}

#[test]
fn group_moves_in_order_whichever_member_is_the_reason() {
    for name in ["db", "app", "vip"] {
        assert_eq!(after(|world| world.move_to(name, "m2")), TO_M2);
    }
    assert_eq!(after(|world| world.drain("m1", "repair")), TO_M2);
    assert_eq!(after(|world| world.link("m1", Some(LinkFault::Down))), TO_M2);
    assert_eq!(after(|world| world.close("m1")), "+db@m2 +app@m2 +vip@m2");
    for name in ["db", "app", "vip"] {
        assert_eq!(after(|world| world.dead(name, Some("exit 1"))), TO_M2.replace(&format!("-{name} "), ""));
    }
}

#[test]
fn dependents_follow_a_stop_a_restart_and_a_crash() {
    let mut world = stack();
    world.set_wanted("db", Wanted::Stopped);
    assert_eq!(world.converge(), "-vip -app -db");
    world.assert_plan("vip waits: waiting for db to run first");
    world.set_wanted("db", Wanted::Running);
    assert_eq!(world.converge(), "+db@m1 +app@m1 +vip@m1");
    world.restart("app");
    assert_eq!(world.converge(), "-vip -app +app@m1 +vip@m1");
    world.crashed("app", 1);
    world.ready("app");
    assert_eq!(world.converge(), "-vip +vip@m1");
}

#[test]
fn order_holds_across_machines() {
    let mut world = World::with_three_machines();
    world.server("db", |spec| spec.candidates = machines(&["m1"]));
    world.server("web", |spec| {
        relate(spec, &["db"], None);
        spec.candidates = machines(&["m2"]);
    });
    assert_eq!(world.converge(), "+db@m1 +web@m2");

    // An agent fetches its orders only when their revision changes, so the other machine's progress must change it.
    let orders_revision = |world: &World, name: &str| world.state.machine(&machine(name)).unwrap().orders_revision;
    let mut seen = ["m1", "m2"].map(|name| orders_revision(&world, name));
    world.restart("db");
    for (step, index, name) in [("-web", 1, "m2"), ("-db", 0, "m1"), ("+db@m1", 0, "m1"), ("+web@m2", 1, "m2")] {
        world.apply_plan();
        assert!(orders_revision(&world, name) > seen[index], "{step}");
        seen = ["m1", "m2"].map(|name| orders_revision(&world, name));
        assert_eq!(world.execute_orders(|| true), [step]);
    }
    assert_eq!(world.converge(), "");
}

#[test]
fn dependent_on_another_machine_does_not_delay_leaving_a_dead_link() {
    let mut world = World::with_three_machines();
    world.server("db", |spec| add_address(spec, "10.1.0.50"));
    world.server("app", |spec| {
        relate(spec, &["db"], None);
        spec.candidates = machines(&["m3"]);
    });
    assert_eq!(world.converge(), "+db@m1 +app@m3");
    world.link("m1", Some(LinkFault::Down));
    let steps = world.converge();
    assert!(steps.starts_with("-db") && steps.ends_with("+app@m3"), "{steps}");
}

#[test]
fn failed_move_rolls_back_the_group() {
    let mut world = stack();
    world.move_to("db", "m3");
    while world.machine_of("app").as_deref() != Some("m3") {
        world.execute_orders(|| true);
        world.apply_plan();
    }
    world.not_started("app");
    assert_eq!(world.converge(), "-db +db@m1 +app@m1 +vip@m1");
}

#[test]
fn machine_must_suit_every_member() {
    let obstacles: [fn(&mut World); 4] = [
        |world| world.machine_with("m2", |profile| profile.capacity = Some(2)),
        |world| world.link("m2", Some(LinkFault::Down)),
        |world| world.server("foe", |spec| (spec.weight, spec.apart_from) = (0, vec![server("vip")])),
        |world| {
            world.server("log", |spec| {
                relate(spec, &[], Some("db"));
                spec.candidates = machines(&["m1", "m3"]);
            });
        },
    ];
    for obstacle in obstacles {
        let mut world = stack();
        obstacle(&mut world);
        world.converge();
        assert!(
            predict_deaths(&world.state, &machines(&["m1"]))
                .iter()
                .all(|prediction| prediction.to == Some(machine("m3")))
        );
        world.close("m1");
        assert!(world.converge().starts_with("+db@m3"));
    }
}

#[test]
fn new_member_pulls_the_group_only_to_a_machine_that_suits_all() {
    let mut world = stack();
    world.server("gpu", |spec| {
        relate(spec, &["vip"], Some("db"));
        spec.labels.insert("zone".into(), "gpu".into());
    });
    assert_eq!(world.converge(), "");
    label(&mut world, "m2", "gpu");
    assert_eq!(world.converge(), format!("{TO_M2} +gpu@m2"));
    let elsewhere = |spec: &mut ServerSpec| {
        relate(spec, &[], Some("db"));
        spec.candidates = machines(&["m3"]);
    };
    assert!(world.misfit("log", elsewhere).unwrap().contains("m3: label zone=gpu is required"));
}

#[test]
fn paused_member_holds_its_group_but_not_a_stop() {
    let mut world = stack();
    world.pause("vip", Some(Pause { why: "debugging".into(), until: None }));
    world.drain("m1", "repair");
    assert_eq!(world.converge(), "");
    world.set_wanted("db", Wanted::Stopped);
    assert_eq!(world.converge(), "-app -db");
}

#[test]
fn group_waits_for_its_slowest_fence() {
    let mut world = stack();
    world.server("app", |spec| {
        relate(spec, &["db"], Some("db"));
        spec.grace_ms = Some(9_000);
    });
    assert!(
        predict_deaths(&world.state, &machines(&["m1"])).iter().all(|prediction| prediction.wait_ms == Some(12_006))
    );
    world.close("m1");
    world.apply_plan();
    world.now += crate::world::ms(8_000);
    world.assert_plan("db waits: app in its group: waiting for the grace period");
}

#[test]
fn prerequisite_takes_the_place_of_its_waiting_dependent() {
    let mut world = World::with_three_machines();
    world.close("m3");
    world.server("db", |_| ());
    world.server("app", |spec| {
        relate(spec, &["db"], None);
        spec.apart_from = vec![server("db")];
    });
    assert_eq!(world.converge(), "+db@m1 +app@m2");
    world.close("m1");
    assert_eq!(world.converge(), "-app +db@m2");
}

#[test]
fn dry_run_of_a_stop_names_the_dependents() {
    let predictions =
        predict(&stack().state, &Command::SetWanted { server: server("app"), wanted: Wanted::Stopped }).unwrap();
    let reasons: Vec<_> =
        predictions.iter().map(|prediction| (prediction.server.as_str(), prediction.why_not.as_deref())).collect();
    assert_eq!(reasons, [("app", None), ("vip", Some("waiting for app to run first"))]);
}

#[test]
fn cycles_contradictions_and_dangling_names_are_refused() {
    let put = |after: &[&str], with, apart: &[&str]| {
        let mut spec = ServerSpec::new(["serve"]);
        relate(&mut spec, after, with);
        spec.apart_from = apart.iter().copied().map(server).collect();
        Command::PutServer { server: server("db"), spec: spec.into(), if_version: None }
    };
    for (command, reason) in [
        (put(&["vip"], None, &[]), "`after` forms a cycle"),
        (put(&["db"], None, &[]), "`after` forms a cycle"),
        (put(&[], Some("vip"), &[]), "`with` forms a cycle"),
        (put(&[], None, &["vip"]), "`anti_affinity` separates them"),
        (put(&["disk"], None, &[]), "server/disk, which does not exist"),
        (Command::RemoveServer { server: server("db"), if_version: None }, "server/app names it in `after`"),
    ] {
        let reply = stack().apply(command);
        assert_matches!(&reply, Reply::Refused(refusal) if refusal.to_string().contains(reason));
    }
}
