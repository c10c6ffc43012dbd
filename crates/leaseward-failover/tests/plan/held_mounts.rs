//! Tests that a server starts again on a machine that cannot release its mounts, and that its volumes stay there.

use std::assert_matches;

use leaseward_failover::end_drains;
use leaseward_failover::plan::Plan;
use leaseward_state::command::ServerReport;
use leaseward_state::network::LinkFault;
use leaseward_state::server::{
    Failback, HeldMounts, Hook, HookStep, Mount, ServerCommand, ServerSpec, ServerStatus, StuckStep, Wanted,
    failed_move, failure_of,
};
use leaseward_state::{Command, FencingToken, Refusal, Reply, Term};

use crate::run::{add_address, relate};
use crate::world::{World, machine, machines, ms, server};

fn with_mount(spec: &mut ServerSpec) {
    spec.mounts = vec![Mount { device: "nas:/a".into(), at: "/srv".into(), fs_type: "nfs".into(), options: vec![] }];
    spec.grace_ms = Some(60_000);
}

/// Returns a cluster in which `db` runs on `m1`.
fn running() -> World {
    let mut world = World::sized([2, 2, 2]);
    world.server("db", |spec| {
        with_mount(spec);
        add_address(spec, "10.1.0.9");
    });
    assert_eq!(world.converge(), "+db@m1");
    world
}

fn token(world: &World, name: &str) -> FencingToken {
    world.state.server(&server(name)).and_then(|it| it.last_token).expect("it has run")
}

fn report(world: &mut World, name: &str, token: FencingToken, failure: Option<&str>) -> Reply {
    let session = world.state.machine(&machine("m1")).and_then(|it| it.session).expect("it is connected");
    let (why, failure) = ("held by tail".into(), failure.map(Into::into));
    let report = HeldMounts { machine: machine("m1"), session, server: server(name), token, why, failure };
    let reply = world.apply(ServerCommand::HoldMounts(report).into());
    *world = world.reload();
    reply
}

/// Has `m1` report that it cannot release the mounts of a server's latest instance.
fn hold(world: &mut World, name: &str) {
    let token = token(world, name);
    assert_eq!(report(world, name, token, None), Reply::Version(token.0));
}

/// Plans until the leader has ordered `db` to stop.
fn await_stop_order(world: &mut World) {
    for _ in 0..3 {
        world.apply_plan();
        world.now += ms(5_000);
    }
    assert!(!world.state.server(&server("db")).expect("it has an order").is_staying());
}

#[test]
fn every_kind_of_move_fails_and_is_not_repeated() {
    let reasons: [fn(&mut World); 7] = [
        |world| world.move_to("db", "m2"),
        |world| world.drain("m1", "repair"),
        |world| world.link("m1", Some(LinkFault::NoCarrier)),
        |world| world.edit("db", |spec| spec.candidates = machines(&["m2"])),
        |world| {
            world.edit("db", |spec| {
                (spec.candidates, spec.failback) = (machines(&["m2", "m1"]), Failback::AutoAfter(1));
            });
        },
        |world| world.server("new", |spec| (spec.weight, spec.candidates) = (2, machines(&["m1"]))),
        |world| {
            world.edit("db", |spec| (spec.candidates, spec.preemptible) = (machines(&["m1"]), true));
            world.server("new", |spec| (spec.priority, spec.weight, spec.candidates) = (1, 2, machines(&["m1"])));
        },
    ];
    for (number, reason) in reasons.into_iter().enumerate() {
        let world = &mut running();
        reason(world);
        await_stop_order(world);
        hold(world, "db");
        world.apply_plan();
        assert_eq!(world.converge(), "+db@m1", "{number}");
        assert_eq!(failed_move(&world.state, &server("db")), Some(&"held by tail".into()), "{number}");

        // The leader tries again after a while, and an operator at any time.
        let mut later = world.clone();
        later.clock(3_600_000);
        assert_eq!(later.converge().starts_with("-db"), number > 0, "{number}");
        if number != 6 {
            world.move_to("db", "m2");
            let steps = world.converge();
            assert!(steps.starts_with("-db") && steps.contains("+db@m2"), "{number}: {steps}");
        }
    }
}

#[test]
fn restart_start_after_a_stop_and_return_of_the_machine_succeed() {
    let reasons: [fn(&mut World); 3] = [
        |world| world.restart("db"),
        |world| world.set_wanted("db", Wanted::Stopped),
        |world| {
            world.close("m1");
            world.open_machine("m1", false);
        },
    ];
    for (number, reason) in reasons.into_iter().enumerate() {
        let world = &mut running();
        let old = token(world, "db");
        reason(world);
        hold(world, "db");
        world.set_wanted("db", Wanted::Running);
        assert_eq!(world.converge(), "+db@m1", "{number}");
        assert_eq!(failed_move(&world.state, &server("db")), None);
        assert_eq!(report(world, "db", old, None), Reply::Version(token(world, "db").0));
    }
}

#[test]
fn group_returns_whichever_member_has_the_mount() {
    for (holder, after) in [("db", &["db"][..]), ("web", &["db"]), ("db", &[]), ("web", &[])] {
        let world = &mut running();
        world.server("web", |spec| {
            with_mount(spec);
            relate(spec, after, Some("db"));
        });
        world.converge();
        world.drain("m1", "repair");
        world.apply_plan();
        if holder == "db" {
            world.dead("web", None);
        }
        hold(world, holder);
        if holder == "web" && after.is_empty() {
            world.dead("db", None);
        }
        for _ in 0..3 {
            world.apply_plan();
            for name in ["db", "web"]
                .into_iter()
                .filter(|name| world.state.server(&server(name)).unwrap().is_staying())
                .collect::<Vec<_>>()
            {
                world.ready(name);
            }
        }
        assert_eq!(world.converge(), "", "{holder} {after:?}");
        assert_eq!(["db", "web"].map(|name| world.machine_of(name).unwrap()), ["m1", "m1"]);
    }
}

#[test]
fn drain_fails_at_once_and_a_new_one_tries_again() {
    let world = &mut running();
    crate::drains::begin(world, "m1", 600_000);
    await_stop_order(world);
    hold(world, "db");
    world.converge();

    let mut plan = Plan::default();
    end_drains(&mut plan, &world.state, ms(0), Term(1));
    plan.commands.into_iter().for_each(|command| drop(world.apply(command)));
    assert!(world.state.drain(&machine("m1")).is_some_and(|drain| drain.has_failed));

    crate::drains::begin(world, "m1", 600_000);
    assert_eq!(world.converge(), "-db +db@m2");
}

#[test]
fn held_server_cannot_be_moved_and_its_lost_machine_still_needs_fencing() {
    let world = &mut running();
    world.set_wanted("db", Wanted::Stopped);
    hold(world, "db");
    let moved = world.apply(Command::Move { server: server("db"), to: machine("m2"), rollback: true });
    assert_matches!(moved, Reply::Refused(Refusal::InUse { why, .. }) if why.contains("held by tail"));

    world.close("m1");
    world.set_wanted("db", Wanted::Running);
    world.assert_plan("waiting for the grace period: 60000 ms");
}

#[test]
fn mount_is_not_passed_on_after_another_machine_had_the_server() {
    let world = &mut running();
    let old = token(world, "db");
    world.close("m1");
    assert_eq!(world.converge(), "+db@m2");
    world.open_machine("m1", false);
    assert_matches!(report(world, "db", old, None), Reply::Refused(Refusal::Outdated(_)));

    world.move_to("db", "m1");
    assert_eq!(world.converge(), "-db +db@m1");
    assert_matches!(report(world, "db", old, None), Reply::Refused(Refusal::Outdated(_)));
}

#[test]
fn crashing_server_with_a_held_mount_backs_off_and_counts_as_failed() {
    let world = &mut running();
    let mut starts = 0;
    for _ in 0..100 {
        let token = token(world, "db");
        report(world, "db", token, Some("exit 1"));
        world.clock(1_000);
        world.apply_plan();
        starts += usize::from(self::token(world, "db") != token);
        assert_eq!(world.machine_of("db").unwrap(), "m1");
    }
    assert!((7..=12).contains(&starts), "{starts}");
    assert!(failure_of(&world.state, &server("db")).is_some());
}

/// Returns a cluster in which `db` runs on `m1`, on top of the volumes `lun` and `vg`.
fn on_volumes(is_grouped: bool) -> World {
    let mut world = World::sized([9, 9, 9]);
    for (name, below) in [("lun", None), ("vg", Some("lun")), ("db", Some("vg"))] {
        world.server(name, |spec| {
            spec.candidates = machines(&["m1", "m2"]);
            spec.hooks.insert(HookStep::PostStop, Hook::new(vec!["/deactivate".into()], 1_000));
            relate(spec, below.as_slice(), below.filter(|_| is_grouped));
            if name == "db" {
                with_mount(spec);
            }
        });
    }
    assert_eq!(world.converge(), "+lun@m1 +vg@m1 +db@m1");
    world
}

fn ordered_stops(world: &World) -> String {
    let orders = world.state.orders(&machine("m1")).into_iter();
    let stops = orders.filter(|order| !matches!(order.action, leaseward_state::order::Action::Run { .. }));
    stops.map(|order| order.server.to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
fn held_mount_cancels_the_moves_of_its_volumes() {
    let reasons: [fn(&mut World); 5] = [
        |world| world.move_to("db", "m2"),
        |world| world.move_to("lun", "m2"),
        |world| world.drain("m1", "repair"),
        |world| world.restart("vg"),
        |world| world.restart("lun"),
    ];
    for ((number, reason), is_grouped) in reasons.into_iter().enumerate().flat_map(|it| [(it, true), (it, false)]) {
        let world = &mut on_volumes(is_grouped);
        reason(world);
        await_stop_order(world);
        hold(world, "db");
        assert_eq!(ordered_stops(world), "db", "{number} {is_grouped}");
        world.apply_plan();
        assert_eq!(world.converge(), "+db@m1", "{number} {is_grouped}");
    }
}

#[test]
fn volumes_stop_only_once_the_mount_is_released() {
    let reasons: [fn(&mut World); 3] = [
        |world| {
            world.set_wanted("db", Wanted::Stopped);
            hold(world, "db");
        },
        |world| world.pause("db", Some(leaseward_state::policy::Pause { why: "backup".into(), until: None })),
        |world| {
            world.restart("db");
            hold(world, "db");
        },
    ];
    for (number, reason) in reasons.into_iter().enumerate() {
        let world = &mut on_volumes(true);
        reason(world);
        world.set_wanted("lun", Wanted::Stopped);
        world.set_wanted("vg", Wanted::Stopped);
        world.apply_plan();
        assert_eq!(ordered_stops(world).replace("db", ""), "", "{number}");

        world.dead("db", None);
        assert_eq!(world.converge(), "-vg -lun", "{number}");
    }
}

#[test]
fn volumes_that_stayed_active_after_a_lost_lease_start_again_in_place() {
    let world = &mut on_volumes(true);
    world.close("m1");
    world.open_machine("m1", false);
    let old = token(world, "vg");
    for name in ["db", "vg", "lun"] {
        hold(world, name);
    }
    for name in ["lun", "vg", "db"] {
        world.apply_plan();
        assert_eq!(world.machine_of(name).as_deref(), Some("m1"));
        world.ready(name);
    }
    assert_eq!(report(world, "vg", old, None), Reply::Version(token(world, "vg").0));
}

#[test]
fn server_on_dead_storage_keeps_its_volumes_but_does_not_start_again() {
    for is_held_first in [true, false] {
        let world = &mut on_volumes(true);
        let status = ServerStatus::Stuck { step: StuckStep::DeadStorage, why: "I/O error".into() };
        let old = token(world, "db");
        if is_held_first {
            hold(world, "db");
        }
        world.report("db", |_| ServerReport::Status { status, restarts: 0 });
        hold(world, "db");
        world.restart("vg");
        world.apply_plan();
        assert_eq!((token(world, "db"), ordered_stops(world).contains("vg")), (old, false));
    }
}
