//! The poll with which an agent reads the current spec of a server whose teardown is stuck. A stop order has no spec.

use serde::{Deserialize, Serialize};

use super::ServerSpec;
use crate::audit::Principal;
use crate::name::{MachineName, ServerName};
use crate::poll::{Poll, Respond};
use crate::state::State;

/// Reads a server's spec, if the server was last assigned to this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeardownPoll(pub MachineName, pub ServerName);

impl Poll for TeardownPoll {
    fn permits(&self, _: &State, principal: &Principal) -> bool {
        matches!(principal, Principal::Member(own) if *own == self.0)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    /// A lagging voter could return a spec that is older than the instance's.
    fn is_linearizable(&self) -> bool {
        true
    }
}

impl Respond for TeardownPoll {
    type Response = Option<ServerSpec>;

    fn respond(&self, state: &State) -> Self::Response {
        let Self(machine, name) = self;
        let server = state.server(name).filter(|server| server.last_machine.as_ref() == Some(machine))?;
        Some(server.spec.clone())
    }
}
