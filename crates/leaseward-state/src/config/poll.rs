//! The poll with which a program finds an earlier version of a set, if it cannot use the current one.

use serde::{Deserialize, Serialize};

use crate::access::Permission;
use crate::audit::Principal;
use crate::machine::poll::VersionOrder;
use crate::name::SetName;
use crate::poll::{Poll, Respond};
use crate::state::State;

/// Requests the newest retained version below this number. Versions whose rollout failed do not count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierVersionPoll(pub SetName, pub u64);

impl Poll for EarlierVersionPoll {
    fn permits(&self, state: &State, principal: &Principal) -> bool {
        state.grants(principal, &Permission::Look)
    }

    fn is_unprivileged(&self) -> bool {
        true
    }

    fn is_linearizable(&self) -> bool {
        true
    }
}

impl Respond for EarlierVersionPoll {
    type Response = Option<VersionOrder>;

    fn respond(&self, state: &State) -> Self::Response {
        let Self(name, number) = self;
        let set = state.set(name)?;
        let below = set.for_programs()?.number.min(*number);
        let version = set
            .versions
            .values()
            .rev()
            .find(|version| version.number < below && !set.bad.contains_key(&version.number))?;
        Some(VersionOrder { number: version.number, manifest: version.manifest })
    }
}
