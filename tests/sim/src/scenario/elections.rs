//! Scenarios for the duration of elections.

use leaseward_raft::Timing;
use leaseward_state::Command;

use super::aimed::leader;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};

/// Kills the leader right after an append, several times. Jitter and disks vary, so only the fastest election must take
/// less than a heartbeat.
pub(super) fn killed_leader(harness: &mut Harness) {
    let mut fastest = WorldTime::MAX;
    for _ in 0..8 {
        harness.run_for(SECOND);
        let old = leader(harness);
        let before = harness.last_index(old);
        harness.submit(OperatorRequest::Write(Command::OpenSession { name: "write".into(), ttl_ms: 60_000 }));
        harness.step_until(5 * SECOND, |harness| harness.voters().all(|id| harness.last_index(id) > before));
        harness.crash(old, false);
        let killed = harness.world.now;
        harness.step_until(5 * SECOND, |harness| harness.elected().is_some());
        fastest = fastest.min(harness.world.now - killed);
        harness.boot(old);
    }
    if u128::from(fastest / MS) >= Timing::fast().heartbeat.as_millis() {
        harness.checker.violated(harness.world.now, &format!("the fastest election took {} ms", fastest / MS));
    }
}
