//! Scenarios for on-disk data: voters' logs and state, and members' config.

use std::time::Duration;

use super::aimed::{lead, leader};
use crate::clocks::{MS, SECOND};
use crate::stage::Stage;

/// Durability: all voters lose their power at once.
pub(super) fn lights_out(stage: &mut Stage) {
    for _ in 0..4 {
        let time = stage.world.draw(500, 2_500) * MS;
        stage.run_for(time);
        for voter in stage.voters() {
            stage.crash(voter, true);
            let after = stage.world.draw(0, 1_000) * MS;
            stage.boot_after(voter, after);
        }
        stage.run_for(3 * SECOND);
    }
}

/// Each write takes longer than a heartbeat, for good. Leaders are elected all the same.
pub(super) fn slow_disks(stage: &mut Stage) {
    for voter in stage.voters() {
        let takes = stage.world.draw(110, 250);
        stage.world.machines[voter].host.slow_disk(Duration::from_millis(takes));
    }
    stage.until("all vote", 60 * SECOND, |stage| stage.is_whole());
    for _ in 0..3 {
        let led = leader(stage);
        stage.crash(led, true);
        stage.until("another one leads", 20 * SECOND, |stage| stage.leader().is_some_and(|id| id != led));
        stage.boot(led);
        stage.run_for(2 * SECOND);
    }
}

/// A restarted member first reaches a lagging voter. Its config must not go back.
pub(super) fn behind(stage: &mut Stage) {
    for _ in 0..3 {
        // Every client tries the first voter first.
        lead(stage, 1);
        let member = stage.agents().start;
        let others: Vec<usize> = (0..stage.ops()).filter(|id| *id != member).collect();
        stage.isolate(0, others, true);
        let time = stage.world.draw(500, 2_000) * MS;
        stage.run_for(time);
        let power = stage.world.draw(0, 1) == 0;
        stage.crash(member, power);
        stage.boot(member);
        // The first voter waits this long for a leader before it sends its callers elsewhere.
        stage.run_for(7 * SECOND);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// A voter's disk, even the leader's, is rolled back. Its peers detect that, and it is quarantined.
pub(super) fn old_disk(stage: &mut Stage) {
    let id = stage.world.draw(0, stage.cast.voters as u64 - 1) as usize;
    let backup = stage.back_up(id);
    let time = stage.world.draw(2_000, 8_000) * MS;
    stage.run_for(time);
    let power = stage.world.draw(0, 1) == 0;
    stage.crash(id, power);
    stage.roll_back(id, backup);
    let wait = stage.world.draw(0, 2_000) * MS;
    stage.run_for(wait);
    stage.boot(id);
    stage.until("it is kept out", 20 * SECOND, |stage| {
        stage.replica(id).is_some_and(|replica| replica.status().quarantined.is_some())
    });
    stage.run_for(2 * SECOND);
}

/// Members die at any step of a switch to another version, with their power or without.
pub(super) fn members_die(stage: &mut Stage) {
    for _ in 0..20 {
        let time = stage.world.draw(100, 900) * MS;
        stage.run_for(time);
        for member in stage.agents() {
            let power = stage.world.draw(0, 1) == 0;
            stage.crash(member, power);
            stage.boot(member);
        }
    }
}
