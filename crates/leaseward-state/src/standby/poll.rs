//! The poll with which an agent reads its standby checks, after its orders have changed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::spec::StandbyCheck;
use crate::audit::Principal;
use crate::name::{MachineName, ServerName};
use crate::poll::{Poll, Respond};
use crate::state::State;
use crate::token::Revision;

/// A check that a machine should run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyOrder {
    /// The server.
    pub server: ServerName,
    /// Changes whenever earlier results cease to count.
    pub epoch: Revision,
    /// The check.
    pub check: StandbyCheck,
    /// The variables that follow from the server's spec.
    pub variables: BTreeMap<String, String>,
    /// The recorded result, if there is one.
    pub passed: Option<bool>,
}

/// Reads a machine's standby checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyPoll(pub MachineName);

impl Poll for StandbyPoll {
    fn permits(&self, _: &State, principal: &Principal) -> bool {
        matches!(principal, Principal::Member(checks) if *checks == self.0)
    }

    fn is_unprivileged(&self) -> bool {
        true
    }

    /// The agent recognizes a lagging voter by the revision in the response.
    fn is_linearizable(&self) -> bool {
        false
    }
}

impl Respond for StandbyPoll {
    type Response = (Revision, Vec<StandbyOrder>);

    fn respond(&self, state: &State) -> Self::Response {
        (state.revision(), state.standby_orders(&self.0))
    }
}

impl State {
    /// Returns the standby checks that a machine should run.
    #[doc(hidden)]
    #[must_use]
    pub fn standby_orders(&self, machine: &MachineName) -> Vec<StandbyOrder> {
        let checks = self.standbys.checks.iter().filter(|(server, _)| self.is_standby(server, machine));
        checks
            .filter_map(|(server, status)| {
                Some(StandbyOrder {
                    server: server.clone(),
                    epoch: status.epoch,
                    check: self.server_extension(server)?.standby_check.clone()?,
                    variables: status.variables.clone(),
                    passed: self
                        .standbys
                        .results
                        .get(&(server.clone(), machine.clone()))
                        .map(|result| result.failure.is_none()),
                })
            })
            .collect()
    }
}
