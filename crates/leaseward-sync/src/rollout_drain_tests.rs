//! Tests how many machines a rollout drains at once, including during rollbacks and overlapping versions.

use super::*;

#[test]
fn only_one_set_drains_at_a_time_except_on_drained_machines() {
    let rollout = RolloutRule { max_unavailable: 1, ..RolloutRule::default() };
    let spec = SetSpec { rollout: rollout.clone(), drain: DrainRule::Always, ..SetSpec::default() };
    let mut cluster = Cluster::new(&["a", "b"], rollout);
    cluster.done(Command::PutSet { set: app(), spec: Box::new(spec.clone()), if_version: None });
    let web = SetName::new("web").unwrap();
    cluster.set = web.clone();
    cluster.begin(&["a", "b"], spec);
    cluster.set = app();
    assert_eq!(cluster.step(0), "a");
    cluster.set = web.clone();
    assert_eq!(cluster.step(0), "a", "the machine is already drained");
    cluster.applied(&["a"], 2);
    assert_eq!(cluster.step(0), "wait", "b would drain while a is drained for the other set");
    let set = cluster.state.set(&web).unwrap();
    assert_eq!(waits_for(&cluster.state, &web, set, set.rollout.as_ref().unwrap()), BTreeSet::from([name("a")]));
    cluster.set = app();
    cluster.applied(&["a"], 2);
    cluster.set = web;
    assert_eq!(cluster.step(0), "b");
}

#[test]
fn machines_drained_by_an_operator_count_as_unavailable() {
    let machines = ["a", "b", "c"];
    let mut cluster =
        Cluster::draining(&machines, &machines, RolloutRule { max_unavailable: 2, ..RolloutRule::default() });
    let cordon = Cordon { why: "firmware".into(), drains: true, quarantine: false, until: None };
    cluster.done(Command::Cordon { machine: name("c"), cordon: Some(cordon) });
    assert_eq!((cluster.step(0), cluster.step(0)), ("a".into(), "wait".into()), "b is the last one that serves");
}

#[test]
fn rollback_drains_machines_one_at_a_time() {
    let machines = ["m1", "m2", "m3", "m4"];
    let rollout = RolloutRule { bake_ms: 100, ..RolloutRule::default() };
    let mut cluster = Cluster::draining(&machines, &machines, rollout);
    for machine in &machines[..3] {
        assert_eq!((cluster.step(500), cluster.step(500)), ((*machine).to_owned(), "wait".to_owned()));
        cluster.applied(&[machine], 2);
    }
    let steer = RolloutAction::Abort;
    cluster.done(Command::SteerRollout { set: cluster.set.clone(), version: 2, steer, by: "ann".into() });
    assert_eq!(cluster.step(0), "m4", "the member already has the rollback target");
    // A member that fails, or is slow with the version that it already has, blocks no other.
    assert_eq!((cluster.step(0), cluster.step(0)), ("m1".into(), "wait".into()));
    cluster.applied(&["m4"], 3);
    cluster.report("m1", 2, SyncState::Rejected { version: 3, why: "no".into() });
    assert_eq!(cluster.step(0), "m2");
    cluster.applied(&["m2"], 3);
    assert_eq!(cluster.step(0), "m3");
    cluster.lose("m3");
    assert_eq!((cluster.step(0), cluster.step(0)), ("finish".into(), "over".into()));
}

#[test]
fn failed_member_does_not_stop_an_at_once_rollout() {
    let machines = ["m1", "m2", "m3", "m4"];
    let mut cluster = Cluster::draining(&machines, &machines[..3], RolloutRule::default());
    assert_eq!(cluster.step(0), "m4", "the member has no version");
    cluster.applied(&["m4"], 2);
    assert_eq!(cluster.step(0), "m1");
    cluster.refuses("m1");
    assert_eq!(cluster.step(0), "m2");
    cluster.lose("m2");
    assert_eq!((cluster.step(0), cluster.step(0)), ("m3".into(), "wait".into()));
    cluster.applied(&["m3"], 2);
    assert_eq!((cluster.step(0), cluster.step(0)), ("finish".into(), "over".into()));

    // If every member rejects a version, the machines are not at fault.
    cluster.open("m2");
    cluster.applied(&machines, 2);
    cluster.publish();
    for machine in ["m1", "m2"] {
        assert_eq!(cluster.step(0), machine);
        cluster.report(machine, 2, SyncState::Rejected { version: 3, why: "no".into() });
    }
    assert!(cluster.step(0).starts_with("halt: refused by 2 of its members"));
}

#[test]
fn member_with_a_rolled_back_version_gets_the_next_one_first() {
    let machines = ["m1", "m2", "m3"];
    let rollout = RolloutRule { canaries: 1, bake_ms: 60_000, ..RolloutRule::default() };
    let mut cluster = Cluster::draining(&machines, &machines, rollout);
    for machine in ["m1", "m2"] {
        assert_eq!(cluster.step(60_000), machine);
        cluster.applied(&[machine], 2);
    }
    let steer = RolloutAction::Abort;
    cluster.done(Command::SteerRollout { set: cluster.set.clone(), version: 2, steer, by: "ann".into() });
    cluster.publish();
    assert_eq!((cluster.step(0), cluster.step(0)), ("m1".into(), "wait".into()));
    cluster.applied(&["m1"], 4);
    assert_eq!(cluster.step(0), "m2", "the member does not wait for the bake");
    cluster.applied(&["m2"], 4);
    assert_eq!(cluster.step(0), "wait 60000 ms");
    assert_eq!(cluster.step(60_000), "m3");
}

#[test]
fn consecutive_versions_drain_only_one_machine() {
    let machines = ["m1", "m2", "m3"];
    let mut cluster = Cluster::draining(&machines, &machines, RolloutRule::default());
    assert_eq!(cluster.step(0), "m1");
    for version in 3..6 {
        cluster.report("m1", 1, SyncState::Draining);
        cluster.publish();
        assert_eq!(
            (cluster.step(0), cluster.step(0)),
            ("m1".into(), "wait".into()),
            "the machine is drained for v{version}"
        );
    }
    cluster.applied(&["m1"], 5);
    assert_eq!((cluster.step(0), cluster.step(0)), ("m2".into(), "wait".into()));
}

#[test]
fn canary_waits_for_a_drain_of_the_previous_version() {
    let rollout = RolloutRule { canaries: 1, bake_ms: 100, ..RolloutRule::default() };
    let mut cluster = Cluster::draining(&["a", "b"], &["a", "b"], rollout);
    assert_eq!(cluster.step(0), "a");
    cluster.applied(&["a"], 2);
    assert_eq!(cluster.step(100), "b");
    cluster.report("b", 1, SyncState::Draining);
    cluster.publish();
    assert_eq!(cluster.step(0), "wait", "no machine would be serving");
    cluster.applied(&["b"], 2);
    assert_eq!((cluster.step(0), cluster.step(0)), ("a".into(), "wait".into()));
    cluster.applied(&["a"], 3);
    assert_eq!((cluster.step(40), cluster.step(100)), ("wait 60 ms".into(), "b".into()));
}

#[test]
fn member_about_to_apply_a_rolled_back_version_counts_as_unavailable() {
    let machines = ["m1", "m2", "m3"];
    let mut cluster = Cluster::draining(&machines, &machines, RolloutRule::default());
    assert_eq!(cluster.step(0), "m1");
    cluster.applied(&["m1"], 2);
    assert_eq!(cluster.step(0), "m2");
    let (command, elapsed_ms, timeout_ms) = ("reload".to_owned(), 0, 1);
    cluster.report("m2", 1, SyncState::Running { version: 2, step: SetStep::Reload, command, elapsed_ms, timeout_ms });
    let steer = RolloutAction::Abort;
    cluster.done(Command::SteerRollout { set: cluster.set.clone(), version: 2, steer, by: "ann".into() });
    assert_eq!((cluster.step(0), cluster.step(0)), ("m2 m3".into(), "wait".into()), "m2 is drained");
    // Its reload ended after all.
    cluster.applied(&["m2"], 2);
    assert_eq!(cluster.step(0), "wait");
    cluster.applied(&["m2", "m3"], 3);
    assert_eq!(cluster.step(0), "m1");
}
