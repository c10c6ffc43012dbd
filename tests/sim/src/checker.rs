//! Checks the safety invariants after each step, using true time.
//!
//! The system under test cannot observe the checker. A holder considers a lease valid whenever its own check would
//! pass, even while it is stalled. A server executes from its start until it is killed or its kernel timer fires, which
//! may be late by up to its fence's grace period.

mod executions;
mod groups;
mod holders;
mod keys;
mod notifications;
mod placement;
mod registers;
mod rollouts;
mod services;
mod site;
mod stops;
mod store;
mod tokens;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use leaseward::{FencingToken, LeaseName, ServerName, SetName};
use leaseward_state::Term;
use leaseward_state::config::Digest;

use crate::clocks::WorldTime;
use crate::trace::Trace;

pub(crate) use executions::ServerFault;
pub use executions::{LocalInstance, Shim};
pub use holders::{Hold, Write};
pub use registers::RegisterResponse;
pub(crate) use site::Status;
pub(crate) use store::{ADDRESS, STORE, StoreFaults};

/// Observes a run and checks its invariants. Clones share the observations.
#[derive(Clone)]
pub struct Checker {
    inner: Arc<Mutex<Inner>>,
    trace: Trace,
}

#[derive(Default)]
struct Inner {
    violation: Option<String>,
    counts: BTreeMap<&'static str, u64>,
    stopped: bool,
    release_requested: bool,
    keep_sessions: bool,
    ignore_tokens: bool,
    clocks_broken: bool,
    is_strict: bool,
    granted: BTreeMap<(LeaseName, FencingToken), usize>,
    next: u64,
    holds: BTreeMap<u64, Hold>,
    holder: Option<usize>,
    runner: Option<usize>,
    executing: usize,
    stuck: BTreeSet<usize>,
    stuck_server: Option<ServerName>,
    ignores_stop_signals: BTreeMap<usize, bool>,
    server_faults: BTreeMap<usize, ServerFault>,
    newest_valid: BTreeMap<LeaseName, FencingToken>,
    writes: Vec<Write>,
    accepted: BTreeMap<LeaseName, FencingToken>,
    guarded: BTreeMap<LeaseName, (u64, FencingToken)>,
    /// What was sent to be written under a lease, by the set that it guards.
    guards: BTreeMap<SetName, (LeaseName, BTreeMap<Digest, FencingToken>)>,
    shims: BTreeMap<u64, Shim>,
    started: BTreeMap<ServerName, (FencingToken, usize)>,
    registers: BTreeMap<SetName, registers::Register>,
    members: BTreeMap<(usize, SetName), u64>,
    groups: groups::Groups,
    inbox: notifications::Inbox,
    keys: keys::Keys,
    service: services::Service,
    site: site::Site,
    store: store::Store,
    rollout: rollouts::Rollout,
    standbys: placement::Standbys,
    tokens: tokens::Tokens,
    work: work::Work,
    leaders: BTreeMap<Term, usize>,
    agents: BTreeMap<usize, (u64, u64)>,
    agent_sessions: BTreeMap<usize, stops::Session>,
    session_requests: BTreeMap<usize, u64>,
    retired: BTreeMap<(usize, u64, ServerName), FencingToken>,
}

impl Checker {
    /// Returns a checker without observations.
    #[must_use]
    pub fn new(trace: Trace) -> Self {
        Self { inner: Arc::default(), trace }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no holder of this lock panics")
    }

    /// Records a violation. Only the first one counts.
    pub fn violated(&self, now: WorldTime, violation: &str) {
        self.trace.line(now, &format!("VIOLATED: {violation}"));
        self.lock().violation.get_or_insert_with(|| violation.to_owned());
    }

    /// Returns the first violation.
    #[must_use]
    pub fn violation(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    /// Increments a counter. The counters reveal a run that made no progress.
    pub fn count(&self, counter: &'static str) {
        *self.lock().counts.entry(counter).or_default() += 1;
    }

    /// Returns what was counted.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.lock().counts.clone()
    }

    /// Returns how often something was counted.
    #[must_use]
    pub fn counted(&self, counter: &str) -> u64 {
        self.lock().counts.get(counter).copied().unwrap_or_default()
    }

    /// Asks all holders to release their leases soon.
    pub fn request_release(&self) {
        self.lock().release_requested = true;
    }

    /// Returns whether leases should be released soon.
    #[must_use]
    pub fn is_release_requested(&self) -> bool {
        self.lock().release_requested
    }

    /// Asks the clients to come to an end.
    pub fn stop(&self) {
        self.lock().stopped = true;
    }

    /// Returns whether clients should come to an end.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.lock().stopped
    }

    /// From now on, no live client's session may end, because no fault would excuse it.
    pub fn keep_sessions(&self, keep: bool) {
        self.lock().keep_sessions = keep;
    }

    /// Checks the invariants that depend on clocks even while clocks are broken.
    pub fn make_strict(&self) {
        self.lock().is_strict = true;
    }

    /// Sets whether clocks violate the assumptions about them. While they do, two invariants are not checked: that one
    /// holder at a time considers a lease valid, and that a server executes once.
    pub fn break_clocks(&self, broken: bool) {
        let mut inner = self.lock();
        inner.clocks_broken = broken && !inner.is_strict;
    }

    /// Returns whether clocks violate the assumptions about them.
    #[must_use]
    pub fn are_clocks_broken(&self) -> bool {
        self.lock().clocks_broken
    }

    /// Records a violation, unless clocks violate the assumptions about them.
    fn violated_unless_clocks_are_broken(&self, now: WorldTime, violation: &str) {
        if self.are_clocks_broken() {
            self.count("beliefs that clocks broke");
        } else {
            self.violated(now, violation);
        }
    }

    /// Records that a session has ended although its owner is alive.
    pub fn session_over(&self, now: WorldTime, owner: &str) {
        self.count("sessions lost");
        if self.lock().keep_sessions {
            self.violated(now, &format!("a session of {owner} was ended although it renewed as well as it could"));
        }
    }

    /// Records the leader of a term.
    pub fn record_leader(&self, now: WorldTime, term: Term, host: usize) {
        let other = *self.lock().leaders.entry(term).or_insert(host);
        if other != host {
            self.violated(now, &format!("hosts {other} and {host} both lead in term {term}"));
        }
    }

    /// Records a restore, after which terms start again.
    pub(crate) fn restored(&self) {
        self.lock().leaders.clear();
        self.count("restores");
    }

    /// Records which version of a config set is live on a member.
    pub fn record_live_version(&self, now: WorldTime, member: usize, set: &SetName, version: u64) {
        let before = self.lock().members.insert((member, set.clone()), version);
        if before.is_some_and(|before| before > version) {
            self.violated(now, &format!("member {member} went from version {before:?} of {set} back to {version}"));
        }
        if before != Some(version) {
            self.count("versions applied");
        }
    }

    /// Returns the versions that are live on a member.
    pub(crate) fn live_versions(&self, member: usize) -> BTreeMap<SetName, u64> {
        let inner = self.lock();
        inner.members.iter().filter(|((host, _), _)| *host == member).map(|((_, set), it)| (set.clone(), *it)).collect()
    }

    /// Returns the session that a host's agent saved in this boot.
    #[must_use]
    pub fn saved_session(&self, host: usize, boot: u64) -> Option<u64> {
        self.lock().agents.get(&host).filter(|(saved_boot, _)| *saved_boot == boot).map(|(_, session)| *session)
    }

    /// Saves an agent's session on its host's disk.
    pub fn save_session(&self, host: usize, boot: u64, session: u64) {
        self.lock().agents.insert(host, (boot, session));
    }

    /// Counts, on a host's disk, the sessions that its agent requested.
    #[must_use]
    pub fn next_instance(&self, host: usize) -> u128 {
        let mut inner = self.lock();
        let count = inner.session_requests.entry(host).or_default();
        *count += 1;
        u128::from(*count)
    }

    /// Keeps in a host's run directory that nothing is started under this token, or a smaller one, in this boot.
    pub fn retire(&self, host: usize, boot: u64, server: &ServerName, token: FencingToken) {
        let mut inner = self.lock();
        let retired = inner.retired.entry((host, boot, server.clone())).or_insert(token);
        *retired = token.max(*retired);
    }

    /// Returns the greatest token under which nothing is started.
    #[must_use]
    pub fn retired(&self, host: usize, boot: u64, server: &ServerName) -> Option<FencingToken> {
        self.lock().retired.get(&(host, boot, server.clone())).copied()
    }
}
