//! Scenarios in which only the fence prevents two instances of a server.

use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::Harness;

/// The machine that runs the server, once there is one.
pub(super) fn runner(harness: &mut Harness) -> usize {
    harness.until("the server runs", 30 * SECOND, |harness| harness.checker.runner().is_some());
    harness.checker.runner().unwrap_or_default()
}

/// Waits until another machine runs the server.
pub(super) fn wait_for_failover(harness: &mut Harness, before: usize) {
    harness.poll_until(8 * SECOND, |harness| harness.checker.runner().is_some_and(|runner| runner != before));
}

/// An agent dies just as it starts a server, and stays down.
pub(super) fn agent_dies(harness: &mut Harness) {
    for _ in 0..4 {
        let before = runner(harness);
        harness.crash(before, true);
        wait_for_failover(harness, before);
        let runner = runner(harness);
        harness.boot(before);
        harness.run_for(SECOND / 100);
        harness.crash(runner, false);
        harness.run_for(4 * SECOND);
        harness.boot(runner);
        harness.run_for(2 * SECOND);
    }
}

/// A machine is cut off, and its kernel timer is late.
pub(super) fn machine_cut(harness: &mut Harness) {
    // After a session that did not expire, the leader waits a whole TTL. Any seed shows if it cuts that short.
    let first = runner(harness);
    harness.isolate(first, harness.voters(), true);
    harness.end_session_of(first);
    wait_for_failover(harness, first);
    harness.end_faults();
    harness.clear_failures();
    harness.run_for(SECOND);
    for _ in 0..5 {
        let runner = runner(harness);
        let hosts: Vec<usize> = (0..harness.ops()).collect();
        harness.isolate(runner, hosts, true);
        wait_for_failover(harness, runner);
        harness.end_faults();
        harness.run_for(2 * SECOND);
    }
}

/// A machine is suspended while its server moves to another one.
pub(super) fn machine_sleeps(harness: &mut Harness) {
    for _ in 0..4 {
        let runner = runner(harness);
        harness.world.machines[runner].sleep(harness.world.now, true);
        wait_for_failover(harness, runner);
        harness.end_faults();
        harness.run_for(3 * SECOND);
    }
}

/// Responses to an agent are delayed, and then stop.
pub(super) fn machine_late(harness: &mut Harness) {
    for _ in 0..4 {
        let runner = runner(harness);
        for voter in harness.voters() {
            let delay: WorldTime = harness.world.draw(150, 230) * MS;
            harness.world.net.link(voter, runner, |link| link.delay = (delay, delay + 10 * MS));
        }
        let wait = harness.world.draw(1_000, 2_000) * MS;
        harness.run_for(wait);
        // The agent would stop the server before its timer does.
        harness.checker.set_stuck(runner, true);
        for voter in harness.voters() {
            harness.cut(runner, voter, true);
        }
        wait_for_failover(harness, runner);
        harness.end_faults();
        harness.run_for(2 * SECOND);
    }
}

/// A machine receives its order only after the assignment has ended, or when it can no longer renew.
pub(super) fn late_orders(harness: &mut Harness) {
    for receives_order in [true, false, true, false] {
        let before = runner(harness);
        let target = harness.agents().find(|id| *id != before).unwrap_or(before);
        harness.crash(before, true);
        let name = harness.world.machines[target].host.name().to_owned();
        harness.poll_until(8 * SECOND, |harness| harness.placed_on().is_some_and(|machine| machine == name));
        if receives_order {
            // Only the instance's timer could stop it.
            harness.checker.set_stuck(target, true);
            harness.voters().for_each(|voter| harness.cut(target, voter, true));
        } else {
            harness.isolate(target, 0..harness.ops(), true);
        }
        harness.boot(before);
        let time = harness.world.draw(1_300, 1_900) * MS * if receives_order { 2 } else { 1 };
        harness.run_for(time);
        harness.end_faults();
        harness.run_for(2 * SECOND);
    }
}

/// An operator reverses a move while the target is about to start the server.
pub(super) fn second_thoughts(harness: &mut Harness) {
    for _ in 0..8 {
        let before = runner(harness);
        let target = harness.agents().find(|id| *id != before).unwrap_or(before);
        let name = |harness: &Harness, id: usize| harness.world.machines[id].host.name().to_owned();
        let (origin_name, target_name) = (name(harness, before), name(harness, target));
        harness.move_server(&target_name);
        harness.poll_until(8 * SECOND, |harness| harness.placed_on().is_some_and(|machine| machine == target_name));
        harness.move_server(&origin_name);
        harness.run_for(2 * SECOND);
    }
}

/// An instance cannot be killed or cleaned up, during a move and at the end of its session.
pub(super) fn stuck(harness: &mut Harness) {
    for ends_session in [false, true] {
        let before = runner(harness);
        let target = harness.agents().find(|id| *id != before).unwrap_or(before);
        harness.checker.set_stuck(before, true);
        if ends_session {
            harness.end_session_of(before);
        } else {
            let target_name = harness.world.machines[target].host.name().to_owned();
            harness.move_server(&target_name);
        }
        let time = harness.world.draw(3_000, 6_000) * MS;
        harness.run_for(time);
        harness.checker.set_stuck(before, false);
        harness.clear_failures();
        harness.run_for(2 * SECOND);
    }
}

/// An instance cannot be killed when its session ends. Its timer outlasts the agent's wait, so the next session finds it.
pub(super) fn outlives_session(harness: &mut Harness) {
    let before = runner(harness);
    harness.checker.set_stuck(before, true);
    harness.end_session_of(before);
    harness.run_for(30 * SECOND);
    wait_for_failover(harness, before);
}
