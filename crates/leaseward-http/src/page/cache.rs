//! Keeps recent states, so that all pages of a list come from one revision.

use std::collections::VecDeque;
use std::sync::Arc;

use leaseward_state::{Revision, State};
use tokio::time::Instant;

use crate::limits::LISTS_KEPT;

/// The states behind paginated lists in progress, oldest first.
#[derive(Debug, Default)]
pub(crate) struct PageCache(VecDeque<(Arc<State>, Option<Instant>)>);

impl PageCache {
    pub(super) fn insert(&mut self, state: &Arc<State>, as_of: Option<Instant>) {
        if self.find(state.revision()).is_none() {
            self.0.push_back((Arc::clone(state), as_of));
            if self.0.len() > LISTS_KEPT {
                self.0.pop_front();
            }
        }
    }

    pub(super) fn find(&self, revision: Revision) -> Option<(Arc<State>, Option<Instant>)> {
        self.0.iter().find(|(state, _)| state.revision() == revision).cloned()
    }
}
