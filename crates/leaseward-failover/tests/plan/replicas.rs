//! Services with `position`: rounds, planned moves and drains.

mod followers;

use leaseward_failover::plan::service::{ServicePlanner, next_host};
use leaseward_failover::predict::{loss_of, settled_state};
use leaseward_state::audit::Principal;
use leaseward_state::command::ServerReport;
use leaseward_state::internal::{
    Duty, DutyResult, Position, ReplicaAction, ReplicaHook, ReplicaRecord, ServiceExtension,
};
use leaseward_state::order::Action;
use leaseward_state::server::{ServerStatus, Wanted};
use leaseward_state::service::ServiceReport::{self, ActivateFailed, Activated, Claim, Deactivated, HostExited};
use leaseward_state::service::{Activation, MigrationPolicy, ServiceAction, ServiceSpec};
use leaseward_state::{Command, Reply, ServiceName, Term, UnixMillis};

use crate::world::{World, machine, machines, ms, server};

const ALL: [&str; 3] = ["a", "b", "c"];

fn db() -> ServiceName {
    "db".parse().expect("a name")
}

/// The servers `a` on m1, `b` on m2 and `c` on m3, and the service `db`.
struct Scene {
    world: World,
    planner: ServicePlanner,
}

impl Scene {
    fn servers() -> Self {
        let mut world = World::three();
        world.policy(|policy| policy.quarantine_losses = 0);
        for (name, on) in ALL.into_iter().zip(["m1", "m2", "m3"]) {
            world.server(name, |spec| spec.candidates = machines(&[on]));
        }
        world.converge();
        Self { world, planner: ServicePlanner::default() }
    }

    /// The primary is `a`, and the floor is 10.
    fn active(candidates: &[&str]) -> Self {
        let mut scene = Self::servers();
        scene.define(candidates, Some(0));
        candidates.iter().for_each(|name| scene.at(name, 0));
        assert_eq!(scene.host_after(0), "a");
        scene.activate(10);
        scene
    }

    /// Without `may_miss`, the service is an ordinary one.
    fn define(&mut self, candidates: &[&str], may_miss: Option<u32>) {
        let spec = ServiceSpec {
            candidates: candidates.iter().map(|name| server(name)).collect(),
            policy: MigrationPolicy::ExactlyOnce,
            activate: vec!["on".into()],
            activate_timeout_ms: 1_000,
            deactivate: vec!["off".into()],
            deactivate_timeout_ms: 1_000,
            environment: [].into(),
            check: None,
        };
        let hook = may_miss.map(|_| ReplicaHook { command: vec!["hook".into()], timeout_ms: 1_000 });
        let mut added = ServiceExtension::default();
        (added.position, added.follow, added.may_miss) = (hook.clone(), hook, may_miss.unwrap_or(0));
        let put = ServiceAction::Put { spec, if_version: None }.on(&db());
        assert!(self.accepts(put.extended(added, self.world.state.service_extension(&db()))));
    }

    fn accepts(&mut self, command: Command) -> bool {
        !matches!(self.world.apply(command), Reply::Refused(_))
    }

    fn activation(&self) -> Option<Activation> {
        self.world.state.service(&db())?.activation.clone()
    }

    fn replica(&self, name: &str) -> ReplicaRecord {
        self.world.state.replication(&db()).and_then(|it| it.replicas.get(&server(name))).cloned().unwrap_or_default()
    }

    fn result(&self, name: &str, result: DutyResult) -> Command {
        let replica = self.replica(name);
        ReplicaAction::Report(replica.run.expect("it runs"), replica.duty.expect("it has a duty"), result).on(&db())
    }

    #[track_caller]
    fn at(&mut self, name: &str, offset: u64) {
        assert!(self.accepts(self.result(name, DutyResult::At(Position(0, offset)))));
    }

    #[track_caller]
    fn report(&mut self, report: ServiceReport) {
        let at = self.activation().expect("it is granted");
        let attempt = at.claim.or(self.replica(at.server.as_str()).run.map(|run| run.attempt)).unwrap_or(0);
        assert!(self.accepts(ServiceAction::Report { token: at.token, attempt, report }.on(&db())));
    }

    fn activate(&mut self, offset: u64) {
        self.report(Claim);
        self.report(Activated);
        for name in ALL {
            match self.replica(name).duty {
                Some(Duty::Follow(_)) => assert!(self.accepts(self.result(name, DutyResult::Followed))),
                Some(_) => self.at(name, offset),
                None => {}
            }
        }
    }

    fn restart_in_place(&mut self, name: &str) {
        let run = self.replica(name).run.expect("it runs");
        let report = ServerReport::Status { status: ServerStatus::Running { pid: 8 }, restarts: run.attempt + 1 };
        assert!(self.accepts(Command::ReportServer { server: run.server, token: run.token, report }));
    }

    fn lose(&mut self, machine: &str) {
        self.world.close(machine);
        self.host_after(100);
    }

    fn begin_move(&mut self, to: &str) {
        assert!(self.accepts(ServiceAction::Move { to: server(to) }.on(&db())));
        self.report(Deactivated);
    }

    /// Plans before and after a wait. Returns the host, or an empty string.
    fn host_after(&mut self, wait_ms: u64) -> String {
        self.world = self.world.copy();
        for wait in [0, wait_ms, 0] {
            self.world.now += ms(wait);
            let mut plan = self.world.plan(Term(1));
            self.planner.extend(&mut plan, &self.world.state, self.world.now, Term(1));
            plan.commands.into_iter().for_each(|command| drop(self.world.apply(command)));
        }
        self.activation().map(|at| at.server.to_string()).unwrap_or_default()
    }

    /// Asserts that neither time nor a faulty leader ends the round.
    #[track_caller]
    fn assert_blocked(&mut self, text: &str) {
        assert_eq!(self.host_after(3_600_000), "");
        let service = self.world.state.service(&db()).expect("it exists").clone();
        let why = next_host(&self.world.state, &db(), &service).expect_err("it waits");
        assert!(why.contains(text), "{why}");
        for to in ALL.map(server) {
            assert!(!self.accepts(ServiceAction::Grant { to, seen: service.modified, term: Term(1) }.on(&db())));
        }
    }
}

#[test]
fn round_opens_after_fencing_and_promotes_the_highest_position() {
    let mut scene = Scene::active(&ALL);
    let predicted = settled_state(&scene.world.state, &loss_of(&scene.world.state, &machines(&["m1"]))).unwrap();
    assert_eq!(predicted.service_holder(&db()), Some(&server("b")));
    scene.world.close("m1");
    scene.host_after(99);
    assert_eq!(scene.replica("b").duty, None);
    scene.host_after(1);
    scene.at("b", 20);
    scene.assert_blocked("waiting for the position of c (b at 20)");
    let report = scene.result("c", DutyResult::At(Position(0, 30)));
    assert!(!scene.accepts(report.clone().by(Principal::Member(machine("m2")))));
    assert!(scene.accepts(report.by(Principal::Member(machine("m3")))));
    assert_eq!(scene.host_after(0), "c");
}

#[test]
fn restarted_primary_must_win_a_round_and_empty_instances_need_force() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.report(HostExited);
    for name in ["a", "b"] {
        scene.restart_in_place(name);
        scene.at(name, 0);
    }
    scene.assert_blocked("has not reached 10");
    assert!(scene.accepts(ReplicaAction::Force { to: server("b") }.on(&db())));
    assert_eq!(scene.host_after(0), "b");
    scene.activate(1);
    scene.lose("m2");
    scene.at("a", 1);
    assert_eq!(scene.host_after(0), "a");
}

#[test]
fn restart_voids_a_report_and_a_grant() {
    let mut scene = Scene::active(&ALL);
    scene.lose("m1");
    let old = scene.result("b", DutyResult::At(Position(0, 30)));
    scene.at("b", 30);
    scene.restart_in_place("b");
    assert!(!scene.accepts(old));
    scene.at("c", 20);
    scene.assert_blocked("position of b");
    scene.at("b", 30);
    let old = scene.result("c", DutyResult::At(Position(0, 20)));
    assert_eq!(scene.host_after(0), "b");
    let token = scene.activation().unwrap().token;
    assert!(!scene.accepts(ServiceAction::Report { token, attempt: 2, report: Claim }.on(&db())));
    scene.restart_in_place("b");
    assert!(scene.activation().is_none() && !scene.accepts(old));
    scene.at("b", 0);
    scene.at("c", 20);
    assert_eq!(scene.host_after(0), "c");
}

#[test]
fn dead_or_removed_replica_is_excused_only_up_to_the_primarys_later_position() {
    for candidates in [&ALL[..], &["a", "b"]] {
        let mut scene = Scene::active(&ALL);
        scene.define(candidates, Some(0));
        scene.world.close("m3");
        assert_eq!(scene.replica("a").duty, None);
        scene.host_after(100);
        scene.at("a", 50);
        scene.lose("m1");
        scene.at("b", 49);
        scene.assert_blocked("49");
        scene.at("b", 50);
        assert_eq!(scene.host_after(0), "b");
    }
}

#[test]
fn round_waits_for_a_removed_candidate_but_not_for_a_new_one() {
    let mut scene = Scene::active(&ALL);
    scene.lose("m1");
    scene.define(&["a", "b"], Some(0));
    scene.at("b", 20);
    scene.assert_blocked("position of c");
    scene.at("c", 30);
    scene.assert_blocked("has not reached 30");

    let mut scene = Scene::active(&["a", "b"]);
    scene.world.close("m3");
    scene.define(&ALL, Some(0));
    scene.lose("m1");
    scene.at("b", 20);
    assert_eq!(scene.host_after(0), "b");
}

#[test]
fn replica_that_was_away_replaces_the_primary_only_with_may_miss() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.lose("m2");
    scene.at("a", 20);
    scene.lose("m1");
    scene.world.machine_again("m2");
    scene.world.converge();
    scene.at("b", 20);
    scene.assert_blocked("position of a");
    scene.define(&["a", "b"], Some(1));
    assert_eq!(scene.host_after(9_999), "");
    assert_eq!(scene.host_after(1), "b");
}

#[test]
fn failed_activate_gains_nothing_from_its_own_history() {
    let mut scene = Scene::active(&ALL);
    scene.lose("m1");
    scene.at("b", 20);
    scene.at("c", 20);
    assert_eq!(scene.host_after(0), "b");
    [Claim, ActivateFailed("x".into()), Deactivated].into_iter().for_each(|report| scene.report(report));
    scene.at("b", 1_000);
    scene.at("c", 20);
    assert_eq!(scene.host_after(0), "c");
}

#[test]
fn planned_move_waits_for_the_old_primarys_position_and_no_third_candidate() {
    let mut scene = Scene::active(&ALL);
    scene.restart_in_place("b");
    assert!(!scene.accepts(ServiceAction::Move { to: server("b") }.on(&db())));
    scene.begin_move("c");
    scene.at("c", 20);
    assert_eq!(scene.host_after(0), "");
    scene.at("a", 30);
    assert_eq!(scene.host_after(9_000), "");
    scene.at("c", 30);
    assert_eq!(scene.host_after(0), "c");
}

#[test]
fn move_rolls_back_if_the_target_dies_or_the_old_position_is_unknown() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.begin_move("b");
    scene.at("b", 30);
    assert_eq!(scene.host_after(10_000), "a");
    scene.activate(30);
    scene.begin_move("b");
    scene.at("a", 40);
    scene.world.close("m2");
    assert_eq!(scene.host_after(0), "a");
}

#[test]
fn drain_retries_a_lagging_target_only_after_a_minute() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.world.drain("m1", "work");
    scene.host_after(0);
    scene.report(Deactivated);
    scene.at("a", 30);
    scene.at("b", 20);
    assert_eq!(scene.host_after(10_000), "a");
    assert!(scene.world.state.service(&db()).unwrap().failures[&server("b")].why.contains("has not reached 30"));
    scene.activate(30);
    scene.world.assert_plan("b failed to take it");
    for (wait, moves) in [(59_999, false), (1, true)] {
        scene.world.clock(wait);
        scene.host_after(wait);
        assert_eq!(scene.activation().unwrap().ending.is_some(), moves);
    }
}

#[test]
fn primarys_host_keeps_running_unchanged_until_a_replica_has_caught_up() {
    let changes: [fn(&mut World); 3] = [
        |world| world.wanted("a", Wanted::Stopped),
        |world| world.restart("a"),
        |world| world.server("a", |spec| spec.command = vec!["new".into()]),
    ];
    for change in changes {
        let mut scene = Scene::active(&ALL);
        let order = |scene: &Scene| scene.world.state.orders(&machine("m1")).remove(0).action;
        change(&mut scene.world);
        scene.report(Deactivated);
        [("a", 30), ("b", 20), ("c", 20)].into_iter().for_each(|(name, offset)| scene.at(name, offset));
        assert_eq!(scene.host_after(10_000), "a");
        scene.activate(30);
        scene.restart_in_place("b");
        scene.host_after(1_000);
        assert_eq!(scene.activation().unwrap().ending, None);
        scene.world.clock(60_000);
        scene.host_after(0);
        scene.report(Deactivated);
        scene.at("a", 30);
        assert!(matches!(order(&scene), Action::Run { spec, .. } if spec.command == ["serve"]));
        scene.at("c", 30);
        assert_eq!(scene.host_after(0), "c");
        scene.report(Claim);
        assert!(matches!(order(&scene), Action::Stop { .. }));
    }
}

#[test]
fn primarys_stop_waits_for_follow_but_not_for_a_stopped_replica() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.restart_in_place("b");
    scene.world.wanted("a", Wanted::Stopped);
    scene.host_after(1_000);
    assert_eq!(scene.activation().unwrap().ending, None);
    scene.world.wanted("b", Wanted::Stopped);
    scene.report(Deactivated);
    scene.at("a", 30);
    assert_eq!(scene.host_after(0), "");
    assert_eq!(scene.world.converge(), "-a&-b");
}

#[test]
fn agent_steps_down_only_for_its_own_primary() {
    let mut scene = Scene::active(&ALL);
    for (name, by, is_accepted) in [("b", "m2", false), ("a", "m2", false), ("a", "m1", true)] {
        let command = ReplicaAction::StepDown(scene.replica(name).run.unwrap()).on(&db());
        assert_eq!(scene.accepts(command.by(Principal::Member(machine(by)))), is_accepted);
    }
    assert!(scene.world.state.replication(&db()).unwrap().leaving().is_some());
}

#[test]
fn drain_moves_an_ordinary_service_and_new_keys_do_not_interrupt_it() {
    let mut scene = Scene::servers();
    scene.define(&ALL, None);
    scene.host_after(0);
    scene.activate(0);
    scene.world.drain("m2", "work");
    scene.world.drain("m1", "work");
    scene.host_after(0);
    scene.report(Deactivated);
    assert_eq!(scene.host_after(0), "c");
    scene.activate(0);
    let before = scene.activation();
    scene.define(&ALL, Some(0));
    assert!(matches!(ALL.map(|it| scene.replica(it).duty), [Some(Duty::Follow(_)), _, Some(Duty::Record(_))]));
    scene.define(&ALL, None);
    assert_eq!((scene.activation(), scene.world.state.replication(&db())), (before, None));
}

#[test]
fn round_after_a_restore_waits_for_every_candidate() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.world.state = scene.world.state.anew(UnixMillis(1)).unwrap();
    scene.world.machine_again("m2");
    scene.world.converge();
    scene.at("b", 20);
    scene.assert_blocked("position of a");
}

#[test]
fn replica_of_the_previous_primary_is_no_target_during_activate() {
    let mut scene = Scene::active(&ALL);
    scene.begin_move("b");
    scene.at("a", 20);
    scene.at("b", 20);
    assert_eq!(scene.host_after(0), "b");
    scene.report(Claim);
    assert!(!scene.accepts(ServiceAction::Move { to: server("c") }.on(&db())));
}
