//! The invariants of every state. They are checked after each test step, and when a stored state is loaded.

use crate::record::{Record, RecordKey};
use crate::state::{CAPABILITIES, State};

impl State {
    /// Returns the first invariant that does not hold, in words.
    ///
    /// # Errors
    /// A sentence that names the objects that contradict each other.
    pub fn check_invariants(&self) -> Result<(), String> {
        CAPABILITIES.iter().try_for_each(|capability| (capability.check_invariants)(self))?;
        let is_too_new =
            |key: &RecordKey| matches!(self.record(key), Some(Record::Doc(doc)) if doc.level() > self.feature_level());
        let too_new = self.document_keys().find(is_too_new);
        too_new.map_or(Ok(()), |key| Err(format!("{key:?} has a field that the cluster's feature level lacks")))
    }
}
