//! The polls that are sent as documents. Each has one line here, with the feature level that introduced it.

use serde::{Deserialize, Serialize};

use crate::bytes::SharedBytes;
use crate::doc::{Doc, Document, to_cbor};
use crate::feature::QUERIES;
use crate::poll::{Poll, Respond};
use crate::state::State;

macro_rules! named_polls {
    ($($name:ident($type:ty) = since $level:expr,)*) => {
        /// A capability's poll. The names of the variants are sent.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum NamedPoll {
            $(#[allow(missing_docs)] $name($type),)*
        }

        impl Document for NamedPoll {
            crate::doc::compiled_once!();

            fn level(&self) -> u32 {
                match self { $(Self::$name(_) => $level,)* }
            }
        }

        impl NamedPoll {
            /// Returns who may send it, and when the node responds.
            #[must_use]
            pub fn rules(&self) -> &dyn Poll {
                match self { $(Self::$name(poll) => poll,)* }
            }

            /// Returns the encoded response.
            #[must_use]
            pub fn respond(&self, state: &State) -> SharedBytes {
                match self { $(Self::$name(poll) => to_cbor(&poll.respond(state)).into(),)* }
            }
        }

        $(impl From<$type> for Doc<NamedPoll> {
            fn from(poll: $type) -> Self {
                Self::new(&NamedPoll::$name(poll))
            }
        })*
    };
}

named_polls! {
    EarlierVersion(crate::config::poll::EarlierVersionPoll) = since crate::feature::EARLIER_VERSIONS,
    Inputs(crate::config::inputs::poll::InputsPoll) = since crate::feature::TEMPLATE_INPUTS,
    KeyChanges(crate::kv::poll::KeyChangesPoll) = since crate::feature::KEYS,
    Keys(crate::kv::poll::KeysPoll) = since crate::feature::KEYS,
    Machine(crate::machine::poll::MachinePoll) = since QUERIES,
    NodeHealth(crate::machine::poll::NodeHealthPoll) = since crate::feature::ENDURANCE,
    Preference(crate::standby::poll::PreferencePoll) = since crate::feature::PREFERENCES,
    Replica(crate::service::replication::poll::ReplicaPoll) = since crate::feature::REPLICAS,
    Service(crate::service::poll::ServicePoll) = since QUERIES,
    Standby(crate::standby::poll::StandbyPoll) = since crate::feature::REPLICAS,
    Teardown(crate::server::poll::TeardownPoll) = since QUERIES,
    Timer(crate::timer::poll::TimerPoll) = since QUERIES,
    TimerStops(crate::timer::poll::TimerStopsPoll) = since crate::feature::TEMPLATE_INPUTS,
    Units(crate::unit::poll::UnitsPoll) = since crate::feature::UNITS,
}
