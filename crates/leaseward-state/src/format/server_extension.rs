//! The settings of a server that are stored in a document beside its spec. Add new ones here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::doc::{document, is_default};
use crate::feature::{ADDRESS_PREFIXES, GATEWAYS, PREFERENCES, QUERIES, REPLICAS, SHARED_HOSTS, UNITS};
use crate::name::ServiceName;
use crate::server::spec::{FloatingRoute, InheritedTimeouts, ServerSpec};
use crate::standby::spec::StandbyCheck;

/// Defines the document, whose fields have the names and types of those in [`ServerSpec`].
macro_rules! extension {
    ($($field:ident: $type:ty = since $level:expr,)*) => {
        document! {
            /// The stored form of the settings for which the layout of a server spec has no room.
            pub struct ServerExtension {
                $(pub(crate) $field: $type = since $level,)*
            }
        }

        impl ServerExtension {
            pub(crate) fn of(spec: &ServerSpec) -> Self {
                Self { $($field: Clone::clone(&spec.$field),)* }
            }
        }

        impl ServerSpec {
            /// Returns whether the spec uses a setting that is stored in its extension.
            pub(crate) fn has_extension(&self) -> bool {
                !($(is_default(&self.$field))&&*)
            }
        }
    };
}

// The names and the order are stored.
extension! {
    unprobed: BTreeSet<IpAddr> = since QUERIES,
    per_machine: bool = since REPLICAS,
    standby_check: Option<StandbyCheck> = since REPLICAS,
    with_service: Option<ServiceName> = since REPLICAS,
    preemptible: bool = since REPLICAS,
    unit: Option<String> = since UNITS,
    inherited_timeouts: InheritedTimeouts = since SHARED_HOSTS,
    prefixes: BTreeMap<IpAddr, u8> = since ADDRESS_PREFIXES,
    preference_check: Option<StandbyCheck> = since PREFERENCES,
    routes: Vec<FloatingRoute> = since GATEWAYS,
}

impl ServerExtension {
    /// Returns the settings that an agent needs to run the server. Any other would only stop it on an older agent.
    pub(super) fn for_agent(spec: &ServerSpec) -> Option<Self> {
        let needed = Self {
            unprobed: spec.unprobed.clone(),
            prefixes: spec.prefixes.clone(),
            routes: spec.routes.clone(),
            unit: spec.unit.clone(),
            ..Self::default()
        };
        (!is_default(&needed)).then_some(needed)
    }
}
