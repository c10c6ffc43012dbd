//! Events, for operators, logs and watchers. Control loops compare states, and never act on events.
//!
//! Invariant: events are stored by position in the event history, so the enum grows only at the end.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::audit::Action;
use crate::config::SyncState;
use crate::config::program::ProgramReport;
use crate::config::rollout::Pin;
use crate::failure::Failure;
use crate::label::LabelChange;
use crate::lease::GrantEnd;
use crate::machine::Cordon;
use crate::name::{LeaseName, MachineName, ServerName, SetName, TimerName, TokenName};
use crate::policy::Pause;
use crate::server::{Cause, FenceProof, Readiness, ServerStatus, Wanted};
use crate::service::ServiceEvent;
use crate::session::{Owner, SessionEnd};
use crate::timer::TimerEvent;
use crate::token::{FencingToken, Generation, Revision, SessionId, UnixMillis};

/// An event with its position in the event history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedEvent {
    /// The entry that produced the event.
    pub revision: Revision,
    /// Its place among that entry's events, from 0.
    pub part: u32,
    /// When, by the proposer's clock.
    pub at: UnixMillis,
    /// What happened.
    pub event: Event,
}

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// A session opened.
    SessionOpened {
        /// The session.
        session: SessionId,
        /// The session's owner.
        owner: Owner,
    },
    /// A session ended.
    SessionEnded {
        /// The session.
        session: SessionId,
        /// The session's owner.
        owner: Owner,
        /// The reason.
        why: SessionEnd,
    },
    /// A lease has a new holder.
    LeaseGranted {
        /// The lease.
        lease: LeaseName,
        /// The fencing token.
        token: FencingToken,
        /// The holder's session.
        session: SessionId,
        /// The holder's name.
        holder: String,
    },
    /// A grant ended.
    LeaseEnded {
        /// The lease.
        lease: LeaseName,
        /// The ended grant's token.
        token: FencingToken,
        /// The reason.
        why: GrantEnd,
    },
    /// A client queued for a lease.
    LeaseQueued {
        /// The lease.
        lease: LeaseName,
        /// The waiter's name.
        holder: String,
    },
    /// A machine was cordoned or uncordoned.
    MachineCordoned {
        /// The machine.
        machine: MachineName,
        /// The reason and duration; `None` if uncordoned.
        cordon: Option<Cordon>,
    },
    /// A machine was removed.
    MachineRemoved {
        /// The machine.
        machine: MachineName,
    },
    /// A server has a new specification.
    ServerDefined {
        /// The server.
        server: ServerName,
        /// The version of the new spec.
        version: u64,
    },
    /// A server was removed.
    ServerRemoved {
        /// The server.
        server: ServerName,
    },
    /// A server's desired state was set.
    ServerWanted {
        /// The server.
        server: ServerName,
        /// The desired state.
        wanted: Wanted,
    },
    /// A server was assigned to a machine.
    ServerAssigned {
        /// The server.
        server: ServerName,
        /// The machine.
        machine: MachineName,
        /// The fencing token.
        token: FencingToken,
        /// The reason.
        cause: Cause,
        /// The proof that the previous instance is dead, if there was one.
        fence: Option<FenceProof>,
    },
    /// A machine reported a new status for a server.
    ServerReported {
        /// The server.
        server: ServerName,
        /// The machine.
        machine: MachineName,
        /// The fencing token.
        token: FencingToken,
        /// The reported status.
        status: ServerStatus,
    },
    /// The session of a server's machine ended.
    ServerExpired {
        /// The server.
        server: ServerName,
        /// The machine.
        machine: MachineName,
        /// The expired token.
        token: FencingToken,
        /// The minimum time since the session's last renewal, in milliseconds.
        silent_ms: u64,
    },
    /// An instance of a server was proven dead.
    ServerFenced {
        /// The server.
        server: ServerName,
        /// The token it ran under.
        token: FencingToken,
        /// The proof.
        proof: FenceProof,
    },
    /// A server ended on its machine and its lease is free.
    ServerStopped {
        /// The server.
        server: ServerName,
        /// The machine.
        machine: MachineName,
        /// The stopped instance's token.
        token: FencingToken,
        /// What happened.
        why: Failure,
    },
    /// A server is being moved.
    ServerMoving {
        /// The server.
        server: ServerName,
        /// The destination.
        to: MachineName,
        /// The reason.
        cause: Cause,
    },
    /// A server was marked as failed.
    ServerFailed {
        /// The server.
        server: ServerName,
        /// The reason.
        why: Failure,
    },
    /// A set has a new version.
    SetPublished {
        /// The set.
        set: SetName,
        /// The version.
        version: u64,
        /// The author.
        author: String,
        /// The author's description of the change.
        message: String,
    },
    /// A set was removed.
    SetRemoved {
        /// The set.
        set: SetName,
    },
    /// A member reported its sync status for a set.
    SyncReported {
        /// The member.
        machine: MachineName,
        /// The set.
        set: SetName,
        /// The version live on its disk.
        applied: u64,
        /// The sync status.
        state: SyncState,
    },
    /// Commands of a newer release may be proposed from now on.
    FeatureLevelRaised {
        /// The level.
        level: u32,
    },
    /// A server was paused or resumed.
    ServerPaused {
        /// The server.
        server: ServerName,
        /// The reason and duration; `None` if resumed.
        pause: Option<Pause>,
    },
    /// An operator confirmed that a lost machine is off.
    MachineConfirmedDead {
        /// The machine.
        machine: MachineName,
        /// The operator.
        by: String,
    },
    /// The cluster has a new policy.
    PolicyChanged {
        /// The version of the new policy.
        version: u64,
    },
    /// The set of voters changed.
    VotersChanged {
        /// Their names.
        voters: Vec<String>,
        /// The reason for the change.
        why: String,
    },
    /// A machine's agent missed two renewals, or is reachable again.
    MachineSuspected {
        /// The machine.
        machine: MachineName,
        /// Whether the machine is now suspected.
        suspected: bool,
    },
    /// A failover target began to prepare for a server whose machine is suspected, or reported the result. Also a
    /// change in the result of a standby check.
    ServerPrepared {
        /// The server.
        server: ServerName,
        /// The failover target.
        machine: MachineName,
        /// The status of the preparation.
        readiness: Readiness,
    },
    /// A set has a new config policy.
    SetDefined {
        /// The set.
        set: SetName,
        /// The policy's version.
        version: u64,
    },
    /// One member or all members were pinned or unpinned.
    SetPinned {
        /// The set.
        set: SetName,
        /// The member; `None`: all of them.
        machine: Option<MachineName>,
        /// The pin; `None` if unpinned.
        pin: Option<Pin>,
    },
    /// A rollout changed state.
    RolloutChanged {
        /// The set.
        set: SetName,
        /// The version.
        version: u64,
        /// The change.
        change: RolloutChange,
    },
    /// The cluster was restored from a backup, as a new generation.
    Restored {
        /// The last revision in the backup.
        from: Revision,
        /// The number of restores so far.
        generation: Generation,
    },
    /// A program reported its status for a watched config file.
    ProgramReported {
        /// The program's session.
        session: SessionId,
        /// The program's self-reported name.
        name: String,
        /// The report.
        report: ProgramReport,
    },
    /// An access token was created or revoked.
    TokenChanged {
        /// The token.
        token: TokenName,
        /// The token's roles; empty if it was revoked.
        roles: Vec<Role>,
        /// The caller that made the change.
        by: String,
    },
    /// The CA, an enrolment or a join token changed.
    TlsChanged {
        /// A description of the change.
        text: String,
    },
    /// An operator requested an action that has no event of its own.
    Requested(Action),
    /// A machine reported a change in a network that floating addresses use.
    NetworkChanged {
        /// The machine.
        machine: MachineName,
        /// A description of the change.
        text: String,
        /// Whether the change is a reason for servers to leave.
        outage: bool,
    },
    /// A service changed.
    Service(Box<ServiceEvent>),
    /// A timer changed.
    Timer(TimerName, TimerEvent),
    /// An operator changed a machine's labels.
    MachineLabelled {
        /// The machine.
        machine: MachineName,
        /// The change.
        change: Box<LabelChange>,
    },
    /// An operator changed the limit on the TTL of clients' leases.
    MaxTtlChanged {
        /// The limit, in milliseconds.
        ttl_ms: u64,
    },
    /// The wait after a restore has ended.
    LeasesResumed {
        /// Whether an operator ended it early.
        by_operator: bool,
    },
}

/// A change in the state of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutChange {
    /// The rollout started.
    Begun,
    /// The version was released to these members.
    Released(Vec<MachineName>),
    /// The rollout was halted, for this reason.
    Halted(Failure),
    /// The rollout was resumed by this operator.
    Resumed(String),
    /// All members are rolled back, for this reason.
    RolledBack(Failure),
    /// The version was released to all members.
    Finished,
}

impl Event {
    /// Returns the kind of the object it happened to: `session`, `lease`, `machine`, `server`, `config`, `token`,
    /// `service`, `cluster`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::SessionOpened { .. } | Self::SessionEnded { .. } => "session",
            Self::LeaseGranted { .. } | Self::LeaseEnded { .. } | Self::LeaseQueued { .. } => "lease",
            Self::MachineCordoned { .. }
            | Self::MachineRemoved { .. }
            | Self::MachineLabelled { .. }
            | Self::MachineConfirmedDead { .. }
            | Self::NetworkChanged { .. }
            | Self::MachineSuspected { .. } => "machine",
            Self::Timer(..) => "timer",
            Self::ServerDefined { .. }
            | Self::ServerRemoved { .. }
            | Self::ServerWanted { .. }
            | Self::ServerAssigned { .. }
            | Self::ServerReported { .. }
            | Self::ServerExpired { .. }
            | Self::ServerFenced { .. }
            | Self::ServerStopped { .. }
            | Self::ServerMoving { .. }
            | Self::ServerPaused { .. }
            | Self::ServerPrepared { .. }
            | Self::ServerFailed { .. } => "server",
            Self::Service(_) => "service",
            Self::SetPublished { .. }
            | Self::SetRemoved { .. }
            | Self::SyncReported { .. }
            | Self::SetDefined { .. }
            | Self::SetPinned { .. }
            | Self::RolloutChanged { .. }
            | Self::ProgramReported { .. } => "config",
            Self::TokenChanged { .. } => "token",
            Self::FeatureLevelRaised { .. }
            | Self::PolicyChanged { .. }
            | Self::VotersChanged { .. }
            | Self::TlsChanged { .. }
            | Self::Requested(_)
            | Self::MaxTtlChanged { .. }
            | Self::LeasesResumed { .. }
            | Self::Restored { .. } => "cluster",
        }
    }

    /// Returns the server that it happened to, if it is an event of a server.
    #[must_use]
    pub fn server(&self) -> Option<&ServerName> {
        match self {
            Self::ServerDefined { server, .. }
            | Self::ServerRemoved { server }
            | Self::ServerWanted { server, .. }
            | Self::ServerAssigned { server, .. }
            | Self::ServerReported { server, .. }
            | Self::ServerExpired { server, .. }
            | Self::ServerFenced { server, .. }
            | Self::ServerStopped { server, .. }
            | Self::ServerMoving { server, .. }
            | Self::ServerPaused { server, .. }
            | Self::ServerPrepared { server, .. }
            | Self::ServerFailed { server, .. } => Some(server),
            _ => None,
        }
    }

    /// Returns whether a failover of its server is over with this event: the next instance runs, has failed, or is no
    /// longer wanted.
    #[must_use]
    pub fn ends_failover(&self) -> bool {
        matches!(
            self,
            Self::ServerReported { status: ServerStatus::Running { .. } | ServerStatus::Restarting { .. }, .. }
                | Self::ServerStopped { .. }
                | Self::ServerFailed { .. }
                | Self::ServerWanted { wanted: Wanted::Stopped, .. }
                | Self::ServerRemoved { .. }
        )
    }

    /// Returns the name of the object it happened to.
    #[must_use]
    pub fn subject(&self) -> String {
        match self {
            Self::SessionOpened { session, .. } | Self::SessionEnded { session, .. } => session.to_string(),
            Self::LeaseGranted { lease, .. } | Self::LeaseEnded { lease, .. } | Self::LeaseQueued { lease, .. } => {
                lease.to_string()
            }
            Self::MachineCordoned { machine, .. }
            | Self::MachineRemoved { machine }
            | Self::MachineLabelled { machine, .. }
            | Self::MachineConfirmedDead { machine, .. }
            | Self::NetworkChanged { machine, .. }
            | Self::MachineSuspected { machine, .. } => machine.to_string(),
            Self::Timer(timer, _) => timer.to_string(),
            Self::ServerDefined { server, .. }
            | Self::ServerRemoved { server }
            | Self::ServerWanted { server, .. }
            | Self::ServerAssigned { server, .. }
            | Self::ServerReported { server, .. }
            | Self::ServerExpired { server, .. }
            | Self::ServerFenced { server, .. }
            | Self::ServerStopped { server, .. }
            | Self::ServerMoving { server, .. }
            | Self::ServerPaused { server, .. }
            | Self::ServerPrepared { server, .. }
            | Self::ServerFailed { server, .. } => server.to_string(),
            Self::Service(event) => event.service.to_string(),
            Self::SetPublished { set, .. }
            | Self::SetRemoved { set }
            | Self::SyncReported { set, .. }
            | Self::SetDefined { set, .. }
            | Self::SetPinned { set, .. }
            | Self::RolloutChanged { set, .. } => set.to_string(),
            Self::ProgramReported { report, .. } => report.set.to_string(),
            Self::TokenChanged { token, .. } => token.to_string(),
            Self::FeatureLevelRaised { .. }
            | Self::PolicyChanged { .. }
            | Self::VotersChanged { .. }
            | Self::TlsChanged { .. }
            | Self::Requested(_)
            | Self::MaxTtlChanged { .. }
            | Self::LeasesResumed { .. }
            | Self::Restored { .. } => "cluster".to_owned(),
        }
    }
}
