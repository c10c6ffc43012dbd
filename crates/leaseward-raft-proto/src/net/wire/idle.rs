//! The long polls that an agent always has pending.
//!
//! Each ends after a few seconds, so that its sender notices a lost node. On the connection of an agent's renewals, the
//! renewals do that, and the empty responses would be more than half of the agent's traffic. There it sends them in
//! this form, which waits much longer.

use leaseward_state::machine::MachinePoll;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::tls::CertificateStatus;
use leaseward_state::{MachineName, Revision};
use serde::{Deserialize, Serialize};

use super::RpcRequest;
use super::timer::TimerQuery;

/// Waits for a change, for up to [`crate::limits::IDLE_POLL_WAIT`]. The node then handles [`IdlePoll::request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdlePoll {
    /// As [`IdlePoll::Machine`], for an agent of release 0.1.2.
    View(MachineName, Revision),
    /// Waits for a query to the machine's agent.
    Queries(MachineName),
    /// Waits until a command timer can run on the machine.
    Timers(MachineName),
    /// Waits until a check-in with this certificate and this revision of the TLS policy would have an effect.
    Certificate(CertificateStatus, Revision),
    /// Waits for a view of the machine that is newer than the revision. Only for a node that supports feature level 31.
    Machine(MachineName, Revision),
}

impl IdlePoll {
    /// Returns the form of a request that waits longer, if it has one.
    #[must_use]
    pub fn of(request: &RpcRequest) -> Option<Self> {
        match request {
            RpcRequest::Poll(poll) => match poll.get() {
                Ok(NamedPoll::Machine(MachinePoll(machine, known))) => Some(Self::Machine(machine.clone(), *known)),
                _ => None,
            },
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
            Self::Machine(machine, known) => RpcRequest::Poll(MachinePoll(machine, known).into()),
            Self::Queries(machine) => RpcRequest::Questions { machine },
            Self::Timers(machine) => RpcRequest::Timers(TimerQuery::Needed(machine)),
            // The check-in itself is a separate request, because its sender must not miss the response.
            Self::Certificate(..) => RpcRequest::Ping,
        }
    }
}
