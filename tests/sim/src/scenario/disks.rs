//! Scenarios for on-disk data: voters' logs and state, and members' config.

use std::time::Duration;

use super::aimed::{leader, transfer_leadership};
use crate::clocks::{MS, SECOND};
use crate::harness::Harness;

/// Durability: all voters lose their power at once.
pub(super) fn lights_out(harness: &mut Harness) {
    for _ in 0..4 {
        let time = harness.world.draw(500, 2_500) * MS;
        harness.run_for(time);
        for voter in harness.voters() {
            harness.crash(voter, true);
            let after = harness.world.draw(0, 1_000) * MS;
            harness.boot_after(voter, after);
        }
        harness.run_for(3 * SECOND);
    }
}

/// Each write takes longer than a heartbeat, for good. Leaders are elected all the same.
pub(super) fn slow_disks(harness: &mut Harness) {
    for voter in harness.voters() {
        let latency_ms = harness.world.draw(110, 250);
        harness.world.machines[voter].host.slow_disk(Duration::from_millis(latency_ms));
    }
    harness.until("all vote", 60 * SECOND, |harness| harness.all_voters_vote());
    for _ in 0..3 {
        let old_leader = leader(harness);
        harness.crash(old_leader, true);
        harness.until("another one leads", 20 * SECOND, |harness| harness.leader().is_some_and(|id| id != old_leader));
        harness.boot(old_leader);
        harness.run_for(2 * SECOND);
    }
}

/// A restarted member first reaches a lagging voter. Its config must not go back.
pub(super) fn behind(harness: &mut Harness) {
    for _ in 0..3 {
        // Every client tries the first voter first.
        transfer_leadership(harness, 1);
        let member = harness.agents().start;
        let others: Vec<usize> = (0..harness.ops()).filter(|id| *id != member).collect();
        harness.isolate(0, others, true);
        let time = harness.world.draw(500, 2_000) * MS;
        harness.run_for(time);
        let loses_power = harness.world.draw(0, 1) == 0;
        harness.crash(member, loses_power);
        harness.boot(member);
        // The first voter waits this long for a leader before it sends its callers elsewhere.
        harness.run_for(7 * SECOND);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// A voter's disk, even the leader's, is rolled back. Its peers detect that, and it is quarantined.
pub(super) fn old_disk(harness: &mut Harness) {
    let id = harness.world.draw(0, harness.setup.voters as u64 - 1) as usize;
    let backup = harness.back_up(id);
    let time = harness.world.draw(2_000, 8_000) * MS;
    harness.run_for(time);
    let loses_power = harness.world.draw(0, 1) == 0;
    harness.crash(id, loses_power);
    harness.roll_back(id, backup);
    let wait = harness.world.draw(0, 2_000) * MS;
    harness.run_for(wait);
    harness.boot(id);
    harness.until("it is kept out", 20 * SECOND, |harness| {
        harness.replica(id).is_some_and(|replica| replica.status().quarantined.is_some())
    });
    harness.run_for(2 * SECOND);
}

/// Members die at any step of a switch to another version, with their power or without.
pub(super) fn members_die(harness: &mut Harness) {
    for _ in 0..20 {
        let time = harness.world.draw(100, 900) * MS;
        harness.run_for(time);
        for member in harness.agents() {
            let loses_power = harness.world.draw(0, 1) == 0;
            harness.crash(member, loses_power);
            harness.boot(member);
        }
    }
}
