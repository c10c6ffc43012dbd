//! Scripts for rounds, planned moves, rolling updates and displacement. Each stages the violations of its mutants.

use leaseward_state::Command;
use leaseward_state::machine::Cordon;
use leaseward_state::rules::SafetyRule::{
    AntiAffinity, CompanionStart, CompanionStop, Descendant, ExcuseBound, FollowRepair, LagLimit, MountStrays,
    MoveCatchUp, PositionFloor, PromoteHighest, RestartVoids, RolloutWaits, RoundAfterFence, RoundAwaits, ServiceFence,
    StandbyFit, UnitStrays,
};
use leaseward_state::server::Wanted;
use leaseward_state::service::Replication;

use super::{Scenario, machines};
use crate::checker::ADDRESS;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, Setup};
use crate::mutant::Mutant::Capability;
use crate::workload::services::{SERVICE, move_to};
use crate::workload::store::{define_instances, define_limited_service};
use crate::workload::units::{DISK_SERVER, UNIT_SERVER};
use crate::workload::{Workload, name};

pub(super) const PRIMARY_CRASHES: Scenario = Scenario {
    name: "primary-crashes",
    setup: store,
    script: primary_crashes,
    detects: &[
        Capability(PromoteHighest),
        Capability(RoundAwaits),
        Capability(RestartVoids),
        Capability(PositionFloor),
    ],
};

pub(super) const PRIMARY_CUT_OFF: Scenario = Scenario {
    name: "primary-cut-off",
    setup: store,
    script: primary_cut_off,
    detects: &[Capability(ServiceFence), Capability(RoundAfterFence)],
};

pub(super) const REPLICA_STOPPED: Scenario =
    Scenario { name: "replica-stopped", setup: store, script: replica_stopped, detects: &[Capability(ExcuseBound)] };

pub(super) const PROMOTED_BY_HAND: Scenario = Scenario {
    name: "promoted-by-hand",
    setup: store,
    script: promoted_by_hand,
    detects: &[Capability(FollowRepair), Capability(Descendant)],
};

pub(super) const REPLICAS_LAG: Scenario =
    Scenario { name: "replicas-lag", setup: store, script: replicas_lag, detects: &[Capability(LagLimit)] };

pub(super) const REPLICAS_STALE: Scenario = Scenario { name: "replicas-stale", script: replicas_stale, ..REPLICAS_LAG };

pub(super) const PLANNED_MOVES: Scenario = Scenario {
    name: "planned-moves",
    setup: store,
    script: planned_moves,
    detects: &[Capability(CompanionStart), Capability(CompanionStop), Capability(MoveCatchUp)],
};

pub(super) const ROLLING_UPDATE: Scenario =
    Scenario { name: "rolling-update", setup: store, script: rolling_update, detects: &[Capability(RolloutWaits)] };

pub(super) const DISPLACEMENT: Scenario = Scenario {
    name: "displacement",
    setup: || Setup { servers: 3, workloads: &[Workload::Placement], ..store() },
    script: displacement,
    detects: &[Capability(AntiAffinity), Capability(StandbyFit)],
};

pub(super) const STRAY_UNIT: Scenario =
    Scenario { name: "stray-unit", script: stray_unit, detects: &[Capability(UnitStrays)], ..DISPLACEMENT };

pub(super) const STRAY_MOUNT: Scenario =
    Scenario { name: "stray-mount", script: stray_mount, detects: &[Capability(MountStrays)], ..DISPLACEMENT };

/// The time limit of each step. It is below the 10 s after which the leader gives up a wait.
const STEP_TIMEOUT: WorldTime = 8 * SECOND;

/// Enough for the leader to make a wrong decision, and for an agent to carry it out.
const DECISION: WorldTime = 600 * MS;

fn store() -> Setup {
    Setup { voters: 1, agents: 3, servers: 0, workloads: &[Workload::Store], ..machines() }
}

/// Waits until the store is healthy. Returns the primary, the replica that wins a tie, and the other one.
fn roles(harness: &mut Harness) -> [usize; 3] {
    harness.until("the store is whole", STEP_TIMEOUT, |harness| harness.is_store_healthy());
    let (mut hosts, primary) =
        ([0, 1, 2].map(|i| harness.agents().start + i), harness.checker.primary(harness.world.now));
    hosts.sort_by_key(|host| Some(*host) != primary);
    hosts
}

fn lag(harness: &mut Harness, host: usize, lags: bool) {
    harness.checker.store_faults(host, |it| it.lags = lags);
    harness.run_for(30 * MS);
}

fn mute(harness: &Harness, host: usize, is_mute: bool) {
    harness.checker.store_faults(host, |it| it.is_mute = is_mute);
}

fn want(harness: &mut Harness, host: usize, wanted: Wanted) {
    harness.operate(Command::SetWanted { server: harness.instance_on(host), wanted });
}

pub(super) fn drain(harness: &mut Harness, host: usize) {
    let cordon = Some(Cordon { why: "maintenance".into(), drains: true, quarantine: false, until: None });
    harness.operate(Command::Cordon { machine: name(harness.world.machines[host].host.name()), cordon });
}

fn until_primary(harness: &mut Harness, host: usize) {
    harness.until("the expected host is the primary, and has the address", STEP_TIMEOUT, |harness| {
        harness.checker.addressed_primary(harness.world.now) == Some(host)
    });
}

fn until_recorded(harness: &mut Harness, description: &str, condition: impl Fn(&Replication) -> bool) {
    harness.until(description, STEP_TIMEOUT, |harness| {
        harness.leader_state().is_some_and(|state| state.replication(&name(SERVICE)).is_some_and(&condition))
    });
}

/// The primary restarts empty, and the best replica is slow to report. That one then fails before it has fed another.
fn primary_crashes(harness: &mut Harness) {
    let [primary, behind, ahead] = roles(harness);
    lag(harness, behind, true);
    lag(harness, primary, true);
    mute(harness, ahead, true);
    harness.checker.crash_instance(primary, harness.world.now, true);
    harness.run_for(DECISION);
    mute(harness, ahead, false);
    until_primary(harness, ahead);
    harness.crash(ahead, true);
    until_recorded(harness, "a round opens", |round| round.is_open);
    harness.run_for(DECISION);
    harness.boot(ahead);
    until_primary(harness, ahead);
}

/// The primary does not learn that its session has ended. Before it is fenced, one replica overtakes the other.
fn primary_cut_off(harness: &mut Harness) {
    let [primary, early, late] = roles(harness);
    lag(harness, late, true);
    harness.isolate(primary, harness.voters(), true);
    harness.end_session_of(primary);
    harness.run_for(300 * MS);
    mute(harness, late, true);
    lag(harness, early, true);
    lag(harness, late, false);
    let old = harness.instance_on(primary);
    harness.until("the primary is fenced", STEP_TIMEOUT, |harness| {
        harness.leader_state().is_some_and(|state| state.service_holder(&name(SERVICE)) != Some(&old))
    });
    harness.run_for(DECISION);
    mute(harness, late, false);
    until_primary(harness, late);
}

/// The only replica that has some writes is stopped. Then the primary restarts empty.
fn replica_stopped(harness: &mut Harness) {
    let [primary, behind, ahead] = roles(harness);
    lag(harness, behind, true);
    want(harness, ahead, Wanted::Stopped);
    let stopped = harness.instance_on(ahead);
    until_recorded(harness, "the stopped replica has a bound", |round| round.replicas[&stopped].bound.is_some());
    harness.checker.crash_instance(primary, harness.world.now, true);
    harness.run_for(DECISION);
    want(harness, ahead, Wanted::Running);
    until_primary(harness, ahead);
}

/// A replica is promoted by hand, and repaired. The second time, the primary fails before the check notices.
fn promoted_by_hand(harness: &mut Harness) {
    let [primary, preferred, other] = roles(harness);
    harness.checker.promote_by_hand(preferred);
    harness.until("follow repairs the replica", STEP_TIMEOUT, |harness| !harness.checker.is_diverged(preferred));

    roles(harness);
    harness.checker.promote_by_hand(preferred);
    harness.checker.crash_instance(primary, harness.world.now, true);
    until_primary(harness, other);
    roles(harness);
}

/// The replicas fall behind by more than `max_lag`.
fn replicas_lag(harness: &mut Harness) {
    const MAX_LAG: u64 = 50;
    let roles = roles(harness);
    harness.operate(define_limited_service(0, 0, Some(MAX_LAG)));
    until_recorded(harness, "the primary reports its position", |round| round.lag_floor.is_some());
    harness.checker.limit_lag(MAX_LAG);
    reboot_primary_after_lag(harness, roles, 5 * SECOND);
    harness.operate(define_limited_service(0, 0, None));
}

/// The replicas of a service without `max_lag` receive nothing for longer than two reports of the primary.
fn replicas_stale(harness: &mut Harness) {
    const WRITES_IN_TWO_REPORTS: u64 = 1_000;
    let roles = roles(harness);
    harness.checker.limit_lag(WRITES_IN_TWO_REPORTS);
    reboot_primary_after_lag(harness, roles, 14 * SECOND);
}

/// Both replicas fall behind, and the primary loses power. The round must wait for it.
fn reboot_primary_after_lag(harness: &mut Harness, [primary, first, other]: [usize; 3], duration: WorldTime) {
    lag(harness, first, true);
    lag(harness, other, true);
    harness.run_for(duration);

    harness.crash(primary, true);
    until_recorded(harness, "a round opens", |round| round.is_open);
    harness.run_for(DECISION);
    harness.boot(primary);
    until_primary(harness, primary);
}

/// The service moves while its address is slow to stop. Then its host is stopped, and drained, while both replicas lag.
fn planned_moves(harness: &mut Harness) {
    let [_, _, target] = roles(harness);
    harness.checker.set_stuck_server(Some(name(ADDRESS)));
    harness.operate(move_to(harness.instance_on(target).as_str()));
    harness.run_for(300 * MS);
    harness.checker.set_stuck_server(None);
    until_primary(harness, target);
    for drains in [false, true] {
        let [primary, target, other] = roles(harness);
        lag(harness, target, true);
        lag(harness, other, true);
        mute(harness, primary, true);
        if drains {
            drain(harness, primary);
        } else {
            want(harness, primary, Wanted::Stopped);
        }
        harness.run_for(DECISION);
        mute(harness, primary, false);
        lag(harness, target, false);
        until_primary(harness, target);
        harness.until("the old primary stops", STEP_TIMEOUT, |harness| {
            harness.checker.working_instance(primary).is_none()
        });
        lag(harness, other, false);
        want(harness, primary, Wanted::Running);
    }
}

/// A new spec restarts every instance once, and interrupts the service once.
fn rolling_update(harness: &mut Harness) {
    roles(harness);
    harness.operate(define_instances(1, Vec::new()));
    harness.until_counted(&["instances updated"]);
    harness.settle_store(100 * MS);
    let counts = ["instances updated", "service deactivations"].map(|description| harness.checker.counted(description));
    harness.until("three instances restart, the primary last", SECOND, |_| counts == [3, 1]);
}

/// Puts each of the three servers on the machine with its number, and returns those hosts. The first placement depends
/// on the order in which the machines report their checks.
fn place_in_order(harness: &mut Harness) -> [usize; 3] {
    let hosts = [0, 1, 2].map(|i| harness.agents().start + i);
    harness.until("the servers run", 30 * SECOND, |harness| harness.checker.executing() == 3);
    for index in [2, 1, 0, 1, 2] {
        let server = format!("s{index}");
        if harness.checker.host_of(harness.world.now, &server) != Some(hosts[index]) {
            harness.run_for(SECOND);
            harness.operate(Command::Move { server: name(&server), to: name(&format!("m{index}")), rollback: false });
            harness.run_for(2 * SECOND);
        }
    }
    until_placed(harness, hosts.map(Some));
    hosts
}

fn until_placed(harness: &mut Harness, hosts: [Option<usize>; 3]) {
    harness.until(&format!("the servers run on {hosts:?}"), STEP_TIMEOUT, |harness| {
        ["s0", "s1", "s2"].map(|server| harness.checker.host_of(harness.world.now, server)) == hosts
    });
}

/// The unit of `s2` is found running on a standby. Its next start must be there, although it is sent elsewhere.
fn stray_unit(harness: &mut Harness) {
    let [m0, m1, m2] = place_in_order(harness);
    harness.checker.start_stray(m1);
    harness.until_counted(&["stray units"]);
    harness.operate(Command::Restart { server: name(UNIT_SERVER) });
    until_placed(harness, [Some(m0), Some(m1), Some(m1)]);

    // The disk of `s1` waits for a proof.
    harness.crash(m1, true);
    until_placed(harness, [Some(m0), None, Some(m2)]);
    harness.operate(Command::ConfirmDead { machine: name("m1"), by: "operator".into() });
    until_placed(harness, [Some(m0), Some(m2), Some(m2)]);
}

/// The disk of `s1` is found mounted on a standby. The server stays, but its next start waits for the unmount, also
/// while that standby is down.
fn stray_mount(harness: &mut Harness) {
    let [m0, m1, m2] = place_in_order(harness);
    harness.checker.mount_by_hand(Some(m2));
    harness.until_counted(&["stray mounts"]);
    harness.run_for(DECISION);
    until_placed(harness, [Some(m0), Some(m1), Some(m2)]);

    harness.operate(Command::Restart { server: name(DISK_SERVER) });
    until_placed(harness, [Some(m0), None, Some(m2)]);
    harness.crash(m2, true);
    until_placed(harness, [Some(m0), None, Some(m1)]);
    harness.run_for(DECISION);

    harness.checker.mount_by_hand(None);
    harness.boot(m2);
    harness.until("s1 runs again", STEP_TIMEOUT, |harness| {
        harness.checker.host_of(harness.world.now, DISK_SERVER).is_some()
    });
}

/// `s0` displaces a server that is slow to stop. Then it fails over, and the only free machine is unfit.
fn displacement(harness: &mut Harness) {
    let [m0, m1, m2] = place_in_order(harness);
    harness.checker.set_fit(m2, false);
    harness.until_counted(&["unfit standbys"]);
    harness.checker.set_stuck(m1, true);
    drain(harness, m0);
    harness.run_for(DECISION);
    harness.checker.set_stuck(m1, false);
    until_placed(harness, [Some(m1), Some(m2), Some(m2)]);
    harness.clear_failures();
    harness.checker.set_fit(m2, true);
    harness.checker.set_fit(m0, false);
    harness.until_counted(&["unfit standbys"]);
    harness.crash(m1, true);
    until_placed(harness, [Some(m2), Some(m0), None]);
}
