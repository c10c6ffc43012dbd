//! The stored form of a [`BadVersion`]: a failure, with a fixed reason for an omitted version.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::config::set::BadVersion;
use crate::failure::Failure;

/// Stored in backups: do not reword it.
const OMITTED: &str = "omitted from a backup because its content was missing";

impl From<Failure> for BadVersion {
    fn from(failure: Failure) -> Self {
        if failure == Failure::from(OMITTED) { Self::Omitted } else { Self::RolledBack(failure) }
    }
}

impl fmt::Display for BadVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RolledBack(failure) => failure.fmt(f),
            Self::Omitted => f.write_str(OMITTED),
        }
    }
}

impl Serialize for BadVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for BadVersion {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Failure::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_reason_marks_an_omitted_version() {
        for (stored, is_omitted) in [(OMITTED.to_owned(), true), (format!("{OMITTED}; output: "), false)] {
            let bad: BadVersion = serde_json::from_value(stored.clone().into()).unwrap();
            assert_eq!((bad == BadVersion::Omitted, serde_json::json!(bad)), (is_omitted, stored.into()));
        }
    }
}
