//! The invariants of every state. They are checked after each test step, and when a stored state is loaded.

use crate::kv::apply::check_key_indexes;
use crate::record::{Record, RecordKey};
use crate::state::{CAPABILITIES, State};

impl State {
    /// Returns the first invariant that does not hold, in words.
    ///
    /// # Errors
    /// A sentence that names the objects that contradict each other.
    pub fn check_invariants(&self) -> Result<(), String> {
        let level = |key: RecordKey| match self.record(&key)? {
            Record::Doc(doc) => Some((doc.level(), key)),
            _ => None,
        };
        check_key_indexes(self)?;
        self.check_invariants_with(self.document_keys().filter_map(level).max())
    }

    /// Takes the document with the highest feature level from the caller, because finding it encodes every document.
    pub(crate) fn check_invariants_with(&self, newest: Option<(u32, RecordKey)>) -> Result<(), String> {
        CAPABILITIES.iter().try_for_each(|capability| (capability.check_invariants)(self))?;
        let too_new = newest.filter(|(level, _)| *level > self.feature_level());
        too_new.map_or(Ok(()), |(_, key)| Err(format!("{key:?} has a field that the cluster's feature level lacks")))
    }
}
