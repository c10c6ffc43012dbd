//! The stored state of rollouts and pins, and the actions that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Version;
use super::spec::SetSpec;
use crate::name::MachineName;
use crate::token::{Revision, UnixMillis};

#[doc(hidden)]
pub use RolloutAction as Steer;

/// A new version on its way to the members, one after another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The version.
    pub version: u64,
    /// What members keep until it is their turn; 0: nothing.
    pub base: u64,
    /// Members that had another version than `base`, from a rollout that this one took over or by a pin: they keep that.
    pub kept: BTreeMap<MachineName, u64>,
    /// Members whose turn it was.
    pub released: BTreeSet<MachineName>,
    /// Members whose failure an operator has seen and passed over.
    pub forgiven: BTreeSet<MachineName>,
    /// Why it stands still, if it does.
    pub halted: Option<String>,
    /// When the last step was taken, by the proposer's clock. For people.
    pub stepped_at: UnixMillis,
    /// The entry of the last step.
    pub stepped: Revision,
}

/// A step of a rollout, taken by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutStep {
    /// It is these members' turn.
    Release(Vec<MachineName>),
    /// Nothing goes on until an operator says so.
    Halt(String),
    /// Everybody goes back to what the rollout began from, as a new version.
    RollBack(String),
    /// Everybody had his turn.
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
    /// The version; `None`: whatever is there, and nothing is touched.
    pub version: Option<u64>,
    /// Who says so.
    pub by: String,
    /// Why.
    pub why: String,
}

/// What a member should have of a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedSet<'a> {
    /// What should be live; `None`: what is there, untouched.
    pub live: Option<&'a Version>,
    /// What should be ready on the disk, if it is another one.
    pub staged: Option<&'a Version>,
    /// Another one when an operator asks the member to begin anew, or the set itself is another one.
    pub attempt: u64,
    /// How the set is kept.
    pub spec: &'a Arc<SetSpec>,
}
