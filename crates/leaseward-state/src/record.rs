//! The state as records, one per object, for the state store and snapshots.
//!
//! Invariants:
//! - `State::restore(state.records())` yields the same state.
//! - A store that writes the keys from [`crate::State::take_touched`] after each entry holds the same records.

pub(crate) mod stored;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::audit::{AuditRecord, Principal};
use crate::command::Reply;
use crate::config::program::ProgramSync;
use crate::config::render_inputs::ReportContext;
use crate::config::rollout::{Pin, Rollout};
use crate::config::set::BadVersion;
use crate::config::set::ForgottenSet;
use crate::config::spec::SetSpec;
use crate::config::{Digest, MemberSync, Version};
use crate::doc::RawDoc;
use crate::event::RecordedEvent;
use crate::label::LabelSources;
use crate::lease::Lease;
use crate::machine::Machine;
use crate::name::{LeaseName, MachineName, ServerName, ServiceName, SetName, TimerName};
use crate::network::NetworkReport;
use crate::policy::Policy;
use crate::server::Server;
use crate::service::Service;
use crate::session::Owner;
use crate::timer::{HistoryEntry, Timer, Worker};
use crate::tls::{Enrolment, TlsState};
use crate::token::{ClusterMillis, Generation, RequestKey, Revision, SessionId, UnixMillis};

/// The name of a record. The variants are stored by position, and frozen: new tables use `Doc`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecordKey {
    /// The state's metadata.
    Meta,
    /// A machine.
    Machine(MachineName),
    /// A session.
    Session(SessionId),
    /// A lease.
    Lease(LeaseName),
    /// A server.
    Server(ServerName),
    /// A config set.
    Set(SetName),
    /// A version of a set.
    Version(SetName, u64),
    /// A member's sync status for a set.
    Sync(SetName, MachineName),
    /// A reply stored for retries.
    Answer(RequestKey),
    /// An event.
    Ledger(Revision, u32),
    /// The policy of the cluster.
    Policy,
    /// A program's status for a watched file.
    Program(SessionId),
    /// The access tokens.
    Access,
    /// A config set that was removed.
    Forgotten(SetName),
    /// The feature level at which the cluster was created.
    InitialLevel,
    /// The TLS policy and the join tokens.
    Tls,
    /// An enrolled key.
    Enrolment(Digest),
    /// An administrative write.
    Audit(Revision),
    /// A machine's network report.
    Network(MachineName),
    /// A service.
    Service(ServiceName),
    /// A timer.
    Timer(TimerName),
    /// An entry in a timer's history.
    TimerEntry(TimerName, u64),
    /// A session that runs timers.
    TimerWorker(SessionId),
    /// The label sources of a machine with overrides.
    Labels(MachineName),
    /// A document, by its table and its encoded key.
    Doc(Box<str>, Box<[u8]>),
}

/// A record. The variants are stored by position, and frozen: new tables use `Doc`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The state's metadata.
    Meta(Meta),
    /// A machine.
    Machine(Arc<Machine>),
    /// A session.
    Session(SessionRecord),
    /// A lease.
    Lease(Arc<Lease>),
    /// A server.
    Server(Arc<Server>),
    /// A config set, without its versions.
    Set(SetRecord),
    /// A version of a set.
    Version(Arc<Version>),
    /// A member's sync status for a set.
    Sync(Arc<MemberSync>),
    /// A reply stored for retries.
    Answer(Arc<StoredReply>),
    /// An event.
    Ledger(Arc<RecordedEvent>),
    /// The policy of the cluster.
    Policy(Arc<Policy>),
    /// A program's status for a watched file.
    Program(Arc<ProgramSync>),
    /// The access tokens.
    Access(Arc<Access>),
    /// A member's sync status for a set, with its render inputs.
    SyncUnder(Arc<MemberSync>, Arc<ReportContext>),
    /// A config set that was removed.
    Forgotten(ForgottenSet),
    /// The feature level at which the cluster was created.
    InitialLevel(u32),
    /// The TLS policy and the join tokens.
    Tls(Arc<TlsState>),
    /// An enrolled key.
    Enrolment(Arc<Enrolment>),
    /// An administrative write.
    Audit(Arc<AuditRecord>),
    /// A session with the principal that opened it.
    SessionOf(SessionRecord, Arc<Principal>),
    /// A machine's network report, with its sequence number.
    Network(u64, Arc<NetworkReport>),
    /// A service.
    Service(Arc<Service>),
    /// A timer.
    Timer(Arc<Timer>),
    /// An entry in a timer's history.
    TimerEntry(Arc<HistoryEntry>),
    /// A session that runs timers.
    TimerWorker(Arc<Worker>),
    /// The label sources of a machine with overrides.
    Labels(Arc<LabelSources>),
    /// A document.
    Doc(RawDoc),
}

/// The state's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The last applied entry.
    pub revision: Revision,
    /// The newest wall-clock stamp.
    pub now: UnixMillis,
    /// How often the cluster was restored.
    pub generation: Generation,
    /// The feature level that every voter supports.
    pub feature_level: u32,
    /// The newest revision whose events are no longer all kept.
    pub compacted: Revision,
    /// The newest cluster time.
    pub elapsed: ClusterMillis,
}

/// A session as it is stored. Its leases are not: they know their session, and a session may hold thousands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The owner.
    pub owner: Owner,
    /// Time to live, in milliseconds.
    pub ttl_ms: u64,
    /// When it was opened.
    pub opened_at: UnixMillis,
    /// The entry that changed its leases last.
    pub leases_revision: Revision,
}

/// A config set as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRecord {
    /// The entry that made it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// The number of its newest version.
    pub head: u64,
    /// The config policy.
    pub spec: Arc<SetSpec>,
    /// The policy's version.
    pub spec_version: u64,
    /// The rollout of the newest version.
    pub rollout: Option<Arc<Rollout>>,
    /// Members that an operator keeps at a version.
    pub pins: BTreeMap<Option<MachineName>, Pin>,
    /// The number of resync requests for each member.
    pub resync: BTreeMap<MachineName, u64>,
    /// Versions whose rollout failed.
    pub bad: BTreeMap<u64, BadVersion>,
}

/// A reply that is stored for retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredReply {
    /// The reply.
    pub reply: Reply,
    /// The entry that made it.
    pub revision: Revision,
    /// Until when it is kept.
    pub until: ClusterMillis,
}

/// The records do not form a complete and consistent state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the stored state is incomplete or inconsistent: {0}")]
pub struct InconsistentState(pub String);
