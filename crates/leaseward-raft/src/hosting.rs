//! Records whether the daemon or a program runs a node, so that a message can name the fix that applies there.

use std::path::Path;
use std::{fs, io};

/// An empty file in the data directory of an embedded node. Commands that repair a stopped node read it too.
const EMBEDDED: &str = "embedded";

/// What runs a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hosting {
    /// `leaseward agent`, with a settings file.
    Daemon,
    /// A program, through the builder.
    Embedded,
}

impl Hosting {
    /// Returns what last ran the node in this data directory.
    #[must_use]
    pub fn of(data: &Path) -> Self {
        if data.join(EMBEDDED).exists() { Self::Embedded } else { Self::Daemon }
    }

    /// Records it in a data directory.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn record(self, data: &Path) -> io::Result<()> {
        match self {
            _ if self == Self::of(data) => Ok(()),
            Self::Daemon => fs::remove_file(data.join(EMBEDDED)),
            Self::Embedded => fs::write(data.join(EMBEDDED), ""),
        }
    }

    /// Returns the text that applies.
    #[must_use]
    pub fn pick(self, daemon: &'static str, embedded: &'static str) -> &'static str {
        if self == Self::Daemon { daemon } else { embedded }
    }

    /// Names the list of the peers' addresses.
    pub(crate) fn peer_list(self) -> &'static str {
        self.pick("`cluster.join`", "`Builder::bootstrap` or `Builder::peers`")
    }

    /// Says how a node whose data is unusable returns to its cluster.
    #[must_use]
    pub fn rejoin(self) -> &'static str {
        self.pick(
            "replace its data with `leaseward join`",
            "start it with an empty data directory, and `Builder::bootstrap` or `Builder::replace`",
        )
    }
}
