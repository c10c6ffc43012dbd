//! The state as records, one per object, for the state store and snapshots.
//!
//! Invariants:
//! - `State::restore(state.records())` yields the same state.
//! - A store that writes the keys from [`State::take_touched`] after each entry holds the same records.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::audit::{AuditRecord, Principal};
use crate::command::Reply;
use crate::config::program::ProgramSync;
use crate::config::render_inputs::ReportContext;
use crate::config::rollout::{Pin, Rollout};
use crate::config::spec::SetSpec;
use crate::config::{Digest, MemberSync, Version};
use crate::event::RecordedEvent;
use crate::feature::{OLDEST_ANSWERS_GO, REFUSALS_PASS};
use crate::label::LabelSources;
use crate::lease::{Lease, LeaseBounds};
use crate::limits::{ANSWER_KEPT_MS, ANSWERS_KEPT_MAX, NAMED_ANSWER_KEPT_MS};
use crate::machine::Machine;
use crate::name::{LeaseName, MachineName, ServerName, ServiceName, SetName, TimerName};
use crate::network::NetworkReport;
use crate::policy::Policy;
use crate::server::Server;
use crate::service::{Service, ServiceGuard};
use crate::session::{Owner, Session};
use crate::state::{ConfigSet, ForgottenSet, MemberReport, State};
use crate::timer::{HistoryEntry, Timer, Worker};
use crate::tls::{Enrolment, TlsState};
use crate::token::{ClusterMillis, Generation, RequestKey, Revision, SessionId, UnixMillis};

#[doc(hidden)]
pub use self::{InconsistentState as NotWhole, StoredReply as Answer};

/// The name of a record. Grows at the end only: it is stored by position.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecordKey {
    /// The numbers of the whole state.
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
    /// How far a member is with a set.
    Sync(SetName, MachineName),
    /// An answer kept for retries.
    Answer(RequestKey),
    /// An event.
    Ledger(Revision, u32),
    /// The policy of the cluster.
    Policy,
    /// How far a program is with a file.
    Program(SessionId),
    /// Who may ask what.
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
    /// The limit on TTLs, and the wait after a restore.
    #[doc(hidden)]
    LeaseBounds,
    /// What a service's spec has cost.
    #[doc(hidden)]
    ServiceGuard(ServiceName),
}

/// A record. Grows at the end only: it is stored by position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The numbers of the whole state.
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
    /// How far a member is with a set.
    Sync(Arc<MemberSync>),
    /// An answer kept for retries.
    Answer(Arc<StoredReply>),
    /// An event.
    Ledger(Arc<RecordedEvent>),
    /// The policy of the cluster.
    Policy(Arc<Policy>),
    /// How far a program is with a file.
    Program(Arc<ProgramSync>),
    /// Who may ask what.
    Access(Arc<Access>),
    /// How far a member is with a set, and under which terms.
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
    /// The limit on TTLs, and the wait after a restore.
    #[doc(hidden)]
    LeaseBounds(LeaseBounds),
    /// What a service's spec has cost.
    #[doc(hidden)]
    ServiceGuard(Arc<ServiceGuard>),
}

/// The numbers of the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The last applied entry.
    pub revision: Revision,
    /// The newest wall-clock stamp.
    pub now: UnixMillis,
    /// How often the cluster was restored.
    pub generation: Generation,
    /// What every voter can read.
    pub feature_level: u32,
    /// The newest revision whose events are no longer all kept.
    pub compacted: Revision,
    /// The newest cluster time.
    pub elapsed: ClusterMillis,
}

/// A session as it is stored. Its leases are not: they know their session, and a session may hold thousands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    /// Whose it is.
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
    /// How it is kept on its members.
    pub spec: Arc<SetSpec>,
    /// Counts the specifications.
    pub spec_version: u64,
    /// The newest version on its way.
    pub rollout: Option<Arc<Rollout>>,
    /// Members that an operator keeps at a version.
    pub pins: BTreeMap<Option<MachineName>, Pin>,
    /// How often members were asked to begin anew.
    pub resync: BTreeMap<MachineName, u64>,
    /// Versions that failed on their way.
    pub bad: BTreeMap<u64, String>,
}

/// A reply that is stored for retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredReply {
    /// The answer.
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

impl State {
    /// Returns the record of that name as it is now; `None` if the object is gone.
    #[must_use]
    pub fn record(&self, key: &RecordKey) -> Option<Record> {
        Some(match key {
            RecordKey::Meta => Record::Meta(Meta {
                revision: self.revision,
                now: self.now,
                generation: self.generation,
                feature_level: self.feature_level,
                compacted: self.compacted,
                elapsed: self.elapsed,
            }),
            RecordKey::Machine(name) => Record::Machine(self.machines.get(name)?.clone()),
            RecordKey::Labels(name) => Record::Labels(self.labels.get(name)?.clone()),
            RecordKey::LeaseBounds => self.stores_lease_bounds().then_some(Record::LeaseBounds(self.lease_bounds))?,
            RecordKey::ServiceGuard(name) => Record::ServiceGuard(self.service_guards.get(name)?.clone()),
            RecordKey::Session(id) => {
                let session = self.sessions.get(id)?;
                let record = SessionRecord {
                    owner: session.owner.clone(),
                    ttl_ms: session.ttl_ms,
                    opened_at: session.opened_at,
                    leases_revision: session.leases_revision,
                };
                match self.session_principals.get(id) {
                    Some(principal) => Record::SessionOf(record, Arc::clone(principal)),
                    None => Record::Session(record),
                }
            }
            RecordKey::Lease(name) => Record::Lease(self.leases.get(name)?.clone()),
            RecordKey::Server(name) => Record::Server(self.servers.get(name)?.clone()),
            RecordKey::Service(name) => Record::Service(self.services.get(name)?.clone()),
            RecordKey::Set(name) => {
                let set = self.sets.get(name)?;
                Record::Set(SetRecord {
                    created: set.created,
                    modified: set.modified,
                    head: set.head,
                    spec: Arc::clone(&set.spec),
                    spec_version: set.spec_version,
                    rollout: set.rollout.clone(),
                    pins: set.pins.clone(),
                    resync: set.resync.clone(),
                    bad: set.bad.clone(),
                })
            }
            RecordKey::Version(name, number) => Record::Version(self.sets.get(name)?.versions.get(number)?.clone()),
            RecordKey::Sync(set, machine) => match self.syncs.get(&(set.clone(), machine.clone()))?.clone() {
                MemberReport { sync, under: None } => Record::Sync(sync),
                MemberReport { sync, under: Some(under) } => Record::SyncUnder(sync, under),
            },
            RecordKey::Answer(key) => Record::Answer(self.answers.get(key)?.clone()),
            RecordKey::Ledger(revision, part) => Record::Ledger(self.ledger.get(&(*revision, *part))?.clone()),
            RecordKey::Policy => Record::Policy(self.policy.clone()),
            RecordKey::Program(session) => Record::Program(self.programs.get(session)?.clone()),
            RecordKey::Access => self.access.is_on().then(|| Record::Access(self.access.clone()))?,
            RecordKey::Forgotten(name) => Record::Forgotten(*self.forgotten.get(name)?),
            RecordKey::InitialLevel => Record::InitialLevel(self.initial_level?),
            RecordKey::Tls => self.stores_tls().then(|| Record::Tls(self.tls.clone()))?,
            RecordKey::Enrolment(key) => Record::Enrolment(self.enrolments.get(key)?.clone()),
            RecordKey::Timer(name) => Record::Timer(self.timers.all.get(name)?.clone()),
            RecordKey::TimerEntry(name, number) => {
                Record::TimerEntry(self.timers.history.get(&(name.clone(), *number))?.clone())
            }
            RecordKey::TimerWorker(id) => Record::TimerWorker(self.timers.workers.get(id)?.clone()),
            RecordKey::Network(machine) => {
                let (sequence, report) = self.networks.get(machine)?.clone();
                Record::Network(sequence, report)
            }
            RecordKey::Audit(revision) => Record::Audit(self.audit.get(revision)?.clone()),
        })
    }

    /// Returns the names of all records, the whole state's numbers first, then by kind and ascending names.
    pub fn keys(&self) -> impl Iterator<Item = RecordKey> + '_ {
        let versions = self
            .sets
            .iter()
            .flat_map(|(name, set)| set.versions.keys().map(move |n| RecordKey::Version(name.clone(), *n)));
        std::iter::once(RecordKey::Meta)
            .chain(self.machines.keys().cloned().map(RecordKey::Machine))
            .chain(self.sessions.keys().copied().map(RecordKey::Session))
            .chain(self.leases.keys().cloned().map(RecordKey::Lease))
            .chain(self.servers.keys().cloned().map(RecordKey::Server))
            .chain(self.sets.keys().cloned().map(RecordKey::Set))
            .chain(versions)
            .chain(self.syncs.keys().map(|(set, machine)| RecordKey::Sync(set.clone(), machine.clone())))
            .chain(self.answers.keys().copied().map(RecordKey::Answer))
            .chain(self.ledger.keys().map(|(revision, part)| RecordKey::Ledger(*revision, *part)))
            .chain(self.stores_policy().then_some(RecordKey::Policy))
            .chain(self.programs.keys().copied().map(RecordKey::Program))
            .chain(self.access.is_on().then_some(RecordKey::Access))
            .chain(self.forgotten.keys().cloned().map(RecordKey::Forgotten))
            .chain(self.initial_level.map(|_| RecordKey::InitialLevel))
            .chain(self.stores_tls().then_some(RecordKey::Tls))
            .chain(self.enrolments.keys().copied().map(RecordKey::Enrolment))
            .chain(self.audit.keys().copied().map(RecordKey::Audit))
            .chain(self.networks.keys().cloned().map(RecordKey::Network))
            .chain(self.services.keys().cloned().map(RecordKey::Service))
            .chain(self.timers.all.keys().cloned().map(RecordKey::Timer))
            .chain(self.timers.history.keys().map(|(name, number)| RecordKey::TimerEntry(name.clone(), *number)))
            .chain(self.timers.workers.keys().copied().map(RecordKey::TimerWorker))
            .chain(self.labels.keys().cloned().map(RecordKey::Labels))
            .chain(self.stores_lease_bounds().then_some(RecordKey::LeaseBounds))
            .chain(self.service_guards.keys().cloned().map(RecordKey::ServiceGuard))
    }

    fn stores_lease_bounds(&self) -> bool {
        self.lease_bounds != LeaseBounds::default()
    }

    fn stores_tls(&self) -> bool {
        self.tls.trust.revision > Revision(0)
    }

    fn stores_policy(&self) -> bool {
        self.policy.version > 0 || self.has_safe_defaults()
    }

    /// Returns all records with their names, in the order of [`State::keys`].
    pub fn records(&self) -> impl Iterator<Item = (RecordKey, Record)> + '_ {
        self.keys().map(|key| {
            let record = self.record(&key).expect("a key of this state has a record");
            (key, record)
        })
    }

    /// Returns the state that these records make. Their order does not matter.
    ///
    /// # Errors
    /// [`InconsistentState`] if a record has a key of another kind, a set lacks its newest version, the numbers are
    /// missing, or the objects contradict each other.
    pub fn restore(records: impl IntoIterator<Item = (RecordKey, Record)>) -> Result<Self, InconsistentState> {
        let mut state = Self::default();
        let mut found_meta = false;
        let mut versions: Vec<(SetName, u64, Arc<Version>)> = Vec::new();
        for (key, record) in records {
            if let (RecordKey::Session(id), Record::SessionOf(_, principal)) = (&key, &record) {
                state.session_principals.insert(*id, Arc::clone(principal));
            }
            match (key, record) {
                (RecordKey::Meta, Record::Meta(meta)) => {
                    found_meta = true;
                    state.revision = meta.revision;
                    state.now = meta.now;
                    state.generation = meta.generation;
                    state.feature_level = meta.feature_level;
                    state.compacted = meta.compacted;
                    state.elapsed = meta.elapsed;
                }
                (RecordKey::Machine(name), Record::Machine(machine)) => {
                    state.machines.insert(name, machine);
                }
                (RecordKey::Session(id), Record::Session(record) | Record::SessionOf(record, _)) => {
                    let session = Session {
                        id,
                        owner: record.owner,
                        ttl_ms: record.ttl_ms,
                        opened_at: record.opened_at,
                        leases: OrdSet::new(),
                        leases_revision: record.leases_revision,
                    };
                    state.sessions.insert(id, Arc::new(session));
                }
                (RecordKey::Lease(name), Record::Lease(lease)) => {
                    state.leases.insert(name, lease);
                }
                (RecordKey::Server(name), Record::Server(server)) => {
                    state.relations.set(&name, &server.spec.options());
                    state.servers.insert(name, server);
                }
                (RecordKey::Service(name), Record::Service(service)) => {
                    state.services.insert(name, service);
                }
                (RecordKey::Set(name), Record::Set(set)) => {
                    let set = ConfigSet {
                        created: set.created,
                        modified: set.modified,
                        head: set.head,
                        versions: OrdMap::new(),
                        spec: set.spec,
                        spec_version: set.spec_version,
                        rollout: set.rollout,
                        pins: set.pins,
                        resync: set.resync,
                        bad: set.bad,
                    };
                    state.sets.insert(name, set);
                }
                (RecordKey::Version(name, number), Record::Version(version)) => {
                    versions.push((name, number, version));
                }
                (RecordKey::Sync(set, machine), Record::Sync(sync)) => {
                    state.syncs.insert((set, machine), MemberReport { sync, under: None });
                }
                (RecordKey::Sync(set, machine), Record::SyncUnder(sync, under)) => {
                    state.syncs.insert((set, machine), MemberReport { sync, under: Some(under) });
                }
                (RecordKey::Answer(key), Record::Answer(answer)) => {
                    state.answers_by_expiry.insert((answer.until, key), ());
                    state.answers_by_age.insert(answer.revision, key);
                    state.answers.insert(key, answer);
                }
                (RecordKey::Ledger(revision, part), Record::Ledger(recorded)) => {
                    state.ledger.insert((revision, part), recorded);
                }
                (RecordKey::Policy, Record::Policy(policy)) => state.policy = policy,
                (RecordKey::Program(session), Record::Program(program)) => {
                    state.programs.insert(session, program);
                }
                (RecordKey::Access, Record::Access(access)) => state.access = access,
                (RecordKey::Forgotten(name), Record::Forgotten(set)) => {
                    state.forgotten.insert(name, set);
                }
                (RecordKey::InitialLevel, Record::InitialLevel(level)) => state.initial_level = Some(level),
                (RecordKey::Timer(name), Record::Timer(timer)) => state.timers.insert(name, timer),
                (RecordKey::TimerEntry(name, number), Record::TimerEntry(entry)) => {
                    state.timers.history.insert((name, number), entry);
                }
                (RecordKey::TimerWorker(id), Record::TimerWorker(worker)) => {
                    state.timers.workers.insert(id, worker);
                }
                (RecordKey::Tls, Record::Tls(tls)) => state.tls = tls,
                (RecordKey::Enrolment(key), Record::Enrolment(enrolment)) => {
                    state.enrolments.insert(key, enrolment);
                }
                (RecordKey::Audit(revision), Record::Audit(record)) => {
                    state.audit.insert(revision, record);
                }
                (RecordKey::Network(machine), Record::Network(sequence, report)) => {
                    state.networks.insert(machine, (sequence, report));
                }
                (RecordKey::Labels(name), Record::Labels(sources)) => {
                    state.labels.insert(name, sources);
                }
                (RecordKey::LeaseBounds, Record::LeaseBounds(bounds)) => state.lease_bounds = bounds,
                (RecordKey::ServiceGuard(name), Record::ServiceGuard(guard)) => {
                    state.service_guards.insert(name, guard);
                }
                (key, _) => return Err(InconsistentState(format!("{key:?} holds a record of another kind"))),
            }
        }
        if !found_meta {
            return Err(InconsistentState("the metadata record is missing".into()));
        }
        for (name, number, version) in versions {
            let Some(set) = state.sets.get_mut(&name) else {
                return Err(InconsistentState(format!("version {number} of {name} has no set")));
            };
            state.config_bytes += version.bytes;
            set.versions.insert(number, version);
        }
        for (name, lease) in &state.leases {
            if let Some(grant) = lease.grant()
                && let Some(session) = state.sessions.get_mut(&grant.session)
            {
                Arc::make_mut(session).leases.insert(name.clone());
            }
            for waiter in &lease.waiters {
                state.waits.entry(waiter.session).or_default().insert(name.clone());
            }
        }
        state.check_invariants().map_err(InconsistentState)?;
        Ok(state)
    }

    pub(crate) fn remember_answer(&mut self, key: RequestKey, named: bool, reply: &Reply) {
        let passes = matches!(reply, Reply::Refused(_)) && self.feature_level >= REFUSALS_PASS;
        let kept = if named && !passes { NAMED_ANSWER_KEPT_MS } else { ANSWER_KEPT_MS };
        let until = ClusterMillis(self.elapsed.0.saturating_add(kept));
        let answer = StoredReply { reply: reply.clone(), revision: self.revision, until };
        self.answers.insert(key, Arc::new(answer));
        self.answers_by_expiry.insert((until, key), ());
        self.answers_by_age.insert(self.revision, key);
        self.touched.insert(RecordKey::Answer(key));
    }

    /// Forgets what is kept for long enough, and if there is more than is kept at all, what was answered first.
    pub(crate) fn forget_old_answers(&mut self) {
        let oldest_go = self.feature_level >= OLDEST_ANSWERS_GO;
        while let Some((until, key)) = self.answers_by_expiry.get_min().map(|(place, ())| *place) {
            if until > self.elapsed && (oldest_go || self.answers.len() < ANSWERS_KEPT_MAX) {
                break;
            }
            self.forget_answer(key);
        }
        while oldest_go
            && self.answers.len() >= ANSWERS_KEPT_MAX
            && let Some(key) = self.answers_by_age.get_min().map(|(_, key)| *key)
        {
            self.forget_answer(key);
        }
    }

    fn forget_answer(&mut self, key: RequestKey) {
        if let Some(answer) = self.answers.remove(&key) {
            self.answers_by_expiry.remove(&(answer.until, key));
            self.answers_by_age.remove(&answer.revision);
        }
        self.touched.insert(RecordKey::Answer(key));
    }
}
