//! Tests how link and disk faults affect placement.

use std::assert_matches;

use leaseward_failover::placement::move_objection;
use leaseward_failover::predict::predict_deaths;
use leaseward_state::feature::PREVIOUS_LEVEL;
use leaseward_state::machine::{DiskFault, MachinePoll, ReportDisks};
use leaseward_state::network::LinkFault::{
    Answered, Down, NoCarrier, NoGateway, Recovering, Silent, Unanswered, Untestable,
};
use leaseward_state::policy::Pause;
use leaseward_state::poll::Respond;
use leaseward_state::server::{Failback, Hook, HookStep, ServerCommand, ServerSpec};
use leaseward_state::{Command, Refusal, Reply};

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
fn silence_moves_a_server_only_to_a_machine_that_gets_answers() {
    let results = [None, Some(Answered), Some(Silent), Some(Unanswered), Some(Untestable), Some(Recovering)];
    for (holder, standby) in results.into_iter().flat_map(|holder| results.map(|standby| (holder, standby))) {
        let mut world = running(|spec| spec.candidates = machines(&["m1", "m2"]));
        // The third machine is no candidate, so its answers prove nothing.
        for (name, result) in [("m1", holder), ("m2", standby), ("m3", Some(Answered))] {
            world.link(name, result);
        }
        let moves = matches!((holder, standby), (Some(Silent | Unanswered), Some(Answered)));
        assert_eq!(world.converge(), if moves { "-web +web@m2" } else { "" }, "{holder:?}, {standby:?}");
    }
}

#[test]
fn shared_silence_blocks_no_drain_and_no_escape_from_a_dead_link() {
    let events: [fn(&mut World); 2] = [|world| world.drain("m1", "repair"), |world| world.link("m1", Some(NoCarrier))];
    for event in events {
        let mut world = running(|_| ());
        for (name, result) in [("m1", Silent), ("m2", Silent), ("m3", Unanswered)] {
            world.link(name, Some(result));
        }
        event(&mut world);
        assert_eq!(world.converge(), "-web +web@m2");
    }
}

#[test]
fn failback_waits_until_the_returning_machine_gets_answers() {
    let mut world = running(|spec| spec.failback = Failback::AutoAfter(0));
    world.link("m2", Some(Answered));
    world.link("m1", Some(Silent));
    assert_eq!(world.converge(), "-web +web@m2");
    for result in [None, Some(Unanswered)] {
        world.link("m1", result);
        assert_eq!(world.converge(), "");
    }
    world.link("m1", Some(Answered));
    assert_eq!(world.converge(), "-web +web@m1");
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

fn put(world: &mut World, name: &str, ips: &[&str]) -> Reply {
    let mut spec = ServerSpec { candidates: machines(&["m1", "m2"]), ..ServerSpec::new(["serve"]) };
    ips.iter().for_each(|ip| add_address(&mut spec, ip));
    world.apply(Command::PutServer { server: server(name), spec: Box::new(spec), if_version: None })
}

/// Confirms a version of `web` on m1. `lacking` are the positions of the addresses that are not claimed.
fn confirm(world: &mut World, version: u64, lacking: &[usize]) -> Reply {
    let web = world.state.server(&server("web")).expect("it exists");
    let (token, unclaimed) =
        (web.last_token.expect("it has run"), lacking.iter().map(|at| web.spec.addresses[*at].clone()).collect());
    let (machine, server) = (machine("m1"), server("web"));
    world.apply(ServerCommand::ConfirmAddresses { machine, server, token, version, unclaimed }.into())
}

#[test]
fn link_of_an_added_address_moves_the_server_only_once_it_has_the_address() {
    let mut world = running(|spec| spec.addresses[0].ip = "10.2.0.50".into());
    world.link("m1", Some(Down));
    assert_eq!(world.predict("web", |spec| add_address(spec, "10.1.0.50")), []);
    put(&mut world, "web", &["10.2.0.50", "10.1.0.50"]);
    assert_eq!(world.converge(), "");
    assert_eq!(confirm(&mut world, 2, &[1]), Reply::Done);
    assert_eq!(world.reload().converge(), "");
    confirm(&mut world, 2, &[]);
    assert_eq!(world.converge(), "-web +web@m2");
}

#[test]
fn removed_address_is_free_only_after_its_release_or_a_proof_of_death() {
    for is_lost in [false, true] {
        let mut world = running(|spec| add_address(spec, "fd00::a"));
        put(&mut world, "web", &["10.1.0.50"]);
        assert_matches!(confirm(&mut world, 1, &[]), Reply::Refused(Refusal::Outdated(_)));
        if is_lost {
            world.close("m1");
        }
        assert_matches!(put(&mut world, "api", &["FD00::A"]), Reply::Refused(Refusal::InUse { .. }));
        let _ = if is_lost { world.confirm_dead("m1") } else { confirm(&mut world, 2, &[]) };
        assert_eq!(put(&mut world, "api", &["FD00::A"]), Reply::Version(1));
    }
}

#[test]
fn change_of_addresses_restarts_a_server_unless_its_agent_and_the_cluster_support_it() {
    for (level, release, restarts) in
        [(PREVIOUS_LEVEL + 1, "0.2.0", false), (PREVIOUS_LEVEL + 1, "0.1.2", true), (PREVIOUS_LEVEL, "0.2.0", true)]
    {
        let mut world = World::at_level(level);
        world.machine_with("m1", |profile| profile.version = release.into());
        put(&mut world, "web", &["10.1.0.50"]);
        assert_eq!(world.converge(), "+web@m1");
        assert_eq!(world.predict("web", |spec| add_address(spec, "10.1.0.51")).len(), usize::from(restarts));
        assert_eq!(world.predict("web", |spec| spec.addresses.clear()).len(), 1);
        put(&mut world, "web", &["10.1.0.50", "10.1.0.51"]);
        let view = MachinePoll(machine("m1"), world.state.revision()).respond(&world.state).read();
        assert_eq!(view.addresses.revised.is_empty(), restarts);
    }
}

#[test]
fn agent_learns_that_a_server_with_an_address_hook_returns_from_a_failed_move() {
    let mut world = running(|spec| drop(spec.hooks.insert(HookStep::AddressAdd, Hook::new(vec!["/add".into()], 1))));
    let is_rolled_back = |world: &World, name| {
        let view = MachinePoll(machine(name), world.state.revision()).respond(&world.state).read();
        view.addresses.rolled_back.contains(&server("web"))
    };
    world.move_to("web", "m2");
    world.dead("web", None);
    world.apply_plan();
    assert!(!is_rolled_back(&world, "m2"));
    world.not_started("web");
    assert_eq!(world.converge(), "+web@m1");
    assert!(is_rolled_back(&world, "m1"));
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
