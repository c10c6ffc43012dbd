//! The parts of the state that agents and programs follow with long polls.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_state::config::Digest;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::lease::Grant;
use leaseward_state::order::Order;
use leaseward_state::{Revision, SetName};
use serde::{Deserialize, Serialize};

/// The desired state of a machine: its servers and config sets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineView {
    /// The latest revision that changed the machine's orders or any config set.
    pub revision: Revision,
    /// Its servers.
    pub orders: Vec<Order>,
    /// Its config sets.
    pub sets: BTreeMap<SetName, SetOrder>,
}

/// The desired state of one config set on a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetOrder {
    /// The version that should be live. `None` leaves the directory untouched.
    pub live: Option<VersionOrder>,
    /// The version that should be staged on disk.
    pub staged: Option<VersionOrder>,
    /// Increases when an operator requests a retry.
    pub attempt: u64,
    /// The config policy.
    pub spec: Arc<SetSpec>,
}

/// A reference to a config version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionOrder {
    /// Its number.
    pub number: u64,
    /// The digest of its manifest.
    pub manifest: Digest,
}

/// The desired state of a config set for the programs that watch it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetView {
    /// The revision that last changed the set, or 0 if the set does not exist.
    pub revision: Revision,
    /// The revision that created the set. A deleted and recreated set is a different one, whatever its version numbers.
    pub created: Revision,
    /// The version to use, or `None` while no version is released to all members.
    pub version: Option<VersionOrder>,
    /// The config policy.
    pub spec: Arc<SetSpec>,
}

/// The holder of a lease at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseView {
    /// The revision of the state that was read.
    pub revision: Revision,
    /// The grant, or `None` if the lease is free or in its lock delay.
    pub grant: Option<Grant>,
}
