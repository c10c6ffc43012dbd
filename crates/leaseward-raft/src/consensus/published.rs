//! The value that the state machine publishes to readers.

use std::sync::Arc;

use leaseward_state::{Revision, State, Term};

use crate::storage::store::AppliedPosition;

/// The state as of an entry.
#[derive(Debug, Clone, Default)]
pub struct Published {
    /// The state. Shared: cloning it costs nothing.
    pub state: Arc<State>,
    /// How far the log is applied in it.
    pub applied: AppliedPosition,
    /// The newest term whose first entry this process has applied, and the revision before that entry.
    pub began: Option<(Term, Revision)>,
}
