//! Tracks interrupted in-place switches, in which a step failed or a staged file was missing.
//!
//! Invariants:
//! - Staged files stay untouched while a journal exists, because the next open replays the journal with them.
//! - Before anything else is staged, the journal is durably converted to a `half.N` record, which is never replayed.
//! - These records are deleted once a version is completely installed.

use super::journal::{SwitchJournal, journal, read_journal, write_durably};
use super::{InPlace, JOURNAL, STAGE};
use crate::error::Result;
use crate::limits::INTERRUPTED_SWITCHES_MAX;

/// The file name prefix of an interrupted switch's record. An increasing number follows.
const INTERRUPTED_PREFIX: &str = "half.";

impl InPlace {
    /// Returns the numbers of the records on disk, in ascending order.
    fn numbers(&self) -> Result<Vec<u64>> {
        let names = self.state_dir.names()?;
        let number = |name: &std::ffi::OsString| name.to_str()?.strip_prefix(INTERRUPTED_PREFIX)?.parse().ok();
        let mut numbers: Vec<u64> = names.iter().filter_map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Loads the records from earlier runs. An unreadable one is skipped, so the files that its switch installed count
    /// as unmanaged.
    pub(super) fn read_interrupted(&mut self) -> Result<()> {
        for number in self.numbers()? {
            if let Some(switch) = read_journal(&self.state_dir, &format!("{INTERRUPTED_PREFIX}{number}")) {
                self.add_interrupted(switch);
            }
        }
        Ok(())
    }

    fn add_interrupted(&mut self, switch: SwitchJournal) {
        self.unsynced_paths.extend(switch.ops.iter().map(|op| op.path().to_owned()));
        self.interrupted.push(switch);
    }

    /// Records that the journal's switch is incomplete.
    pub(super) fn mark_interrupted(&mut self, switch: SwitchJournal) {
        self.add_interrupted(switch);
        self.is_journaled = true;
    }

    /// Removes the staging directory, after retiring any journal that refers to it.
    pub(super) fn clear_stage(&mut self) -> Result<()> {
        if let Some(newest) = self.interrupted.last().filter(|_| self.is_journaled) {
            let numbers = self.numbers()?;
            // Write a new file instead of renaming the journal, which may be gone if the failure was in syncing its
            // removal.
            let record_name = format!("{INTERRUPTED_PREFIX}{}", numbers.last().map_or(0, |last| last + 1));
            write_durably(&self.state_dir, &record_name, &journal(newest))?;

            // Limit the records: days of retries would each leave the same one.
            let surplus = (numbers.len() + 1).saturating_sub(INTERRUPTED_SWITCHES_MAX);
            for number in &numbers[..surplus] {
                self.state_dir.unlink(format!("{INTERRUPTED_PREFIX}{number}"))?;
            }

            // The journal must be durably gone before its staged files are, or a crash would replay it without them.
            self.state_dir.unlink(JOURNAL)?;
            self.state_dir.sync()?;
            self.interrupted.drain(..self.interrupted.len().saturating_sub(INTERRUPTED_SWITCHES_MAX));
            self.is_journaled = false;
        }

        debug_assert!(!self.is_journaled, "a journal still refers to the staged files");
        self.root()?.remove_tree(STAGE)
    }

    /// Deletes the journal and all records of interrupted switches, once a version is completely installed.
    pub(super) fn clear_interrupted(&mut self) -> Result<()> {
        for number in self.numbers()? {
            self.state_dir.unlink(format!("{INTERRUPTED_PREFIX}{number}"))?;
        }
        // The journal goes last, so that the replay after a crash deletes any remaining records.
        self.state_dir.unlink(JOURNAL)?;
        self.state_dir.sync()?;
        self.interrupted.clear();
        self.unsynced_paths.clear();
        self.is_journaled = false;
        Ok(())
    }
}
