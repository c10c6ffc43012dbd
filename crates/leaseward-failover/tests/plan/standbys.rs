//! Tests which servers are reported as unable to fail over, and the reasons.

use leaseward_failover::missing_standbys;
use leaseward_failover::predict::predict_deaths;
use leaseward_state::server::{FenceLevel, Hook, HookStep, Mount, ServerKind, ServerSpec};
use leaseward_state::unit::{MountStatus, ReportMounts};
use leaseward_state::{Command, Reply};

use crate::revision::label;
use crate::run::{add_address, relate};
use crate::world::{World, machine, machines, server};

/// Returns the reported servers with their reasons, one on each line.
pub(crate) fn missing(world: &World) -> String {
    let lines = missing_standbys(&world.state).into_iter().map(|(name, reasons)| format!("{name}: {reasons}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Runs `db` on m1, with m2 as its only standby.
fn pair() -> World {
    let mut world = World::sized([2; 3]);
    ["m1", "m2"].into_iter().for_each(|name| label(&mut world, name, "east"));
    world.server("db", |spec| {
        (spec.candidates, spec.requires_fence) = (machines(&["m1", "m2"]), FenceLevel::F2);
        spec.labels.insert("zone".into(), "east".into());
    });
    assert_eq!((world.converge(), missing(&world)), ("+db@m1".into(), String::new()));
    world
}

#[test]
fn every_obstacle_on_the_only_standby_is_reported() {
    type Change = fn(&mut World);
    let changes: [(Change, &str); 11] = [
        (|world| world.drain("m2", "firmware"), "cordoned: firmware"),
        (|world| world.cordon("m2", "tests"), "cordoned: tests"),
        (|world| world.close("m2"), "its agent is not connected"),
        (
            |world| {
                world.close("m2");
                world.apply(Command::RemoveMachine { machine: machine("m2") });
            },
            "not a machine of this cluster, but listed in `candidates`",
        ),
        (|world| drop(world.add("big", 0, 2, &["m2"])), "not enough capacity: 1 needed, 0 free"),
        (|world| label(world, "m2", "west"), "label zone=east is required, but the machine has zone=west"),
        (|world| world.machine("m2", FenceLevel::F1), "its fence level is F1; F2 is required"),
        (
            |world| {
                world.add("rival", 0, 1, &["m2"]);
                world.separate("rival", "db");
            },
            "runs rival, which must not share a machine with this server",
        ),
        (
            |world| {
                world.edit("app", |spec| {
                    relate(spec, &[], Some("db"));
                    spec.candidates = machines(&["m1"]);
                });
            },
            "for app in its group: not one of the server's candidates",
        ),
        (
            |world| {
                world.edit("app", |spec| {
                    relate(spec, &[], Some("db"));
                    spec.migrates = false;
                });
            },
            "app in its group has auto_migrate = false",
        ),
        (
            |world| world.edit("db", |spec| spec.needs_sets = vec!["app".into()]),
            "config/app is missing, and no version is pending",
        ),
    ];
    for (change, reason) in changes {
        let world = &mut pair();
        change(world);
        world.converge();
        assert_eq!(missing(world), format!("db: m2: {reason}"));
    }
}

#[test]
fn server_without_a_list_has_every_machine_as_a_candidate() {
    let world = &mut World::with_three_machines();
    world.server("web", |_| ());
    world.converge();
    world.drain("m2", "firmware");
    assert_eq!(missing(world), "");
    world.close("m3");
    assert_eq!(missing(world), "web: m2: cordoned: firmware; m3: its agent is not connected");

    (10..20).for_each(|number| world.machine_with(&format!("n{number}"), |profile| profile.capacity = Some(0)));
    assert!(missing(world).ends_with("n15: not enough capacity: 1 needed, 0 free; and 4 other machines"));
}

#[test]
fn server_that_is_meant_for_one_machine_is_not_reported() {
    let world = &mut World::sized([9; 3]);
    world.server("listed", |spec| spec.candidates = machines(&["m1"]));
    world.server("beside", |spec| relate(spec, &[], Some("listed")));
    world.server("manual", |spec| (spec.candidates, spec.migrates) = (machines(&["m1", "m2"]), false));
    world.server("follower", |spec| relate(spec, &[], Some("manual")));
    world.converge();
    ["m2", "m3"].into_iter().for_each(|name| world.close(name));
    assert_eq!((world.state.orders(&machine("m1")).len(), missing(world)), (4, String::new()));

    let alone = &mut World::default();
    alone.machine("m1", FenceLevel::F2);
    alone.server("web", |_| ());
    assert_eq!((alone.converge(), missing(alone)), ("+web@m1".into(), String::new()));
}

#[test]
fn servers_of_one_machine_compete_for_the_room_on_a_standby() {
    let world = &mut World::sized([2, 1, 0]);
    world.add("a", 0, 1, &["m1", "m2"]);
    world.add("b", 5, 1, &["m1", "m2"]);
    assert_eq!(missing(world), "a: m2: not enough capacity: 1 needed, 0 free once other servers of m1 have moved");

    // Servers on different machines are not lost together.
    let world = &mut World::sized([1, 1, 1]);
    world.add("a", 0, 1, &["m1", "m3"]);
    world.add("b", 0, 1, &["m2", "m3"]);
    assert_eq!(missing(world), "");
}

#[test]
fn standby_counts_if_displacement_would_clear_it() {
    // The other servers make the cluster too large for dry runs.
    for others in [0, 1_000] {
        let world = &mut World::sized([1, 1, 0]);
        world.add("db", 9, 1, &["m1", "m2"]);
        world.add("batch", 0, 1, &["m2"]);
        for number in 0..others {
            let spec = ServerSpec { candidates: machines(&["m3"]), ..ServerSpec::new(["serve"]) }.into();
            world.apply_unchecked(Command::PutServer { server: server(&format!("s{number}")), spec, if_version: None });
        }
        assert_eq!(missing(world), "db: m2: not enough capacity: 1 needed, 0 free", "{others}");
        world.opt_in("batch");
        assert_eq!(missing(world), "", "{others}");
    }
}

/// Runs `db` with a disk on m1, and reports that the `absent` machines lack it.
fn with_disk(absent: &[&str], change: impl FnOnce(&mut World, &mut ServerSpec)) -> World {
    let (mut world, mut spec) = (World::with_three_machines(), ServerSpec::new(["serve"]));
    spec.candidates = machines(&["m1", "m2", "m3"]);
    spec.mounts = vec![Mount { device: "/dev/a".into(), at: "/srv".into(), fs_type: "ext4".into(), options: vec![] }];
    spec.hooks.insert(HookStep::Fence, Hook::new(vec!["/off".into()], 1_000));
    change(&mut world, &mut spec);
    world.server("db", |stored| *stored = spec);
    for name in ["m1", "m2", "m3"] {
        let session = world.state.machine(&machine(name)).and_then(|it| it.session).expect("it is connected");
        let mut status = MountStatus::default();
        status.is_absent = absent.contains(&name);
        let report = ReportMounts { machine: machine(name), session, statuses: [("/dev/a".into(), status)].into() };
        assert_eq!(world.apply(report.into()), Reply::Done);
    }
    assert!(world.converge().ends_with("+db@m1"));
    world
}

#[test]
fn standby_without_the_disk_is_avoided_and_does_not_count() {
    let lost = |world: &World| predict_deaths(&world.state, &[machine("m1")]).remove(0);
    let world = with_disk(&["m2"], |_, _| ());
    assert_eq!((missing(&world), lost(&world).to), (String::new(), Some(machine("m3"))));

    let world = with_disk(&["m2", "m3"], |_, _| ());
    let reason = "the device /dev/a does not exist";
    assert_eq!(missing(&world), format!("db: m2: {reason}; m3: {reason}"));
    assert_eq!((lost(&world).to, lost(&world).why_not), (None, Some(format!("m2: {reason}"))));
}

#[test]
fn device_may_be_absent_if_a_hook_or_a_prerequisite_can_create_it() {
    let hooked = with_disk(&["m2", "m3"], |_, spec| {
        spec.hooks.insert(HookStep::Mount, Hook::new(vec!["/attach".into()], 1_000));
    });
    assert_eq!(missing(&hooked), "");

    for (is_address, with, is_reported) in
        [(false, Some("first"), false), (false, None, true), (true, Some("first"), true)]
    {
        let world = with_disk(&["m2", "m3"], |world, spec| {
            world.server("first", |first| {
                if is_address {
                    *first = ServerSpec { kind: ServerKind::ResourcesOnly, ..ServerSpec::new([""; 0]) };
                    add_address(first, "10.1.0.50");
                }
            });
            world.converge();
            relate(spec, &["first"], with);
        });
        assert_eq!(missing(&world).contains("db: "), is_reported, "{is_address} {with:?}");
    }
}
