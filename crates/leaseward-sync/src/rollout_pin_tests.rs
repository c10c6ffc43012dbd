//! Tests that pinned members are excluded from a rollout and do not count as validating its version.

use super::*;

const MACHINES: [&str; 3] = ["m1", "m2", "m3"];

impl Cluster {
    /// The canary has version 2, which is baking.
    fn baking() -> Self {
        let rule = RolloutRule { canaries: 1, bake_ms: 1_000, ..RolloutRule::default() };
        let mut this = Self::first(&MACHINES, DrainRule::Never, rule);
        this.steer(1, RolloutAction::Finish);
        this.applied(&MACHINES, 1);
        this.publish();
        assert_eq!(this.step(0), "m1");
        this.applied(&["m1"], 2);
        this
    }

    fn steer(&mut self, version: u64, steer: RolloutAction) {
        self.done(Command::SteerRollout { set: app(), version, steer, by: "ann".into() });
    }

    fn pin_as_is(&mut self, machine: Option<&str>) {
        let pin = Some(Pin { version: None, by: "ann".into(), why: String::new() });
        self.done(Command::PinSet { set: app(), machine: machine.map(name), pin });
    }

    /// Returns the version that each should have.
    fn wanted(&self) -> [u64; 3] {
        let (state, set) = (&self.state, self.state.set(&app()).unwrap());
        let version_of =
            |member: MachineName| state.wanted_version(&app(), set, &member, state.machine(&member)?)?.live;
        MACHINES.map(|machine| version_of(name(machine)).map_or(0, |live| live.number))
    }

    fn base(&self) -> u64 {
        self.state.set(&app()).unwrap().settled()
    }
}

#[test]
fn version_is_not_considered_good_because_members_without_it_are_pinned() {
    for pinned in [&[None][..], &[Some("m2"), Some("m3")]] {
        let mut cluster = Cluster::baking();
        pinned.iter().for_each(|machine| cluster.pin_as_is(*machine));
        cluster.publish();
        pinned.iter().for_each(|machine| cluster.pin(*machine, None));
        assert_eq!((cluster.base(), cluster.wanted()), (1, [2, 1, 1]), "{pinned:?}");
    }
}

#[test]
fn member_unpinned_during_a_rollout_keeps_its_version_until_released() {
    for is_finished in [false, true] {
        let mut cluster = Cluster::baking();
        if is_finished {
            cluster.steer(2, RolloutAction::Finish);
        }
        cluster.pin(None, Some(1));
        cluster.applied(&MACHINES, 1);
        cluster.publish();
        cluster.pin(None, None);
        assert_eq!(cluster.wanted(), [1, 1, 1], "the pinned members never ran v2");
        assert_eq!((cluster.step(0), cluster.wanted()), ("m1".into(), [3, 1, 1]));
        cluster.applied(&["m1"], 3);
        assert_eq!(cluster.step(1_000), "m2 m3");
    }
}

#[test]
fn pin_at_the_rolling_version_ends_when_lifted() {
    let mut cluster = Cluster::baking();
    cluster.pin(None, Some(2));
    cluster.applied(&["m2"], 2);
    cluster.pin(None, None);
    assert_eq!(cluster.wanted(), [2, 1, 1]);
}

#[test]
fn permanently_pinned_machine_does_not_block_the_others() {
    let mut cluster = Cluster::baking();
    cluster.pin_as_is(Some("m3"));
    assert_eq!(cluster.step(1_000), "m2");
    cluster.applied(&["m2"], 2);
    cluster.publish();
    assert_eq!(cluster.base(), 2);
}

#[test]
fn lost_canary_blocks_the_rollout_even_if_the_others_are_pinned() {
    let mut cluster = Cluster::baking();
    ["m2", "m3"].into_iter().for_each(|machine| cluster.pin_as_is(Some(machine)));
    cluster.lose("m1");
    assert_eq!(cluster.step(5_000), "wait");
    cluster.open("m1");
    assert_eq!(cluster.step(5_000), "finish");
}

#[test]
fn removed_machine_leaves_no_pin_to_its_successor() {
    let mut cluster = Cluster::baking();
    cluster.pin_as_is(Some("m3"));
    cluster.steer(2, RolloutAction::Finish);
    cluster.publish();
    cluster.lose("m3");
    cluster.done(Command::RemoveMachine { machine: name("m3") });
    cluster.open("m3");
    assert_eq!(cluster.wanted(), [2, 2, 2]);
}

#[test]
fn briefly_empty_set_does_not_skip_the_bake() {
    let mut cluster = Cluster::baking();
    let spec = SetSpec::clone(&cluster.state.set(&app()).unwrap().spec);
    let mistyped = SetSpec { members: [("role".into(), "typo".into())].into(), ..spec.clone() };
    for (spec, next) in [(mistyped.clone(), "wait"), (spec, "wait 1000 ms"), (mistyped, "wait")] {
        let if_version = Some(cluster.state.set(&app()).unwrap().spec_version);
        cluster.done(Command::PutSet { set: app(), spec: Box::new(spec), if_version });
        assert_eq!(cluster.step(0), next);
    }
    cluster.publish();
    assert_eq!(cluster.step(0), "wait");
}

#[test]
fn version_published_without_members_waits_for_its_canary() {
    let mut cluster = Cluster::baking();
    cluster.steer(2, RolloutAction::Finish);
    let spec = SetSpec::clone(&cluster.state.set(&app()).unwrap().spec);
    let mistyped = SetSpec { members: [("role".into(), "typo".into())].into(), ..spec.clone() };
    cluster.done(Command::PutSet { set: app(), spec: Box::new(mistyped), if_version: None });
    cluster.publish();
    assert_eq!(cluster.step(0), "wait");
    let if_version = Some(cluster.state.set(&app()).unwrap().spec_version);
    cluster.done(Command::PutSet { set: app(), spec: Box::new(spec), if_version });
    assert_eq!(cluster.step(0), "m1");
}

/// Version 2 is released to all members. `machines` reject it, and none has applied it.
fn refused_by(machines: &[&str]) -> Cluster {
    let mut cluster = Cluster::baking();
    cluster.steer(2, RolloutAction::Finish);
    cluster.applied(&MACHINES, 1);
    for machine in machines {
        cluster.report(machine, 1, SyncState::Rejected { version: 2, why: "its check fails".into() });
    }
    cluster
}

#[test]
fn version_rejected_by_all_is_no_rollback_or_restore_target() {
    let mut cluster = refused_by(&MACHINES);
    let restored = cluster.state.restored(UnixMillis(0)).unwrap();
    assert_eq!(restored.set(&app()).unwrap().newest().unwrap().parent, 1);
    cluster.publish();
    assert_eq!((cluster.base(), cluster.wanted()), (1, [2, 2, 2]), "no member is assigned an older version");
    assert_eq!((cluster.step(0), cluster.wanted()), ("m1".into(), [3, 2, 2]));
    cluster.applied(&["m1"], 3);
    cluster.steer(3, RolloutAction::Abort);
    assert_eq!(cluster.state.set(&app()).unwrap().newest().unwrap().message, "back to v1: v3 aborted");
    cluster.state.check_invariants().unwrap();
}

#[test]
fn disconnected_member_is_not_released_for_a_version_the_others_rejected() {
    let mut cluster = refused_by(&["m1", "m2"]);
    cluster.lose("m3");
    cluster.publish();
    cluster.open("m3");
    assert_eq!((cluster.base(), cluster.wanted()), (1, [2, 2, 1]));
}

#[test]
fn version_stays_the_rollback_target_while_a_member_has_or_may_apply_it() {
    for has_version in [false, true] {
        let mut cluster = refused_by(&["m1", "m2"]);
        if has_version {
            cluster.applied(&["m3"], 2);
            cluster.lose("m3");
        }
        cluster.publish();
        assert_eq!(cluster.base(), 2);
    }
}
