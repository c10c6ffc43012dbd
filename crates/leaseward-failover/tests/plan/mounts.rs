//! Tests how mounts without the lease affect placement.

use leaseward_failover::predict::predict;
use leaseward_failover::restart_objection;
use leaseward_state::command::ServerReport;
use leaseward_state::poll::Respond;
use leaseward_state::server::{FenceLevel, FenceProof, Mount, ServerSpec, Wanted};
use leaseward_state::unit::{DiskIdentity, FoundMount, MountStatus, ReportMounts, UnitsPoll, stray_mounts, unit_wait};
use leaseward_state::{Command, Reply, Term};

use crate::world::{World, machine, machines, ms, server};

fn with_disk(spec: &mut ServerSpec) {
    spec.candidates = machines(&["m1", "m2", "m3"]);
    spec.mounts = vec![Mount { device: "/dev/a".into(), at: "/srv".into(), fs_type: "ext4".into(), options: vec![] }];
}

/// Reports what agents would. Each word is a machine, a colon and the UUID of its disk, if that can be read. A final `!`
/// means that the disk is mounted at /mnt, and `=` that it is at the server's mount point.
fn report(world: &mut World, disks: &str) {
    // The second round responds to the requests for identities.
    for (name, disk) in disks.split(' ').cycle().take(2 * disks.split(' ').count()).filter_map(|it| it.split_once(':'))
    {
        let order =
            UnitsPoll(machine(name)).respond(&world.state).1.devices.remove("/dev/a").expect("it is a candidate");
        let (uuid, is_adoptable) = (disk.trim_end_matches(['!', '=']), disk.ends_with('='));
        let mut status = MountStatus::default();
        if uuid != disk && !order.is_leased {
            status.mount = Some(FoundMount { place: "at /mnt".into(), command: "umount /mnt".into(), is_adoptable });
        }
        if order.needs_identity || status.mount.is_some() {
            status.identity = Some(DiskIdentity { uuid: uuid.into(), host: name.into(), ..DiskIdentity::default() });
        }
        send(world, name, status);
    }
}

fn send(world: &mut World, name: &str, status: MountStatus) {
    let session = world.state.machine(&machine(name)).and_then(|it| it.session).expect("it is connected");
    let report = ReportMounts { machine: machine(name), session, statuses: [("/dev/a".into(), status)].into() };
    assert_eq!(world.apply(report.into()), Reply::Done);
}

fn strays(world: &World) -> String {
    let strays = stray_mounts(&world.state, &server("db"));
    strays.iter().filter(|it| !it.is_provisional).map(|it| it.machine.as_str()).collect::<Vec<_>>().join(" ")
}

fn defined() -> World {
    let mut world = World::with_three_machines();
    world.server("db", with_disk);
    world
}

fn running() -> World {
    let mut world = defined();
    report(&mut world, "m1:u m2:u m3:u");
    assert_eq!(world.converge(), "+db@m1");
    world.reload()
}

#[test]
fn a_start_depends_on_where_the_disk_is_mounted_and_who_shares_it() {
    for (disks, expected_strays, started) in [
        ("m1:u m2:u! m3:u", "m2", ""),
        ("m1:u m2:u= m3:u=", "m2 m3", ""),
        // A sole mount in place is adopted.
        ("m1:u m2:u= m3:u", "m2", "+db@m2"),
        // Each machine has its own disk, and one may lack it.
        ("m1:a m2:b= m3:c!", "", "+db@m1"),
        ("m1:a m2:b= m3:", "", "+db@m1"),
        // Two of the machines share one.
        ("m1:u m2:u! m3:c", "m2", "+db@m3"),
        // A disk that appears only in a hook, or cannot be read, may be the same.
        ("m1: m2:u! m3:", "m2", ""),
        ("m1:u m2:! m3:u", "m2", ""),
    ] {
        let mut world = defined();
        report(&mut world, disks);
        assert_eq!((strays(&world).as_str(), world.converge().as_str()), (expected_strays, started), "{disks}");
    }
}

#[test]
fn stray_mount_blocks_failover_but_stops_nothing() {
    let mut world = running();
    report(&mut world, "m1:u= m2:u! m3:u");
    world.drain("m1", "maintenance");
    assert_eq!((strays(&world).as_str(), world.converge().as_str()), ("m2", ""));

    world.close("m1");
    world.confirm_dead("m1");
    assert_eq!(world.converge(), "");
    world.assert_plan("/dev/a is mounted without the lease on m2, at /mnt: run `umount /mnt` there");
    report(&mut world, "m2:u m3:u");
    assert_eq!(world.converge(), "+db@m2");
}

#[test]
fn a_stray_outlives_its_session_until_its_machine_reports_or_is_confirmed_dead() {
    let mut world = defined();
    report(&mut world, "m1:u m2:u! m3:u");
    world.close("m2");
    world.clock(60_000);
    assert_eq!(world.converge(), "");
    world.assert_plan("leaseward machine confirm-dead m2");

    let mut returned = world.reload();
    returned.restart_agent("m2");
    report(&mut returned, "m2:u");
    assert_eq!(returned.converge(), "+db@m1");
    world.confirm_dead("m2");
    assert_eq!(world.converge(), "+db@m1");
}

#[test]
fn a_start_waits_for_each_new_session_but_not_for_an_old_agent() {
    let mut world = running();
    world.clock(60_000);
    world.set_wanted("db", Wanted::Stopped);
    world.converge();
    world.restart_agent("m3");
    world.set_wanted("db", Wanted::Running);
    assert_eq!(world.converge(), "");
    world.assert_plan("waiting for m3 to check /dev/a");
    assert_eq!(unit_wait(&world.state), Some(ms(15_000)));
    world.clock(15_000);
    assert_eq!(world.converge(), "+db@m1");
}

#[test]
fn a_mount_does_not_attract_the_server_before_the_others_have_identified_their_disks() {
    let mut world = defined();
    report(&mut world, "m1:a m3:c");
    report(&mut world, "m2:b=");
    assert_eq!((strays(&world).as_str(), world.converge().as_str()), ("", ""));
    report(&mut world, "m1:a m3:c");
    assert_eq!(world.converge(), "+db@m1");
}

#[test]
fn the_holders_own_mount_never_blocks_its_failover() {
    let (mut world, mut late) = (running(), MountStatus::default());
    late.mount = Some(FoundMount { place: String::new(), command: String::new(), is_adoptable: true });
    send(&mut world, "m1", late);

    let mut adopted = defined();
    report(&mut adopted, "m1:u= m2:u m3:u");
    assert_eq!(adopted.converge(), "+db@m1");
    for mut world in [world, adopted] {
        world.close("m1");
        assert_eq!(strays(&world), "");
    }
}

#[test]
fn a_mount_that_a_failed_start_has_not_adopted_is_still_a_stray() {
    let mut world = defined();
    report(&mut world, "m1:u= m2:u m3:u");
    world.apply_plan();
    report(&mut world, "m1:u=");
    world.report("db", |_| ServerReport::NotStarted { why: "no config".into() });
    assert_eq!(strays(&world), "m1");
}

#[test]
fn upgrade_from_level_28_checks_the_disks_of_existing_servers_without_delaying_them() {
    let mut world = World::at_level(28);
    for name in ["m1", "m2", "m3"] {
        world.machine(name, FenceLevel::F2);
    }
    world.server("db", with_disk);
    assert!(UnitsPoll(machine("m2")).respond(&world.state).1.devices.is_empty());
    world.finish_upgrade();
    assert_eq!(world.converge(), "+db@m1");
    report(&mut world, "m1:u m2:u!");
    assert_eq!(strays(&world), "m2");
}

#[test]
fn a_prediction_assumes_that_a_new_disk_is_not_mounted() {
    let mut spec = ServerSpec::new(["serve"]);
    with_disk(&mut spec);
    let put = Command::PutServer { server: server("db"), spec: spec.into(), if_version: None };
    assert_eq!(predict(&World::with_three_machines().state, &put).expect("it is accepted")[0].to, Some(machine("m1")));
}

#[test]
fn the_guard_leaves_a_boot_mount_alone_only_if_the_disk_is_the_machines_own() {
    for (others, is_own) in [("m1:a m3:c", true), ("m1:a m3:b", false), ("m1: m3:", false)] {
        let mut world = World::with_three_machines();
        world.apply(crate::units::put_as("db", with_disk));
        report(&mut world, others);
        let mut status = MountStatus::default();
        status.is_boot_mount = true;
        status.identity = Some(DiskIdentity { uuid: "b".into(), ..DiskIdentity::default() });
        send(&mut world, "m2", status);

        let own_devices =
            |world: &World| UnitsPoll(machine("m2")).respond(&world.state).1.servers["nginx.service"].own_devices.len();
        assert_eq!(own_devices(&world), 0, "the others have not identified theirs yet");
        report(&mut world, others);
        assert_eq!(own_devices(&world) == 1, is_own, "{others}");
    }
}

#[test]
fn successful_fence_hook_clears_the_stray_of_its_machine() {
    let mut world = running();
    world.close("m1");
    world.open_machine("m1", false);
    report(&mut world, "m1:u! m2:u m3:u");
    world.close("m1");
    assert_eq!(strays(&world), "m1");

    let token = world.state.server(&server("db")).and_then(|it| it.last_token).expect("it has run");
    world.apply(Command::ProveDead { server: server("db"), token, proof: FenceProof::Hook("n".into()), term: Term(1) });
    assert_eq!(world.converge(), "+db@m2");
}

#[test]
fn restart_beside_a_stray_is_refused() {
    let mut world = running();
    assert_eq!(restart_objection(&world.state, &server("db")), None);
    report(&mut world, "m1:u m2:u! m3:u");
    assert!(restart_objection(&world.state, &server("db")).is_some_and(|why| why.contains("without the lease on m2")));
}
