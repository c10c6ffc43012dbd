//! Services with `position`: rounds, planned moves and drains.

mod followers;

use std::assert_matches;

use leaseward_failover::plan::service::{ServicePlanner, next_host};
use leaseward_failover::predict::{loss_of, settled_state};
use leaseward_state::audit::Principal;
use leaseward_state::command::ServerReport;
use leaseward_state::order::Action;
use leaseward_state::server::{ServerStatus, Wanted};
use leaseward_state::service::ServiceReport::{
    ActivateFailed, Activated, Claim, Deactivated, HostExited, {self},
};
use leaseward_state::service::{
    Activation, Duty, DutyResult, MigrationPolicy, Position, ReplicaAction, ReplicaHook, ReplicaRecord, ServiceAction,
    ServiceExtension, ServiceSpec,
};
use leaseward_state::{Command, Reply, ServiceName, Term, UnixMillis};

use crate::world::{World, machine, machines, ms, server};

const ALL: [&str; 3] = ["a", "b", "c"];

fn db() -> ServiceName {
    "db".parse().expect("a name")
}

/// The servers `a` on m1, `b` on m2 and `c` on m3, and the service `db`.
struct Fixture {
    world: World,
    planner: ServicePlanner,
}

impl Fixture {
    fn servers() -> Self {
        Self::servers_in(World::with_three_machines())
    }

    fn servers_in(mut world: World) -> Self {
        world.policy(|policy| policy.quarantine_losses = 0);
        for (name, machine_name) in ALL.into_iter().zip(["m1", "m2", "m3"]) {
            world.server(name, |spec| spec.candidates = machines(&[machine_name]));
        }
        world.converge();
        Self { world, planner: ServicePlanner::default() }
    }

    /// The primary is `a`, and the floor is 10.
    fn active(candidates: &[&str]) -> Self {
        let mut fixture = Self::servers();
        fixture.define(candidates, Some(0));
        candidates.iter().for_each(|name| fixture.report_position(name, 0));
        assert_eq!(fixture.host_after(0), "a");
        fixture.activate(10);
        fixture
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
    fn report_position(&mut self, name: &str, offset: u64) {
        assert!(self.accepts(self.result(name, DutyResult::At(Position(0, offset)))));
    }

    #[track_caller]
    fn report(&mut self, report: ServiceReport) {
        let activation = self.activation().expect("it is granted");
        let attempt =
            activation.claim.or(self.replica(activation.server.as_str()).run.map(|run| run.attempt)).unwrap_or(0);
        assert!(self.accepts(ServiceAction::Report { token: activation.token, attempt, report }.on(&db())));
    }

    fn activate(&mut self, offset: u64) {
        self.report(Claim);
        self.report(Activated);
        for name in ALL {
            match self.replica(name).duty {
                Some(Duty::Follow(_)) => assert!(self.accepts(self.result(name, DutyResult::Followed))),
                Some(_) => self.report_position(name, offset),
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
        self.world = self.world.reload();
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
        let reason = next_host(&self.world.state, &db(), &service).expect_err("it waits");
        assert!(reason.contains(text), "{reason}");
        for to in ALL.map(server) {
            assert!(!self.accepts(ServiceAction::Grant { to, seen: service.modified, term: Term(1) }.on(&db())));
        }
    }
}

#[test]
fn round_opens_after_fencing_and_promotes_the_highest_position() {
    let mut fixture = Fixture::active(&ALL);
    let predicted = settled_state(&fixture.world.state, &loss_of(&fixture.world.state, &machines(&["m1"]))).unwrap();
    assert_eq!(predicted.service_holder(&db()), Some(&server("b")));
    fixture.world.close("m1");
    fixture.host_after(99);
    assert_eq!(fixture.replica("b").duty, None);
    fixture.host_after(1);
    fixture.report_position("b", 20);
    fixture.assert_blocked("waiting for the position of c (b at 20)");
    let report = fixture.result("c", DutyResult::At(Position(0, 30)));
    assert!(!fixture.accepts(report.clone().by(Principal::Member(machine("m2")))));
    assert!(fixture.accepts(report.by(Principal::Member(machine("m3")))));
    assert_eq!(fixture.host_after(0), "c");
}

#[test]
fn restarted_primary_must_win_a_round_and_empty_instances_need_force() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.report(HostExited);
    for name in ["a", "b"] {
        fixture.restart_in_place(name);
        fixture.report_position(name, 0);
    }
    fixture.assert_blocked("has not reached 10");
    assert!(fixture.accepts(ReplicaAction::Force { to: server("b") }.on(&db())));
    assert_eq!(fixture.host_after(0), "b");
    fixture.activate(1);
    fixture.lose("m2");
    fixture.report_position("a", 1);
    assert_eq!(fixture.host_after(0), "a");
}

#[test]
fn restart_voids_a_report_and_a_grant() {
    let mut fixture = Fixture::active(&ALL);
    fixture.lose("m1");
    let old = fixture.result("b", DutyResult::At(Position(0, 30)));
    fixture.report_position("b", 30);
    fixture.restart_in_place("b");
    assert!(!fixture.accepts(old));
    fixture.report_position("c", 20);
    fixture.assert_blocked("position of b");
    fixture.report_position("b", 30);
    let old = fixture.result("c", DutyResult::At(Position(0, 20)));
    assert_eq!(fixture.host_after(0), "b");
    let token = fixture.activation().unwrap().token;
    assert!(!fixture.accepts(ServiceAction::Report { token, attempt: 2, report: Claim }.on(&db())));
    fixture.restart_in_place("b");
    assert!(fixture.activation().is_none() && !fixture.accepts(old));
    fixture.report_position("b", 0);
    fixture.report_position("c", 20);
    assert_eq!(fixture.host_after(0), "c");
}

#[test]
fn dead_or_removed_replica_is_excused_only_up_to_the_primarys_later_position() {
    for candidates in [&ALL[..], &["a", "b"]] {
        let mut fixture = Fixture::active(&ALL);
        fixture.define(candidates, Some(0));
        fixture.world.close("m3");
        let early = fixture.result("a", DutyResult::At(Position(0, 40)));
        fixture.host_after(100);
        assert!(!fixture.accepts(early), "a position that was read before the stop is no bound");
        fixture.report_position("a", 50);
        fixture.lose("m1");
        fixture.report_position("b", 49);
        fixture.assert_blocked("49");
        fixture.report_position("b", 50);
        assert_eq!(fixture.host_after(0), "b");
    }
}

#[test]
fn round_waits_for_a_removed_candidate_but_not_for_a_new_one() {
    let mut fixture = Fixture::active(&ALL);
    fixture.lose("m1");
    fixture.define(&["a", "b"], Some(0));
    fixture.report_position("b", 20);
    fixture.assert_blocked("position of c");
    fixture.report_position("c", 30);
    fixture.assert_blocked("has not reached 30");

    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.world.close("m3");
    fixture.define(&ALL, Some(0));
    fixture.lose("m1");
    fixture.report_position("b", 20);
    assert_eq!(fixture.host_after(0), "b");
}

#[test]
fn replica_that_was_away_replaces_the_primary_only_with_may_miss() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.lose("m2");
    fixture.report_position("a", 20);
    fixture.lose("m1");
    fixture.world.restart_agent("m2");
    fixture.world.converge();
    fixture.report_position("b", 20);
    fixture.assert_blocked("position of a");
    fixture.define(&["a", "b"], Some(1));
    assert_eq!(fixture.host_after(9_999), "");
    assert_eq!(fixture.host_after(1), "b");
}

#[test]
fn failed_activate_gains_nothing_from_its_own_history() {
    let mut fixture = Fixture::active(&ALL);
    fixture.lose("m1");
    fixture.report_position("b", 20);
    fixture.report_position("c", 20);
    assert_eq!(fixture.host_after(0), "b");
    [Claim, ActivateFailed("x".into()), Deactivated].into_iter().for_each(|report| fixture.report(report));
    fixture.report_position("b", 1_000);
    fixture.report_position("c", 20);
    assert_eq!(fixture.host_after(0), "c");
}

#[test]
fn planned_move_waits_for_the_old_primarys_position_and_no_third_candidate() {
    let mut fixture = Fixture::active(&ALL);
    fixture.restart_in_place("b");
    assert!(!fixture.accepts(ServiceAction::Move { to: server("b") }.on(&db())));
    fixture.begin_move("c");
    fixture.report_position("c", 20);
    assert_eq!(fixture.host_after(0), "");
    fixture.report_position("a", 30);
    assert_eq!(fixture.host_after(9_000), "");
    fixture.report_position("c", 30);
    assert_eq!(fixture.host_after(0), "c");
}

#[test]
fn move_rolls_back_if_the_target_dies_or_the_old_position_is_unknown() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.begin_move("b");
    fixture.report_position("b", 30);
    assert_eq!(fixture.host_after(10_000), "a");
    fixture.activate(30);
    fixture.begin_move("b");
    fixture.report_position("a", 40);
    fixture.world.close("m2");
    assert_eq!(fixture.host_after(0), "a");
}

#[test]
fn drain_retries_a_lagging_target_only_after_a_minute() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.world.drain("m1", "work");
    fixture.host_after(0);
    fixture.report(Deactivated);
    fixture.report_position("a", 30);
    fixture.report_position("b", 20);
    assert_eq!(fixture.host_after(10_000), "a");
    assert!(
        fixture.world.state.service(&db()).unwrap().failures[&server("b")].why.reason().contains("has not reached 30")
    );
    fixture.activate(30);
    fixture.world.assert_plan("b failed to take it");
    for (wait, moves) in [(59_999, false), (1, true)] {
        fixture.world.clock(wait);
        fixture.host_after(wait);
        assert_eq!(fixture.activation().unwrap().ending.is_some(), moves);
    }
}

#[test]
fn primarys_host_keeps_running_unchanged_until_a_replica_has_caught_up() {
    let changes: [fn(&mut World); 3] = [
        |world| world.set_wanted("a", Wanted::Stopped),
        |world| world.restart("a"),
        |world| world.server("a", |spec| spec.command = vec!["new".into()]),
    ];
    for change in changes {
        let mut fixture = Fixture::active(&ALL);
        let order = |fixture: &Fixture| fixture.world.state.orders(&machine("m1")).remove(0).action;
        change(&mut fixture.world);
        fixture.report(Deactivated);
        [("a", 30), ("b", 20), ("c", 20)].into_iter().for_each(|(name, offset)| fixture.report_position(name, offset));
        assert_eq!(fixture.host_after(10_000), "a");
        fixture.activate(30);
        fixture.restart_in_place("b");
        fixture.host_after(1_000);
        assert_eq!(fixture.activation().unwrap().ending, None);
        fixture.world.clock(60_000);
        fixture.host_after(0);
        fixture.report(Deactivated);
        fixture.report_position("a", 30);
        assert_matches!(order(&fixture), Action::Run { spec, .. } if spec.command == ["serve"]);
        fixture.report_position("c", 30);
        assert_eq!(fixture.host_after(0), "c");
        fixture.report(Claim);
        assert_matches!(order(&fixture), Action::Stop { .. });
    }
}

#[test]
fn primarys_stop_waits_for_follow_but_not_for_a_stopped_replica() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.restart_in_place("b");
    fixture.world.set_wanted("a", Wanted::Stopped);
    fixture.host_after(1_000);
    assert_eq!(fixture.activation().unwrap().ending, None);
    fixture.world.set_wanted("b", Wanted::Stopped);
    fixture.report(Deactivated);
    fixture.report_position("a", 30);
    assert_eq!(fixture.host_after(0), "");
    assert_eq!(fixture.world.converge(), "-a&-b");
}

#[test]
fn agent_steps_down_only_for_its_own_primary() {
    let mut fixture = Fixture::active(&ALL);
    for (name, by, is_accepted) in [("b", "m2", false), ("a", "m2", false), ("a", "m1", true)] {
        let command = ReplicaAction::StepDown(fixture.replica(name).run.unwrap()).on(&db());
        assert_eq!(fixture.accepts(command.by(Principal::Member(machine(by)))), is_accepted);
    }
    assert!(fixture.world.state.replication(&db()).unwrap().leaving().is_some());
}

#[test]
fn drain_moves_an_ordinary_service_and_new_keys_do_not_interrupt_it() {
    let mut fixture = Fixture::servers();
    fixture.define(&ALL, None);
    fixture.host_after(0);
    fixture.activate(0);
    fixture.world.drain("m2", "work");
    fixture.world.drain("m1", "work");
    fixture.host_after(0);
    fixture.report(Deactivated);
    assert_eq!(fixture.host_after(0), "c");
    fixture.activate(0);
    let before = fixture.activation();
    fixture.define(&ALL, Some(0));
    assert_matches!(ALL.map(|it| fixture.replica(it).duty), [Some(Duty::Follow(_)), _, Some(Duty::Record(_))]);
    fixture.define(&ALL, None);
    assert_eq!((fixture.activation(), fixture.world.state.replication(&db())), (before, None));
}

#[test]
fn round_after_a_restore_waits_for_every_candidate() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.world.state = fixture.world.state.restored(UnixMillis(1)).unwrap();
    fixture.world.restart_agent("m2");
    fixture.world.converge();
    fixture.report_position("b", 20);
    fixture.assert_blocked("position of a");
}

#[test]
fn replica_of_the_previous_primary_is_no_target_during_activate() {
    let mut fixture = Fixture::active(&ALL);
    fixture.begin_move("b");
    fixture.report_position("a", 20);
    fixture.report_position("b", 20);
    assert_eq!(fixture.host_after(0), "b");
    fixture.report(Claim);
    assert!(!fixture.accepts(ServiceAction::Move { to: server("c") }.on(&db())));
}
