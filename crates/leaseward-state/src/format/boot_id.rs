//! The stored form of a [`BootId`]: the ID itself, or `unknown:` and the machine's name, or nothing.

use std::fmt;

use super::stored_as::stored_as;
use crate::session::BootId;

const UNKNOWN: &str = "unknown:";

fn lift(text: String) -> BootId {
    match text.strip_prefix(UNKNOWN) {
        Some(machine) => BootId::Unknown { machine: machine.to_owned() },
        None if text.is_empty() => BootId::Missing,
        None => BootId::Known(text),
    }
}

fn lower(boot_id: &BootId) -> String {
    match boot_id {
        BootId::Known(id) => id.clone(),
        BootId::Unknown { machine } => format!("{UNKNOWN}{machine}"),
        BootId::Missing => String::new(),
    }
}

stored_as!(BootId => String);

/// Reads what a machine reports. A text that is empty, or has the marker, proves no reboot.
impl From<String> for BootId {
    fn from(text: String) -> Self {
        lift(text)
    }
}

impl From<&str> for BootId {
    fn from(text: &str) -> Self {
        lift(text.to_owned())
    }
}

impl fmt::Display for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&lower(self))
    }
}

impl BootId {
    /// Returns the bytes of text that it stores.
    pub(crate) fn stored_len(&self) -> usize {
        lower(self).len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn stored_boot_id_round_trips(text in "(unknown:?|[a: ]){0,3}") {
            let boot_id = lift(text.clone());
            prop_assert_eq!(boot_id.is_known(), !text.is_empty() && !text.starts_with("unknown:"));
            prop_assert_eq!(lower(&boot_id), text);
        }
    }
}
