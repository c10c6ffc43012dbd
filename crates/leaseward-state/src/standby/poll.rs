//! The polls with which an agent reads its checks, after its orders have changed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::spec::{CheckKind, StandbyCheck};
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
        false
    }

    /// The agent recognizes a lagging voter by the revision in the response.
    fn is_linearizable(&self) -> bool {
        false
    }
}

impl Respond for StandbyPoll {
    type Response = (Revision, Vec<StandbyOrder>);

    fn respond(&self, state: &State) -> Self::Response {
        (state.revision(), check_orders(state, CheckKind::Standby, &self.0))
    }
}

/// Reads a machine's preference checks. An agent of an earlier release would take them for standby checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreferencePoll(pub MachineName);

impl Poll for PreferencePoll {
    fn permits(&self, state: &State, principal: &Principal) -> bool {
        StandbyPoll(self.0.clone()).permits(state, principal)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    fn is_linearizable(&self) -> bool {
        false
    }
}

impl Respond for PreferencePoll {
    type Response = (Revision, Vec<StandbyOrder>);

    fn respond(&self, state: &State) -> Self::Response {
        (state.revision(), check_orders(state, CheckKind::Preference, &self.0))
    }
}

/// Returns the checks of one kind that a machine should run.
#[must_use]
pub fn check_orders(state: &State, kind: CheckKind, machine: &MachineName) -> Vec<StandbyOrder> {
    let servers = state.standbys.servers(kind).into_iter().filter(|server| state.runs_check(kind, server, machine));
    let orders = servers.filter_map(|server| {
        let status = state.standbys.status(kind, server)?;
        Some(StandbyOrder {
            server: server.clone(),
            epoch: status.epoch,
            check: kind.of(&state.server(server)?.spec)?.clone(),
            variables: status.variables.clone(),
            passed: state.standbys.result(kind, server, machine).map(|result| result.failure.is_none()),
        })
    });
    orders.collect()
}
