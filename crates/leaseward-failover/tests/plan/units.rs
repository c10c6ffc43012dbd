//! Tests how the reports on a systemd unit affect placement, and which machines guard it.

use std::assert_matches;

use leaseward_failover::predict::{predict, predict_deaths};
use leaseward_failover::{InstancePlanner, default_deadline};
use leaseward_state::format::orders::Orders;
use leaseward_state::machine::MachinePoll;
use leaseward_state::order::Action;
use leaseward_state::poll::Respond;
use leaseward_state::server::{
    FenceCapability, FenceLevel, InheritedTimeouts, Mount, ServerKind, ServerSpec, Wanted, server_grace_ms,
};
use leaseward_state::unit::{ReportUnits, UnitStatus, UnitTimeouts, UnitsPoll, unit_wait};
use leaseward_state::{Command, Reply, Revision, Term};

use crate::world::{World, machine, machines, ms, server};

pub(crate) fn put_as(name: &str, change: impl FnOnce(&mut ServerSpec)) -> Command {
    let mut spec = ServerSpec { kind: ServerKind::ResourcesOnly, ..ServerSpec::new([""; 0]) };
    (spec.candidates, spec.unit) = (machines(&["m1", "m2", "m3"]), Some("nginx.service".into()));
    change(&mut spec);
    Command::PutServer { server: server(name), spec: spec.into(), if_version: None }
}

fn put(change: impl FnOnce(&mut ServerSpec)) -> Command {
    put_as("web", change)
}

fn guarded(world: &World, name: &str) -> Vec<String> {
    UnitsPoll(machine(name)).respond(&world.state).1.units.into_iter().collect()
}

/// Applies reports, and returns the resulting starts and stops: `+m1` can run the unit, `-m1` cannot, `!m1` has a
/// stray.
fn reported(world: &mut World, reports: &str) -> String {
    for (sign, name) in reports.split(' ').map(|word| word.split_at(1)) {
        let session = world.state.machine(&machine(name)).and_then(|it| it.session).expect("it is connected");
        let mut status = UnitStatus::default();
        (status.fault, status.is_stray) = ((sign == "-").then(|| "it is masked".into()), sign == "!");
        let statuses = guarded(world, name).into_iter().map(|unit| (unit, status.clone())).collect();
        assert_eq!(world.apply(ReportUnits { machine: machine(name), session, statuses }.into()), Reply::Done);
    }
    world.converge()
}

fn defined(change: impl FnOnce(&mut ServerSpec)) -> World {
    let mut world = World::with_three_machines();
    assert_eq!(world.apply(put(change)), Reply::Version(1));
    world
}

fn running() -> World {
    let mut world = defined(|_| ());
    assert_eq!(reported(&mut world, "+m1 -m2 +m3"), "+web@m1");
    world.reload()
}

#[track_caller]
fn assert_refused(world: &mut World, command: Command, text: &str) {
    let reply = world.apply(command);
    assert_matches!(&reply, Reply::Refused(reason) if reason.to_string().contains(text));
}

#[test]
fn the_first_start_waits_for_every_connected_candidate_but_not_for_an_old_agent() {
    let mut world = defined(|_| ());
    assert_eq!(reported(&mut world, "+m2 +m3"), "");
    world.assert_plan("waiting for m1 to check nginx.service");
    assert_eq!(reported(&mut world.reload(), "+m1"), "+web@m1");

    assert_eq!(unit_wait(&world.state), Some(ms(15_000)));
    world.clock(15_000);
    assert_eq!(world.converge(), "+web@m2");
}

#[test]
fn a_machine_without_a_good_report_is_no_last_resort() {
    let mut world = defined(|_| ());
    world.clock(15_000);
    assert_eq!(reported(&mut world, "-m1 -m2"), "");
    world.assert_plan("m1: it is masked; m2: it is masked; m3: its agent has not checked nginx.service");
}

#[test]
fn a_sole_stray_is_adopted_and_several_block_the_start() {
    let mut world = defined(|_| ());
    assert_eq!(reported(&mut world, "+m1 !m2 !m3"), "");
    world.assert_plan("nginx.service runs without the lease on m2, m3: run `systemctl stop nginx.service` there");
    assert_eq!(reported(&mut world, "+m2"), "+web@m3");
    assert_eq!(reported(&mut world, "!m1 +m3"), "", "a later stray does not disturb the running server");

    let mount = Mount { device: "/dev/a".into(), at: "/srv".into(), fs_type: "ext4".into(), options: Vec::new() };
    let mut world = defined(|spec| spec.mounts.push(Mount { fs_type: "gfs2".into(), ..mount }));
    assert_eq!(reported(&mut world, "+m1 !m2 +m3"), "");
    assert_eq!(reported(&mut world, "+m2"), "+web@m1");
}

#[test]
fn a_failover_skips_an_unfit_machine_and_a_report_ends_with_its_session() {
    let mut world = running();
    assert_eq!(reported(&mut world.reload(), "-m1"), "", "a fault on its own machine does not stop it");
    world.close("m3");
    world.restart_agent("m3");
    world.clock(15_000);
    world.drain("m1", "maintenance");
    assert_eq!(world.converge(), "");
    assert_eq!(reported(&mut world, "+m3"), "-web +web@m3");
}

#[test]
fn predictions_assume_that_a_new_unit_is_installed_and_use_its_grace() {
    let world = World::with_three_machines();
    let predictions = predict(&world.state, &put(|_| ())).expect("it is accepted");
    assert_eq!(predictions[0].to, Some(machine("m1")));

    let world = running();
    let predictions = predict_deaths(&world.state, &[machine("m1")]);
    assert_eq!(predictions[0].to, Some(machine("m3")));

    let grace = |world: &World, level| {
        server_grace_ms(&world.state, &server("web"), FenceCapability { level, watchdog_ms: None })
    };
    assert_eq!(
        [FenceLevel::F0, FenceLevel::F1, FenceLevel::F2].map(|it| grace(&world, it)),
        [None, Some(2_000), Some(500)]
    );
    assert_eq!(grace(&defined(|spec| spec.grace_ms = Some(200)), FenceLevel::F2), Some(200));
}

#[test]
fn the_guard_stays_wherever_the_unit_may_run_and_goes_with_the_server() {
    let mut world = running();
    world.apply(put(|spec| spec.candidates = machines(&["m3"])));
    assert_eq!(["m1", "m2", "m3"].map(|name| guarded(&world, name).len()), [1, 0, 1]);
    assert_eq!(UnitsPoll(machine("m2")).respond(&world.state).1.others[&server("web")], "nginx.service");
    assert_eq!(world.converge(), "-web +web@m3");
    assert_eq!(guarded(&world, "m1").len(), 0);

    world.set_wanted("web", Wanted::Stopped);
    world.converge();
    assert_eq!(guarded(&world, "m3"), ["nginx.service"]);
    world.apply(Command::RemoveServer { server: server("web"), if_version: None });
    assert_eq!(UnitsPoll(machine("m3")).respond(&world.state).1, Default::default());
}

#[test]
fn the_unit_changes_only_while_no_instance_can_be_alive() {
    let other = || put(|spec| spec.unit = Some("haproxy.service".into()));
    let mut world = running();
    let command = Command::replace_server(&world.state, server("web"), ServerSpec::new(["nginx"]), None);
    assert_refused(&mut world, other(), "leaseward server stop web");
    assert_refused(&mut world, command, "leaseward server stop web");
    let mut lost = world.reload();
    lost.close("m1");
    assert_refused(&mut lost, other(), "while the server may run");

    world.set_wanted("web", Wanted::Stopped);
    world.converge();
    assert_eq!(world.apply(other()), Reply::Version(2));
    world.set_wanted("web", Wanted::Running);
    assert_eq!(world.converge(), "", "the reports on the old unit do not count");
}

#[test]
fn two_servers_share_a_unit_only_on_separate_machines() {
    let mut world = defined(|spec| spec.candidates = machines(&["m1", "m2"]));
    for candidates in [&["m2", "m3"][..], &[]] {
        assert_refused(&mut world, put_as("copy", |spec| spec.candidates = machines(candidates)), "server/web already");
    }
    assert_eq!(world.apply(put_as("copy", |spec| spec.candidates = machines(&["m3"]))), Reply::Version(1));
}

#[test]
fn each_instance_of_a_per_machine_server_adopts_its_own_stray() {
    let mut world = defined(|spec| spec.per_machine = true);
    let mut plan = world.plan(Term(1));
    InstancePlanner::default().extend(&mut plan, &world.state, ms(0), Term(1));
    plan.commands.into_iter().for_each(|command| drop(world.apply(command)));
    assert_eq!(reported(&mut world, "!m1 !m2 -m3"), "+web.m1@m1&+web.m2@m2");
    assert_refused(&mut world, put(|spec| (spec.per_machine, spec.unit) = (true, Some("b.service".into()))), "may run");
}

#[test]
fn an_agent_that_cannot_read_the_unit_gets_no_usable_spec() {
    let world = running();
    let view = || MachinePoll(machine("m1"), Revision(0)).respond(&world.state);
    assert!(view().into_released().has_withheld());
    assert!(!view().read().has_withheld());
}

#[test]
fn inherited_stop_timeout_is_opt_in_and_extends_a_drain() {
    let both = InheritedTimeouts { start: true, stop: true };
    let results = [InheritedTimeouts::default(), both].map(|inherited| {
        let mut world = defined(|spec| spec.inherited_timeouts = inherited);
        assert_eq!(reported(&mut world, "+m1 +m2 +m3"), "+web@m1");
        assert!(!MachinePoll(machine("m1"), Revision(0)).respond(&world.state).read().has_withheld());

        let (mut status, session) =
            (UnitStatus::default(), world.state.machine(&machine("m1")).unwrap().session.unwrap());
        status.timeouts = Some(UnitTimeouts { start_ms: 900_000, stop_ms: UnitTimeouts::INFINITY });
        let statuses = [("nginx.service".into(), status)].into();
        world.apply(ReportUnits { machine: machine("m1"), session, statuses }.into());
        let deadline = default_deadline(&world.state, &machine("m1")).as_secs();

        world.set_wanted("web", Wanted::Stopped);
        let Action::Stop { grace_ms } = world.state.orders(&machine("m1"))[0].action else { panic!("no stop") };
        (grace_ms / 1_000, deadline)
    });
    assert_eq!(results, [(30, 310 + 60 + 30), (30 * 86_400, 310 + 900 + 3_600)]);
}

#[test]
fn only_a_timeout_that_the_spec_sets_can_overrule_the_units() {
    let (timeouts, spec) = (UnitTimeouts { start_ms: 900_000, stop_ms: 5_000 }, ServerSpec::new(["a"]));
    let warnings = timeouts.overruled_by("db.service", &spec, InheritedTimeouts::default());
    assert_matches!(&warnings[..], [only] if only.contains("`start_timeout` is 60s") && only.contains("=900s"));
    assert!(timeouts.overruled_by("db.service", &spec, InheritedTimeouts { start: true, stop: false }).is_empty());
}
