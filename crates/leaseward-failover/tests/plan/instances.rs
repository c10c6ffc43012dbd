//! Per-machine servers: which machines have an instance, rolling updates, drains and local prerequisites.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_failover::predict::predict;
use leaseward_failover::{InstancePlanner, InstanceRollout, InstanceSet, awaited_servers};
use leaseward_state::config::spec::SetSpec;
use leaseward_state::policy::Pause;
use leaseward_state::server::{HealthCheck, Hook, INSTANCE_SOAK, Probe, ServerSpec, Wanted};
use leaseward_state::service::{
    Duty, DutyResult, MigrationPolicy, Position, ReplicaAction, ReplicaHook, ServiceAction, ServiceExtension,
    ServiceReport, ServiceSpec,
};
use leaseward_state::{Command, Reply, ServiceName, Term, UnixMillis};

use crate::run::{add_address, relate};
use crate::standbys::missing;
use crate::world::{Rng, World, machine, machines, ms, server};

const ROLLED: &str = "-db.m1 +db.m1@m1 -db.m2 +db.m2@m2 -db.m3 +db.m3@m3";

fn put(name: &str, command: &str, change: impl FnOnce(&mut ServerSpec)) -> Command {
    let mut spec = ServerSpec { per_machine: true, ..ServerSpec::new([command]) };
    change(&mut spec);
    Command::PutServer { server: server(name), spec: spec.into(), if_version: None }
}

fn primary() -> ServiceName {
    "primary".parse().expect("a name")
}

/// The per-machine server `db` on m1 to m3.
struct Fixture {
    world: World,
    instances: InstancePlanner,
    services: leaseward_failover::plan::service::ServicePlanner,
    /// Whether `follow` finishes.
    follows: bool,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            world: World::with_three_machines(),
            instances: Default::default(),
            services: Default::default(),
            follows: true,
        };
        fixture.world.policy(|policy| policy.quarantine_losses = 0);
        assert_eq!(fixture.roll("v1"), "+db.m1@m1&+db.m2@m2&+db.m3@m3");
        fixture
    }

    fn replicated() -> Self {
        let mut fixture = Self::new();
        assert_eq!(fixture.define_service(), "*db.m1");
        fixture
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
        let host_report = state.service(&name)?.activation.as_ref().and_then(|at| {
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
        let replica_report =
            state.replication(&name)?.replicas.values().filter(|it| it.position.is_none()).find_map(|it| {
                let result = match it.duty? {
                    Duty::Follow(_) => self.follows.then_some(DutyResult::Followed)?,
                    Duty::Record(_) if !state.replication(&name)?.awaits_record() => return None,
                    _ => DutyResult::At(Position(0, 1)),
                };
                Some(ReplicaAction::Report(it.run.clone()?, it.duty?, result).on(&name))
            });
        Some(self.world.apply(host_report.or(replica_report)?))
    }

    /// Plans and executes orders until the planner is idle. Returns the planner's wait.
    fn run_until_idle(&mut self, log: &mut Vec<String>) -> Option<std::time::Duration> {
        for _ in 0..300 {
            let (mut plan, before) = (self.world.plan(Term(1)), self.world.state.revision());
            self.services.extend(&mut plan, &self.world.state, self.world.now, Term(1));
            self.instances.extend(&mut plan, &self.world.state, self.world.now, Term(1));
            plan.commands.into_iter().for_each(|command| drop(self.world.apply(command)));
            log.extend(Some(self.world.execute_orders(|| true).join("&")).filter(|done| !done.is_empty()));
            self.serve(log);
            if self.world.state.revision() == before {
                return plan.again;
            }
        }
        panic!("no convergence: {log:?}\n{}", self.world.plan_text());
    }

    fn step(&mut self) -> String {
        let mut log = Vec::new();
        self.run_until_idle(&mut log);
        log.join(" ")
    }

    fn settle(&mut self) -> String {
        let mut log = Vec::new();
        self.world = self.world.reload();
        for _ in 0..30 {
            let Some(wait) = self.run_until_idle(&mut log) else { break };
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

    fn set_wanted(&mut self, name: &str, wanted: Wanted) -> String {
        self.after(Command::SetWanted { server: server(name), wanted })
    }

    fn commands(&self) -> String {
        let instances = self.world.state.instances(&server("db"));
        instances.iter().map(|row| row.1.spec.command[0].as_str()).collect::<Vec<_>>().join(" ")
    }

    fn rollout(&self) -> InstanceRollout {
        InstanceSet::of(&self.world.state, &server("db")).expect("it is per-machine").rollout()
    }
}

#[test]
fn instances_follow_the_machines() {
    let mut fixture = Fixture::new();
    fixture.world.machine_with("m4", |profile| profile.labels = [("disk".into(), "ssd".into())].into());
    assert_eq!(fixture.settle(), "+db.m4@m4");
    fixture.world.cordon("m1", "full");
    fixture.world.close("m1");
    fixture.world.close("m2");
    assert_eq!((fixture.settle(), fixture.commands()), (String::new(), "v1 v1 v1 v1".into()));
    fixture.world.restart_agent("m1");
    assert_eq!(fixture.after(Command::RemoveMachine { machine: machine("m2") }), "+db.m1@m1");
    assert_eq!(fixture.commands(), "v1 v1 v1");
    assert_eq!(
        fixture.after(put("db", "v1", |spec| spec.labels = [("disk".into(), "ssd".into())].into())),
        "-db.m1 -db.m3"
    );
    assert_eq!(fixture.commands(), "v1");
}

#[test]
fn only_a_change_of_the_process_or_its_check_restarts_instances() {
    let mut fixture = Fixture::new();
    assert_eq!(predict(&fixture.world.state, &put("db", "v2", |_| ())).unwrap().len(), 3);
    assert_eq!(fixture.roll("v2"), ROLLED);
    assert_eq!(fixture.after(put("db", "v2", |spec| spec.priority = 3)), "");
    assert!(fixture.world.state.servers().all(|(_, it)| it.spec.priority == 3));
    let check = HealthCheck { probe: Probe::Process, interval_ms: 100, timeout_ms: 100, misses: 1 };
    assert_eq!(fixture.after(put("db", "v2", |spec| spec.check = Some(check))), ROLLED);
    assert_eq!(fixture.after(Command::Restart { server: server("db") }), ROLLED);
    fixture.world.crashed("db.m3", 1);
    assert_eq!(fixture.rollout(), InstanceRollout::Idle, "a finished rollout cannot halt");
}

#[test]
fn crash_after_the_start_halts_the_rollout_until_an_operator_acts() {
    for (remedy, restarts, commands) in [
        (put("db", "v1", |_| ()), "-db.m1 +db.m1@m1", "v1 v1 v1"),
        (put("db", "v3", |_| ()), ROLLED, "v3 v3 v3"),
        (
            Command::SetWanted { server: server("db"), wanted: Wanted::Running },
            "-db.m2 +db.m2@m2 -db.m3 +db.m3@m3",
            "v2 v2 v2",
        ),
    ] {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.begin("v2"), "-db.m1 +db.m1@m1");
        fixture.world.now += INSTANCE_SOAK - ms(1);
        fixture.world.wall_ahead = 3_600_000;
        fixture.world.clock(1);
        assert_eq!(fixture.step(), "");
        fixture.world.subscribe();
        fixture.world.crashed("db.m1", 1);
        assert_eq!(fixture.world.announced(), ["rollout_halted server/db"]);
        assert_eq!(fixture.set_wanted("db.m1", Wanted::Stopped), "-db.m1");
        assert_eq!(fixture.set_wanted("db.m1", Wanted::Running), "+db.m1@m1");
        assert_eq!(fixture.rollout(), InstanceRollout::Halted(server("db.m1")));
        assert_eq!((fixture.after(remedy), fixture.commands()), (restarts.into(), commands.into()));
        assert_eq!(fixture.rollout(), InstanceRollout::Idle);
    }
}

#[test]
fn rollout_waits_for_maintenance_and_skips_a_lost_machine() {
    let mut fixture = Fixture::new();
    fixture.begin("v2");
    fixture.world.policy(|policy| policy.maintenance = Some(Pause { why: "work".into(), until: None }));
    assert_eq!(fixture.roll("v3"), "");
    fixture.world.close("m2");
    fixture.world.policy(|policy| policy.maintenance = None);
    assert_eq!(fixture.settle(), "-db.m1 +db.m1@m1 -db.m3 +db.m3@m3");
    fixture.world.restart_agent("m2");
    assert_eq!((fixture.settle(), fixture.commands()), ("+db.m2@m2".into(), "v3 v3 v3".into()));
}

#[test]
fn outage_does_not_spread_an_unproven_spec() {
    let mut fixture = Fixture::new();
    fixture.begin("v2");
    ["m1", "m2", "m3"].into_iter().for_each(|name| fixture.world.close(name));
    fixture.settle();
    ["m1", "m2", "m3"].into_iter().for_each(|name| fixture.world.restart_agent(name));
    fixture.step();
    assert_eq!(fixture.commands(), "v2 v1 v1");
}

#[test]
fn primary_hands_over_and_is_updated_after_its_replicas_follow() {
    let mut fixture = Fixture::replicated();
    fixture.follows = false;
    assert_eq!(fixture.roll("v2"), "-db.m2 +db.m2@m2");
    fixture.follows = true;
    assert_eq!(fixture.settle(), "-db.m3 +db.m3@m3 *db.m2 -db.m1 +db.m1@m1");
    fixture.world.machine_with("m4", |_| ());
    assert_eq!(
        fixture.after(put("db", "v2", |spec| spec.candidates = machines(&["m4"]))),
        "+db.m4@m4 -db.m1 -db.m3 *db.m4 -db.m2"
    );
}

#[test]
fn last_running_replica_is_not_restarted() {
    let mut fixture = Fixture::replicated();
    ["m2", "m3"].into_iter().for_each(|name| fixture.world.close(name));
    assert_eq!(fixture.roll("v2"), "");
    assert_matches!(fixture.rollout(), InstanceRollout::Blocked(_));
}

#[test]
fn drain_moves_the_service_then_stops_the_instance() {
    let mut fixture = Fixture::replicated();
    fixture.world.drain("m1", "repair");
    assert_eq!(fixture.settle(), "*db.m2 -db.m1");
    assert_eq!(awaited_servers(&fixture.world.state, &machine("m1")).count(), 0);
    assert!(fixture.set_wanted("db.m1", Wanted::Running).contains("resume the machine"));
    assert_eq!(fixture.set_wanted("db", Wanted::Running), "");
    fixture.world.uncordon("m1");
    assert_eq!(fixture.settle(), "+db.m1@m1");
}

#[test]
fn drain_of_the_last_follower_waits_until_another_follows() {
    let mut fixture = Fixture::replicated();
    fixture.world.drain("m2", "repair");
    assert_eq!(fixture.settle(), "-db.m2");
    fixture.world.drain("m3", "repair");
    assert_eq!(fixture.settle(), "");
    fixture.world.assert_plan("min_followers");

    fixture.follows = false;
    fixture.world.uncordon("m2");
    assert_eq!(fixture.settle(), "+db.m2@m2");
    fixture.follows = true;
    assert_eq!(fixture.settle(), "-db.m3");
}

#[test]
fn stopped_server_stays_stopped_and_is_removed_with_its_instances() {
    let (mut fixture, remove) = (Fixture::new(), Command::RemoveServer { server: server("db"), if_version: None });
    fixture.world.drain("m1", "repair");
    assert_eq!(fixture.settle(), "-db.m1");
    assert!(fixture.after(remove.clone()).contains("stop db first"));
    assert_eq!(fixture.set_wanted("db", Wanted::Stopped), "-db.m2&-db.m3");
    fixture.world.uncordon("m1");
    fixture.world.machine_with("m4", |_| ());
    assert_eq!((fixture.roll("v2"), fixture.commands()), (String::new(), "v2 v2 v2 v2".into()));
    fixture.after(remove);
    assert_eq!(fixture.world.state.servers().count(), 0);
}

#[test]
fn server_is_colocated_with_a_healthy_instance() {
    for (after, with) in [(&["db"][..], None), (&[][..], Some("db"))] {
        let mut fixture = Fixture::new();
        fixture.set_wanted("db.m1", Wanted::Stopped);
        fixture.world.server("ip", |spec| relate(spec, after, with));
        assert_eq!(fixture.settle(), "+ip@m2");
        fixture.world.dead("db.m2", Some("exit 1"));
        assert_eq!(fixture.set_wanted("db.m2", Wanted::Stopped), "-ip +ip@m3");
        fixture.world.drain("m3", "repair");
        assert_eq!(fixture.settle(), "", "the address has no other machine");
        assert_eq!(fixture.set_wanted("db.m1", Wanted::Running), "+db.m1@m1 -ip +ip@m1&-db.m3");
        fixture.set_wanted("db.m2", Wanted::Running);
        let predicted = predict(&fixture.world.state, &put("db", "v2", |_| ())).unwrap();
        assert!(predicted.iter().any(|it| it.server == server("ip")));
        assert_eq!(fixture.begin("v2"), "-ip -db.m1&+ip@m2 +db.m1@m1");
    }
}

#[test]
fn instance_depends_only_on_its_local_prerequisite() {
    let mut fixture = Fixture::new();
    fixture.after(put("db", "v1", |spec| spec.candidates = machines(&["m1", "m2"])));
    assert_eq!(fixture.after(put("app", "v1", |spec| relate(spec, &["db"], None))), "+app.m1@m1&+app.m2@m2");
    assert_eq!(fixture.after(Command::Restart { server: server("db.m2") }), "-app.m2 -db.m2 +db.m2@m2 +app.m2@m2");
    fixture
        .world
        .server("batch", |spec| (spec.apart_from, spec.candidates) = (vec![server("db")], machines(&["m1", "m3"])));
    assert_eq!(fixture.settle(), "+batch@m3");
}

#[test]
fn contradictions_are_refused() {
    let mut fixture = Fixture::new();
    fixture.world.server("web.old", |spec| relate(spec, &[], Some("db")));
    let plain =
        |name| Command::PutServer { server: server(name), spec: ServerSpec::new(["x"]).into(), if_version: None };
    for (command, reason) in [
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
        let refusal = fixture.after(command);
        assert!(refusal.contains(reason), "{reason}: {refusal}");
    }
}

#[test]
fn config_set_reloads_the_local_instance() {
    let reload = Hook { server: Some(server("db")), ..Hook::new(Vec::new(), 1) };
    let spec = SetSpec { reload: Some(reload), ..SetSpec::default() };
    let sent = Fixture::new().world.state.spec_for_member(&machine("m2"), &Arc::new(spec));
    assert_eq!(sent.reload.as_ref().unwrap().server, Some(server("db.m2")));
}

#[test]
fn any_sequence_of_events_ends_with_the_last_spec_everywhere() {
    for seed in 0..20 {
        let (mut fixture, mut rng) = (Fixture::new(), Rng(seed));
        for _ in 0..30 {
            let (machine_name, world) = (format!("m{}", 1 + rng.below(3)), &mut fixture.world);
            let name = if rng.below(2) == 0 { "db".to_owned() } else { format!("db.{machine_name}") };
            match rng.below(12) {
                0 | 1 => drop(world.apply(put("db", &machine_name, |_| ()))),
                2 => drop(world.apply(put("db", "v1", |spec| spec.candidates = machines(&[&machine_name])))),
                3 => world.close(&machine_name),
                4 => world.restart_agent(&machine_name),
                5 => world.drain(&machine_name, "repair"),
                6 => world.uncordon(&machine_name),
                7 => world.dead(&name, Some("exit 1")),
                8 => world.restart(&name),
                9 => world.set_wanted(&name, Wanted::Stopped),
                10 => world.set_wanted(&name, Wanted::Running),
                _ => world.now += INSTANCE_SOAK,
            }
            let mut plan = world.plan(Term(1));
            fixture.instances.extend(&mut plan, &world.state, world.now, Term(1));
            world.execute_orders(|| rng.below(2) == 0);
            plan.commands.into_iter().for_each(|command| drop(world.apply(command)));
        }
        for name in ["m1", "m2", "m3"] {
            fixture.world.restart_agent(name);
            fixture.world.uncordon(name);
        }
        fixture.world.set_wanted("db", Wanted::Running);
        fixture.roll("v9");
        assert_eq!((fixture.commands(), fixture.rollout()), ("v9 v9 v9".into(), InstanceRollout::Idle), "seed {seed}");
        assert!(fixture.world.state.servers().all(|(_, it)| it.is_staying()), "seed {seed}");
    }
}

#[test]
fn first_round_waits_for_a_machine_that_has_no_instance_yet() {
    for candidates in [&[][..], &["m1", "m2", "unknown"][..]] {
        let mut fixture = Fixture { world: World::with_three_machines(), ..Fixture::new() };
        fixture.world.close("m3");
        fixture.after(put("db", "v1", |spec| spec.candidates = machines(candidates)));
        assert_eq!(fixture.define_service(), "");
        assert_eq!(fixture.after(put("db", "v1", |spec| spec.candidates = machines(&["m1", "m2"]))), "*db.m1");
    }
}

#[test]
fn round_after_a_restore_waits_for_a_machine_that_got_its_instance_after_the_backup() {
    let mut fixture = Fixture::replicated();
    fixture.world.machine_with("m4", |_| ());
    fixture.world.state = fixture.world.state.restored(UnixMillis(1)).unwrap();
    ["m1", "m2", "m3"].into_iter().for_each(|name| fixture.world.restart_agent(name));
    assert!(!fixture.settle().contains('*'));
    fixture.world.restart_agent("m4");
    assert!(fixture.settle().contains('*'));
}

#[test]
fn rollout_and_drain_leave_one_replica_running() {
    let mut fixture = Fixture::replicated();
    fixture.follows = false;
    assert_eq!(fixture.roll("v2"), "-db.m2 +db.m2@m2");
    fixture.world.drain("m3", "repair");
    assert_eq!(fixture.settle(), "");
    fixture.follows = true;
    assert_eq!(fixture.settle(), "-db.m3");
    assert_matches!(fixture.rollout(), InstanceRollout::Blocked(reason) if reason.contains("m3 is drained"));
    fixture.world.uncordon("m3");
    fixture.settle();
    assert_eq!((fixture.commands(), fixture.rollout()), ("v2 v2 v2".into(), InstanceRollout::Idle));
}

#[test]
fn instances_need_no_standby() {
    let mut fixture = Fixture::new();
    ["m2", "m3"].into_iter().for_each(|name| fixture.world.close(name));
    assert_eq!((fixture.world.machine_of("db.m1"), missing(&fixture.world)), (Some("m1".into()), String::new()));
}
