//! The released names of methods that have since been renamed.

use std::time::Duration;

use leaseward_state::{State, UnixMillis};

use crate::plan::LeaderObservations;

#[doc(hidden)]
impl LeaderObservations {
    pub fn look(&mut self, state: &State, now: Duration, wall: UnixMillis) {
        self.observe(state, now, wall);
    }
}
