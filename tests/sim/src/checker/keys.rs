//! Collects the observations of the key-value workload, and checks them.

use std::collections::BTreeMap;

use leaseward_test_support::keys::{FIRST_REVISION, Observation, Outcome, check_calls, check_watches};

use super::Checker;
use crate::clocks::WorldTime;

#[derive(Default)]
pub(super) struct Keys {
    history: Vec<Observation>,
    /// The revision that each voter's watcher has reached. It survives a crash, as a remote client's would.
    cursors: BTreeMap<usize, i64>,
}

impl Checker {
    /// Records an observation, and returns its index.
    pub(crate) fn observe_keys(&self, observation: Observation) -> usize {
        let history = &mut self.lock().keys.history;
        history.push(observation);
        history.len() - 1
    }

    pub(crate) fn end_key_call(&self, index: usize, ended: Outcome) {
        if let Observation::Call { outcome, .. } = &mut self.lock().keys.history[index] {
            *outcome = ended;
        }
    }

    pub(crate) fn key_cursor(&self, host: usize) -> i64 {
        self.lock().keys.cursors.get(&host).copied().unwrap_or(FIRST_REVISION)
    }

    pub(crate) fn move_key_cursor(&self, host: usize, to: i64) {
        self.lock().keys.cursors.insert(host, to);
    }

    /// Checks the history so far. The watchers must have caught up.
    pub(crate) fn check_keys(&self, now: WorldTime) {
        let history = self.lock().keys.history.clone();
        if let Err(anomaly) = check_watches(&history).and_then(|()| check_calls(&history)) {
            self.violated(now, &anomaly);
        }
    }
}
