//! Tests that a disk has one server, and that a start rests on fresh reports.

use std::assert_matches;

use leaseward_failover::predict::predict;
use leaseward_state::command::Assign;
use leaseward_state::poll::Respond;
use leaseward_state::server::{Cause, FenceLevel, Mount, OcfResource, ServerKind, ServerSpec, Wanted};
use leaseward_state::unit::{DiskIdentity, FoundMount, MountStatus, ReportMounts, UnitsPoll, unit_wait};
use leaseward_state::{Command, Refusal, Reply, Term};

use crate::world::{World, machine, machines, ms, server};

fn spec(device: &str, candidates: &str) -> ServerSpec {
    let mut spec = ServerSpec::new(["serve"]);
    spec.candidates = machines(&Vec::from_iter(candidates.split(' ')));
    spec.mounts = vec![Mount { device: device.into(), at: "/srv".into(), fs_type: "ext4".into(), options: vec![] }];
    spec
}

fn put(name: &str, spec: ServerSpec) -> Command {
    Command::PutServer { server: server(name), spec: spec.into(), if_version: None }
}

fn define(world: &mut World, name: &str, device: &str, candidates: &str) {
    assert_matches!(world.apply(put(name, spec(device, candidates))), Reply::Version(_));
}

/// Has a machine report as its agent would. A device in /own is the machine's own disk. Any other is shared, and is the
/// same as those whose names end with the same character.
fn report_with(world: &mut World, name: &str, change: impl Fn(&mut MountStatus)) {
    let Some(session) = world.state.machine(&machine(name)).and_then(|it| it.session) else { return };
    let orders = UnitsPoll(machine(name)).respond(&world.state).1.devices;
    let statuses = orders.into_iter().map(|(device, order)| {
        let mut status = MountStatus::default();
        status.checked = order.check;
        change(&mut status);
        let disk = if device.starts_with("/own") { name } else { &device[device.len() - 1..] };
        let identity = DiskIdentity { uuid: disk.into(), hardware: [disk.into()].into(), host: name.into() };
        status.identity = (order.needs_identity || status.needs_comparison()).then_some(identity);
        (device, status)
    });
    let report = ReportMounts { machine: machine(name), session, statuses: statuses.collect() };
    assert_eq!(world.apply(report.into()), Reply::Done);
}

fn report(world: &mut World, names: &str) {
    names.split(' ').for_each(|name| report_with(world, name, |_| {}));
}

/// Plans and executes orders while these machines report. Returns the steps, as [`World::converge`] does.
fn settle_with(world: &mut World, names: &str) -> String {
    let mut steps = Vec::new();
    for _ in 0..8 {
        report(world, names);
        world.apply_plan();
        steps.extend(world.execute_orders(|| true));
        *world = world.reload();
    }
    assert_eq!(world.plan(Term(1)).commands, [], "the leader does not come to rest");
    steps.join(" ")
}

fn settle(world: &mut World) -> String {
    settle_with(world, "m1 m2 m3")
}

fn conflict(world: &World, name: &str) -> String {
    world.state.disk_conflict(&server(name)).map(|conflict| conflict.to_string()).unwrap_or_default()
}

/// Returns a cluster in which `db` is due to start on `m1`, and every machine has reported on its disk before.
fn about_to_start() -> World {
    let mut world = World::with_three_machines();
    define(&mut world, "db", "/dev/a", "m1 m2 m3");
    report(&mut world, "m1 m2 m3");
    world
}

#[test]
fn spec_with_another_servers_disk_is_refused_in_any_spelling() {
    let filesystem = |device: &str| {
        let params = [("device".into(), device.into()), ("directory".into(), "/b".into())].into();
        let agent = "heartbeat:Filesystem".into();
        let resource = OcfResource { agent, params, monitor_interval_ms: 1_000, monitor_timeout_ms: 1_000 };
        ServerSpec { kind: ServerKind::Ocf(resource), ..ServerSpec::new([""; 0]) }
    };
    let apart = |spec| ServerSpec { apart_from: vec![server("db")], ..spec };
    for (first, second, is_refused) in [
        ("/dev/vg/db", spec("/dev/vg/db", "m2 m3"), true),
        ("/dev/vg/db", spec("//dev/mapper//vg-db/", "m2"), true),
        ("UUID=A1", filesystem("-U a1"), true),
        ("/dev/disk/by-id/wwn-1", spec("/dev/disk/by-id/wwn-1", "m3"), true),
        ("/dev/vg/db", spec("/dev/vg/log", "m1"), false),
        ("/dev/vg/db", filesystem("/dev/vg/log"), false),
        ("nas:/a", spec("nas:/a", "m1"), false),
        // These may be the machines' own disks.
        ("/dev/sdb", spec("/dev/sdb", "m3"), false),
        ("/dev/sdb", apart(spec("/dev/sdb", "m1 m2")), false),
    ] {
        let mut world = World::with_three_machines();
        let commands = vec![put("db", spec(first, "m1 m2")), put("copy", second.clone())];
        let together = world.clone().apply(Command::Atomic { conditions: Vec::new(), commands });
        assert_eq!(matches!(together, Reply::Refused(_)), is_refused, "{first} and {second:?}");

        define(&mut world, "db", first, "m1 m2");
        match world.apply(put("copy", second)) {
            Reply::Refused(Refusal::InUse { why, .. }) => assert!(is_refused && why.contains("server/db"), "{first}"),
            reply => assert!(!is_refused && reply == Reply::Version(1), "{first}: {reply:?}"),
        }
    }
}

#[test]
fn stored_pair_is_a_conflict_and_runs_once_before_and_after_the_upgrade() {
    for is_upgraded in [false, true] {
        let mut world = World::at_level(30);
        for name in ["m1", "m2", "m3"] {
            world.machine(name, FenceLevel::F2);
        }
        define(&mut world, "a", "/dev/vg/x", "m1 m2");
        define(&mut world, "b", "/dev/mapper/vg-x", "m2 m1");
        if is_upgraded {
            world.finish_upgrade();
        }

        assert_eq!(settle(&mut world), "+a@m1");
        let expected = "/dev/mapper/vg-x is also the disk of server a (as /dev/vg/x), which has it on m1";
        assert_eq!(conflict(&world, "b"), expected);
        assert!(conflict(&world, "a").contains("server b"));
        world.assert_plan(expected);

        world.set_wanted("a", Wanted::Stopped);
        assert_eq!(settle(&mut world), "-a +b@m2");
    }
}

#[test]
fn identity_decides_between_servers_that_are_applied_together() {
    for (first, second, started) in [
        (("/dev/sda", "m1"), ("/dev/vda", "m2"), "+a@m1"),
        (("/dev/sda", "m1"), ("/dev/sda", "m2"), "+a@m1"),
        (("/dev/sda", "m1 m2 m3"), ("/link/to/a", "m1 m2 m3"), "+a@m1"),
        (("/dev/sda", "m1"), ("/dev/sdb", "m2"), "+a@m1 +b@m2"),
        (("/own/sda", "m1"), ("/own/sda", "m2"), "+a@m1 +b@m2"),
    ] {
        let mut world = World::with_three_machines();
        define(&mut world, "a", first.0, first.1);
        define(&mut world, "b", second.0, second.1);
        assert_eq!(settle(&mut world), started, "{first:?} {second:?}");
        assert_eq!(conflict(&world, "b").is_empty(), started.contains("+b"), "{first:?} {second:?}");
    }
}

#[test]
fn servers_that_are_kept_apart_may_have_their_machines_own_disks() {
    for (device, started) in [("/own/a", "+a@m1 +b@m2"), ("/dev/a", "+a@m1")] {
        let mut world = World::with_three_machines();
        define(&mut world, "a", device, "m1 m2 m3");
        world.apply(put("b", ServerSpec { apart_from: vec![server("a")], ..spec(device, "m1 m2 m3") }));
        assert_eq!(settle(&mut world), started);
        assert_eq!(conflict(&world, "b").is_empty(), started.contains("+b"));
    }
}

#[test]
fn instances_of_a_per_machine_server_run_on_their_own_disks_but_not_on_a_shared_one() {
    for (device, running) in [("/own/a", 3), ("/dev/a", 1)] {
        let mut world = World::with_three_machines();
        world.apply(put("each", ServerSpec { per_machine: true, ..spec(device, "m1 m2 m3") }));
        let mut plan = world.plan(Term(1));
        leaseward_failover::InstancePlanner::default().extend(&mut plan, &world.state, ms(0), Term(1));
        plan.commands.into_iter().for_each(|command| drop(world.apply(command)));
        assert_eq!(settle(&mut world).matches('+').count(), running, "{device}");
    }
}

#[test]
fn disk_of_a_lost_machine_is_taken_until_it_is_proven_dead() {
    let mut world = World::with_three_machines();
    define(&mut world, "a", "/dev/sda", "m1");
    assert_eq!(settle(&mut world), "+a@m1");
    world.close("m1");
    define(&mut world, "b", "/dev/vda", "m2");
    assert_eq!(settle(&mut world), "");

    // The state machine also refuses an assignment that was planned before it knew.
    let session = world.state.machine(&machine("m2")).and_then(|it| it.session).expect("it is connected");
    let (server, machine, cause) = (server("b"), machine("m2"), Cause::Started);
    let assign = Assign { server, machine, session, after: None, fence: None, cause, term: Term(1) };
    assert_matches!(world.apply(Command::Assign(assign)), Reply::Refused(Refusal::Outdated(_)));

    world.confirm_dead("m1");
    assert_eq!(settle(&mut world), "+b@m2");
}

#[test]
fn disk_passes_between_specs_only_after_its_old_instance_has_stopped() {
    let mut world = World::with_three_machines();
    define(&mut world, "a", "/dev/a", "m1 m2");
    assert_eq!(settle(&mut world), "+a@m1");
    define(&mut world, "a", "/dev/b", "m1 m2");
    define(&mut world, "b", "/dev/a", "m2 m1");
    for _ in 0..5 {
        report(&mut world, "m1 m2 m3");
        world.apply_plan();
    }
    assert_eq!((world.machine_of("b"), conflict(&world, "b").as_str()), (None, ""));
    let steps = settle(&mut world);
    assert!(steps.starts_with("-a") && steps.contains("+a@m1") && steps.contains("+b@m2"), "{steps}");
}

#[test]
fn start_waits_for_a_fresh_report_of_every_candidate() {
    let mut world = about_to_start();
    assert_eq!(settle_with(&mut world, "m1 m2"), "");
    assert_eq!(world.state.awaited_disk_reports(&server("db")), [&machine("m3")]);

    let mut mounted = world.clone();
    let mount = FoundMount { place: "at /mnt".into(), command: "umount /mnt".into(), is_adoptable: false };
    report_with(&mut mounted, "m3", |status| status.mount = Some(mount.clone()));
    assert_eq!(settle_with(&mut mounted, "m1 m2"), "");

    assert_eq!(settle(&mut world), "+db@m1");
    let orders = UnitsPoll(machine("m2")).respond(&world.state).1.devices;
    assert!(orders.values().all(|order| !order.is_awaited && !order.needs_identity), "a standby leaves the disk alone");
}

#[test]
fn repair_on_any_candidate_delays_the_start_until_it_has_ended() {
    for (device, repairs, started) in [("/dev/a", "m3", ""), ("/dev/a", "m1", ""), ("/own/a", "m1", "+db@m2")] {
        let mut world = World::with_three_machines();
        define(&mut world, "db", device, "m1 m2 m3");
        report(&mut world, "m1 m2 m3");
        world.apply_plan();
        let mut steps = String::new();
        for _ in 0..3 {
            report_with(&mut world, repairs, |status| status.writer = Some("process 7 (e2fsck)".into()));
            steps += &settle_with(&mut world, if repairs == "m1" { "m2 m3" } else { "m1 m2" });
        }
        assert_eq!(steps, started, "{device} on {repairs}");
        if started.is_empty() {
            world.assert_plan(&format!("/dev/a is being checked or written by process 7 (e2fsck) on {repairs}"));
            assert_eq!(settle(&mut world), "+db@m1");
        }
    }
}

#[test]
fn old_answers_allow_no_start() {
    let mut world = about_to_start();
    world.apply_plan();
    report(&mut world, "m1 m2 m3");
    world.clock(2_000);
    world.apply_plan();
    assert_eq!((world.machine_of("db"), world.state.awaited_disk_reports(&server("db")).len()), (None, 3));
}

#[test]
fn start_waits_for_no_lost_machine_or_old_agent_and_not_long_for_a_silent_one() {
    let reasons: [fn(&mut World); 4] = [
        |world| world.close("m3"),
        |world| world.suspect("m3", true),
        |world| report_with(world, "m3", |status| status.checked = None),
        |world| {
            assert_eq!(unit_wait(&world.state), Some(ms(10_000)));
            world.clock(10_000);
        },
    ];
    for (number, reason) in reasons.into_iter().enumerate() {
        let mut world = about_to_start();
        assert_eq!(settle_with(&mut world, "m1 m2"), "");
        reason(&mut world);
        assert_eq!(settle_with(&mut world, "m1 m2"), "+db@m1", "{number}");
    }
}

#[test]
fn machine_that_cannot_check_the_disk_does_not_get_the_server() {
    let mut world = about_to_start();
    assert_eq!(settle_with(&mut world, "m2 m3"), "");
    world.clock(10_000);
    assert_eq!(settle_with(&mut world, "m2 m3"), "+db@m2");
}

#[test]
fn prediction_assumes_that_the_check_passes() {
    let mut world = about_to_start();
    assert_eq!(settle(&mut world), "+db@m1");
    let moved = predict(&world.state, &Command::Move { server: server("db"), to: machine("m2"), rollback: true });
    assert_eq!(moved.expect("it is accepted")[0].to, Some(machine("m2")));
}
