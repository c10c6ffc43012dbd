//! What the agent knows of one server on this machine.
//!
//! ```text
//!          order to run     config present,       renewal lists
//!                           pause over            the token            started
//!   Idle ---------> Waiting ---------> Confirming ---------> Starting ---------> Running
//!    ^                 ^                                      |     |             |   |
//!    |                 +------- the start can be retried -----+     |             |   |
//!    +------------------------- it cannot --------------------------+             |   |
//!    +------------------------- the instance has ended by itself -----------------+   |
//!    |                                                                                |
//!    +------- stopped --- Stopping <--- order, new spec, no order, session runs out --+
//! ```
//!
//! An order to stop also leads to `Stopping` from every earlier phase, because only the supervisor can prove that
//! nothing runs. A stop that fails returns to `Running` or `Idle`, and the order repeats it.

use std::time::Duration;

use leaseward_machine::Adopted;
use leaseward_state::command::ServerReport;
use leaseward_state::server::{ServerSpec, ServerStatus};
use leaseward_state::{Failure, FencingToken, Revision};
use tokio::time::Instant;

use super::clients::Clients;
use crate::limits::ADOPTED_READY_TIMEOUT;
use crate::machine::sets::ConfigWait;
use crate::server::agent::RETRY_AFTER;

/// The first pause before a start is retried. It doubles up to [`RETRY_AFTER`].
const START_RETRY_FIRST: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Record {
    pub(super) phase: Phase,
    /// The highest token whose end was reported. Orders under it are ignored, because a view can predate the report.
    pub(super) ended: Option<FencingToken>,
    /// The token of a run that the agent itself has begun to stop. Its exit may arrive in any later phase, and is no
    /// failure.
    pub(super) stopped: Option<FencingToken>,
    /// The token of the instance on another machine, if this one is its failover target.
    pub(super) prepared: Option<FencingToken>,
    pub(super) failure: FailureState,
}

#[derive(Default)]
pub(super) enum Phase {
    #[default]
    Idle,
    /// The start waits for config sets, or for the end of a pause.
    Waiting(Start),
    /// The start waits for a renewal that lists its token.
    Confirming(Start),
    /// The supervisor is starting this spec.
    Starting(Start, Box<ServerSpec>),
    Running(Instance),
    /// The supervisor is stopping this instance.
    Stopping(Instance, AfterStop),
    /// As `Stopping`, for a token under which this agent knows no instance. The end is reported.
    Clearing(FencingToken),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterStop {
    /// The token is retired, and the end is reported.
    Report,
    /// The token stays valid, so that the new spec starts under it.
    Restart,
}

/// The attempts to start a server under one token.
pub(super) struct Start {
    pub(super) token: FencingToken,
    pub(super) config_wait: Option<ConfigWait>,
    /// Set once an attempt has failed.
    pub(super) backoff: Option<Backoff>,
}

#[derive(Clone, Copy)]
pub(super) struct Backoff {
    /// When the first attempt failed.
    pub(super) since: Instant,
    pub(super) until: Instant,
    pause: Duration,
}

/// A server that was started or adopted.
pub(super) struct Instance {
    pub(super) token: FencingToken,
    pub(super) spec: Box<ServerSpec>,
    /// Whether it was started with an address hook, which it keeps whatever later specs say.
    pub(super) has_address_hook: bool,
    /// The latest version whose addresses the supervisor was told to apply.
    pub(super) address_version: Option<u64>,
    pub(super) drain: Drain,
    pub(super) clients: Clients,
    pub(super) adoption: Option<Adoption>,
}

/// The wait of an ordered, graceful stop for load balancers and client connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Drain {
    NotBegun,
    Waiting,
    Done,
}

/// The supervisor cannot tell whether an adopted server was ready, and announces it as started. Reporting that at once
/// would take a healthy server out of its load balancers at every restart of the agent.
pub(super) struct Adoption {
    /// The report that is held back.
    pub(super) starting: ServerReport,
    /// By then the server has had as many checks as it may miss.
    pub(super) until: Instant,
}

/// What the latest events have said.
#[derive(Default)]
pub(super) struct FailureState {
    /// Why the current run is failing.
    pub(super) cause: Option<Failure>,
    /// Whether a hook has asked for a later retry.
    pub(super) is_retry_requested: bool,
    /// The token that a failed stop step holds up. A start must not hide that status.
    pub(super) stuck: Option<FencingToken>,
}

impl Record {
    pub(super) fn instance(&self) -> Option<&Instance> {
        match &self.phase {
            Phase::Running(instance) | Phase::Stopping(instance, _) => Some(instance),
            _ => None,
        }
    }

    pub(super) fn instance_mut(&mut self) -> Option<&mut Instance> {
        match &mut self.phase {
            Phase::Running(instance) | Phase::Stopping(instance, _) => Some(instance),
            _ => None,
        }
    }

    pub(super) fn has_ended(&self, token: FencingToken) -> bool {
        self.ended >= Some(token)
    }

    /// Returns whether the record has no further use, given a view without an order for its server. A view that is
    /// older than a token cannot contain its order, which may still arrive.
    pub(super) fn is_obsolete(&self, view: Revision) -> bool {
        let mut tokens = [self.ended, self.stopped, self.failure.stuck].into_iter().flatten();
        matches!(self.phase, Phase::Idle) && self.prepared.is_none() && tokens.all(|token| token.revision() <= view)
    }
}

impl Phase {
    pub(super) fn token(&self) -> Option<FencingToken> {
        match self {
            Self::Idle => None,
            Self::Waiting(start) | Self::Confirming(start) | Self::Starting(start, _) => Some(start.token),
            Self::Running(instance) | Self::Stopping(instance, _) => Some(instance.token),
            Self::Clearing(token) => Some(*token),
        }
    }
}

impl Start {
    pub(super) fn new(token: FencingToken) -> Self {
        Self { token, config_wait: None, backoff: None }
    }

    /// Delays the next attempt by `pause`, or else with exponential backoff. Returns when the first attempt failed.
    pub(super) fn defer(&mut self, now: Instant, pause: Option<Duration>) -> Instant {
        let longer = || self.backoff.map_or(START_RETRY_FIRST, |before| (before.pause * 2).min(RETRY_AFTER));
        let (pause, since) = (pause.unwrap_or_else(longer), self.backoff.map_or(now, |before| before.since));
        self.backoff = Some(Backoff { since, until: now + pause, pause });
        since
    }
}

impl Instance {
    pub(super) fn new(token: FencingToken, spec: Box<ServerSpec>) -> Self {
        let has_address_hook = spec.has_address_hook();
        Self {
            token,
            spec,
            has_address_hook,
            address_version: None,
            drain: Drain::NotBegun,
            clients: Clients::default(),
            adoption: None,
        }
    }

    pub(super) fn adopted(server: &Adopted, now: Instant) -> Self {
        let timeout = server.spec.check.as_ref().map_or(ADOPTED_READY_TIMEOUT, |check| {
            let intervals = check.interval_ms.saturating_mul(check.misses.saturating_sub(1).into());
            Duration::from_millis(intervals.saturating_add(check.timeout_ms).min(server.spec.start_timeout_ms))
        });
        let starting =
            ServerReport::Status { status: ServerStatus::Starting { pid: server.pid }, restarts: server.attempt };
        let adoption = Some(Adoption { starting, until: now + timeout });
        Self { adoption, ..Self::new(server.token, Box::new(server.spec.clone())) }
    }
}
