//! Polls about one machine: [`MachinePoll`], with which an agent follows its servers and config sets, and
//! [`NodeHealthPoll`], with which a node requests another node's health.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::audit::Principal;
use crate::bytes::SharedBytes;
use crate::config::rollout::{WantedSet, Watch};
use crate::config::spec::SetSpec;
use crate::config::{Digest, Version};
use crate::doc::to_cbor;
use crate::format::orders::{Extended, Orders};
use crate::format::withheld::OrderedSpec;
use crate::name::{MachineName, SetName};
use crate::notify::problem::Problem;
use crate::order::{Action, Order};
use crate::poll::{Poll, Respond, Topic};
use crate::server::AddressOrders;
use crate::state::State;
use crate::token::Revision;

/// The desired state of a machine: its servers and config sets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineView {
    /// The latest revision that changed the machine's orders or any config set.
    pub revision: Revision,
    /// The orders for the machine's servers.
    pub orders: Vec<Order>,
    /// Its config sets.
    pub sets: BTreeMap<SetName, SetOrder>,
    /// The released layout has no room for these, so [`Extended`] carries them.
    #[serde(skip)]
    pub addresses: AddressOrders,
    /// The sets whose servers are not watched as by default. [`Extended`] carries these too.
    #[serde(skip)]
    pub watches: BTreeMap<SetName, Watch>,
}

/// The desired state of one config set on a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetOrder {
    /// The version that should be live. `None` leaves the directory untouched.
    pub live: Option<VersionOrder>,
    /// The version that should be staged on disk.
    pub staged: Option<VersionOrder>,
    /// Increases when an operator requests a retry.
    pub attempt: u64,
    /// The config policy. An agent must not rely on its `members`.
    pub spec: Arc<SetSpec>,
    /// The machine's effective labels, if files are rendered from them and an operator has overridden some.
    pub labels: Option<BTreeMap<String, String>>,
    /// The directory that the policy names. It is sent in the set's extension.
    pub directory: Option<String>,
}

/// A reference to a config version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionOrder {
    /// The version number within the set.
    pub number: u64,
    /// The digest of its manifest.
    pub manifest: Digest,
}

/// Waits for a view of the machine that is newer than the revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachinePoll(pub MachineName, pub Revision);

impl Poll for MachinePoll {
    fn permits(&self, _: &State, principal: &Principal) -> bool {
        let Self(machine, _) = self;
        matches!(principal, Principal::Member(member) if member == machine)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    /// A restarted agent may have seen a newer state than a lagging voter has.
    fn is_linearizable(&self) -> bool {
        let Self(_, seen) = self;
        *seen == Revision(0)
    }

    fn topics(&self) -> Vec<Topic> {
        let Self(machine, _) = self;
        vec![Topic::Machine(machine.clone()), Topic::Sets]
    }

    fn has_update(&self, state: &State) -> bool {
        let Self(machine, seen) = self;
        view_revision(state, machine) > *seen
    }
}

impl Respond for MachinePoll {
    type Response = Extended<MachineView>;

    fn respond(&self, state: &State) -> Self::Response {
        let Self(machine, _) = self;
        let version = |version: &Version| VersionOrder { number: version.number, manifest: version.manifest };
        let order = |wanted: WantedSet<'_>| SetOrder {
            live: wanted.live.map(version),
            staged: wanted.staged.map(version),
            attempt: wanted.attempt,
            spec: state.spec_for_member(machine, wanted.spec),
            labels: state.labels_for_member(machine, wanted.spec),
            directory: None,
        };
        let sets = state.wanted_sets(machine).map(|(name, wanted)| (name.clone(), order(wanted))).collect();
        let (orders, addresses) = (state.orders(machine), state.address_orders(machine));
        let (revision, watches) = (view_revision(state, machine), state.watches(machine));
        Extended::new(state, MachineView { revision, orders, sets, addresses, watches })
    }
}

fn view_revision(state: &State, machine: &MachineName) -> Revision {
    let orders = state.machine(machine).map_or(Revision(0), |machine| machine.orders_revision);
    state.sets().map(|(_, set)| set.modified).fold(orders, Revision::max)
}

impl Orders for MachineView {
    fn specs(&mut self) -> Vec<OrderedSpec<'_>> {
        let servers = self.orders.iter_mut().filter_map(|order| match &mut order.action {
            Action::Run { spec, .. } | Action::Prepare { spec } => Some(OrderedSpec::Server(&order.server, spec)),
            Action::Stop { .. } | Action::Kill => None,
        });
        servers
            .chain(
                self.sets.iter_mut().map(|(name, order)| OrderedSpec::Set(name, &mut order.spec, &mut order.directory)),
            )
            .collect()
    }

    fn addresses(&mut self) -> Option<&mut AddressOrders> {
        Some(&mut self.addresses)
    }

    fn watches(&mut self) -> Option<&mut BTreeMap<SetName, Watch>> {
        Some(&mut self.watches)
    }
}

/// What only a node itself can know of its health.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeHealth {
    /// Set while its disk is slow or stalled.
    pub slow_disk: Option<String>,
    /// Whether its disk has stalled, so that it can neither vote nor acknowledge an entry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_disk_stalled: bool,
    /// Whether it is about to stop, so that it must not be given the only vote.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stopping: bool,
    /// What its last local checks found. `None` before the first.
    pub problems: Option<Vec<Problem>>,
    /// The limits of its etcd port that are nearly reached, each with its use.
    pub etcd_limits: Vec<String>,
    /// Its scheduled backups. `None` if it has no scheduler.
    pub backups: Option<super::backups::BackupReport>,
    /// Its latest period without a leader. `None` if it keeps no such record.
    pub renewal_gap: Option<crate::notify::quorum::RenewalGap>,
    /// The IDs of the voters that it cannot reach.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<u64>,
    /// Why its latest snapshot did not reach a node, by the node's ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_transfers: BTreeMap<u64, String>,
    /// The bytes that it has sent of each snapshot in transit, and the snapshot's size, by the receiver's ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub transfers: BTreeMap<u64, (u64, u64)>,
    /// The IDs of the nodes that respond to its pings now. An earlier release reports none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reached: Vec<u64>,
    /// How long the replacement of a lost leader may take, with its timing and its round trips.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_ms: Option<u64>,
    /// The shortest TTL of a connected machine. Only a machine that joins is told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_ttl_ms: Option<u64>,
    /// Whether its settings make it a witness. `None` from an earlier release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_witness: Option<bool>,
    /// Set while its disk has little space, with the sizes and the consequence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub low_disk: Option<String>,
    /// Why it cannot authenticate the leasing database, while it is exempt from that as an upgraded node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unauthenticated_database: Option<String>,
    /// When each access token that has an expiry was last presented to it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub used_tokens: BTreeMap<crate::TokenName, crate::UnixMillis>,
}

impl NodeHealth {
    /// Returns it as the response to a [`NodeHealthPoll`].
    #[must_use]
    pub fn encode(&self) -> SharedBytes {
        to_cbor(self).into()
    }
}

/// Requests a node's [`NodeHealth`], which is not part of the state. A member gets only the timing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHealthPoll;

impl Poll for NodeHealthPoll {
    fn permits(&self, _: &State, principal: &Principal) -> bool {
        matches!(principal, Principal::Member(_))
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    fn is_linearizable(&self) -> bool {
        false
    }
}

impl Respond for NodeHealthPoll {
    type Response = NodeHealth;

    fn respond(&self, _: &State) -> NodeHealth {
        // The state holds no health report. The node's RPC dispatcher intercepts this poll and responds itself.
        NodeHealth::default()
    }
}
