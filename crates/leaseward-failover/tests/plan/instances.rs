//! Per-machine servers: which machines have an instance, rolling updates, drains and local prerequisites.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_failover::internal::{InstancePlanner, InstanceRollout, InstanceSet, awaited_servers};
use leaseward_failover::predict::foresee;
use leaseward_state::config::hook::HookAction;
use leaseward_state::config::spec::{SetHook, SetSpec};
use leaseward_state::internal::{
    Duty, DutyResult, INSTANCE_SOAK, Position, ReplicaAction, ReplicaHook, ServerExtension, ServiceExtension,
};
use leaseward_state::policy::Pause;
use leaseward_state::server::{HealthCheck, Probe, ServerSpec, Wanted};
use leaseward_state::service::{MigrationPolicy, ServiceAction, ServiceReport, ServiceSpec};
use leaseward_state::{Command, Reply, ServiceName, Term, UnixMillis};

use crate::run::{add_address, relate};
use crate::world::{Dice, World, machine, machines, ms, server};

const ROLLED: &str = "-db.m1 +db.m1@m1 -db.m2 +db.m2@m2 -db.m3 +db.m3@m3";

fn put(name: &str, command: &str, change: impl FnOnce(&mut ServerSpec)) -> Command {
    let (mut spec, mut added) = (ServerSpec::new([command]), ServerExtension::default());
    added.per_machine = true;
    change(&mut spec);
    Command::PutServer { server: server(name), spec: spec.into(), if_version: None }.extended(added, None)
}

fn primary() -> ServiceName {
    "primary".parse().expect("a name")
}

/// The per-machine server `db` on m1 to m3.
struct Scene {
    world: World,
    instances: InstancePlanner,
    services: leaseward_failover::plan::service::ServicePlanner,
    /// Whether `follow` finishes.
    follows: bool,
}

impl Scene {
    fn new() -> Self {
        let mut scene =
            Self { world: World::three(), instances: Default::default(), services: Default::default(), follows: true };
        scene.world.policy(|policy| policy.quarantine_losses = 0);
        assert_eq!(scene.roll("v1"), "+db.m1@m1&+db.m2@m2&+db.m3@m3");
        scene
    }

    fn replicated() -> Self {
        let mut scene = Self::new();
        assert_eq!(scene.define_service(), "*db.m1");
        scene
    }

    fn define_service(&mut self) -> String {
        let mut added = ServiceExtension::default();
        let hook = ReplicaHook { command: vec!["role".into()], timeout_ms: 1_000 };
        (added.position, added.follow) = (Some(hook.clone()), Some(hook));
        let spec = ServiceSpec {
            candidates: vec![server("db")],
            policy: MigrationPolicy::ExactlyOnce,
            activate: vec!["on".into()],
            activate_timeout_ms: 1_000,
            deactivate: vec!["off".into()],
            deactivate_timeout_ms: 1_000,
            environment: BTreeMap::new(),
            check: None,
        };
        self.after(ServiceAction::Put { spec, if_version: None }.on(&primary()).extended(added, None))
    }

    /// Runs one command of the service. An activation is logged as `*host`.
    fn serve(&mut self, log: &mut Vec<String>) -> Option<Reply> {
        let (state, name) = (self.world.state.clone(), primary());
        let of_host = state.service(&name)?.activation.as_ref().and_then(|at| {
            let report = match at.claim {
                None => ServiceReport::Claim,
                Some(_) if at.ending.is_some() => ServiceReport::Deactivated,
                Some(_) if at.active_since.is_some() => return None,
                Some(_) => {
                    log.push(format!("*{}", at.server));
                    ServiceReport::Activated
                }
            };
            Some(ServiceAction::Report { token: at.token, attempt: 0, report }.on(&name))
        });
        let of_replica =
            state.replication(&name)?.replicas.values().filter(|it| it.position.is_none()).find_map(|it| {
                let result = match it.duty? {
                    Duty::Follow(_) => self.follows.then_some(DutyResult::Followed)?,
                    _ => DutyResult::At(Position(0, 1)),
                };
                Some(ReplicaAction::Report(it.run.clone()?, it.duty?, result).on(&name))
            });
        Some(self.world.apply(of_host.or(of_replica)?))
    }

    /// Plans and obeys until only time can bring more. Returns the planner's wait.
    fn rest(&mut self, log: &mut Vec<String>) -> Option<std::time::Duration> {
        for _ in 0..300 {
            let (mut plan, before) = (self.world.plan(Term(1)), self.world.state.revision());
            self.services.extend(&mut plan, &self.world.state, self.world.now, Term(1));
            self.instances.extend(&mut plan, &self.world.state, self.world.now, Term(1));
            plan.commands.into_iter().for_each(|command| drop(self.world.apply(command)));
            log.extend(Some(self.world.obey(|| true).join("&")).filter(|done| !done.is_empty()));
            self.serve(log);
            if self.world.state.revision() == before {
                return plan.again;
            }
        }
        panic!("no convergence: {log:?}\n{}", self.world.plan_text());
    }

    fn step(&mut self) -> String {
        let mut log = Vec::new();
        self.rest(&mut log);
        log.join(" ")
    }

    fn settle(&mut self) -> String {
        let mut log = Vec::new();
        self.world = self.world.copy();
        for _ in 0..30 {
            let Some(wait) = self.rest(&mut log) else { break };
            self.world.now += wait;
        }
        log.join(" ")
    }

    fn after(&mut self, command: Command) -> String {
        match self.world.apply(command) {
            Reply::Refused(refusal) => refusal.to_string(),
            _ => self.settle(),
        }
    }

    fn roll(&mut self, command: &str) -> String {
        self.after(put("db", command, |_| ()))
    }

    fn begin(&mut self, command: &str) -> String {
        self.world.apply(put("db", command, |_| ()));
        self.step()
    }

    fn want(&mut self, name: &str, wanted: Wanted) -> String {
        self.after(Command::SetWanted { server: server(name), wanted })
    }

    fn commands(&self) -> String {
        let all = self.world.state.instances(&server("db"));
        all.iter().map(|row| row.1.spec.command[0].as_str()).collect::<Vec<_>>().join(" ")
    }

    fn rollout(&self) -> InstanceRollout {
        InstanceSet::of(&self.world.state, &server("db")).expect("it is per-machine").rollout()
    }
}

#[test]
fn instances_follow_the_machines() {
    let mut scene = Scene::new();
    scene.world.machine_with("m4", |profile| profile.labels = [("disk".into(), "ssd".into())].into());
    assert_eq!(scene.settle(), "+db.m4@m4");
    scene.world.cordon("m1", "full");
    scene.world.close("m1");
    scene.world.close("m2");
    assert_eq!((scene.settle(), scene.commands()), (String::new(), "v1 v1 v1 v1".into()));
    scene.world.machine_again("m1");
    assert_eq!(scene.after(Command::RemoveMachine { machine: machine("m2") }), "+db.m1@m1");
    assert_eq!(scene.commands(), "v1 v1 v1");
    assert_eq!(
        scene.after(put("db", "v1", |spec| spec.labels = [("disk".into(), "ssd".into())].into())),
        "-db.m1 -db.m3"
    );
    assert_eq!(scene.commands(), "v1");
}

#[test]
fn only_a_change_of_the_process_or_its_check_restarts_instances() {
    let mut scene = Scene::new();
    assert_eq!(foresee(&scene.world.state, &put("db", "v2", |_| ())).unwrap().len(), 3);
    assert_eq!(scene.roll("v2"), ROLLED);
    assert_eq!(scene.after(put("db", "v2", |spec| spec.priority = 3)), "");
    assert!(scene.world.state.servers().all(|(_, it)| it.spec.priority == 3));
    let check = HealthCheck { probe: Probe::Process, interval_ms: 100, timeout_ms: 100, misses: 1 };
    assert_eq!(scene.after(put("db", "v2", |spec| spec.check = Some(check))), ROLLED);
    assert_eq!(scene.after(Command::Restart { server: server("db") }), ROLLED);
    scene.world.crashed("db.m3", 1);
    assert_eq!(scene.rollout(), InstanceRollout::Idle, "a finished rollout cannot halt");
}

#[test]
fn crash_after_the_start_halts_the_rollout_until_an_operator_acts() {
    for (cure, restarts, commands) in [
        (put("db", "v1", |_| ()), "-db.m1 +db.m1@m1", "v1 v1 v1"),
        (put("db", "v3", |_| ()), ROLLED, "v3 v3 v3"),
        (
            Command::SetWanted { server: server("db"), wanted: Wanted::Running },
            "-db.m2 +db.m2@m2 -db.m3 +db.m3@m3",
            "v2 v2 v2",
        ),
    ] {
        let mut scene = Scene::new();
        assert_eq!(scene.begin("v2"), "-db.m1 +db.m1@m1");
        scene.world.now += INSTANCE_SOAK - ms(1);
        scene.world.wall_ahead = 3_600_000;
        scene.world.clock(1);
        assert_eq!(scene.step(), "");
        scene.world.subscribe();
        scene.world.crashed("db.m1", 1);
        assert_eq!(scene.world.announced(), ["rollout_halted server/db"]);
        assert_eq!(scene.want("db.m1", Wanted::Stopped), "-db.m1");
        assert_eq!(scene.want("db.m1", Wanted::Running), "+db.m1@m1");
        assert_eq!(scene.rollout(), InstanceRollout::Halted(server("db.m1")));
        assert_eq!((scene.after(cure), scene.commands()), (restarts.into(), commands.into()));
        assert_eq!(scene.rollout(), InstanceRollout::Idle);
    }
}

#[test]
fn rollout_waits_for_maintenance_and_skips_a_lost_machine() {
    let mut scene = Scene::new();
    scene.begin("v2");
    scene.world.policy(|policy| policy.maintenance = Some(Pause { why: "work".into(), until: None }));
    assert_eq!(scene.roll("v3"), "");
    scene.world.close("m2");
    scene.world.policy(|policy| policy.maintenance = None);
    assert_eq!(scene.settle(), "-db.m1 +db.m1@m1 -db.m3 +db.m3@m3");
    scene.world.machine_again("m2");
    assert_eq!((scene.settle(), scene.commands()), ("+db.m2@m2".into(), "v3 v3 v3".into()));
}

#[test]
fn outage_does_not_spread_an_unproven_spec() {
    let mut scene = Scene::new();
    scene.begin("v2");
    ["m1", "m2", "m3"].into_iter().for_each(|name| scene.world.close(name));
    scene.settle();
    ["m1", "m2", "m3"].into_iter().for_each(|name| scene.world.machine_again(name));
    scene.step();
    assert_eq!(scene.commands(), "v2 v1 v1");
}

#[test]
fn primary_hands_over_and_is_updated_after_its_replicas_follow() {
    let mut scene = Scene::replicated();
    scene.follows = false;
    assert_eq!(scene.roll("v2"), "-db.m2 +db.m2@m2");
    scene.follows = true;
    assert_eq!(scene.settle(), "-db.m3 +db.m3@m3 *db.m2 -db.m1 +db.m1@m1");
    scene.world.machine_with("m4", |_| ());
    assert_eq!(
        scene.after(put("db", "v2", |spec| spec.candidates = machines(&["m4"]))),
        "+db.m4@m4 -db.m1 -db.m3 *db.m4 -db.m2"
    );
}

#[test]
fn last_running_copy_of_the_data_is_not_restarted() {
    let mut scene = Scene::replicated();
    ["m2", "m3"].into_iter().for_each(|name| scene.world.close(name));
    assert_eq!(scene.roll("v2"), "");
    assert!(matches!(scene.rollout(), InstanceRollout::Blocked(_)));
}

#[test]
fn drain_moves_the_service_then_stops_the_instance() {
    let mut scene = Scene::replicated();
    scene.world.drain("m1", "repair");
    assert_eq!(scene.settle(), "*db.m2 -db.m1");
    assert_eq!(awaited_servers(&scene.world.state, &machine("m1")).count(), 0);
    assert!(scene.want("db.m1", Wanted::Running).contains("resume the machine"));
    assert_eq!(scene.want("db", Wanted::Running), "");
    scene.world.uncordon("m1");
    assert_eq!(scene.settle(), "+db.m1@m1");
}

#[test]
fn drain_of_the_last_follower_waits_until_another_follows() {
    let mut scene = Scene::replicated();
    scene.world.drain("m2", "repair");
    assert_eq!(scene.settle(), "-db.m2");
    scene.world.drain("m3", "repair");
    assert_eq!(scene.settle(), "");
    scene.world.assert_plan("min_followers");

    scene.follows = false;
    scene.world.uncordon("m2");
    assert_eq!(scene.settle(), "+db.m2@m2");
    scene.follows = true;
    assert_eq!(scene.settle(), "-db.m3");
}

#[test]
fn stopped_server_stays_stopped_and_is_removed_with_its_instances() {
    let (mut scene, remove) = (Scene::new(), Command::RemoveServer { server: server("db"), if_version: None });
    scene.world.drain("m1", "repair");
    assert_eq!(scene.settle(), "-db.m1");
    assert!(scene.after(remove.clone()).contains("stop db first"));
    assert_eq!(scene.want("db", Wanted::Stopped), "-db.m2&-db.m3");
    scene.world.uncordon("m1");
    scene.world.machine_with("m4", |_| ());
    assert_eq!((scene.roll("v2"), scene.commands()), (String::new(), "v2 v2 v2 v2".into()));
    scene.after(remove);
    assert_eq!(scene.world.state.servers().count(), 0);
}

#[test]
fn server_stays_beside_a_healthy_instance() {
    for (after, with) in [(&["db"][..], None), (&[][..], Some("db"))] {
        let mut scene = Scene::new();
        scene.want("db.m1", Wanted::Stopped);
        scene.world.server("ip", |spec| relate(spec, after, with));
        assert_eq!(scene.settle(), "+ip@m2");
        scene.world.dead("db.m2", Some("exit 1"));
        assert_eq!(scene.want("db.m2", Wanted::Stopped), "-ip +ip@m3");
        scene.world.drain("m3", "repair");
        assert_eq!(scene.settle(), "", "the address has no other machine");
        assert_eq!(scene.want("db.m1", Wanted::Running), "+db.m1@m1 -ip +ip@m1&-db.m3");
        scene.want("db.m2", Wanted::Running);
        let predicted = foresee(&scene.world.state, &put("db", "v2", |_| ())).unwrap();
        assert!(predicted.iter().any(|it| it.server == server("ip")));
        assert_eq!(scene.begin("v2"), "-ip -db.m1&+ip@m2 +db.m1@m1");
    }
}

#[test]
fn instance_depends_only_on_its_local_prerequisite() {
    let mut scene = Scene::new();
    scene.after(put("db", "v1", |spec| spec.candidates = machines(&["m1", "m2"])));
    assert_eq!(scene.after(put("app", "v1", |spec| relate(spec, &["db"], None))), "+app.m1@m1&+app.m2@m2");
    assert_eq!(scene.after(Command::Restart { server: server("db.m2") }), "-app.m2 -db.m2 +db.m2@m2 +app.m2@m2");
    scene
        .world
        .server("batch", |spec| (spec.apart_from, spec.candidates) = (vec![server("db")], machines(&["m1", "m3"])));
    assert_eq!(scene.settle(), "+batch@m3");
}

#[test]
fn contradictions_are_refused() {
    let mut scene = Scene::new();
    scene.world.server("web.old", |spec| relate(spec, &[], Some("db")));
    let plain =
        |name| Command::PutServer { server: server(name), spec: ServerSpec::new(["x"]).into(), if_version: None };
    for (command, why) in [
        (plain("db"), "upgrade the client"),
        (plain("db.m1"), "apply the spec as db"),
        (put("db.m9", "x", |_| ()), "apply the spec as db"),
        (put("web", "x", |_| ()), "remove server/web.old"),
        (put("web.old", "x", |_| ()), "cannot change"),
        (put(&"n".repeat(126), "x", |_| ()), "shorter name"),
        (put("db", "x", |spec| add_address(spec, "10.1.0.5")), "`vips`"),
        (put("db", "x", |spec| relate(spec, &["web.old"], None)), "cycle"),
        (put("app", "x", |spec| relate(spec, &[], Some("web.old"))), "use `after`"),
        (put("app", "x", |spec| relate(spec, &["db.m1"], None)), "name db instead"),
        (Command::Move { server: server("db"), to: machine("m2"), rollback: true }, "each matching machine"),
        (Command::RemoveServer { server: server("db.m1"), if_version: None }, "each matching machine"),
    ] {
        let refusal = scene.after(command);
        assert!(refusal.contains(why), "{why}: {refusal}");
    }
}

#[test]
fn config_set_reloads_the_local_instance() {
    let mut action = HookAction::default();
    action.server = Some(server("db"));
    let spec = SetSpec { reload: Some(SetHook { command: action.stored(), timeout_ms: 1 }), ..SetSpec::default() };
    let sent = Scene::new().world.state.spec_for_member(&machine("m2"), &Arc::new(spec));
    assert_eq!(sent.reload.as_ref().unwrap().action().server, Some(server("db.m2")));
}

#[test]
fn any_sequence_of_events_ends_with_the_last_spec_everywhere() {
    for seed in 0..20 {
        let (mut scene, mut dice) = (Scene::new(), Dice(seed));
        for _ in 0..30 {
            let (on, world) = (format!("m{}", 1 + dice.below(3)), &mut scene.world);
            let name = if dice.below(2) == 0 { "db".to_owned() } else { format!("db.{on}") };
            match dice.below(12) {
                0 | 1 => drop(world.apply(put("db", &on, |_| ()))),
                2 => drop(world.apply(put("db", "v1", |spec| spec.candidates = machines(&[&on])))),
                3 => world.close(&on),
                4 => world.machine_again(&on),
                5 => world.drain(&on, "repair"),
                6 => world.uncordon(&on),
                7 => world.dead(&name, Some("exit 1")),
                8 => world.restart(&name),
                9 => world.wanted(&name, Wanted::Stopped),
                10 => world.wanted(&name, Wanted::Running),
                _ => world.now += INSTANCE_SOAK,
            }
            let mut plan = world.plan(Term(1));
            scene.instances.extend(&mut plan, &world.state, world.now, Term(1));
            world.obey(|| dice.below(2) == 0);
            plan.commands.into_iter().for_each(|command| drop(world.apply(command)));
        }
        for name in ["m1", "m2", "m3"] {
            scene.world.machine_again(name);
            scene.world.uncordon(name);
        }
        scene.world.wanted("db", Wanted::Running);
        scene.roll("v9");
        assert_eq!((scene.commands(), scene.rollout()), ("v9 v9 v9".into(), InstanceRollout::Idle), "seed {seed}");
        assert!(scene.world.state.servers().all(|(_, it)| it.is_staying()), "seed {seed}");
    }
}

#[test]
fn first_round_waits_for_a_machine_that_has_no_instance_yet() {
    for candidates in [&[][..], &["m1", "m2", "unknown"][..]] {
        let mut scene = Scene { world: World::three(), ..Scene::new() };
        scene.world.close("m3");
        scene.after(put("db", "v1", |spec| spec.candidates = machines(candidates)));
        assert_eq!(scene.define_service(), "");
        assert_eq!(scene.after(put("db", "v1", |spec| spec.candidates = machines(&["m1", "m2"]))), "*db.m1");
    }
}

#[test]
fn round_after_a_restore_waits_for_a_machine_that_got_its_instance_after_the_backup() {
    let mut scene = Scene::replicated();
    scene.world.machine_with("m4", |_| ());
    scene.world.state = scene.world.state.anew(UnixMillis(1)).unwrap();
    ["m1", "m2", "m3"].into_iter().for_each(|name| scene.world.machine_again(name));
    assert!(!scene.settle().contains('*'));
    scene.world.machine_again("m4");
    assert!(scene.settle().contains('*'));
}

#[test]
fn rollout_and_drain_leave_one_replica_running() {
    let mut scene = Scene::replicated();
    scene.follows = false;
    assert_eq!(scene.roll("v2"), "-db.m2 +db.m2@m2");
    scene.world.drain("m3", "repair");
    assert_eq!(scene.settle(), "");
    scene.follows = true;
    assert_eq!(scene.settle(), "-db.m3");
    assert!(matches!(scene.rollout(), InstanceRollout::Blocked(why) if why.contains("m3 is drained")));
    scene.world.uncordon("m3");
    scene.settle();
    assert_eq!((scene.commands(), scene.rollout()), ("v2 v2 v2".into(), InstanceRollout::Idle));
}
