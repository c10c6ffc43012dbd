//! The stored state of rollouts and pins, and the actions that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::spec::SetSpec;
use super::{Digest, Version};
use crate::failure::Failure;
use crate::name::MachineName;
use crate::token::{Revision, UnixMillis};

/// The stepwise release of a new version to the members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The version.
    pub version: u64,
    /// The version that members keep until their step; 0 if none.
    pub base: u64,
    /// Members that keep a version other than `base`, which they got from a superseded rollout or from a pin.
    pub kept: BTreeMap<MachineName, u64>,
    /// Members to which the version has been released.
    pub released: BTreeSet<MachineName>,
    /// Members whose failure an operator has acknowledged and skipped.
    pub forgiven: BTreeSet<MachineName>,
    /// The reason for the halt, if the rollout is halted.
    pub halted: Option<Failure>,
    /// When the last step was taken, by the proposer's clock. For display.
    pub stepped_at: UnixMillis,
    /// The entry of the last step.
    pub stepped: Revision,
}

/// A step of a rollout, taken by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutStep {
    /// Releases the version to these members.
    Release(Vec<MachineName>),
    /// Halts the rollout until an operator acts.
    Halt(Failure),
    /// Rolls all members back to the base's content, as a new version.
    RollBack(Failure),
    /// Ends the rollout, which has reached all members.
    Finish,
}

/// An operator's action on a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutAction {
    /// Halts the rollout.
    Halt,
    /// Resumes the rollout, skipping the members that have failed so far.
    Resume,
    /// Rolls all members back.
    Abort,
    /// Releases the version to all members at once.
    Finish,
}

/// An operator keeps a member, or all of them, at a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// The version; `None` leaves the member's files as they are.
    pub version: Option<u64>,
    /// The operator.
    pub by: String,
    /// The reason.
    pub why: String,
}

/// How long a member watches the servers that it has reloaded for a version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Watch {
    /// Until they have passed a check, just after the reload.
    #[default]
    Briefly,
    /// Not at all, because the version is a rollback. A late crash must not lead back to the bad version.
    Never,
    /// For as long as this order stands.
    UntilRolloutEnds {
        /// The number and the manifest of the version to which the member returns if a server fails.
        fallback: Option<(u64, Digest)>,
    },
}

/// What a member should have of a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedSet<'a> {
    /// The version that should be live; `None` leaves the files as they are.
    pub live: Option<&'a Version>,
    /// The version that should be staged on disk, if it differs.
    pub staged: Option<&'a Version>,
    /// Changes when an operator requests a resync, or when the set is recreated.
    pub attempt: u64,
    /// The config policy.
    pub spec: &'a Arc<SetSpec>,
}
