//! Scenarios in which only the fence prevents two instances of a server.

use crate::clocks::{At, MS, SECOND};
use crate::stage::Stage;

/// The machine that runs the server, once there is one.
pub(super) fn runner(stage: &mut Stage) -> usize {
    stage.until("the server runs", 30 * SECOND, |stage| stage.judge.runner().is_some());
    stage.judge.runner().unwrap_or_default()
}

/// Waits until another machine runs the server.
pub(super) fn moves_on(stage: &mut Stage, before: usize) {
    stage.happens(8 * SECOND, |stage| stage.judge.runner().is_some_and(|runner| runner != before));
}

/// An agent dies just as it starts a server, and stays down.
pub(super) fn agent_dies(stage: &mut Stage) {
    for _ in 0..4 {
        let before = runner(stage);
        stage.crash(before, true);
        moves_on(stage, before);
        let runner = runner(stage);
        stage.boot(before);
        stage.run_for(SECOND / 100);
        stage.crash(runner, false);
        stage.run_for(4 * SECOND);
        stage.boot(runner);
        stage.run_for(2 * SECOND);
    }
}

/// A machine is cut off, and its kernel timer is late.
pub(super) fn machine_cut(stage: &mut Stage) {
    // After a session that did not expire, the leader waits a whole TTL. Any seed shows if it cuts that short.
    let first = runner(stage);
    stage.isolate(first, stage.voters(), true);
    stage.ends_session_of(first);
    moves_on(stage, first);
    stage.end_faults();
    stage.forgive();
    stage.run_for(SECOND);
    for _ in 0..5 {
        let runner = runner(stage);
        let all: Vec<usize> = (0..stage.ops()).collect();
        stage.isolate(runner, all, true);
        moves_on(stage, runner);
        stage.end_faults();
        stage.run_for(2 * SECOND);
    }
}

/// A machine is suspended while its server moves to another one.
pub(super) fn machine_sleeps(stage: &mut Stage) {
    for _ in 0..4 {
        let runner = runner(stage);
        stage.world.machines[runner].sleep(stage.world.now, true);
        moves_on(stage, runner);
        stage.end_faults();
        stage.run_for(3 * SECOND);
    }
}

/// Responses to an agent are delayed, and then stop.
pub(super) fn machine_late(stage: &mut Stage) {
    for _ in 0..4 {
        let runner = runner(stage);
        for voter in stage.voters() {
            let late: At = stage.world.draw(150, 230) * MS;
            stage.world.net.link(voter, runner, |link| link.delay = (late, late + 10 * MS));
        }
        let wait = stage.world.draw(1_000, 2_000) * MS;
        stage.run_for(wait);
        for voter in stage.voters() {
            stage.cut(runner, voter, true);
        }
        moves_on(stage, runner);
        stage.end_faults();
        stage.run_for(2 * SECOND);
    }
}

/// A machine receives its order only after the assignment has ended.
pub(super) fn late_orders(stage: &mut Stage) {
    for _ in 0..4 {
        let before = runner(stage);
        let heir = stage.agents().find(|id| *id != before).unwrap_or(before);
        stage.crash(before, true);
        let name = stage.world.machines[heir].host.name().to_owned();
        stage.happens(8 * SECOND, |stage| stage.placed_on().is_some_and(|machine| machine == name));
        // The network delays the order until the session has expired.
        let all: Vec<usize> = (0..stage.ops()).collect();
        stage.isolate(heir, all, true);
        stage.boot(before);
        let time = stage.world.draw(1_300, 1_900) * MS;
        stage.run_for(time);
        stage.end_faults();
        stage.run_for(2 * SECOND);
    }
}

/// An operator reverses a move while the target is about to start the server.
pub(super) fn second_thoughts(stage: &mut Stage) {
    for _ in 0..8 {
        let before = runner(stage);
        let heir = stage.agents().find(|id| *id != before).unwrap_or(before);
        let name = |stage: &Stage, id: usize| stage.world.machines[id].host.name().to_owned();
        let (here, there) = (name(stage, before), name(stage, heir));
        stage.moves_server(&there);
        stage.happens(8 * SECOND, |stage| stage.placed_on().is_some_and(|machine| machine == there));
        stage.moves_server(&here);
        stage.run_for(2 * SECOND);
    }
}

/// An instance cannot be killed or cleaned up, during a move and at the end of its session.
pub(super) fn stuck(stage: &mut Stage) {
    for ends_session in [false, true] {
        let before = runner(stage);
        let heir = stage.agents().find(|id| *id != before).unwrap_or(before);
        stage.judge.stick(before, true);
        if ends_session {
            stage.ends_session_of(before);
        } else {
            let there = stage.world.machines[heir].host.name().to_owned();
            stage.moves_server(&there);
        }
        let time = stage.world.draw(3_000, 6_000) * MS;
        stage.run_for(time);
        stage.judge.stick(before, false);
        stage.forgive();
        stage.run_for(2 * SECOND);
    }
}
