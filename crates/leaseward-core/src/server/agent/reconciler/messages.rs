//! What goes into the [`Reconciler`](super::Reconciler), and what comes out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use leaseward_machine::{BootInstant, StartOrder, StopMode, SupervisorEvent};
use leaseward_raft::net::wire::MachineView;
use leaseward_state::server::{Certificate, Connection, ServerSpec};
use leaseward_state::{Command, Failure, FencingToken, LeaseName, ServerName};

use crate::server::agent::kills::Kill;

/// The session, as its acknowledged renewals describe it at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Grants {
    /// The leases that the last renewal listed.
    pub(crate) held: Arc<BTreeMap<LeaseName, FencingToken>>,
    pub(crate) ttl: Duration,
    /// The time until `deadline`.
    pub(crate) left: Duration,
    /// When the kernel must kill the servers, unless another renewal succeeds.
    pub(crate) deadline: BootInstant,
    /// Whether no server may start yet: the session is valid only because a step of the wall clock is still deferred, or
    /// the cluster lacks this agent's profile.
    pub(crate) is_in_doubt: bool,
}

impl Grants {
    /// Returns whether a server may start under this token.
    pub(super) fn confirms(&self, server: &ServerName, token: FencingToken) -> bool {
        self.held.get(&server.lease()) == Some(&token) && !self.is_in_doubt && !self.left.is_zero()
    }

    /// Returns the servers whose deadlines are extended, with their tokens.
    pub(crate) fn servers(&self) -> BTreeMap<ServerName, FencingToken> {
        self.held.iter().filter_map(|(lease, token)| Some((lease.server()?, *token))).collect()
    }
}

/// What holds at the moment of one pass over the orders.
pub(crate) struct Facts {
    pub(crate) grants: Grants,
    /// The instances of which only mounts remain.
    pub(crate) held_mounts: BTreeMap<ServerName, FencingToken>,
    /// The operators' kills that override an order.
    pub(crate) kills: BTreeMap<ServerName, Kill>,
    /// Whether load balancers can probe this machine.
    pub(crate) is_probed: bool,
}

/// An event of the supervisor, with what it knows beyond that.
#[derive(Debug)]
pub(crate) struct ServerEvent {
    pub(crate) event: SupervisorEvent,
    /// For a failed health check: whether the spec allows that miss.
    pub(crate) is_miss_tolerated: bool,
    /// For a final exit: whether the lease's deadline caused it.
    pub(crate) ran_out_of_lease: bool,
}

/// Something that has happened.
#[derive(Debug)]
pub(crate) enum Input {
    /// New orders.
    View(MachineView),
    Event(ServerEvent),
    /// The result of [`Effect::ConfirmEnd`], if the token was retired.
    EndConfirmed(ServerEvent),
    Started {
        server: ServerName,
        token: FencingToken,
        outcome: Result<(), leaseward_machine::Error>,
        /// After a failure: whether an earlier attempt under this token may still be alive.
        may_be_alive: bool,
    },
    Stopped {
        server: ServerName,
        token: FencingToken,
        outcome: Result<Certificate, leaseward_machine::Error>,
    },
    Drained(ServerName, FencingToken),
    Prepared {
        server: ServerName,
        token: FencingToken,
        failure: Option<Failure>,
    },
    /// It is time to list the connections to floating addresses.
    ScanDue,
    Clients(Vec<(ServerName, FencingToken, Vec<Connection>)>),
    /// The result of [`Effect::CheckAllDead`], if they are.
    AllDead,
}

/// Something to do. Each effect is complete before the next begins, except for a [`Step`].
#[derive(Debug)]
pub(crate) enum Effect {
    /// Forbids further starts under a token, including any that is in flight.
    Retire(ServerName, FencingToken),
    /// Retires the token of an event's run, unless another run has begun under it.
    ConfirmEnd(ServerEvent),
    /// Sends a report, and waits for room in the queue.
    Report(Command),
    /// Sends a status that a later report supersedes, if the queue has room.
    ReportIfRoom(Command),
    /// Sets how long before their deadline the shims stop their servers.
    SetStopLead(Duration),
    CheckAllDead,
    RenewNow,
    Spawn(Step),
}

/// An effect that runs in the background.
#[derive(Debug)]
pub(crate) enum Step {
    Start(Box<StartOrder>),
    /// Ends a start as a launch that has failed for this reason.
    FailStart(ServerName, FencingToken, String),
    Stop {
        server: ServerName,
        token: FencingToken,
        mode: StopMode,
        /// Whether the token is retired first.
        retires: bool,
    },
    /// Applies a change of the spec that needs no restart. With the spec's version, it also changes the addresses.
    Revise(ServerName, FencingToken, Box<ServerSpec>, Option<u64>),
    /// Replaces the set of paused servers.
    Pause(BTreeSet<ServerName>),
    /// Waits until load balancers and client connections no longer delay a stop.
    Drain(ServerName, FencingToken),
    Prepare(ServerName, FencingToken, Box<ServerSpec>),
    EndPreparation(ServerName),
    ScanClients(Vec<(ServerName, FencingToken, Vec<IpAddr>)>),
}
