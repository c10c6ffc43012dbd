//! Tracks which versions a program received, applied and rejected. Does no I/O.
//!
//! Invariants:
//! - A report on a version older than the last one reported is ignored.
//! - Versions with an identical file are one version to the program, and its report covers all of them.

use leaseward_state::config::program::RejectedVersion;

/// The program's verdict on the last version delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    None,
    Applied,
    Rejected(String),
}

/// The versions delivered to a program, and its verdicts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VersionTracker {
    /// The version number with which the newest file was delivered.
    delivered_as: u64,
    /// The first version with that file, in the set's current numbering.
    first_with_file: u64,
    /// The newest version with that file.
    same: u64,
    /// The program's verdict on that file.
    verdict: Verdict,
    /// The newest version on which the program has reported.
    last_reported: u64,
    /// The version in use until the program applies the newest.
    previous: u64,
    /// Another rejected version: an unreadable one, or an older one.
    refused: Option<RejectedVersion>,
}

impl VersionTracker {
    /// Starts at a version, which counts as applied until the program rejects it.
    pub(crate) fn starting_at(version: u64) -> Self {
        Self {
            delivered_as: version,
            first_with_file: version,
            same: version,
            verdict: Verdict::Applied,
            last_reported: 0,
            previous: 0,
            refused: None,
        }
    }

    /// Records that a version was delivered.
    pub(crate) fn deliver(&mut self, version: u64) {
        self.reset_if_older(version);
        (self.previous, self.delivered_as) = (self.in_use(), version);
        (self.first_with_file, self.same, self.verdict, self.refused) = (version, version, Verdict::None, None);
    }

    /// Records that the set was recreated, so that earlier version numbers are meaningless. A version follows.
    pub(crate) fn set_recreated(&mut self) {
        self.same = u64::MAX;
    }

    /// Records a version whose file the program already has.
    pub(crate) fn unchanged(&mut self, version: u64) {
        if version < self.same || self.first_with_file == 0 {
            (self.first_with_file, self.last_reported, self.previous) = (version, 0, 0);
        }
        (self.same, self.refused) = (version, None);
    }

    /// Records a version that cannot be delivered.
    pub(crate) fn unreadable(&mut self, version: u64, why: String) {
        self.reset_if_older(version);
        self.refused = Some(RejectedVersion { version, why: why.into() });
    }

    /// Records that the program applied a version.
    pub(crate) fn applied(&mut self, version: u64) {
        let Some(version) = self.resolve(version) else { return };
        self.last_reported = version;
        let in_use = if version == self.first_with_file {
            self.verdict = Verdict::Applied;
            self.same
        } else {
            self.previous = version;
            version
        };
        self.refused = self.refused.take().filter(|refused| refused.version > in_use);
    }

    /// Records that the program rejected a version.
    pub(crate) fn rejected(&mut self, version: u64, why: String) {
        let Some(version) = self.resolve(version) else { return };
        self.last_reported = version;
        if version == self.first_with_file {
            self.verdict = Verdict::Rejected(why);
        } else if self.refused.as_ref().is_none_or(|refused| refused.version <= version) {
            self.refused = Some(RejectedVersion { version, why: why.into() });
        }
    }

    /// Returns the version that a report refers to, or `None` to ignore it. The program does not know of renumbering.
    fn resolve(&self, version: u64) -> Option<u64> {
        match version == self.delivered_as {
            true => Some(self.first_with_file),
            false => Some(version).filter(|version| (self.last_reported..=self.first_with_file).contains(version)),
        }
    }

    /// Discards earlier numbers if the version decreased, as after the set is recreated or all members are pinned. The
    /// verdict is kept, because the same file may return.
    fn reset_if_older(&mut self, version: u64) {
        if version < self.same {
            (self.first_with_file, self.same, self.last_reported, self.previous, self.refused) = (0, 0, 0, 0, None);
        }
    }

    /// Returns the version that the program uses, or 0 if there is none.
    pub(crate) fn in_use(&self) -> u64 {
        if self.verdict == Verdict::Applied { self.same } else { self.previous }
    }

    /// Returns the newest rejected version, if it is newer than the one in use.
    pub(crate) fn refused(&self) -> Option<RejectedVersion> {
        let by_program = match &self.verdict {
            Verdict::Rejected(reason) => Some(RejectedVersion { version: self.same, why: reason.as_str().into() }),
            Verdict::None | Verdict::Applied => None,
        };
        self.refused.clone().into_iter().chain(by_program).max_by_key(|refused| refused.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what the monitor shows: the version in use and the rejected one.
    fn status(tracker: &VersionTracker) -> (u64, Option<(u64, String)>) {
        (tracker.in_use(), tracker.refused().map(|refused| (refused.version, refused.why.to_string())))
    }

    fn refused(version: u64, reason: &str) -> Option<(u64, String)> {
        Some((version, reason.to_owned()))
    }

    #[test]
    fn a_program_applies_one_version_and_refuses_the_next() {
        let mut tracker = VersionTracker::starting_at(1);
        assert_eq!(status(&tracker), (1, None));
        tracker.deliver(2);
        assert_eq!(status(&tracker), (1, None));
        tracker.applied(2);
        assert_eq!(status(&tracker), (2, None));
        tracker.deliver(3);
        tracker.rejected(3, "too many".into());
        assert_eq!(status(&tracker), (2, refused(3, "too many")));
        tracker.rejected(3, "too many".into());
        tracker.applied(2);
        assert_eq!(status(&tracker), (2, refused(3, "too many")), "an older version is not reported again");
        tracker.applied(9);
        assert_eq!(status(&tracker), (2, refused(3, "too many")), "an undelivered version is not reported");
        tracker.deliver(4);
        assert_eq!(status(&tracker), (2, None));
        tracker.applied(4);
        assert_eq!(status(&tracker), (4, None));
    }

    #[test]
    fn unreadable_version_is_rejected_automatically() {
        let mut tracker = VersionTracker::starting_at(1);
        tracker.unreadable(2, "line 1".into());
        assert_eq!(status(&tracker), (1, refused(2, "line 1")));
        tracker.deliver(3);
        tracker.unreadable(4, "line 4".into());
        tracker.applied(3);
        assert_eq!(status(&tracker), (3, refused(4, "line 4")), "the verdict on the previous version still counts");
        tracker.unchanged(5);
        assert_eq!(status(&tracker), (5, None), "the file is valid again");
    }

    #[test]
    fn versions_with_the_same_file_share_a_verdict() {
        let mut tracker = VersionTracker::starting_at(1);
        tracker.unchanged(2);
        assert_eq!(status(&tracker), (2, None));
        tracker.deliver(3);
        tracker.unchanged(4);
        assert_eq!(status(&tracker), (2, None), "the program has given no verdict yet");
        tracker.applied(3);
        assert_eq!(status(&tracker), (4, None), "one verdict covers both versions");
        tracker.deliver(5);
        tracker.rejected(5, "no".into());
        tracker.unchanged(6);
        assert_eq!(status(&tracker), (4, refused(6, "no")));
    }

    #[test]
    fn initial_version_can_be_rejected() {
        let mut tracker = VersionTracker::starting_at(7);
        tracker.rejected(7, "no".into());
        assert_eq!(status(&tracker), (0, refused(7, "no")));
        tracker.applied(7);
        assert_eq!(status(&tracker), (7, None));
    }

    #[test]
    fn late_report_counts_unless_a_newer_version_was_reported() {
        let mut tracker = VersionTracker::starting_at(1);
        tracker.deliver(2);
        tracker.deliver(3);
        tracker.applied(2);
        assert_eq!(status(&tracker), (2, None));
        tracker.deliver(4);
        tracker.rejected(3, "no".into());
        assert_eq!(status(&tracker), (2, refused(3, "no")));
        tracker.applied(4);
        assert_eq!(status(&tracker), (4, None));
    }

    #[test]
    fn recreated_set_resets_the_tracker() {
        let mut tracker = VersionTracker::starting_at(2);
        tracker.set_recreated();
        tracker.unchanged(5);
        assert_eq!(status(&tracker), (5, None), "the program uses the same file");
        tracker.set_recreated();
        tracker.deliver(6);
        assert_eq!(status(&tracker), (0, None), "the file in use belongs to the old set");
        tracker.applied(6);
        tracker.set_recreated();
        tracker.unreadable(7, "x".into());
        assert_eq!(status(&tracker), (0, refused(7, "x")));
    }

    #[test]
    fn verdict_survives_a_pin_to_an_unreadable_version() {
        let mut tracker = VersionTracker::starting_at(2);
        tracker.unreadable(1, "x".into());
        assert_eq!(status(&tracker), (0, refused(1, "x")));
        tracker.unchanged(2);
        assert_eq!(status(&tracker), (2, None));
        tracker.rejected(2, "no".into());
        tracker.unreadable(1, "x".into());
        assert_eq!(status(&tracker), (0, refused(1, "x")));
        tracker.unchanged(2);
        assert_eq!(status(&tracker), (0, refused(2, "no")));
    }

    #[test]
    fn verdict_follows_a_renumbered_file() {
        let mut tracker = VersionTracker::starting_at(2);
        tracker.unchanged(1);
        tracker.rejected(2, "no".into());
        assert_eq!(status(&tracker), (0, refused(1, "no")), "the set is pinned to an older version");
        tracker.deliver(3);
        tracker.set_recreated();
        tracker.unchanged(4);
        tracker.applied(3);
        assert_eq!(status(&tracker), (4, None), "the set was recreated");
    }

    #[test]
    fn lower_version_resets_the_tracker() {
        let mut tracker = VersionTracker::starting_at(8);
        tracker.deliver(2);
        assert_eq!(status(&tracker), (0, None), "the file in use has no version any more");
        tracker.applied(8);
        assert_eq!(status(&tracker), (0, None));
        tracker.applied(2);
        assert_eq!(status(&tracker), (2, None));
        tracker.unchanged(1);
        assert_eq!(status(&tracker), (1, None), "the same file under a smaller number");
        tracker.unreadable(0, "x".into());
        assert_eq!(tracker.in_use(), 0);
    }
}
