//! State shared by all routes: the replica, the content store, and the read and commit paths.
//!
//! Invariants: a write waits for its reply and for the resulting state. Reads are linearizable by default.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use leaseward_failover::predict::predict;
use leaseward_raft::Replica;
use leaseward_state::audit::Principal;
use leaseward_state::command::Condition;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::propose::Propose;
use leaseward_state::record::StoredReply;
use leaseward_state::{Code, Command, Entry, Refusal, Reply, Request, Revision, SessionId, State, Term};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::content::Content;
use crate::extract::{AsOf, Consistency, Freshness, Write, check_applied};
use crate::limits::LEADER_SILENT_MAX;
use crate::metrics::Metrics;
use crate::page::cache::PageCache;
use crate::response::Fault;
use crate::view::prediction::prediction;
use crate::{problem, service};

/// Everything that the routes need. Clones share it.
#[derive(Clone)]
pub struct Api {
    pub(crate) replica: Replica,
    pub(crate) content: Arc<dyn Content>,
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    /// This node's name.
    pub(crate) name: String,
    pub(crate) lists: Mutex<PageCache>,
    /// Permits for working on a patch.
    pub(crate) patches: Arc<Semaphore>,
    pub(crate) metrics: Metrics,
    /// Held for each comparison with hidden values.
    pub(crate) comparisons: tokio::sync::Mutex<()>,
    /// When the last readiness check ended, and its result.
    pub(crate) readiness: tokio::sync::Mutex<Option<(tokio::time::Instant, Result<(), &'static str>)>>,
    started: u64,
    requests: AtomicU64,
    /// Whether this node has completed a linearizable read since it started.
    caught_up: AtomicBool,
}

impl Shared {
    pub(crate) fn has_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_caught_up(&self) {
        self.caught_up.store(true, Ordering::Relaxed);
    }
}

/// Returns the state that the next command would meet. A new cluster sets its feature level just before its first
/// write.
pub(crate) fn before_next_write(mut state: Arc<State>) -> Arc<State> {
    if state.revision() == Revision(0) {
        let (term, at, elapsed) = (Term(1), state.now(), state.elapsed());
        let request = Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term }.into();
        Arc::make_mut(&mut state).apply(&Entry { revision: Revision(1), term, at, elapsed, request });
    }
    state
}

impl Api {
    /// Returns the API of a replica with this content store.
    #[must_use]
    pub fn new(replica: Replica, content: Arc<dyn Content>) -> Self {
        let started = leaseward_raft::runtime::clock::wall_millis();
        let name = replica.status().name;
        let shared = Shared {
            name,
            lists: Mutex::default(),
            patches: Arc::new(Semaphore::new(crate::limits::PATCHES_AT_ONCE)),
            metrics: Metrics::start(&replica),
            comparisons: tokio::sync::Mutex::default(),
            readiness: tokio::sync::Mutex::default(),
            started,
            requests: AtomicU64::new(0),
            caught_up: AtomicBool::new(false),
        };
        Self { replica, content, shared: Arc::new(shared) }
    }

    /// Returns a request ID: this node, this process and a counter.
    pub(crate) fn next_request_id(&self) -> String {
        let count = self.shared.requests.fetch_add(1, Ordering::Relaxed);
        format!("{}-{:x}-{count}", self.replica.node(), self.shared.started)
    }

    /// Returns this node's local state, without contacting the leader.
    pub(crate) fn local_state(&self) -> Arc<State> {
        Arc::clone(&self.replica.published().borrow().state)
    }

    /// Returns a state with the requested consistency, and records its age for the response.
    pub(crate) async fn read(&self, fresh: &Freshness) -> Result<Arc<State>, Fault> {
        match fresh.consistency() {
            // A leader lease would save one round, but would depend on the leader's clock.
            Consistency::Linearizable | Consistency::Leader => {
                let state = self.read_linearizable().await?;
                fresh.record(AsOf::Request);
                Ok(state)
            }
            Consistency::Stale => self.read_local(fresh),
        }
    }

    /// Returns this node's local state, unless it is older than the request allows.
    pub(crate) fn read_local(&self, fresh: &Freshness) -> Result<Arc<State>, Fault> {
        if let Some(reason) = self.replica.divergence() {
            return Err(problem::of(Code::Quarantined, reason).into());
        }
        // Read the time before the state, so that the state is at least as new as reported.
        let as_of = self.state_as_of();
        fresh.check_staleness(as_of)?;
        fresh.record(AsOf::Moment(as_of));
        Ok(self.local_state())
    }

    /// Returns a state with everything that was acknowledged before the call.
    pub(crate) async fn read_linearizable(&self) -> Result<Arc<State>, Fault> {
        let read = self.replica.read().await;
        read.map(|published| published.state).map_err(|error| problem::of_not_committed(&error).into())
    }

    /// Returns the time as of which this node's state is known to be current.
    pub(crate) fn state_as_of(&self) -> Option<Instant> {
        Instant::now().checked_sub(self.replica.state_age()?)
    }

    /// Commits the first or only command of a request, with no condition but the request's fence.
    pub(crate) async fn commit_single(&self, write: &Write, command: Command) -> Result<(Revision, Reply), Fault> {
        self.commit(write, 0, Vec::new(), command).await
    }

    /// Commits one command under the request's fence and the conditions, and returns its revision and reply.
    ///
    /// `step` tells the commands of one request apart, so that each is the same command when the request is sent
    /// again under its `Idempotency-Key`.
    pub(crate) async fn commit(
        &self,
        write: &Write,
        step: u64,
        mut conditions: Vec<Condition>,
        command: Command,
    ) -> Result<(Revision, Reply), Fault> {
        conditions.extend(write.fence.clone());
        // Conditions need an atomic command. The caller sent a single one, so its reply is unwrapped below.
        let wrapped = !conditions.is_empty() && !matches!(command, Command::Atomic { .. });
        let command = match command {
            Command::Atomic { conditions: mut all_conditions, commands } => {
                all_conditions.append(&mut conditions);
                Command::Atomic { conditions: all_conditions, commands }
            }
            command if wrapped => Command::Atomic { conditions, commands: vec![command] },
            command => command,
        };

        let mut command = command;
        if let Some(caller) = &write.caller {
            caller.authorize_command(&self.local_state(), &command)?;
            caller.attribute_command(&mut command);
        }
        if write.dry_run {
            return Err(self.dry_run(command, wrapped).await);
        }

        let (opens_session, is_note) = (command.opens_session(), matches!(command, Command::Note(_)));
        let command = self.replica.authorized(command, write.credential(), || self.principal(write));
        let command = command.with_host(self.local_state().feature_level(), || write.source.host(&self.shared.name));
        let request = Request { key: write.key(step), named: write.is_named(), command };
        let committed =
            self.replica.propose(request).await.map_err(|error| Fault::from(problem::of_not_committed(&error)))?;
        if opens_session {
            write.source.record_session_transport(&self.replica, SessionId(committed.revision.0));
        }

        let reply = match committed.reply {
            Reply::Atomic(mut replies) if wrapped => replies.pop().unwrap_or(Reply::Done),
            reply => reply,
        };
        match reply {
            Reply::Refused(refusal) => Err(self.refusal_fault(unwrap_atomic(&refusal, wrapped))),
            reply => {
                if !is_note {
                    write.change_slot.record();
                }
                Ok((committed.revision, reply))
            }
        }
    }

    pub(crate) fn principal(&self, write: &Write) -> Principal {
        write.source.principal(write.caller.as_ref(), &self.shared.name)
    }

    /// Returns the stored reply to a step of this request, if it has an idempotency key and the reply is still kept.
    pub(crate) fn stored_reply<'a>(&self, write: &Write, step: u64, state: &'a State) -> Option<&'a StoredReply> {
        state.answer(write.key(step)?)
    }

    /// Returns the predicted effect of a command, or why it would be refused.
    async fn dry_run(&self, command: Command, wrapped: bool) -> Fault {
        let state = match self.read_linearizable().await {
            Ok(state) => before_next_write(state),
            Err(fault) => return fault,
        };
        match predict(&state, &command) {
            Err(Reply::Refused(refusal)) => self.refusal_fault(unwrap_atomic(&refusal, wrapped)),
            Err(_) => Fault::DryRun(Box::new(prediction(&state, command.name().to_owned(), &[]))),
            Ok(predictions) => {
                let name = match &command {
                    Command::Atomic { commands, .. } => commands.first().map_or("nothing", Command::name),
                    command => command.name(),
                };
                let servers = prediction(&state, name.to_owned(), &predictions);
                Fault::DryRun(Box::new(service::view::predict(servers, &state, &command)))
            }
        }
    }

    /// Returns the fault for a refusal, with what this node knows.
    pub(crate) fn refusal_fault(&self, refusal: &Refusal) -> Fault {
        problem::of_refusal(refusal, &self.local_state()).into()
    }

    /// Returns a state that includes the commit at this revision, from which to build the response.
    ///
    /// # Errors
    /// If this node has not applied that revision yet. The error says that the command is committed.
    pub(crate) fn state_after(&self, committed: Revision, subject: &str) -> Result<Arc<State>, Fault> {
        let state = self.local_state();
        check_applied(&state, committed, subject)?;
        Ok(state)
    }

    /// Returns the leader's name, unless it has been silent for too long. Without a quorum no successor is elected, so
    /// the last known leader would otherwise be reported forever.
    pub(crate) fn reachable_leader(&self) -> Option<String> {
        self.leader_name()
            .filter(|_| self.replica.leader_contact_age().is_none_or(|silence| silence < LEADER_SILENT_MAX))
    }

    /// Returns the name of the leader that this node knows of.
    pub(crate) fn leader_name(&self) -> Option<String> {
        // A node that has stood down still has the last report of its consensus core.
        self.replica.leader().filter(|_| self.replica.exclusion().is_none()).map(|(_, info)| info.name)
    }
}

fn unwrap_atomic(refusal: &Refusal, wrapped: bool) -> &Refusal {
    match refusal {
        Refusal::Part { refusal, .. } if wrapped => refusal,
        refusal => refusal,
    }
}

impl std::fmt::Debug for Api {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Api").field("node", &self.replica.node()).finish_non_exhaustive()
    }
}
