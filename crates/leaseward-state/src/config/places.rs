//! Where each machine's own settings put its config sets. Its agent reports that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::feature::SET_PLACES;
use crate::name::{MachineName, SetName};
use crate::token::SessionId;

document! {
    /// The directories of a machine's sets.
    pub struct SetPlaces {
        /// The parent of the sets that have no target.
        pub config_dir: String = since SET_PLACES,
        /// Whether the settings name that parent. Otherwise it is among the agent's data.
        pub is_chosen: bool = since SET_PLACES,
        /// The sets that have a directory of their own.
        pub targets: BTreeMap<SetName, String> = since SET_PLACES,
    }
}

impl SetPlaces {
    pub(crate) fn directory(&self, set: &SetName) -> PathBuf {
        self.targets.get(set).map_or_else(|| Path::new(&self.config_dir).join(set.as_str()), PathBuf::from)
    }
}

/// Replaces the directories of a machine's sets. They do not change while its agent runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportPlaces {
    /// The machine.
    pub machine: MachineName,
    /// The session of the machine's agent.
    pub session: SessionId,
    /// The directories.
    pub places: SetPlaces,
}

impl Document for ReportPlaces {
    fn level(&self) -> u32 {
        SET_PLACES
    }
}

impl ReportPlaces {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Agent(Some(&self.machine)).command("report_set_places")
    }
}
