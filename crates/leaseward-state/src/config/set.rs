//! A config set with its versions, pins and rollout.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{MemberSync, Version};
use crate::config::render_inputs::ReportContext;
use crate::config::rollout::{Pin, Rollout};
use crate::config::spec::SetSpec;
use crate::failure::Failure;
use crate::name::MachineName;
use crate::token::Revision;

/// A member's latest report on a config set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberReport {
    pub(crate) sync: Arc<MemberSync>,
    /// `None` if the report named no render inputs.
    pub(crate) context: Option<Arc<ReportContext>>,
}

/// A config set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigSet {
    /// The entry that made it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// The number of its newest version; 0 while it has none.
    pub head: u64,
    /// Its versions that are kept, by number.
    pub versions: OrdMap<u64, Arc<Version>>,
    /// The config policy.
    pub spec: Arc<SetSpec>,
    /// The policy's version, from 1; 0 until a policy is set.
    pub spec_version: u64,
    /// The rollout of the newest version, if it proceeds in steps.
    pub rollout: Option<Arc<Rollout>>,
    /// Members that an operator keeps at a version; `None`: all of them.
    pub pins: BTreeMap<Option<MachineName>, Pin>,
    /// How often an operator requested a resync.
    pub resync: BTreeMap<MachineName, u64>,
    /// Versions whose rollout failed, with the reasons.
    pub bad: BTreeMap<u64, BadVersion>,
}

/// Why a set may not go back to a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BadVersion {
    /// Its rollout was rolled back.
    RolledBack(Failure),
    /// A backup omits it, because its content was missing.
    Omitted,
}

impl ConfigSet {
    /// Returns a set without a version, made by this entry.
    #[must_use]
    pub(crate) fn new(created: Revision) -> Self {
        Self {
            created,
            modified: created,
            head: 0,
            versions: OrdMap::new(),
            spec: Arc::default(),
            spec_version: 0,
            rollout: None,
            pins: BTreeMap::new(),
            resync: BTreeMap::new(),
            bad: BTreeMap::new(),
        }
    }

    /// Returns the version that members have when nothing is pinned and the rollout, if there is one, has not come to
    /// them.
    #[must_use]
    pub fn settled(&self) -> u64 {
        self.rollout.as_ref().map_or(self.head, |rollout| rollout.base)
    }

    /// Returns the version for programs, which are not members: the version pinned for all members, or else the settled
    /// one. Pins of one machine and pins without a version do not apply. `None` until a version applies to all members.
    #[must_use]
    pub fn for_programs(&self) -> Option<&Version> {
        let pinned = self.pins.get(&None).and_then(|pin| pin.version);
        self.versions.get(&pinned.unwrap_or_else(|| self.settled())).map(|version| &**version)
    }

    /// Returns whether machines drain from their load balancers for the current rollout.
    #[must_use]
    pub fn drains(&self) -> bool {
        self.spec.drain.applies_after(self.settled())
    }

    /// Returns the pin of a member: its own, or the one of all.
    #[must_use]
    pub fn pin_of(&self, machine: &MachineName) -> Option<&Pin> {
        self.pins.get(&Some(machine.clone())).or_else(|| self.pins.get(&None))
    }

    /// Returns [`super::rollout::WantedSet::attempt`] of a member.
    #[must_use]
    pub fn attempt_of(&self, machine: &MachineName) -> u64 {
        // A removed and recreated set is a different set, whatever its numbers. More entries separate the two creations
        // than there were resync requests.
        self.created.0.wrapping_add(self.resync.get(machine).copied().unwrap_or(0))
    }

    /// Returns whether some member or rollout needs this version, however old it is.
    #[must_use]
    pub fn is_needed(&self, number: u64) -> bool {
        number == self.head
            || self.pins.values().any(|pin| pin.version == Some(number))
            || self.rollout.as_ref().is_some_and(|rollout| {
                rollout.base == number || rollout.kept.values().any(|version| *version == number)
            })
    }

    /// Describes the machines to which a new policy could give files that they cannot get now.
    #[must_use]
    pub fn members_added_by(&self, next: &SetSpec) -> Option<String> {
        self.spec.members_added_by(next).filter(|_| self.head > 0)
    }

    /// Returns the bytes of its kept versions together.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.versions.values().map(|version| version.bytes).sum()
    }

    /// Returns whether a version is the rollback of a failed one.
    #[must_use]
    pub fn is_way_back(&self, number: u64) -> bool {
        self.versions.get(&number).is_some_and(|version| self.bad.contains_key(&version.parent))
    }

    /// Returns the newest version, if it has one.
    #[must_use]
    pub fn newest(&self) -> Option<&Version> {
        self.versions.get(&self.head).map(|version| &**version)
    }

    /// Returns the revision after which the log suffices: a node with all content up to it can derive newer content
    /// from the deltas stored with the versions.
    #[must_use]
    pub fn content_beyond_log(&self) -> Revision {
        let is_derivable = |version: &&Arc<Version>| {
            let base = version.delta.as_ref().map(|delta| delta.base);
            base.is_some_and(|base| base == 0 || self.versions.contains_key(&base))
        };
        self.versions
            .values()
            .rev()
            .find(|version| !is_derivable(version))
            .map_or(Revision(0), |version| version.revision)
    }
}

/// What stays of a config set that was removed, until the next one of its name has a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenSet {
    /// The number of its last version.
    pub head: u64,
    /// The entry that removed it.
    pub removed: Revision,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Digest;
    use crate::config::delta::InlineDelta;
    use crate::token::UnixMillis;

    #[test]
    fn log_suffices_for_deltas_on_a_retained_version() {
        // `None`: a full version, whose content is not in the log.
        let needed = |retained: &[(u64, Option<u64>)]| {
            let version = |(number, base): &(u64, Option<u64>)| Version {
                number: *number,
                parent: number - 1,
                manifest: Digest([0; 32]),
                files: 1,
                bytes: 1,
                author: String::new(),
                message: String::new(),
                at: UnixMillis(0),
                revision: Revision(number * 10),
                delta: base.map(|base| InlineDelta { base, bytes: Vec::new().into() }),
            };
            let versions = retained.iter().map(|retained| (retained.0, Arc::new(version(retained)))).collect();
            ConfigSet { versions, ..ConfigSet::new(Revision(1)) }.content_beyond_log().0
        };
        assert_eq!(needed(&[]), 0);
        assert_eq!(needed(&[(1, Some(0)), (2, Some(1)), (3, Some(2))]), 0, "the log has all of it");
        assert_eq!(needed(&[(2, Some(1)), (3, Some(2)), (4, Some(3))]), 20, "the first version was pruned");
        assert_eq!(needed(&[(1, Some(0)), (2, None), (3, Some(2))]), 20, "the second one never was in the log");
        assert_eq!(needed(&[(1, Some(0)), (7, Some(6)), (8, Some(7))]), 70, "the pinned version is not a base");
    }
}
