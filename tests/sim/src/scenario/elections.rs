//! Scenarios for the duration of elections.

use leaseward_raft::Timing;
use leaseward_state::Command;

use super::aimed::leader;
use crate::clocks::{At, MS, SECOND};
use crate::stage::{Errand, Stage};

/// Kills the leader right after an append, several times. Jitter and disks vary, so only the fastest election must take
/// less than a heartbeat.
pub(super) fn killed_leader(stage: &mut Stage) {
    let mut fastest = At::MAX;
    for _ in 0..8 {
        stage.run_for(SECOND);
        let old = leader(stage);
        let before = stage.last_index(old);
        stage.errand(Errand::Write(Command::OpenSession { name: "write".into(), ttl_ms: 60_000 }));
        stage.meets(5 * SECOND, |stage| stage.voters().all(|id| stage.last_index(id) > before));
        stage.crash(old, false);
        let killed = stage.world.now;
        stage.meets(5 * SECOND, |stage| stage.elected().is_some());
        fastest = fastest.min(stage.world.now - killed);
        stage.boot(old);
    }
    if u128::from(fastest / MS) >= Timing::fast().heartbeat.as_millis() {
        stage.judge.violated(stage.world.now, &format!("the fastest election took {} ms", fastest / MS));
    }
}
