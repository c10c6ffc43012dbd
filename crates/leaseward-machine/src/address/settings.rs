//! What the cluster has told this machine about addresses, apart from the orders to claim them.
//!
//! Invariant: a server without settings keeps its prefixes and routes. The settings are missing while it stops, and
//! until a restarted agent has read its orders.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use leaseward_state::name::ServerName;
use leaseward_state::network::ExpectedAddress;
use leaseward_state::server::{FloatingRoute, ServerSpec};

use super::alerts::Subject;
use super::link::host_prefix_len;
use super::{Addresses, State};

/// The settings of one server.
#[derive(Debug)]
pub(super) struct Settings {
    /// The prefix length of each address.
    pub(super) prefixes: BTreeMap<IpAddr, u8>,
    pub(super) address_count: usize,
    pub(super) routes: Vec<FloatingRoute>,
}

impl Addresses {
    /// Takes the settings from the specs of all servers that this machine runs or prepares for. Held addresses and
    /// their routes follow at the next extension.
    pub fn set_settings(&self, specs: &[(&ServerName, &ServerSpec)]) {
        let settings = |spec: &ServerSpec| {
            let ips = spec.addresses.iter().filter_map(|address| address.ip.parse().ok());
            let prefixes = ips.map(|ip| (ip, spec.prefixes.get(&ip).copied().unwrap_or(host_prefix_len(ip))));
            Settings { prefixes: prefixes.collect(), address_count: spec.addresses.len(), routes: spec.routes.clone() }
        };
        let state = &mut *self.state();
        state.settings = specs.iter().map(|(name, spec)| ((*name).clone(), settings(spec))).collect();
        state.unprobed = specs.iter().flat_map(|(_, spec)| &spec.unprobed).copied().collect();

        // A restarted agent announces its addresses before it has their settings.
        let is_false = |subject: &Subject| matches!(subject, Subject::Conflict(id) if state.unprobed.contains(&id.ip));
        if state.alerts.extract_if(.., |subject, _| is_false(subject)).count() > 0 {
            self.inner.changed.notify_one();
        }
    }

    /// Sets the addresses that this machine may get. The monitor tests their links.
    pub fn set_expected(&self, addresses: &[ExpectedAddress]) {
        let mut state = self.state();
        if state.expected != addresses {
            state.expected = addresses.to_vec();
            self.inner.changed.notify_one();
        }
    }
}

impl State {
    pub(super) fn prefix(&self, server: &ServerName, ip: IpAddr) -> Option<u8> {
        self.settings.get(server)?.prefixes.get(&ip).copied()
    }

    /// Returns the addresses that are floating ones, whichever machine or program has them.
    pub(super) fn floating(&self) -> BTreeSet<IpAddr> {
        let ordered = self.settings.values().flat_map(|settings| settings.prefixes.keys().copied());
        ordered.chain(self.held.keys().map(|id| id.ip)).chain(self.expected.iter().map(|it| it.ip)).collect()
    }
}
