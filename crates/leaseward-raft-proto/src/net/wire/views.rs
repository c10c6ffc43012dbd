//! The parts of the state that agents and programs follow with long polls.

use std::sync::Arc;

use leaseward_state::Revision;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::lease::Grant;
#[doc(inline)]
pub use leaseward_state::machine::MachineView;
#[doc(inline)]
pub use leaseward_state::machine::SetOrder;
#[doc(inline)]
pub use leaseward_state::machine::VersionOrder;
use serde::{Deserialize, Serialize};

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
