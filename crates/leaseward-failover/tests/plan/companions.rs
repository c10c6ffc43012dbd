//! Servers with `with = "service/NAME"`: their order around the service's commands, and their effect on its host.

use std::collections::BTreeMap;

use leaseward_failover::plan::service::ServicePlanner;
use leaseward_failover::predict::foresee_deaths;
use leaseward_state::command::ServerReport;
use leaseward_state::internal::ServerExtension;
use leaseward_state::network::LinkFault::{NoCarrier, Recovering};
use leaseward_state::policy::Pause;
use leaseward_state::server::{ServerKind, ServerSpec, ServerStatus, Wanted};
use leaseward_state::service::{Activation, MigrationPolicy, ServiceAction, ServiceReport, ServiceSpec};
use leaseward_state::{Command, Reply, ServiceName, Term};

use crate::run::{add_address, relate};
use crate::world::{Dice, World, machine, machines, ms, server};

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
struct Scene {
    world: World,
    planner: ServicePlanner,
}

impl Scene {
    fn new() -> Self {
        let mut world = World::three();
        world.policy(|policy| policy.quarantine_losses = 0);
        for (name, at) in HOSTS {
            world.server(name, |spec| spec.candidates = machines(&[at]));
        }
        world.converge();
        world.apply(put_service(&["a", "b", "c"]).on(&db()));
        let mut scene = Self { world, planner: ServicePlanner::default() };
        scene.put_address(|_| ());
        assert_eq!(scene.run(0), "on:a +ip@m1");
        scene
    }

    fn put(&mut self, name: &str, service: Option<&str>, change: impl FnOnce(&mut ServerSpec)) -> Reply {
        let (mut spec, mut added) = (ServerSpec::new(["serve"]), ServerExtension::default());
        change(&mut spec);
        added.with_service = service.map(|name| name.parse().expect("a name"));
        let put = Command::PutServer { server: server(name), spec: spec.into(), if_version: None };
        self.world.apply(put.extended(added, self.world.state.server_extension(&server(name))))
    }

    fn put_address(&mut self, change: impl FnOnce(&mut ServerSpec)) {
        self.put("ip", Some("db"), |spec| {
            *spec = spec.clone().with_options(|options| options.kind = ServerKind::ResourcesOnly);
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
        let at = self.order()?;
        if at.ending.is_some() {
            return self.report(ServiceReport::Deactivated).then(|| format!("off:{}", at.server));
        }
        let is_activated =
            at.claim.is_none() && self.report(ServiceReport::Claim) && self.report(ServiceReport::Activated);
        is_activated.then(|| format!("on:{}", at.server))
    }

    /// Returns all that happens before and after a wait.
    fn run(&mut self, wait_ms: u64) -> String {
        let mut log = Vec::new();
        for wait in [0, wait_ms] {
            self.world.now += ms(wait);
            for _ in 0..12 {
                log.extend(self.step());
                log.extend(self.world.obey(|| true));
            }
        }
        log.join(" ")
    }
}

#[track_caller]
fn assert_refused(reply: Reply, text: &str) {
    assert!(matches!(&reply, Reply::Refused(why) if why.to_string().contains(text)), "{reply:?}");
}

#[test]
fn group_stops_before_deactivate_and_starts_after_activate_even_if_paused() {
    let mut scene = Scene::new();
    scene.put("proxy", None, |spec| relate(spec, &["ip"], Some("ip")));
    assert_eq!(scene.run(0), "+proxy@m1");
    scene.world.pause("ip", Some(Pause { why: "test".into(), until: None }));
    scene.move_to("b");
    scene.world = scene.world.copy();
    assert_eq!(scene.run(0), "-proxy -ip off:a on:b +ip@m2 +proxy@m2");
    assert!(scene.world.state.servers().all(|(_, server)| server.failures.is_empty()));
}

#[test]
fn address_is_down_while_its_host_restarts() {
    let mut scene = Scene::new();
    assert!(scene.report(ServiceReport::HostExited));
    assert_eq!(scene.world.converge(), "-ip");
    scene.world.assert_plan("ip waits: waiting for service db to be active");
    assert_eq!(scene.run(0), "on:a +ip@m1");
}

#[test]
fn lost_address_waits_for_its_own_grace_and_is_never_poison() {
    let mut scene = Scene::new();
    scene.world.policy(|policy| policy.poison_after = 1);
    scene.put_address(|spec| spec.grace_ms = Some(500));
    scene.world.suspect("m1", true);
    scene.world.assert_plan("m2 makes ready for ip");
    scene.world.close("m1");
    assert_eq!([scene.run(100), scene.run(399), scene.run(1)], ["on:b", "", "+ip@m2"]);
}

#[test]
fn prediction_includes_the_wait_for_the_host() {
    let mut scene = Scene::new();
    scene.put("a", None, |spec| (spec.candidates, spec.grace_ms) = (machines(&["m1"]), Some(5_000)));
    let address = foresee_deaths(&scene.world.state, &machines(&["m1"])).pop().unwrap();
    assert_eq!((address.to, address.wait_ms), (Some(machine("m2")), Some(8_006)));
}

#[test]
fn stuck_or_slow_address_holds_back_only_itself() {
    for is_stuck in [true, false] {
        let mut scene = Scene::new();
        scene.move_to("b");
        assert_eq!(scene.step(), None);
        if is_stuck {
            let status = ServerStatus::Stuck { step: "address_del".into(), why: "busy".into() };
            let token = scene.world.state.token(&server("ip").lease()).unwrap();
            let report = ServerReport::Status { status, restarts: 0 };
            scene.world.apply(Command::ReportServer { server: server("ip"), token, report });
        } else {
            scene.world.now += ms(600_000);
        }
        assert_eq!((0..5).filter_map(|_| scene.step()).collect::<Vec<_>>(), ["off:a", "on:b"]);
        assert_eq!(scene.run(0), "-ip +ip@m2");
    }
}

#[test]
fn late_commands_of_the_leader_are_refused() {
    let mut scene = Scene::new();
    scene.move_to("b");
    scene.step();
    scene.world.now += ms(600_000);
    let time_out = scene.planned().remove(0);
    scene.world.dead("ip", None);
    assert_refused(scene.world.apply(time_out), "has changed");
    assert_eq!([scene.step().unwrap(), scene.step().unwrap()], ["off:a", "on:b"]);
    let assign = scene.planned().remove(0);
    scene.move_to("c");
    assert_refused(scene.world.apply(assign), "not active on m2");
}

#[test]
fn neither_start_limits_nor_backoff_delay_following() {
    let mut scene = Scene::new();
    scene.put_address(|spec| spec.restart.backoff_ms = vec![30_000]);
    scene.world.dead("ip", Some("check failed"));
    assert_eq!(scene.run(1_000), "");
    scene.world.policy(|policy| policy.concurrent_starts = 1);
    scene.put("slow", None, |spec| spec.candidates = machines(&["m1"]));
    scene.move_to("b");
    scene.move_to("a");
    assert_eq!((0..3).filter_map(|_| scene.step()).collect::<Vec<_>>(), ["off:a", "on:a"]);
    assert_eq!(scene.world.obey(|| true), ["+ip@m1", "+slow@m1"]);
}

#[test]
fn service_leaves_a_lost_link_only_for_a_sound_one() {
    let mut scene = Scene::new();
    HOSTS.iter().for_each(|(_, at)| scene.world.link(at, Some(NoCarrier)));
    scene.world.link("m3", Some(Recovering));
    assert_eq!(scene.run(60_000), "");
    scene.world.assert_plan("ip waits: service db cannot move");
    scene.world.link("m3", None);
    scene.world.pause("ip", Some(Pause { why: "test".into(), until: None }));
    assert_eq!(scene.run(60_000), "");
    scene.world.pause("ip", None);
    assert_eq!([scene.run(299), scene.run(1)], ["", "-ip off:a on:c +ip@m3"]);
    scene.world.link("m1", None);
    assert_eq!(scene.run(60_000), "");
}

#[test]
fn service_prefers_a_host_beside_which_its_address_can_run() {
    let events: [fn(&mut Scene); 4] = [
        |scene| scene.world.close("m1"),
        |scene| scene.world.drain("m1", "test"),
        |scene| scene.world.wanted("a", Wanted::Stopped),
        |scene| scene.put_address(|spec| spec.candidates = machines(&["m3"])),
    ];
    for event in events {
        let mut scene = Scene::new();
        scene.put_address(|spec| spec.candidates = machines(&["m1", "m3"]));
        event(&mut scene);
        let log = scene.run(2_000);
        assert!(log.ends_with("on:c +ip@m3") && !log.contains("on:b"), "{log}");
    }
    let mut scene = Scene::new();
    scene.put_address(|spec| spec.candidates = machines(&["m1"]));
    scene.world.drain("m1", "test");
    assert_eq!(scene.run(2_000), "");
}

#[test]
fn key_moves_a_running_server_only_if_it_is_elsewhere() {
    for (at, effect) in [("m1", ""), ("m3", "-web +web@m1")] {
        let mut scene = Scene::new();
        scene.put("web", None, |spec| spec.candidates = machines(&[at]));
        scene.run(0);
        scene.put("web", Some("db"), |_| ());
        assert_eq!(scene.run(0), effect);
        scene.put("web", None, |_| ());
        scene.move_to("b");
        assert_eq!(scene.run(0), "-ip off:a on:b +ip@m2");
    }
}

#[test]
fn contradictions_are_refused() {
    let mut scene = Scene::new();
    assert_refused(scene.put("web", Some("other"), |_| ()), "does not exist");
    assert_refused(scene.put("a", Some("db"), |_| ()), "cycle");
    assert_refused(scene.put("a", None, |spec| relate(spec, &["ip"], None)), "cycle");
    assert_refused(scene.put("a", None, |spec| relate(spec, &[], Some("ip"))), "cycle");
    assert_refused(scene.act(put_service(&["a", "ip"])), "cycle");
    scene.put("web", None, |spec| relate(spec, &[], Some("ip")));
    scene.world.apply(put_service(&["web"]).on(&"other".parse().unwrap()));
    assert_refused(scene.put("a", Some("other"), |_| ()), "cycle");
    assert_refused(scene.put("pinned", Some("db"), |spec| spec.migrates = false), "auto_migrate");
    let away = Command::Move { server: server("web"), to: machine("m2"), rollback: true };
    assert_refused(scene.world.apply(away), "service move db");
    assert_refused(scene.act(ServiceAction::Remove { if_version: None }), "server/ip names it");
    scene.put("ip", None, |_| ());
    assert_eq!(scene.act(ServiceAction::Remove { if_version: None }), Reply::Version(1));
    assert_refused(scene.put("ip", Some("db"), |_| ()), "does not exist");
}

#[test]
fn address_stays_with_its_service_under_random_faults() {
    for seed in crate::seeds(8, 100) {
        let (mut scene, mut dice) = (Scene::new(), Dice(seed));
        scene.world.policy(|policy| policy.poison_after = 0);
        for _ in 0..120 {
            let (host, at) = HOSTS[dice.below(3) as usize];
            match dice.below(24) {
                0 => scene.world.close(at),
                1 | 2 => scene.world.machine_again(at),
                3 | 4 => scene.move_to(host),
                5 => scene.world.restart(host),
                6 => scene.world.link(at, Some(NoCarrier)),
                7 => scene.world.dead("ip", Some("check failed")),
                8 => scene.world = scene.world.copy(),
                _ => drop(scene.world.obey(|| dice.below(2) == 0)),
            }
            scene.world.now += ms(50);
            if let Some(left) = scene.step().and_then(|did| HOSTS.iter().find(|it| did == format!("off:{}", it.0))) {
                assert_ne!(scene.world.at("ip").as_deref(), Some(left.1), "seed {seed}");
            }
            let state = &scene.world.state;
            let held = state.server(&server("ip")).unwrap().assignment().filter(|at| at.moving.is_none());
            assert!(held.is_none_or(|at| state.active_machine(&db()) == Some(&at.machine)), "seed {seed}");
        }
        HOSTS.iter().for_each(|(_, at)| scene.world.machine_again(at));
        scene.run(60_000);
        assert_eq!(scene.world.at("ip"), Some(scene.order().unwrap().machine.to_string()), "seed {seed}");
    }
}
