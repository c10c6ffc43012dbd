//! The check of followers, the lag limit, diverged instances, and drains of the last followers.

use std::assert_matches;

use leaseward_state::Term;
use leaseward_state::policy::Pause;
use leaseward_state::service::ServiceReport::HostExited;
use leaseward_state::service::{
    Duty, DutyResult, Position, ReplicaAction, ServiceAction, ServiceCheck, ServiceExtension,
};

use super::{ALL, Fixture, db, server};
use crate::world::World;

impl Fixture {
    fn change(&mut self, edit: impl FnOnce(&mut ServiceExtension)) {
        let state = &self.world.state;
        let spec = (*state.service(&db()).expect("it exists").spec).clone();
        let mut added = state.service_extension(&db()).expect("it has hooks").clone();
        edit(&mut added);
        assert!(self.accepts(ServiceAction::Put { spec, if_version: None }.on(&db()).extended(added, None)));
    }

    fn checked() -> Self {
        let mut fixture = Self::active(&ALL);
        let check = ServiceCheck { command: vec!["check".into()], interval_ms: 1_000, timeout_ms: 1_000, misses: 1 };
        fixture.change(|added| added.follow_check = Some(check));
        fixture
    }

    #[track_caller]
    fn report_duty(&mut self, name: &str, result: DutyResult) {
        assert!(self.accepts(self.result(name, result)));
    }

    fn follows(&self, name: &str) -> bool {
        self.world.state.is_following(&db(), &server(name))
    }

    /// The primary's machine is lost and fenced.
    fn lose_primary(&mut self) {
        self.lose("m1");
        assert_eq!(self.host_after(3_600_000), "");
    }
}

#[test]
fn failed_check_runs_follow_and_stays_a_fault_until_the_check_passes() {
    let mut fixture = Fixture::checked();
    fixture.report_duty("b", DutyResult::Healthy(Some(7)));
    assert_eq!(fixture.replica("b").lag, Some(7));

    fixture.report_duty("b", DutyResult::Failed("no link".into()));
    assert_matches!(fixture.replica("b").duty, Some(Duty::Follow(_)));
    fixture.report_duty("b", DutyResult::Followed);
    assert_eq!((fixture.follows("b"), fixture.replica("b").lag), (false, None));
    assert!(!fixture.accepts(ServiceAction::Move { to: server("b") }.on(&db())));

    fixture.report_duty("b", DutyResult::Healthy(None));
    assert!(fixture.follows("b"));
}

#[test]
fn removing_the_check_clears_its_fault() {
    let mut fixture = Fixture::checked();
    fixture.report_duty("b", DutyResult::Failed("wrong check".into()));
    fixture.change(|added| added.follow_check = None);
    fixture.report_duty("b", DutyResult::Followed);
    assert_eq!((fixture.follows("b"), fixture.replica("b").duty), (true, None));
}

#[test]
fn paused_follower_is_reported_but_repaired_only_after_the_pause() {
    let mut fixture = Fixture::checked();
    fixture.world.pause("b", Some(Pause { why: "work".into(), until: None }));
    fixture.report_duty("b", DutyResult::Failed("promoted".into()));
    assert!(!fixture.follows("b") && matches!(fixture.replica("b").duty, Some(Duty::Check(_))));

    fixture.world.pause("b", None);
    fixture.report_duty("b", DutyResult::Failed("promoted".into()));
    assert_matches!(fixture.replica("b").duty, Some(Duty::Follow(_)));
}

#[test]
fn diverged_instance_loses_a_tie() {
    let mut fixture = Fixture::active(&ALL);
    fixture.lose_primary();
    fixture.report_duty("b", DutyResult::Diverged(Position(0, 20)));
    fixture.report_position("c", 20);
    assert_eq!(fixture.host_after(0), "c");
}

#[test]
fn writes_that_only_a_diverged_instance_has_need_force() {
    let mut fixture = Fixture::active(&ALL);
    fixture.lose_primary();
    fixture.report_duty("b", DutyResult::Diverged(Position(0, 20)));
    fixture.report_position("c", 19);
    fixture.assert_blocked("b became a primary without `activate`");
    assert!(fixture.accepts(ReplicaAction::Force { to: server("b") }.on(&db())));
    assert_eq!(fixture.host_after(0), "b");
}

#[test]
fn adopted_data_wins_the_first_round_however_it_was_promoted() {
    let mut fixture = Fixture::servers();
    fixture.define(&["a", "b"], Some(0));
    fixture.report_position("a", 0);
    fixture.report_duty("b", DutyResult::Diverged(Position(0, 20)));
    assert_eq!(fixture.host_after(0), "b");
}

/// The primary reports 500 and then 1000, and is lost. The best replica is at `offset`.
fn after_loss_with_replica_at(offset: u64) -> Fixture {
    let mut fixture = Fixture::active(&ALL);
    fixture.report_position("a", 500);
    fixture.report_position("a", 1_000);
    fixture.lose_primary();
    fixture.report_position("b", offset);
    fixture.report_position("c", 20);
    fixture
}

#[test]
fn only_a_replica_that_kept_up_replaces_a_lost_primary_by_default() {
    assert_eq!(after_loss_with_replica_at(500).host_after(0), "b");

    let mut fixture = after_loss_with_replica_at(499);
    fixture.assert_blocked("none kept up with the primary, which reached 1000");
    fixture.change(|added| added.max_lag = Some(501));
    assert_eq!(fixture.host_after(0), "b");
}

#[test]
fn stale_replica_wins_only_once_the_restarted_primary_has_reported_less() {
    for (offset, winner) in [(1_000, "a"), (0, "b")] {
        let mut fixture = Fixture::active(&["a", "b"]);
        fixture.report_position("a", 1_000);
        fixture.report_position("a", 1_000);
        fixture.report(HostExited);
        fixture.restart_in_place("a");
        fixture.report_position("b", 999);
        // It may load its data for a long time.
        assert_eq!(fixture.host_after(3_600_000), "");
        fixture.report_position("a", offset);
        assert_eq!(fixture.host_after(60_000), winner);
    }
}

#[test]
fn stored_service_reports_its_position_once_the_upgrade_is_finished() {
    let mut world = World::at_level(30);
    for name in ["m1", "m2", "m3"] {
        world.machine_with(name, |_| ());
    }
    let mut fixture = Fixture::servers_in(world);
    fixture.define(&["a"], Some(0));
    fixture.report_position("a", 0);
    assert_eq!(fixture.host_after(0), "a");
    fixture.activate(10);
    let record = fixture.world.state.replication(&db()).expect("it has replicas");
    assert_eq!((record.reached, record.reached_earlier, fixture.replica("a").duty), (None, None, None));

    fixture.world.finish_upgrade();
    assert_matches!(fixture.replica("a").duty, Some(Duty::Record(_)));
}

#[test]
fn lag_limit_holds_a_round_until_it_is_raised() {
    let mut fixture = Fixture::active(&ALL);
    fixture.change(|added| added.max_lag = Some(100));
    fixture.report_position("a", 500);
    fixture.report_position("a", 1_000);
    fixture.lose_primary();
    fixture.report_position("b", 899);
    fixture.report_position("c", 20);
    fixture.assert_blocked("none is within `max_lag` of 1000");

    fixture.change(|added| added.max_lag = Some(101));
    assert_eq!(fixture.host_after(0), "b");
}

#[test]
fn lag_limit_of_a_former_primary_does_not_outlive_a_forced_move() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.change(|added| added.max_lag = Some(0));
    fixture.report_position("a", 1_000);
    fixture.lose_primary();
    fixture.report_position("b", 20);
    assert!(fixture.accepts(ReplicaAction::Force { to: server("b") }.on(&db())));
    assert_eq!(fixture.host_after(0), "b");
    fixture.activate(30);

    fixture.report(HostExited);
    fixture.restart_in_place("b");
    assert_eq!(fixture.world.state.replication(&db()).expect("it has replicas").needed(), Position(0, 30));
}

#[test]
fn primary_that_keeps_crashing_waits_at_most_15_seconds() {
    let mut fixture = Fixture::active(&["a", "b"]);
    fixture.world.clock(10_000);
    for seconds in [0, 0, 2, 4, 8, 15, 15] {
        let host = fixture.activation().expect("it is active").server.to_string();
        fixture.report(HostExited);
        fixture.restart_in_place(&host);
        fixture.report_position("a", 10);
        fixture.report_position("b", 10);
        if seconds > 0 {
            assert_eq!(fixture.host_after(seconds * 1_000 - 1), "");
        }
        assert_ne!(fixture.host_after(1), "");
        fixture.activate(10);
    }
}

#[test]
fn drain_of_a_follower_waits_only_below_min_followers() {
    let waits = |candidates: &[&str], min_followers, drained: &[&str]| {
        let mut fixture = Fixture::active(candidates);
        fixture.change(|added| added.min_followers = min_followers);
        drained.iter().for_each(|machine| fixture.world.drain(machine, "work"));
        let plan = fixture.world.plan(Term(1));
        let held = plan.waiting.iter().filter(|(_, reason)| reason.contains("min_followers"));
        held.map(|(name, _)| name.to_string()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(waits(&ALL, None, &["m2"]), "");
    assert_eq!(waits(&ALL, None, &["m2", "m3"]), "c");
    assert_eq!(waits(&ALL, Some(0), &["m2", "m3"]), "");
    assert_eq!(waits(&ALL, Some(2), &["m2"]), "b");
    assert_eq!(waits(&["a", "b"], None, &["m2"]), "");
    assert_eq!(waits(&["a", "b"], Some(1), &["m2"]), "b");
}
