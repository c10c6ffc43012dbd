//! Tests how link and disk faults affect placement.

use std::assert_matches;

use leaseward_failover::placement::move_objection;
use leaseward_failover::predict::predict_deaths;
use leaseward_state::machine::{DiskFault, ReportDisks};
use leaseward_state::network::LinkFault::{Down, NoCarrier, NoGateway, Recovering};
use leaseward_state::policy::Pause;
use leaseward_state::server::{Failback, ServerSpec};
use leaseward_state::{Command, Reply};

use crate::run::add_address;
use crate::world::{World, machine, machines, ms, server};

fn web(change: impl FnOnce(&mut ServerSpec)) -> World {
    let mut world = World::with_three_machines();
    world.server("web", |spec| {
        add_address(spec, "10.1.0.50");
        spec.candidates = machines(&["m1", "m2", "m3"]);
        change(spec);
    });
    world
}

fn running(change: impl FnOnce(&mut ServerSpec)) -> World {
    let mut world = web(change);
    assert_eq!(world.converge(), "+web@m1");
    world
}

#[test]
fn server_leaves_a_dead_link_and_fails_back_only_after_the_hold_down() {
    let mut world = running(|spec| spec.failback = Failback::AutoAfter(0));
    world.link("m1", Some(NoCarrier));
    assert_eq!(world.converge(), "-web +web@m2");
    world.link("m1", Some(Recovering));
    assert_eq!(world.converge(), "");
    world.link("m1", None);
    assert_eq!(world.converge(), "-web +web@m1");
}

#[test]
fn shared_switch_or_gateway_moves_nothing() {
    for (fault, apart) in [(NoCarrier, 140), (NoGateway, 900)] {
        let mut world = running(|_| ());
        for name in ["m1", "m2", "m3"] {
            world.link(name, Some(fault));
            world.apply_plan();
            world.now += ms(apart);
        }
        world.assert_plan("no machine is better: m2: eth1");
        for (name, fault) in [("m2", Some(Recovering)), ("m1", Some(Recovering)), ("m2", None)] {
            world.link(name, fault);
            assert_eq!(world.converge(), "");
        }
    }
}

#[test]
fn paused_pinned_and_unaffected_servers_stay() {
    let mut paused = running(|_| ());
    paused.pause("web", Some(Pause { why: "debugging".into(), until: None }));
    let other_subnet = running(|spec| spec.addresses[0].ip = "10.2.0.50".into());
    let other_link = running(|spec| spec.addresses[0].interface = Some("eth2".into()));
    for mut world in [paused, running(|spec| spec.migrates = false), other_subnet, other_link] {
        world.link("m1", Some(Down));
        assert_eq!(world.converge(), "");
    }
}

#[test]
fn every_kind_of_placement_avoids_a_dead_link() {
    let mut world = running(|_| ());
    world.suspect("m1", true);
    world.apply_plan();
    world.prepared("m2", "web", None);
    world.link("m2", Some(Down));
    world.assert_plan("m3 prepares for web");
    world.suspect("m1", false);
    assert_eq!(move_objection(&world.state, &server("web"), &machine("m2")).unwrap(), "eth1 is down");
    assert_eq!(predict_deaths(&world.state, &machines(&["m1"]))[0].to, Some(machine("m3")));
    let mut restored = world.reload();
    restored.drain("m1", "repair");
    assert_eq!(restored.converge(), "-web +web@m3");
    world.close("m1");
    assert_eq!(world.converge(), "+web@m3");
}

#[test]
fn silent_gateway_is_a_last_resort_and_a_dead_link_is_none() {
    let mut world = web(|_| ());
    for name in ["m1", "m2", "m3"] {
        world.link(name, Some(NoCarrier));
    }
    assert_eq!(world.converge(), "");
    world.link("m3", Some(NoGateway));
    assert_eq!(world.converge(), "+web@m3");
}

#[test]
fn report_ends_with_its_session_and_late_ones_are_refused() {
    let mut world = web(|_| ());
    let session = world.state.machine(&machine("m1")).unwrap().session.unwrap();
    let late = Command::ReportNetwork { machine: machine("m1"), session, sequence: 0, report: Box::default() };
    world.link("m1", Some(Down));
    assert_matches!(world.apply(late.clone()), Reply::Refused(_));
    world.restart_agent("m1");
    assert_matches!(world.apply(late), Reply::Refused(_));
    assert_eq!(world.converge(), "+web@m1");
}

#[test]
fn full_disk_is_a_last_resort_and_stops_nothing() {
    let report = |world: &mut World, name: &str, sequence| {
        let session = world.state.machine(&machine(name)).unwrap().session.unwrap();
        let faults = [("/data".to_owned(), DiskFault::Full)].into();
        world.apply(Command::from(ReportDisks { machine: machine(name), session, sequence, faults }))
    };
    for (mut world, full, expected) in
        [(web(|_| ()), "m1", "+web@m2"), (web(|_| ()), "m1 m2 m3", "+web@m1"), (running(|_| ()), "m1", "")]
    {
        for name in full.split(' ') {
            assert_eq!(report(&mut world, name, 2), Reply::Done);
            assert_ne!(report(&mut world, name, 1), Reply::Done);
        }
        assert_eq!(world.converge(), expected);
    }
}
