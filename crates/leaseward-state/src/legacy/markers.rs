//! Settings that are stored as a special value of another field.
//!
//! - A machine's effective labels reach its agent in the `members` of a config policy.
//! - An unreadable boot ID is a prefix of the boot ID.

use std::collections::BTreeMap;

use crate::config::spec::SetSpec;
use crate::name::MachineName;
use crate::session::Incarnation;

/// Marks the `members` of an order as the machine's effective labels. Agents have no other use for that field, and the
/// wire format of an order cannot grow.
const ORDER_MARKER: &str = "leaseward=labels";

impl SetSpec {
    /// Returns the labels to render with, if [`crate::State::spec_for_member`] added them.
    #[must_use]
    pub fn ordered_labels(&self) -> Option<BTreeMap<String, String>> {
        let mut labels = self.members.clone();
        labels.remove(ORDER_MARKER).map(|_| labels)
    }

    pub(crate) fn with_ordered_labels(&self, mut members: BTreeMap<String, String>) -> Self {
        members.insert(ORDER_MARKER.to_owned(), String::new());
        Self { members, ..self.clone() }
    }
}

impl Incarnation {
    /// The prefix of the `boot_id` of a machine whose boot ID could not be read.
    pub const UNKNOWN_BOOT: &str = "unknown:";

    /// Returns the `boot_id` of a machine whose boot ID could not be read.
    #[doc(hidden)]
    #[must_use]
    pub fn unknown_boot(machine: &MachineName) -> String {
        format!("{}{machine}", Self::UNKNOWN_BOOT)
    }

    pub(crate) fn has_boot_id(&self) -> bool {
        !self.boot_id.is_empty() && !self.boot_id.starts_with(Self::UNKNOWN_BOOT)
    }
}
