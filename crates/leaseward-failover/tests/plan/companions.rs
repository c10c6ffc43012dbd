//! Servers with `with = "service/NAME"`: their order around the service's commands, and their effect on its host.

use std::assert_matches;
use std::collections::BTreeMap;

use leaseward_failover::plan::service::ServicePlanner;
use leaseward_failover::predict::predict_deaths;
use leaseward_state::command::ServerReport;
use leaseward_state::network::LinkFault::{NoCarrier, Recovering};
use leaseward_state::order::Action;
use leaseward_state::policy::Pause;
use leaseward_state::server::{HookStep, ServerKind, ServerSpec, ServerStatus, StuckStep, Wanted};
use leaseward_state::service::{Activation, MigrationPolicy, ServiceAction, ServiceReport, ServiceSpec};
use leaseward_state::{Command, Reply, ServiceName, Term};

use crate::run::{add_address, relate};
use crate::standbys::missing;
use crate::world::{Rng, World, machine, machines, ms, server};

const HOSTS: [(&str, &str); 3] = [("a", "m1"), ("b", "m2"), ("c", "m3")];

fn db() -> ServiceName {
    "db".parse().expect("a name")
}

fn put_service(candidates: &[&str]) -> ServiceAction {
    let spec = ServiceSpec {
        candidates: candidates.iter().copied().map(server).collect(),
        policy: MigrationPolicy::ExactlyOnce,
        activate: vec!["on".into()],
        activate_timeout_ms: 1_000,
        deactivate: vec!["off".into()],
        deactivate_timeout_ms: 1_000,
        environment: BTreeMap::new(),
        check: None,
    };
    ServiceAction::Put { spec, if_version: None }
}

/// The service `db`, which is active in the first of [`HOSTS`], and its address `ip`.
struct Fixture {
    world: World,
    planner: ServicePlanner,
}

impl Fixture {
    fn new() -> Self {
        let mut world = World::with_three_machines();
        world.policy(|policy| policy.quarantine_losses = 0);
        for (name, machine_name) in HOSTS {
            world.server(name, |spec| spec.candidates = machines(&[machine_name]));
        }
        world.converge();
        world.apply(put_service(&["a", "b", "c"]).on(&db()));
        let mut fixture = Self { world, planner: ServicePlanner::default() };
        fixture.put_address(|_| ());
        assert_eq!(fixture.run(0), "on:a +ip@m1");
        fixture
    }

    fn put(&mut self, name: &str, service: Option<&str>, change: impl FnOnce(&mut ServerSpec)) -> Reply {
        let mut spec = ServerSpec::new(["serve"]);
        change(&mut spec);
        spec.with_service = service.map(|name| name.parse().expect("a name"));
        self.world.apply(Command::replace_server(&self.world.state, server(name), spec, None))
    }

    fn put_address(&mut self, change: impl FnOnce(&mut ServerSpec)) {
        self.put("ip", Some("db"), |spec| {
            spec.kind = ServerKind::ResourcesOnly;
            (spec.restart.in_place, spec.restart.cluster) = (0, 0);
            add_address(spec, "10.1.0.50");
            change(spec);
        });
    }

    fn act(&mut self, action: ServiceAction) -> Reply {
        self.world.apply(action.on(&db()))
    }

    fn move_to(&mut self, host: &str) {
        self.act(ServiceAction::Move { to: server(host) });
    }

    fn order(&self) -> Option<Activation> {
        Some(HOSTS.iter().find_map(|(_, at)| self.world.state.service_order(&machine(at), &db()))?.activation)
    }

    fn report(&mut self, report: ServiceReport) -> bool {
        let action = self.order().map(|at| ServiceAction::Report { token: at.token, attempt: 0, report });
        action.is_some_and(|action| !matches!(self.act(action), Reply::Refused(_)))
    }

    fn planned(&mut self) -> Vec<Command> {
        let mut plan = self.world.plan(Term(1));
        self.planner.extend(&mut plan, &self.world.state, self.world.now, Term(1));
        plan.commands
    }

    /// Plans, and runs the service's command if one is due.
    fn step(&mut self) -> Option<String> {
        self.world.check_proofs();
        self.planned().into_iter().for_each(|command| drop(self.world.apply(command)));
        let activation = self.order()?;
        if activation.ending.is_some() {
            return self.report(ServiceReport::Deactivated).then(|| format!("off:{}", activation.server));
        }
        let is_activated =
            activation.claim.is_none() && self.report(ServiceReport::Claim) && self.report(ServiceReport::Activated);
        is_activated.then(|| format!("on:{}", activation.server))
    }

    /// Returns all that happens before and after a wait.
    fn run(&mut self, wait_ms: u64) -> String {
        let mut log = Vec::new();
        for wait in [0, wait_ms] {
            self.world.now += ms(wait);
            for _ in 0..12 {
                log.extend(self.step());
                log.extend(self.world.execute_orders(|| true));
            }
        }
        log.join(" ")
    }
}

#[track_caller]
fn assert_refused(reply: Reply, text: &str) {
    assert_matches!(&reply, Reply::Refused(reason) if reason.to_string().contains(text));
}

#[test]
fn group_stops_before_deactivate_and_starts_after_activate_even_if_paused() {
    let mut fixture = Fixture::new();
    fixture.put("proxy", None, |spec| relate(spec, &["ip"], Some("ip")));
    assert_eq!(fixture.run(0), "+proxy@m1");
    fixture.world.pause("ip", Some(Pause { why: "test".into(), until: None }));
    fixture.move_to("b");
    fixture.world = fixture.world.reload();
    assert_eq!(fixture.run(0), "-proxy -ip off:a on:b +ip@m2 +proxy@m2");
    assert!(fixture.world.state.servers().all(|(_, server)| server.failures.is_empty()));
}

#[test]
fn next_machine_probes_the_address_only_while_it_waits_for_the_service() {
    let mut fixture = Fixture::new();
    // Each change of the order must also change the revision that wakes the agent.
    let probing = |fixture: &Fixture| {
        let (state, target) = (&fixture.world.state, machine("m2"));
        let probes = state.orders(&target).iter().any(|order| matches!(order.action, Action::Prepare { .. }));
        (probes, state.machine(&target).expect("a machine").orders_revision)
    };
    fixture.move_to("b");
    let held = probing(&fixture);
    assert_eq!(fixture.world.converge(), "-ip");
    let released = probing(&fixture);
    assert!(!held.0 && released.0 && released.1 > held.1);

    let mut stopped = Fixture { world: fixture.world.reload(), planner: ServicePlanner::default() };
    stopped.world.apply(Command::SetWanted { server: server("ip"), wanted: Wanted::Stopped });
    assert_matches!(probing(&stopped), (false, revision) if revision > released.1);

    assert_eq!(fixture.run(0), "off:a on:b +ip@m2");
    assert!(!probing(&fixture).0);
}

#[test]
fn address_is_down_while_its_host_restarts() {
    let mut fixture = Fixture::new();
    assert!(fixture.report(ServiceReport::HostExited));
    assert_eq!(fixture.world.converge(), "-ip");
    fixture.world.assert_plan("ip waits: waiting for service db to be active");
    assert_eq!(fixture.run(0), "on:a +ip@m1");
}

#[test]
fn lost_address_waits_for_its_own_grace_and_is_never_poison() {
    let mut fixture = Fixture::new();
    fixture.world.policy(|policy| policy.poison_after = 1);
    fixture.put_address(|spec| spec.grace_ms = Some(500));
    fixture.world.suspect("m1", true);
    fixture.world.assert_plan("m2 prepares for ip");
    fixture.world.close("m1");
    assert_eq!([fixture.run(100), fixture.run(399), fixture.run(1)], ["on:b", "", "+ip@m2"]);
}

#[test]
fn prediction_includes_the_wait_for_the_host() {
    let mut fixture = Fixture::new();
    fixture.put("a", None, |spec| (spec.candidates, spec.grace_ms) = (machines(&["m1"]), Some(5_000)));
    let address = predict_deaths(&fixture.world.state, &machines(&["m1"])).pop().unwrap();
    assert_eq!((address.to, address.wait_ms), (Some(machine("m2")), Some(8_006)));
}

#[test]
fn stuck_or_slow_address_holds_back_only_itself() {
    for is_stuck in [true, false] {
        let mut fixture = Fixture::new();
        fixture.move_to("b");
        assert_eq!(fixture.step(), None);
        if is_stuck {
            let status = ServerStatus::Stuck { step: StuckStep::Hook(HookStep::AddressDel), why: "busy".into() };
            let token = fixture.world.state.token(&server("ip").lease()).unwrap();
            let report = ServerReport::Status { status, restarts: 0 };
            fixture.world.apply(Command::ReportServer { server: server("ip"), token, report });
        } else {
            fixture.world.now += ms(600_000);
        }
        assert_eq!((0..5).filter_map(|_| fixture.step()).collect::<Vec<_>>(), ["off:a", "on:b"]);
        assert_eq!(fixture.run(0), "-ip +ip@m2");
    }
}

#[test]
fn late_commands_of_the_leader_are_refused() {
    let mut fixture = Fixture::new();
    fixture.move_to("b");
    fixture.step();
    fixture.world.now += ms(600_000);
    let time_out = fixture.planned().remove(0);
    fixture.world.dead("ip", None);
    assert_refused(fixture.world.apply(time_out), "has changed");
    assert_eq!([fixture.step().unwrap(), fixture.step().unwrap()], ["off:a", "on:b"]);
    let assign = fixture.planned().remove(0);
    fixture.move_to("c");
    assert_refused(fixture.world.apply(assign), "not active on m2");
}

#[test]
fn neither_start_limits_nor_backoff_delay_following() {
    let mut fixture = Fixture::new();
    fixture.put_address(|spec| spec.restart.backoff_ms = vec![30_000]);
    fixture.world.dead("ip", Some("check failed"));
    assert_eq!(fixture.run(1_000), "");
    fixture.world.policy(|policy| policy.concurrent_starts = 1);
    fixture.put("slow", None, |spec| spec.candidates = machines(&["m1"]));
    fixture.move_to("b");
    fixture.move_to("a");
    assert_eq!((0..3).filter_map(|_| fixture.step()).collect::<Vec<_>>(), ["off:a", "on:a"]);
    assert_eq!(fixture.world.execute_orders(|| true), ["+ip@m1", "+slow@m1"]);
}

#[test]
fn service_leaves_a_lost_link_only_for_a_healthy_one() {
    let mut fixture = Fixture::new();
    HOSTS.iter().for_each(|(_, at)| fixture.world.link(at, Some(NoCarrier)));
    fixture.world.link("m3", Some(Recovering));
    assert_eq!(fixture.run(60_000), "");
    fixture.world.assert_plan("ip waits: service db cannot move");
    fixture.world.link("m3", None);
    fixture.world.pause("ip", Some(Pause { why: "test".into(), until: None }));
    assert_eq!(fixture.run(60_000), "");
    fixture.world.pause("ip", None);
    assert_eq!([fixture.run(299), fixture.run(1)], ["", "-ip off:a on:c +ip@m3"]);
    fixture.world.link("m1", None);
    assert_eq!(fixture.run(60_000), "");
}

#[test]
fn service_prefers_a_host_that_fits_its_address() {
    let events: [fn(&mut Fixture); 4] = [
        |fixture| fixture.world.close("m1"),
        |fixture| fixture.world.drain("m1", "test"),
        |fixture| fixture.world.set_wanted("a", Wanted::Stopped),
        |fixture| fixture.put_address(|spec| spec.candidates = machines(&["m3"])),
    ];
    for event in events {
        let mut fixture = Fixture::new();
        fixture.put_address(|spec| spec.candidates = machines(&["m1", "m3"]));
        event(&mut fixture);
        let log = fixture.run(2_000);
        assert!(log.ends_with("on:c +ip@m3") && !log.contains("on:b"), "{log}");
    }
    let mut fixture = Fixture::new();
    fixture.put_address(|spec| spec.candidates = machines(&["m1"]));
    fixture.world.drain("m1", "test");
    assert_eq!(fixture.run(2_000), "");
}

#[test]
fn key_moves_a_running_server_only_if_it_is_elsewhere() {
    for (machine_name, effect) in [("m1", ""), ("m3", "-web +web@m1")] {
        let mut fixture = Fixture::new();
        fixture.put("web", None, |spec| spec.candidates = machines(&[machine_name]));
        fixture.run(0);
        fixture.put("web", Some("db"), |_| ());
        assert_eq!(fixture.run(0), effect);
        fixture.put("web", None, |_| ());
        fixture.move_to("b");
        assert_eq!(fixture.run(0), "-ip off:a on:b +ip@m2");
    }
}

#[test]
fn contradictions_are_refused() {
    let mut fixture = Fixture::new();
    assert_refused(fixture.put("web", Some("other"), |_| ()), "does not exist");
    assert_refused(fixture.put("a", Some("db"), |_| ()), "cycle");
    assert_refused(fixture.put("a", None, |spec| relate(spec, &["ip"], None)), "cycle");
    assert_refused(fixture.put("a", None, |spec| relate(spec, &[], Some("ip"))), "cycle");
    assert_refused(fixture.act(put_service(&["a", "ip"])), "cycle");
    fixture.put("web", None, |spec| relate(spec, &[], Some("ip")));
    fixture.world.apply(put_service(&["web"]).on(&"other".parse().unwrap()));
    assert_refused(fixture.put("a", Some("other"), |_| ()), "cycle");
    assert_refused(fixture.put("pinned", Some("db"), |spec| spec.migrates = false), "auto_migrate");
    let move_away = Command::Move { server: server("web"), to: machine("m2"), rollback: true };
    assert_refused(fixture.world.apply(move_away), "service move db");
    assert_refused(fixture.act(ServiceAction::Remove { if_version: None }), "server/ip names it");
    fixture.put("ip", None, |_| ());
    assert_eq!(fixture.act(ServiceAction::Remove { if_version: None }), Reply::Version(1));
    assert_refused(fixture.put("ip", Some("db"), |_| ()), "does not exist");
}

#[test]
fn address_stays_with_its_service_under_random_faults() {
    for seed in crate::seeds(8, 100) {
        let (mut fixture, mut rng) = (Fixture::new(), Rng(seed));
        fixture.world.policy(|policy| policy.poison_after = 0);
        for _ in 0..120 {
            let (host, machine_name) = HOSTS[rng.below(3) as usize];
            match rng.below(24) {
                0 => fixture.world.close(machine_name),
                1 | 2 => fixture.world.restart_agent(machine_name),
                3 | 4 => fixture.move_to(host),
                5 => fixture.world.restart(host),
                6 => fixture.world.link(machine_name, Some(NoCarrier)),
                7 => fixture.world.dead("ip", Some("check failed")),
                8 => fixture.world = fixture.world.reload(),
                _ => drop(fixture.world.execute_orders(|| rng.below(2) == 0)),
            }
            fixture.world.now += ms(50);
            if let Some(left) = fixture.step().and_then(|did| HOSTS.iter().find(|it| did == format!("off:{}", it.0))) {
                assert_ne!(fixture.world.machine_of("ip").as_deref(), Some(left.1), "seed {seed}");
            }
            let state = &fixture.world.state;
            let held =
                state.server(&server("ip")).unwrap().assignment().filter(|assignment| assignment.moving.is_none());
            assert!(
                held.is_none_or(|assignment| state.active_machine(&db()) == Some(&assignment.machine)),
                "seed {seed}"
            );
        }
        HOSTS.iter().for_each(|(_, machine_name)| fixture.world.restart_agent(machine_name));
        fixture.run(60_000);
        assert_eq!(fixture.world.machine_of("ip"), Some(fixture.order().unwrap().machine.to_string()), "seed {seed}");
    }
}

#[test]
fn companion_has_a_standby_only_where_a_host_of_its_service_runs() {
    let mut fixture = Fixture::new();
    fixture.world.set_wanted("b", Wanted::Stopped);
    fixture.run(0);
    assert_eq!(missing(&fixture.world), "");
    fixture.world.close("m3");
    assert_eq!(missing(&fixture.world), "ip: m2: no host of service db runs there; m3: its agent is not connected");

    // With one host on one machine, nobody expects a failover.
    fixture.act(put_service(&["a"]));
    assert_eq!(missing(&fixture.world), "");

    // The companion follows a host that fails over.
    fixture.world.server("a", |spec| spec.candidates = machines(&["m1", "m2"]));
    assert_eq!(missing(&fixture.world), "");
    fixture.world.cordon("m2", "repair");
    assert_eq!(missing(&fixture.world), "a: m2: cordoned: repair\nip: m2: cordoned: repair");
}
