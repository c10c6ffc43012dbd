//! Scripts for rounds, planned moves, rolling updates and displacement. Each stages the violations of its mutants.

use leaseward_state::Command;
use leaseward_state::internal::Replication;
use leaseward_state::internal::SafetyRule::{
    AntiAffinity, CompanionStart, CompanionStop, Descendant, ExcuseBound, FollowRepair, LagLimit, MountStrays,
    MoveCatchUp, PositionFloor, PromoteHighest, RestartVoids, RolloutWaits, RoundAfterFence, RoundAwaits, ServiceFence,
    StandbyFit, UnitStrays,
};
use leaseward_state::machine::Cordon;
use leaseward_state::server::Wanted;

use super::{Scenario, machines};
use crate::clocks::{At, MS, SECOND};
use crate::judge::ADDRESS;
use crate::mutant::Mutant::Capability;
use crate::stage::{Cast, Stage};
use crate::workload::services::{SERVICE, move_to};
use crate::workload::store::{define_instances, define_limited_service};
use crate::workload::units::{DISK_SERVER, UNIT_SERVER};
use crate::workload::{Workload, name};

pub(super) const PRIMARY_CRASHES: Scenario = Scenario {
    name: "primary-crashes",
    cast: store,
    play: primary_crashes,
    notices: &[
        Capability(PromoteHighest),
        Capability(RoundAwaits),
        Capability(RestartVoids),
        Capability(PositionFloor),
    ],
};

pub(super) const PRIMARY_CUT_OFF: Scenario = Scenario {
    name: "primary-cut-off",
    cast: store,
    play: primary_cut_off,
    notices: &[Capability(ServiceFence), Capability(RoundAfterFence)],
};

pub(super) const REPLICA_STOPPED: Scenario =
    Scenario { name: "replica-stopped", cast: store, play: replica_stopped, notices: &[Capability(ExcuseBound)] };

pub(super) const PROMOTED_BY_HAND: Scenario = Scenario {
    name: "promoted-by-hand",
    cast: store,
    play: promoted_by_hand,
    notices: &[Capability(FollowRepair), Capability(Descendant)],
};

pub(super) const REPLICAS_LAG: Scenario =
    Scenario { name: "replicas-lag", cast: store, play: replicas_lag, notices: &[Capability(LagLimit)] };

pub(super) const PLANNED_MOVES: Scenario = Scenario {
    name: "planned-moves",
    cast: store,
    play: planned_moves,
    notices: &[Capability(CompanionStart), Capability(CompanionStop), Capability(MoveCatchUp)],
};

pub(super) const ROLLING_UPDATE: Scenario =
    Scenario { name: "rolling-update", cast: store, play: rolling_update, notices: &[Capability(RolloutWaits)] };

pub(super) const DISPLACEMENT: Scenario = Scenario {
    name: "displacement",
    cast: || Cast { servers: 3, workloads: &[Workload::Placement], ..store() },
    play: displacement,
    notices: &[Capability(AntiAffinity), Capability(StandbyFit)],
};

pub(super) const STRAY_UNIT: Scenario =
    Scenario { name: "stray-unit", play: stray_unit, notices: &[Capability(UnitStrays)], ..DISPLACEMENT };

pub(super) const STRAY_MOUNT: Scenario =
    Scenario { name: "stray-mount", play: stray_mount, notices: &[Capability(MountStrays)], ..DISPLACEMENT };

/// The time limit of each step. It is below the 10 s after which the leader gives up a wait.
const WITHIN: At = 8 * SECOND;

/// Enough for the leader to make a wrong decision, and for an agent to carry it out.
const DECISION: At = 600 * MS;

fn store() -> Cast {
    Cast { voters: 1, agents: 3, servers: 0, workloads: &[Workload::Store], ..machines() }
}

/// Waits until the store is whole. Returns the primary, the replica that wins a tie, and the other one.
fn roles(stage: &mut Stage) -> [usize; 3] {
    stage.until("the store is whole", WITHIN, |stage| stage.is_store_whole());
    let (mut hosts, primary) = ([0, 1, 2].map(|i| stage.agents().start + i), stage.judge.primary(stage.world.now));
    hosts.sort_by_key(|host| Some(*host) != primary);
    hosts
}

fn lag(stage: &mut Stage, host: usize, lags: bool) {
    stage.judge.store_faults(host, |it| it.lags = lags);
    stage.run_for(30 * MS);
}

fn mute(stage: &Stage, host: usize, is_mute: bool) {
    stage.judge.store_faults(host, |it| it.is_mute = is_mute);
}

fn want(stage: &mut Stage, host: usize, wanted: Wanted) {
    stage.operate(Command::SetWanted { server: stage.instance_on(host), wanted });
}

pub(super) fn drain(stage: &mut Stage, host: usize) {
    let cordon = Some(Cordon { why: "maintenance".into(), drains: true, quarantine: false, until: None });
    stage.operate(Command::Cordon { machine: name(stage.world.machines[host].host.name()), cordon });
}

fn until_primary(stage: &mut Stage, host: usize) {
    stage.until("the expected host is the primary, and has the address", WITHIN, |stage| {
        stage.judge.addressed_primary(stage.world.now) == Some(host)
    });
}

fn until_recorded(stage: &mut Stage, what: &str, holds: impl Fn(&Replication) -> bool) {
    stage.until(what, WITHIN, |stage| {
        stage.leader_state().is_some_and(|state| state.replication(&name(SERVICE)).is_some_and(&holds))
    });
}

/// The primary restarts empty, and the best replica is slow to report. That one then fails before it has fed another.
fn primary_crashes(stage: &mut Stage) {
    let [primary, behind, ahead] = roles(stage);
    lag(stage, behind, true);
    lag(stage, primary, true);
    mute(stage, ahead, true);
    stage.judge.crash_instance(primary, stage.world.now, true);
    stage.run_for(DECISION);
    mute(stage, ahead, false);
    until_primary(stage, ahead);
    stage.crash(ahead, true);
    until_recorded(stage, "a round opens", |round| round.is_open);
    stage.run_for(DECISION);
    stage.boot(ahead);
    until_primary(stage, ahead);
}

/// The primary does not learn that its session has ended. Before it is fenced, one replica overtakes the other.
fn primary_cut_off(stage: &mut Stage) {
    let [primary, early, late] = roles(stage);
    lag(stage, late, true);
    stage.isolate(primary, stage.voters(), true);
    stage.ends_session_of(primary);
    stage.run_for(300 * MS);
    mute(stage, late, true);
    lag(stage, early, true);
    lag(stage, late, false);
    let old = stage.instance_on(primary);
    stage.until("the primary is fenced", WITHIN, |stage| {
        stage.leader_state().is_some_and(|state| state.service_holder(&name(SERVICE)) != Some(&old))
    });
    stage.run_for(DECISION);
    mute(stage, late, false);
    until_primary(stage, late);
}

/// The only replica that has some writes is stopped. Then the primary restarts empty.
fn replica_stopped(stage: &mut Stage) {
    let [primary, behind, ahead] = roles(stage);
    lag(stage, behind, true);
    want(stage, ahead, Wanted::Stopped);
    let stopped = stage.instance_on(ahead);
    until_recorded(stage, "the stopped replica has a bound", |round| round.replicas[&stopped].bound.is_some());
    stage.judge.crash_instance(primary, stage.world.now, true);
    stage.run_for(DECISION);
    want(stage, ahead, Wanted::Running);
    until_primary(stage, ahead);
}

/// A replica is promoted by hand, and repaired. The second time, the primary fails before the check notices.
fn promoted_by_hand(stage: &mut Stage) {
    let [primary, preferred, other] = roles(stage);
    stage.judge.promote_by_hand(preferred);
    stage.until("follow repairs the replica", WITHIN, |stage| !stage.judge.is_diverged(preferred));

    roles(stage);
    stage.judge.promote_by_hand(preferred);
    stage.judge.crash_instance(primary, stage.world.now, true);
    until_primary(stage, other);
    roles(stage);
}

/// Both replicas fall far behind, and the primary loses power. The round must wait for it.
fn replicas_lag(stage: &mut Stage) {
    const MAX_LAG: u64 = 50;
    let [primary, one, other] = roles(stage);
    stage.operate(define_limited_service(0, 0, Some(MAX_LAG)));
    until_recorded(stage, "the primary reports its position", |round| round.reached.is_some());
    stage.judge.limit_lag(MAX_LAG);
    lag(stage, one, true);
    lag(stage, other, true);
    stage.run_for(5 * SECOND);

    stage.crash(primary, true);
    until_recorded(stage, "a round opens", |round| round.is_open);
    stage.run_for(DECISION);
    stage.boot(primary);
    until_primary(stage, primary);
    stage.operate(define_limited_service(0, 0, None));
}

/// The service moves while its address is slow to stop. Then its host is stopped, and drained, while both replicas lag.
fn planned_moves(stage: &mut Stage) {
    let [_, _, target] = roles(stage);
    stage.judge.stick_server(Some(name(ADDRESS)));
    stage.operate(move_to(stage.instance_on(target).as_str()));
    stage.run_for(300 * MS);
    stage.judge.stick_server(None);
    until_primary(stage, target);
    for drains in [false, true] {
        let [primary, target, other] = roles(stage);
        lag(stage, target, true);
        lag(stage, other, true);
        mute(stage, primary, true);
        if drains {
            drain(stage, primary);
        } else {
            want(stage, primary, Wanted::Stopped);
        }
        stage.run_for(DECISION);
        mute(stage, primary, false);
        lag(stage, target, false);
        until_primary(stage, target);
        stage.until("the old primary stops", WITHIN, |stage| stage.judge.working_instance(primary).is_none());
        lag(stage, other, false);
        want(stage, primary, Wanted::Running);
    }
}

/// A new spec restarts every instance once, and interrupts the service once.
fn rolling_update(stage: &mut Stage) {
    roles(stage);
    stage.operate(define_instances(1, Vec::new()));
    stage.until_counted(&["instances updated"]);
    stage.settle_store(100 * MS);
    let counts = ["instances updated", "service deactivations"].map(|what| stage.judge.counted(what));
    stage.until("three instances restart, the primary last", SECOND, |_| counts == [3, 1]);
}

fn until_placed(stage: &mut Stage, hosts: [Option<usize>; 3]) {
    stage.until(&format!("the servers run on {hosts:?}"), WITHIN, |stage| {
        ["s0", "s1", "s2"].map(|server| stage.judge.host_of(stage.world.now, server)) == hosts
    });
}

/// The unit of `s2` is found running on a standby. Its next start must be there, although it is sent elsewhere.
fn stray_unit(stage: &mut Stage) {
    let [m0, m1, m2] = [0, 1, 2].map(|i| stage.agents().start + i);
    until_placed(stage, [Some(m0), Some(m1), Some(m2)]);
    stage.judge.start_stray(m1);
    stage.until_counted(&["stray units"]);
    stage.operate(Command::Restart { server: name(UNIT_SERVER) });
    until_placed(stage, [Some(m0), Some(m1), Some(m1)]);
    stage.crash(m1, true);
    until_placed(stage, [Some(m0), Some(m2), Some(m2)]);
}

/// The disk of `s1` is found mounted on a standby. The server stays, but its next start waits for the unmount, also
/// while that standby is down.
fn stray_mount(stage: &mut Stage) {
    let [m0, m1, m2] = [0, 1, 2].map(|i| stage.agents().start + i);
    until_placed(stage, [Some(m0), Some(m1), Some(m2)]);
    stage.judge.mount_by_hand(Some(m2));
    stage.until_counted(&["stray mounts"]);
    stage.run_for(DECISION);
    until_placed(stage, [Some(m0), Some(m1), Some(m2)]);

    stage.operate(Command::Restart { server: name(DISK_SERVER) });
    until_placed(stage, [Some(m0), None, Some(m2)]);
    stage.crash(m2, true);
    until_placed(stage, [Some(m0), None, Some(m1)]);
    stage.run_for(DECISION);

    stage.judge.mount_by_hand(None);
    stage.boot(m2);
    stage.until("s1 runs again", WITHIN, |stage| stage.judge.host_of(stage.world.now, DISK_SERVER).is_some());
}

/// `s0` displaces a server that is slow to stop. Then it fails over, and the only free machine is unfit.
fn displacement(stage: &mut Stage) {
    let [m0, m1, m2] = [0, 1, 2].map(|i| stage.agents().start + i);
    until_placed(stage, [Some(m0), Some(m1), Some(m2)]);
    stage.judge.set_fit(m2, false);
    stage.until_counted(&["unfit standbys"]);
    stage.judge.stick(m1, true);
    drain(stage, m0);
    stage.run_for(DECISION);
    stage.judge.stick(m1, false);
    until_placed(stage, [Some(m1), Some(m2), Some(m2)]);
    stage.forgive();
    stage.judge.set_fit(m2, true);
    stage.judge.set_fit(m0, false);
    stage.until_counted(&["unfit standbys"]);
    stage.crash(m1, true);
    until_placed(stage, [Some(m2), Some(m0), None]);
}
