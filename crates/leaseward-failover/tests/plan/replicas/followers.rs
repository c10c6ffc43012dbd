//! The check of followers, the lag limit, diverged instances, and drains of the last followers.

use leaseward_state::internal::{Duty, DutyResult, Position, ReplicaAction, ServiceExtension};
use leaseward_state::policy::Pause;
use leaseward_state::service::ServiceReport::HostExited;
use leaseward_state::service::{ServiceAction, ServiceCheck};

use super::{ALL, Scene, db, server};

impl Scene {
    fn change(&mut self, edit: impl FnOnce(&mut ServiceExtension)) {
        let state = &self.world.state;
        let spec = (*state.service(&db()).expect("it exists").spec).clone();
        let mut added = state.service_extension(&db()).expect("it has hooks").clone();
        edit(&mut added);
        assert!(self.accepts(ServiceAction::Put { spec, if_version: None }.on(&db()).extended(added, None)));
    }

    fn checked() -> Self {
        let mut scene = Self::active(&ALL);
        let check = ServiceCheck { command: vec!["check".into()], interval_ms: 1_000, timeout_ms: 1_000, misses: 1 };
        scene.change(|added| added.follow_check = Some(check));
        scene
    }

    #[track_caller]
    fn tell(&mut self, name: &str, result: DutyResult) {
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
    let mut scene = Scene::checked();
    scene.tell("b", DutyResult::Healthy(Some(7)));
    assert_eq!(scene.replica("b").lag, Some(7));

    scene.tell("b", DutyResult::Failed("no link".into()));
    assert!(matches!(scene.replica("b").duty, Some(Duty::Follow(_))));
    scene.tell("b", DutyResult::Followed);
    assert_eq!((scene.follows("b"), scene.replica("b").lag), (false, None));
    assert!(!scene.accepts(ServiceAction::Move { to: server("b") }.on(&db())));

    scene.tell("b", DutyResult::Healthy(None));
    assert!(scene.follows("b"));
}

#[test]
fn removing_the_check_clears_its_fault() {
    let mut scene = Scene::checked();
    scene.tell("b", DutyResult::Failed("wrong check".into()));
    scene.change(|added| added.follow_check = None);
    scene.tell("b", DutyResult::Followed);
    assert_eq!((scene.follows("b"), scene.replica("b").duty), (true, None));
}

#[test]
fn paused_follower_is_reported_but_repaired_only_after_the_pause() {
    let mut scene = Scene::checked();
    scene.world.pause("b", Some(Pause { why: "work".into(), until: None }));
    scene.tell("b", DutyResult::Failed("promoted".into()));
    assert!(!scene.follows("b") && matches!(scene.replica("b").duty, Some(Duty::Check(_))));

    scene.world.pause("b", None);
    scene.tell("b", DutyResult::Failed("promoted".into()));
    assert!(matches!(scene.replica("b").duty, Some(Duty::Follow(_))));
}

#[test]
fn diverged_instance_loses_a_tie() {
    let mut scene = Scene::active(&ALL);
    scene.lose_primary();
    scene.tell("b", DutyResult::Diverged(Position(0, 20)));
    scene.at("c", 20);
    assert_eq!(scene.host_after(0), "c");
}

#[test]
fn writes_that_only_a_diverged_instance_has_need_force() {
    let mut scene = Scene::active(&ALL);
    scene.lose_primary();
    scene.tell("b", DutyResult::Diverged(Position(0, 20)));
    scene.at("c", 19);
    scene.assert_blocked("b became a primary without `activate`");
    assert!(scene.accepts(ReplicaAction::Force { to: server("b") }.on(&db())));
    assert_eq!(scene.host_after(0), "b");
}

#[test]
fn adopted_data_wins_the_first_round_however_it_was_promoted() {
    let mut scene = Scene::servers();
    scene.define(&["a", "b"], Some(0));
    scene.at("a", 0);
    scene.tell("b", DutyResult::Diverged(Position(0, 20)));
    assert_eq!(scene.host_after(0), "b");
}

#[test]
fn lag_limit_holds_a_round_until_it_is_raised() {
    let mut scene = Scene::active(&ALL);
    scene.change(|added| added.max_lag = Some(100));
    scene.at("a", 500);
    scene.at("a", 1_000);
    scene.lose_primary();
    scene.at("b", 899);
    scene.at("c", 20);
    scene.assert_blocked("none is within `max_lag` of 1000");

    scene.change(|added| added.max_lag = Some(101));
    assert_eq!(scene.host_after(0), "b");
}

#[test]
fn lag_limit_of_a_former_primary_does_not_outlive_a_forced_move() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.change(|added| added.max_lag = Some(0));
    scene.at("a", 1_000);
    scene.lose_primary();
    scene.at("b", 20);
    assert!(scene.accepts(ReplicaAction::Force { to: server("b") }.on(&db())));
    assert_eq!(scene.host_after(0), "b");
    scene.activate(30);

    scene.report(HostExited);
    scene.restart_in_place("b");
    assert_eq!(scene.world.state.replication(&db()).expect("it has replicas").needed(), Position(0, 30));
}

#[test]
fn primary_that_keeps_crashing_waits_at_most_15_seconds() {
    let mut scene = Scene::active(&["a", "b"]);
    scene.world.clock(10_000);
    for seconds in [0, 0, 2, 4, 8, 15, 15] {
        let host = scene.activation().expect("it is active").server.to_string();
        scene.report(HostExited);
        scene.restart_in_place(&host);
        scene.at("a", 10);
        scene.at("b", 10);
        if seconds > 0 {
            assert_eq!(scene.host_after(seconds * 1_000 - 1), "");
        }
        assert_ne!(scene.host_after(1), "");
        scene.activate(10);
    }
}

#[test]
fn drain_of_a_follower_waits_only_below_min_followers() {
    let waits = |candidates: &[&str], min_followers, drained: &[&str]| {
        let mut scene = Scene::active(candidates);
        scene.change(|added| added.min_followers = min_followers);
        drained.iter().for_each(|machine| scene.world.drain(machine, "work"));
        let plan = scene.world.plan(leaseward_state::Term(1));
        let held = plan.waiting.iter().filter(|(_, why)| why.contains("min_followers"));
        held.map(|(name, _)| name.to_string()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(waits(&ALL, None, &["m2"]), "");
    assert_eq!(waits(&ALL, None, &["m2", "m3"]), "c");
    assert_eq!(waits(&ALL, Some(0), &["m2", "m3"]), "");
    assert_eq!(waits(&ALL, Some(2), &["m2"]), "b");
    assert_eq!(waits(&["a", "b"], None, &["m2"]), "");
    assert_eq!(waits(&["a", "b"], Some(1), &["m2"]), "b");
}
