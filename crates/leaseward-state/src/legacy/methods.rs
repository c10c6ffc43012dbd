//! The released names of methods that have since been renamed.

use crate::event::RecordedEvent;
use crate::server::{FailoverTarget, Server};
use crate::state::State;
use crate::token::{Generation, UnixMillis};

#[doc(hidden)]
impl Server {
    #[must_use]
    pub fn heir(&self) -> Option<&FailoverTarget> {
        self.failover_target()
    }
}

#[doc(hidden)]
impl State {
    pub fn ledger(&self) -> impl DoubleEndedIterator<Item = &RecordedEvent> {
        self.event_history()
    }

    #[must_use]
    pub fn anew(&self, at: UnixMillis) -> Option<Self> {
        self.restored(at)
    }

    #[must_use]
    pub fn anew_as(&self, generation: Generation, at: UnixMillis) -> Option<Self> {
        self.restored_as(generation, at)
    }
}
