//! The poll with which an agent reads the units that it must guard, after its orders have changed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::UnitStatuses;
use super::query::guarded_units;
use crate::audit::Principal;
use crate::name::MachineName;
use crate::poll::{Poll, Respond};
use crate::state::State;
use crate::token::Revision;

/// The units of one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitOrders {
    /// Those that it must guard.
    pub units: BTreeSet<String>,
    /// Its recorded report. The agent reports whenever its findings differ, which also corrects a delayed report.
    pub recorded: UnitStatuses,
}

/// Reads a machine's units.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitsPoll(pub MachineName);

impl Poll for UnitsPoll {
    fn permits(&self, _: &State, who: &Principal) -> bool {
        matches!(who, Principal::Member(own) if *own == self.0)
    }

    fn is_unprivileged(&self) -> bool {
        true
    }

    /// The agent recognizes a lagging voter by the revision in the response.
    fn is_linearizable(&self) -> bool {
        false
    }
}

impl Respond for UnitsPoll {
    type Response = (Revision, UnitOrders);

    fn respond(&self, state: &State) -> Self::Response {
        let recorded = state.units.machines.get(&self.0).map(|it| it.statuses.clone()).unwrap_or_default();
        (state.revision(), UnitOrders { units: guarded_units(state, &self.0), recorded })
    }
}
