//! The long polls that an agent always has pending.
//!
//! Each ends after a few seconds, so that its sender notices a lost node. On the connection of an agent's renewals, the
//! renewals do that, and the empty responses would be more than half of the agent's traffic. There it sends them in
//! this form, which waits much longer.

use leaseward_state::tls::CertificateStatus;
use leaseward_state::{MachineName, Revision};
use serde::{Deserialize, Serialize};

use super::RpcRequest;
use super::timer::TimerQuery;

/// Waits for a change, for up to [`crate::limits::IDLE_POLL_WAIT`]. The node then handles [`IdlePoll::request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdlePoll {
    /// Waits for a view of the machine that is newer than the revision.
    View(MachineName, Revision),
    /// Waits for a query to the machine's agent.
    Queries(MachineName),
    /// Waits until a command timer can run on the machine.
    Timers(MachineName),
    /// Waits until a check-in with this certificate and this revision of the TLS policy would have an effect.
    Certificate(CertificateStatus, Revision),
}

impl IdlePoll {
    /// Returns the form of a request that waits longer, if it has one.
    #[must_use]
    pub fn of(request: &RpcRequest) -> Option<Self> {
        match request {
            RpcRequest::View { machine, known } => Some(Self::View(machine.clone(), *known)),
            RpcRequest::Questions { machine } => Some(Self::Queries(machine.clone())),
            RpcRequest::Timers(TimerQuery::Needed(machine)) => Some(Self::Timers(machine.clone())),
            _ => None,
        }
    }

    /// Returns the request that follows the wait. It also decides who may send the poll.
    #[must_use]
    pub fn request(&self) -> RpcRequest {
        match self.clone() {
            Self::View(machine, known) => RpcRequest::View { machine, known },
            Self::Queries(machine) => RpcRequest::Questions { machine },
            Self::Timers(machine) => RpcRequest::Timers(TimerQuery::Needed(machine)),
            // The check-in itself is a separate request, because its sender must not miss the response.
            Self::Certificate(..) => RpcRequest::Ping,
        }
    }
}
