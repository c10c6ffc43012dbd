//! Carries extensions to the agents, beside orders whose layout is released.
//!
//! Invariant: an agent gets a usable spec only together with an extension that it can read. Any other spec is withheld
//! (`withheld.rs`), so that one object fails on that machine, and the machine's other orders still arrive.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::rollout::Watch;
use crate::doc::Doc;
use crate::extension::Extension;
use crate::format::server_extension::ServerExtension;
use crate::format::withheld::OrderedSpec;
use crate::name::SetName;
use crate::server::AddressOrders;
use crate::state::State;
use crate::timer::spec::TimerExtension;

/// A response that contains specs.
pub trait Orders {
    /// Returns its specs.
    fn specs(&mut self) -> Vec<OrderedSpec<'_>>;

    /// Returns its orders about addresses, if it is of a kind that has any.
    fn addresses(&mut self) -> Option<&mut AddressOrders> {
        None
    }

    /// Returns its orders to watch servers after a switch, if it is of a kind that has any.
    fn watches(&mut self) -> Option<&mut BTreeMap<SetName, Watch>> {
        None
    }

    /// Returns whether the node withheld a spec. That node then serves the same poll as a document.
    fn has_withheld(&mut self) -> bool {
        self.specs().iter().any(OrderedSpec::is_withheld)
    }
}

/// Orders with the extensions of their specs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extended<T> {
    orders: T,
    /// By the position in [`Orders::specs`].
    extensions: BTreeMap<usize, Doc<Extension>>,
    /// An agent of an earlier release ignores these.
    #[serde(default, skip_serializing_if = "crate::doc::is_default")]
    addresses: AddressOrders,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    watches: BTreeMap<SetName, Watch>,
}

impl<T: Orders> Extended<T> {
    pub(crate) fn new(state: &State, mut orders: T) -> Self {
        let find = |spec: OrderedSpec<'_>| match spec {
            OrderedSpec::Server(name, spec) => {
                if spec.has_extension() {
                    *spec = spec.without_extension();
                }
                // The order may have a replaced spec, whose extension is not kept.
                ServerExtension::for_agent(&state.server(name)?.spec).map(Extension::Server)
            }
            OrderedSpec::Service(name, _) => state.service_extension(name).cloned().map(Extension::Service),
            OrderedSpec::Timer(name, _) => {
                state.timer_extension(name).and_then(TimerExtension::for_agent).map(Extension::Timer)
            }
            OrderedSpec::Set(name, ..) => state.set_extension(name).cloned().map(Extension::Set),
        };
        let per_spec = orders.specs().into_iter().map(find).enumerate();
        let extensions = per_spec.filter_map(|(index, added)| Some((index, Doc::new(&added?)))).collect();
        let addresses = orders.addresses().map(std::mem::take).unwrap_or_default();
        let watches = orders.watches().map(std::mem::take).unwrap_or_default();
        Self { orders, extensions, addresses, watches }
    }

    /// Returns the orders for a released request, which cannot carry extensions.
    pub fn into_released(self) -> T {
        self.read_up_to(0)
    }

    /// Returns the orders, with every setting that an agent needs in their specs.
    pub fn read(self) -> T {
        self.read_up_to(u32::MAX)
    }

    /// Returns the extensions of timers, by their position in [`Orders::specs`]. A timer's spec has no room for them.
    #[must_use]
    pub fn timer_extensions(&self) -> BTreeMap<usize, TimerExtension> {
        let of_timer = |(index, added): (&usize, &Doc<Extension>)| match added.get() {
            Ok(Extension::Timer(extension)) => Some((*index, extension.clone())),
            _ => None,
        };
        self.extensions.iter().filter_map(of_timer).collect()
    }

    fn read_up_to(mut self, level: u32) -> T {
        for (index, spec) in self.orders.specs().into_iter().enumerate() {
            let Some(added) = self.extensions.get(&index) else { continue };
            match (spec, added.get().ok().filter(|_| added.level() <= level)) {
                (OrderedSpec::Server(_, spec), Some(Extension::Server(extension))) => {
                    *spec = spec.with_extension(extension.clone());
                }
                (OrderedSpec::Set(_, _, directory), Some(Extension::Set(extension))) => {
                    directory.clone_from(&extension.directory);
                }
                (spec @ OrderedSpec::Server(..), _) | (spec, None) => spec.withhold(),
                // The other specs have no room for their extensions.
                _ => {}
            }
        }
        if let Some(addresses) = self.orders.addresses() {
            *addresses = self.addresses;
        }
        if let Some(watches) = self.orders.watches() {
            *watches = self.watches;
        }
        self.orders
    }
}
