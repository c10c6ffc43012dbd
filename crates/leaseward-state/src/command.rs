//! The commands of the state machine, and their replies.
//!
//! Invariants:
//! - Variants are stored by position, so enums grow only at the end. New commands go in `command/named.rs`.
//! - Every committed command has exactly one reply.
//! - A command with a `term` is internal to the leader. It is never forwarded, and takes effect only if it was
//!   appended in that term (rule R5).

pub(crate) mod depth;
pub(crate) mod info;
mod kind;
pub(crate) mod named;
pub(crate) mod names;
mod parts;

use serde::{Deserialize, Serialize};

use self::named::NamedCommand;
use crate::access::{AccessToken, Credential};
use crate::audit::{Action, Principal};
use crate::config::SyncState;
use crate::config::program::ProgramReport;
use crate::config::render_inputs::RenderInputs;
use crate::config::rollout::{Pin, RolloutAction, RolloutStep};
use crate::config::spec::SetSpec;
use crate::doc::{Doc, is_default};
use crate::extension::Extension;
use crate::failure::Failure;
use crate::label::LabelChange;
use crate::lease::Grant;
use crate::machine::Cordon;
use crate::name::{LeaseName, MachineName, ServerName, ServiceName, SetName, TokenName};
use crate::network::NetworkReport;
use crate::policy::{Pause, Policy};
use crate::refusal::Refusal;
use crate::server::{Destination, FenceProof, ServerSpec, Wanted};
use crate::service::{ServiceAction, ServiceCommand};
use crate::timer::TimerCommand;
use crate::tls::TlsChange;
use crate::token::{ClusterMillis, FencingToken, RequestKey, Revision, SessionId, Term, UnixMillis};

pub use self::parts::{Condition, OpenMachine};
pub use crate::config::command::PublishSet;
pub use crate::lease::command::Acquire;
pub use crate::server::command::{Assign, ServerReport};
pub use depth::is_decodable;
pub use named::{create_key_token, create_token, is_key_traffic};
pub use names::check_names;

/// What a command leads to: a reply, or a refusal after which nothing has changed.
pub(crate) type Outcome = Result<Reply, Refusal>;

/// One committed entry as the state sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Its position: the one after the last.
    pub revision: Revision,
    /// The Raft term in which it was appended.
    pub term: Term,
    /// The proposer's wall clock. Used for display, and for deadlines that operators set.
    pub at: UnixMillis,
    /// The proposer's cluster time, which determines how long replies are kept.
    pub elapsed: ClusterMillis,
    /// The request to apply.
    pub request: Request,
}

/// A command with its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The idempotency key. A repeated request gets the first reply and is not applied again.
    pub key: Option<RequestKey>,
    /// Whether the caller chose the key, in which case the reply is kept for a day.
    pub named: bool,
    /// The command.
    pub command: Command,
}

impl From<Command> for Request {
    fn from(command: Command) -> Self {
        Self { key: None, named: false, command }
    }
}

/// A change to the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Command {
    /// Opens a session for a client program.
    OpenSession {
        /// The client's self-reported name.
        name: String,
        /// Time to live, in milliseconds.
        ttl_ms: u64,
    },
    /// Opens a machine's session; ends an older incarnation's.
    OpenMachine(OpenMachine),
    /// Ends a session; its leases are released at once.
    EndSession {
        /// The session.
        session: SessionId,
    },
    /// Ends sessions that were not renewed in time, all in one entry.
    CloseSessions {
        /// The sessions.
        sessions: Vec<SessionId>,
        /// The term of the leader that expired them.
        term: Term,
    },
    /// Takes a lease, or queues for it.
    Acquire(Acquire),
    /// Leaves the queue of a lease.
    Withdraw {
        /// The lease.
        lease: LeaseName,
        /// The waiter's session.
        session: SessionId,
        /// The holder name within the session.
        holder: String,
    },
    /// Releases a lease.
    Release {
        /// The lease.
        lease: LeaseName,
        /// The token under which it is held.
        token: FencingToken,
    },
    /// Revokes a lease. The holder may consider it valid for up to one more TTL, so the next holder waits until the
    /// leader ends the delay.
    Revoke {
        /// The lease.
        lease: LeaseName,
        /// Only this grant, if given.
        token: Option<FencingToken>,
    },
    /// Ends the delay of a lease: its next waiter gets it.
    EndDelay {
        /// The lease.
        lease: LeaseName,
        /// The token whose delay is over.
        token: FencingToken,
        /// The term of the leader that measured it.
        term: Term,
    },
    /// Cordons a machine, so that it gets no new servers, or uncordons it.
    Cordon {
        /// The machine.
        machine: MachineName,
        /// The reason and duration. `None` uncordons the machine and clears its recorded losses.
        cordon: Option<Cordon>,
    },
    /// Removes a machine that has no session.
    RemoveMachine {
        /// The machine.
        machine: MachineName,
    },
    /// Defines a server, or replaces its specification.
    PutServer {
        /// The server.
        server: ServerName,
        /// The server spec.
        spec: Box<ServerSpec>,
        /// The version it must have; 0: it must not exist.
        if_version: Option<u64>,
    },
    /// Removes a server that is not running.
    RemoveServer {
        /// The server.
        server: ServerName,
        /// The version it must have.
        if_version: Option<u64>,
    },
    /// Starts or stops a server. Starting a failed server clears its failures.
    SetWanted {
        /// The server.
        server: ServerName,
        /// The desired state.
        wanted: Wanted,
    },
    /// Moves a running server.
    Move {
        /// The server.
        server: ServerName,
        /// The destination.
        to: MachineName,
        /// Whether it goes back if it cannot be started there.
        rollback: bool,
    },
    /// Assigns a server to a machine.
    Assign(Assign),
    /// Marks a server as failed until an operator starts it again.
    GiveUp {
        /// The server.
        server: ServerName,
        /// The reason.
        why: Failure,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Reports the status of a server instance.
    ReportServer {
        /// The server.
        server: ServerName,
        /// The token it runs under.
        token: FencingToken,
        /// The report.
        report: ServerReport,
    },
    /// Publishes new versions of config sets, all or none.
    Publish {
        /// The sets.
        sets: Vec<PublishSet>,
        /// The author.
        author: String,
        /// The author's description of the change.
        message: String,
    },
    /// Removes a config set. Members keep its files.
    RemoveSet {
        /// The set.
        set: SetName,
    },
    /// Reports a member's sync status for its config sets.
    ReportSync {
        /// The member.
        machine: MachineName,
        /// For each set: the version that is live on the member's disk, and the sync status.
        sets: Vec<(SetName, u64, SyncState)>,
    },
    /// A transaction: if every condition holds, applies all of the commands or none.
    Atomic {
        /// What must be true.
        conditions: Vec<Condition>,
        /// What is done then, in this order, under one revision.
        #[serde(deserialize_with = "crate::nested::bounded")]
        commands: Vec<Self>,
    },
    /// Frees the lease of an expired server whose last instance is fenced, without placing it again.
    Settle {
        /// The server.
        server: ServerName,
        /// The token that expired.
        token: FencingToken,
        /// The leader's proof that the instance is dead, if none is recorded yet.
        fence: Option<FenceProof>,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Opens a client's session and acquires or queues for a lease, in one commit. The reply covers both. If the lease
    /// is refused, no session is opened.
    AcquireOpening {
        /// The client's self-reported name.
        name: String,
        /// Time to live of the session, in milliseconds.
        ttl_ms: u64,
        /// The lease request, which uses the new session.
        acquire: Acquire,
    },
    /// Raises the feature level, once every node supports it.
    RaiseFeatureLevel {
        /// The new level.
        to: u32,
        /// The term of the leader that asked the nodes.
        term: Term,
    },
    /// Stops a running server and starts it again on its machine, under a new token.
    Restart {
        /// The server.
        server: ServerName,
    },
    /// Pauses or resumes the automatic restarts and moves of a server.
    Pause {
        /// The server.
        server: ServerName,
        /// The reason and duration. `None` resumes the server.
        pause: Option<Pause>,
    },
    /// Records an operator's confirmation that a lost machine is off. Every instance on it counts as fenced.
    ConfirmDead {
        /// The machine.
        machine: MachineName,
        /// The operator.
        by: String,
    },
    /// Replaces the policy of the cluster.
    PutPolicy {
        /// The policy; its version is ignored.
        policy: Box<Policy>,
        /// The version that it replaces; 0: none was set yet.
        if_version: Option<u64>,
    },
    /// Moves a server on the leader's decision, for a drain or a failback.
    Relocate {
        /// The server.
        server: ServerName,
        /// The token of the instance to move.
        token: FencingToken,
        /// The destination and the reason.
        to: Destination,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Cordons a machine that was lost too often.
    Quarantine {
        /// The machine.
        machine: MachineName,
        /// The reason and duration.
        cordon: Cordon,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Records the leader's proof that a lost instance is dead.
    ProveDead {
        /// The server.
        server: ServerName,
        /// The token that it ran under.
        token: FencingToken,
        /// The proof.
        proof: FenceProof,
        /// The term of the leader that has it.
        term: Term,
    },
    /// Ends every cordon, pause and maintenance whose time is over by the leader's wall clock, and the wait after a
    /// restore if it is over by cluster time.
    EndPauses {
        /// The term of the leader that saw it.
        term: Term,
    },
    /// Records a voter change in the event history. The membership itself is in the Raft log.
    NoteVoters {
        /// Their names.
        voters: Vec<String>,
        /// The reason for the change.
        why: String,
        /// The term of the leader that changed it.
        term: Term,
    },
    /// Marks a machine as suspected after two missed renewals, or clears the mark.
    Suspect {
        /// The machine.
        machine: MachineName,
        /// The session of the machine's agent.
        session: SessionId,
        /// Whether the machine is suspected.
        suspected: bool,
        /// The term of the leader that observed it.
        term: Term,
    },
    /// Tells a failover target to prepare for a server whose machine is suspected.
    Prepare {
        /// The server.
        server: ServerName,
        /// The token of the instance that may be lost.
        token: FencingToken,
        /// The failover target.
        machine: MachineName,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Reports the result of [`Command::Prepare`].
    ReportPrepared {
        /// The machine.
        machine: MachineName,
        /// The server.
        server: ServerName,
        /// The token of the instance that may be lost.
        token: FencingToken,
        /// What is missing there, if anything is.
        lacking: Option<Failure>,
    },
    /// Sets a config policy. Creates the set, without a version, if it does not exist.
    PutSet {
        /// The set.
        set: SetName,
        /// The config policy.
        spec: Box<SetSpec>,
        /// The version that the specification must have; 0: none was given yet.
        if_version: Option<u64>,
    },
    /// Pins a member of a set to a version, or unpins it.
    PinSet {
        /// The set.
        set: SetName,
        /// The member; `None`: all of them.
        machine: Option<MachineName>,
        /// The pin, or `None` to unpin.
        pin: Option<Pin>,
    },
    /// Tells members to rescan every file and to retry a version that they rejected.
    Resync {
        /// The set.
        set: SetName,
        /// The members; empty: all of them.
        machines: Vec<MachineName>,
    },
    /// Halts, resumes, aborts or finishes a rollout.
    SteerRollout {
        /// The set.
        set: SetName,
        /// The version being rolled out.
        version: u64,
        /// The operator's action.
        steer: RolloutAction,
        /// The operator.
        by: String,
    },
    /// The next step of a rollout.
    StepRollout {
        /// The set.
        set: SetName,
        /// The version being rolled out.
        version: u64,
        /// The step.
        step: RolloutStep,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Reports which version of a watched config file a program uses.
    ReportProgram {
        /// The program's session. The report is deleted when it ends.
        session: SessionId,
        /// The report's sequence number, from 1. Reports that arrive out of order are ignored.
        step: u64,
        /// The report.
        report: ProgramReport,
    },
    /// Creates or revokes an access token.
    ChangeToken {
        /// The token.
        name: TokenName,
        /// The new token, or `None` to revoke it.
        token: Option<Box<AccessToken>>,
        /// The caller that makes the change.
        by: String,
    },
    /// As [`Command::ReportSync`] for one set, with the render inputs that the member used.
    ReportSyncUnder {
        /// The member.
        machine: MachineName,
        /// The set.
        set: SetName,
        /// The version live on its disk.
        applied: u64,
        /// The sync status.
        state: SyncState,
        /// The render inputs.
        terms: Box<RenderInputs>,
    },
    /// Applies a command on behalf of the caller that the receiving node identified. Only nodes may propose it.
    As {
        /// The caller.
        principal: Principal,
        /// The caller's command.
        #[serde(deserialize_with = "crate::nested::bounded")]
        command: Box<Self>,
    },
    /// Changes the CA, the enrolments or the join tokens. Only nodes may propose it.
    Tls(Box<TlsChange>),
    /// Records an administrative request that acts outside the state, such as a membership change. Only nodes may
    /// propose it.
    Note(Action),
    /// Replaces a machine's network report.
    ReportNetwork {
        /// The machine.
        machine: MachineName,
        /// Its session, with which the report ends.
        session: SessionId,
        /// Grows within a session, so that a delayed report cannot replace a later one.
        sequence: u64,
        /// The machine's network problems.
        report: Box<NetworkReport>,
    },
    /// Changes a service.
    Service(Box<ServiceCommand>),
    /// Changes timers, their workers or their runs.
    Timer(Box<TimerCommand>),
    /// Overrides the labels that a machine's agent declares.
    LabelMachine {
        /// The machine.
        machine: MachineName,
        /// The change.
        change: Box<LabelChange>,
    },
    /// Like [`Command::As`], but only if the caller's credential is still valid and permits the command. Only nodes may
    /// propose it.
    #[doc(hidden)]
    Authorized {
        /// The caller.
        principal: Principal,
        /// What the caller presented.
        credential: Credential,
        /// The caller's command.
        #[serde(deserialize_with = "crate::nested::bounded")]
        command: Box<Self>,
    },
    /// A command that is stored by name, so that it can gain fields, and a node that lacks it can refuse it.
    #[doc(hidden)]
    Named(Doc<NamedCommand>),
    /// Puts a spec together with its added settings.
    #[doc(hidden)]
    Extended {
        /// The command that puts the spec.
        #[serde(deserialize_with = "crate::nested::bounded")]
        put: Box<Self>,
        /// The added settings.
        extension: Doc<Extension>,
    },
    /// Records where the client of a new session connects from. Only nodes may propose it, around all other wrappers.
    #[doc(hidden)]
    FromHost {
        /// The client's IP address, or the name of the node on whose host it runs.
        host: String,
        /// The command that opens the session.
        #[serde(deserialize_with = "crate::nested::bounded")]
        command: Box<Self>,
    },
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command succeeded.
    Done,
    /// A session is open.
    Session(SessionId),
    /// The lease is held.
    Granted {
        /// The lease.
        lease: LeaseName,
        /// The grant.
        grant: Grant,
    },
    /// The lease is not available, and the caller is queued.
    Queued {
        /// The number of waiters ahead of the caller.
        ahead: u32,
    },
    /// The server or set has this version now.
    Version(u64),
    /// The sets have these versions now.
    Versions(Vec<(SetName, u64)>),
    /// The replies of the commands of an atomic command.
    Atomic(#[serde(deserialize_with = "crate::nested::bounded")] Vec<Self>),
    /// Nothing was done.
    Refused(Refusal),
}

impl Command {
    /// Returns a command whose purpose is its log entry: cluster time advances only with entries, and an idle cluster
    /// has none.
    #[doc(hidden)]
    #[must_use]
    pub fn tick(term: Term) -> Self {
        Self::EndPauses { term }
    }

    /// Returns the command as proposed on behalf of `principal`.
    #[must_use]
    pub fn by(self, principal: Principal) -> Self {
        Self::As { principal, command: Box::new(self) }
    }

    /// Returns the command as proposed by `principal`, to be applied only if `credential` then permits it.
    #[doc(hidden)]
    #[must_use]
    pub fn authorized(self, principal: Principal, credential: Credential) -> Self {
        Self::Authorized { principal, credential, command: Box::new(self) }
    }

    /// Returns the command so that a session which it opens records its client's host, if the cluster can store that.
    #[doc(hidden)]
    #[must_use]
    pub fn with_host(self, feature_level: u32, host: impl FnOnce() -> Option<String>) -> Self {
        // An agent's session names its machine already.
        let is_recorded = feature_level >= crate::feature::SESSION_HOSTS && self.opens_client_session();
        match is_recorded.then(host).flatten() {
            Some(host) => Self::FromHost { host, command: Box::new(self) },
            None => self,
        }
    }

    /// Returns a put that also replaces the object's `stored` extension with `added`. If neither has a setting, the put
    /// is unchanged, and needs no higher feature level.
    #[doc(hidden)]
    #[must_use]
    pub fn extended<E: Into<Extension> + Default + PartialEq>(self, added: E, stored: Option<&E>) -> Self {
        if stored.is_none() && is_default(&added) {
            return self;
        }
        Self::Extended { put: Box::new(self), extension: Doc::new(&added.into()) }
    }
}

impl ServiceAction {
    /// Returns the command that applies this action to a service.
    #[must_use]
    pub fn on(self, service: &ServiceName) -> Command {
        Command::Service(Box::new(ServiceCommand { service: service.clone(), action: self }))
    }
}

impl From<TimerCommand> for Command {
    fn from(command: TimerCommand) -> Self {
        Self::Timer(Box::new(command))
    }
}
