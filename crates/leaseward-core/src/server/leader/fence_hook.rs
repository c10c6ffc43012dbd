//! Runs fence hooks on the leader for server instances whose death is unconfirmed.
//!
//! Invariants:
//! - A proof of death is proposed only after that exact instance's hook succeeded under the current leadership, and
//!   carries that term.
//! - A hook may run twice, even on two nodes. It gets the same operation ID, and powering off a machine twice is
//!   harmless.
//! - No hook starts against a machine that has a session, or whose rebooted host waits for one. A running hook is
//!   killed when its machine comes back, when its instance is proven dead, and when the leadership ends.
//! - The exception is a machine whose reset is due. A hook starts against it only while the quorum does not need it.
//! - The state records a run before the hook starts, and until shortly after it has ended. Meanwhile nothing is
//!   assigned to the machine.
//! - No hook starts while failover is paused, or while many machines are lost at once: they may only be partitioned.
//! - No hook runs against the leader's own machine. The leader transfers leadership to a node that can run it.
//!
//! No grace period overtakes a hook, except that of a watchdog. The leader cannot see a watchdog's reset, so that does
//! not end a hook.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leaseward_failover::plan::{LeaderObservations, brake};
use leaseward_os::TaskSet;
use leaseward_raft::net::wire::{MemberChange, RpcRequest, RpcResponse};
use leaseward_raft::{BoxedFuture, Replica};
use leaseward_state::feature::PROOFS;
use leaseward_state::machine::{MachineCommand, awaited_return, fence_runs};
use leaseward_state::propose::Propose;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{FenceProof, Hook, HookStep, Placement, ServerCommand, fence_error};
use leaseward_state::{Command, Event, Failure, FencingToken, MachineName, Reply, Revision, ServerName, State, Term};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, info, warn};

use super::reset;
use crate::leader::awaited_names;
use crate::limits::CLAIM_REPORTED_FOR;
use crate::server::host::{own_host, spares_quorum};
use crate::survey::Survey;

/// The pause before a failed hook is retried.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// How long a machine gets no server after a hook has ended. A power switch may still carry out the hook's request.
const SETTLE: Duration = Duration::from_secs(3);

/// How long a hook waits for a rebooted host that asks for a session and gets none, for example at a new address.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval at which a wait that no entry ends is checked.
const RECHECK_EVERY: Duration = Duration::from_millis(250);

/// A server instance to fence.
#[derive(Debug, Clone)]
pub struct LostInstance {
    /// The server.
    pub server: ServerName,
    /// The token of the instance.
    pub token: FencingToken,
    /// The machine that had it.
    pub machine: MachineName,
    /// That machine's address.
    pub address: String,
    /// The server's fence hook.
    pub hook: Hook,
}

/// Runs a hook once. After a cancellation, the future completes when the hook is dead.
pub type HookRunner =
    Arc<dyn Fn(LostInstance, CancellationToken) -> BoxedFuture<'static, Result<(), Failure>> + Send + Sync>;

type Key = (ServerName, FencingToken);

/// The leader's attempts to fence one instance.
struct Attempts {
    machine: MachineName,
    /// When the next one may begin.
    due: Instant,
    /// The first entry of the newest boot of the machine's host that asks for a session, and when the leader saw it.
    boot: Option<(Revision, Instant)>,
    is_running: bool,
    /// Kills the running hook when it is dropped.
    cancel: Option<DropGuard>,
}

/// The hooks of one term.
struct Fencer<'a> {
    replica: &'a Replica,
    runner: &'a HookRunner,
    term: Term,
    attempts: BTreeMap<Key, Attempts>,
    /// A task returns the instance whose attempt has ended, if it made one.
    tasks: TaskSet<Option<Key>>,
    /// For each machine that has a run in the state, when this leader may next propose its end.
    ends: BTreeMap<MachineName, Instant>,
    /// The revision up to which proofs of death have been read.
    seen: Revision,
}

/// Runs fence hooks and resets while this node leads, until the state is no longer published. Cancel safe.
pub async fn run_fence_hooks(
    replica: &Replica,
    mut states: watch::Receiver<Arc<State>>,
    mut leadership: watch::Receiver<Option<Term>>,
    runner: HookRunner,
) {
    loop {
        let Ok(Some(term)) = leadership.wait_for(Option::is_some).await.map(|term| *term) else { return };
        let (attempts, ends, seen) = (BTreeMap::new(), BTreeMap::new(), states.borrow().revision());
        let mut fencer = Fencer { replica, runner: &runner, term, attempts, tasks: TaskSet::new(), ends, seen };
        let resets = reset::run(replica, states.clone(), term);

        // Dropping the fencer kills the hooks of the old term, whose proofs would be refused.
        tokio::select! {
            biased;
            changed = leadership.wait_for(|now| *now != Some(term)) => if changed.is_err() { return },
            () = resets => return,
            () = fencer.run(&mut states) => return,
        }
    }
}

impl Fencer<'_> {
    async fn run(&mut self, states: &mut watch::Receiver<Arc<State>>) {
        let (began, mut observed) = (Instant::now(), LeaderObservations::default());
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            let since = began.elapsed();
            observed.observe(&state, since, state.now());

            self.cancel_needless(&state);
            self.start_due(&state, brake(&state, &observed, since).is_some());
            self.end_runs(&state);

            let is_waiting = !self.ends.is_empty() || self.attempts.values().any(|attempts| !attempts.is_running);
            tokio::select! {
                biased;
                changed = states.changed() => if changed.is_err() { return },
                Some(done) = self.tasks.join_next() => self.attempt_ended(done.ok().flatten()),
                () = sleep_until(Instant::now() + RECHECK_EVERY), if is_waiting => {}
            }
        }
    }

    /// Kills the hooks whose machines have come back, or whose instances are proven dead.
    fn cancel_needless(&mut self, state: &State) {
        let seen = std::mem::replace(&mut self.seen, state.revision());
        for ((server, token), attempts) in self.attempts.iter_mut().filter(|(_, attempts)| attempts.cancel.is_some()) {
            let is_proof = |event: &Event| {
                matches!(event, Event::ServerFenced { server: dead, token: of, proof }
                    if (dead, of) == (server, token) && !matches!(proof, FenceProof::Grace(_) | FenceProof::Hook(_)))
            };
            let machine = &attempts.machine;
            let is_needless = state.machine(machine).is_none_or(|it| it.confirmed_dead)
                || is_spared(state, machine)
                || awaited_return(state, machine).map(|boot| boot.first) > attempts.boot.map(|(first, _)| first)
                || state.events_after(seen).into_iter().flatten().any(|recorded| is_proof(&recorded.event));
            if is_needless && !SafetyRule::FenceReturn.is_disabled() {
                info!(%server, %machine, "ending the fence hook: the machine is back, or the instance is proven dead");
                attempts.cancel = None;
            }
        }
    }

    fn start_due(&mut self, state: &State, is_braked: bool) {
        let (lost, now) = (lost(state), Instant::now());
        // A running hook always keeps its entry, because starting another would kill it.
        self.attempts.retain(|(server, token), attempts| {
            attempts.is_running || lost.iter().any(|lost| (&lost.server, &lost.token) == (server, token))
        });
        if lost.is_empty() {
            return;
        }

        let replica = self.replica;
        let is_own_host = own_host(replica);
        let is_own = |lost: &LostInstance| is_own_host(lost.machine.as_str(), &lost.address);
        // A transfer would cancel the other hooks.
        let are_all_own = lost.iter().all(is_own);

        for lost in lost {
            let new =
                || Attempts { machine: lost.machine.clone(), due: now, boot: None, is_running: false, cancel: None };
            let attempts = self.attempts.entry((lost.server.clone(), lost.token)).or_insert_with(new);
            if attempts.is_running || attempts.awaits_return(replica, state, now) || is_braked || now < attempts.due {
                continue;
            }

            // The hook could power off this node before it has committed the proof.
            attempts.is_running = true;
            if is_own(&lost) {
                self.tasks.spawn(transfer_if_hung(replica.clone(), lost, are_all_own));
                continue;
            }
            let (cancel, runner, term) = (CancellationToken::new(), Arc::clone(self.runner), self.term);
            attempts.cancel = Some(cancel.clone().drop_guard());
            let begin = MachineCommand::BeginFence {
                machine: lost.machine.clone(),
                seen: state.revision(),
                timeout_ms: lost.hook.timeout_ms.saturating_add(SETTLE.as_millis() as u64),
                term,
            };
            let is_connected = state.machine(&lost.machine).is_some_and(|machine| machine.session.is_some());
            let is_reset = is_connected && state.is_reset_due(&lost.machine);
            let attempt = Attempt { replica: replica.clone(), begin, is_reset, runner, term, cancel };
            self.tasks.spawn(attempt.run(lost));
        }
    }

    fn attempt_ended(&mut self, key: Option<Key>) {
        let Some(attempts) = key.and_then(|key| self.attempts.get_mut(&key)) else { return };
        // The retry is dropped once the proof is in the state.
        (attempts.is_running, attempts.cancel, attempts.due) = (false, None, Instant::now() + RETRY_AFTER);
        let end = self.ends.entry(attempts.machine.clone()).or_insert_with(Instant::now);
        *end = (Instant::now() + SETTLE).max(*end);
    }

    /// Ends the recorded runs against machines that no hook can affect any more.
    fn end_runs(&mut self, state: &State) {
        let (now, term) = (Instant::now(), self.term);
        let is_recorded = |machine: &MachineName| fence_runs(state).any(|(other, _)| other == machine);
        self.ends.retain(|machine, due| now < *due || is_recorded(machine));

        for (machine, run) in fence_runs(state) {
            // The hook of an earlier leader may run until its timeout.
            let inherited = if run.term == term.0 { run.inherited_until } else { run.until };
            let left = Duration::from_millis(inherited.0.saturating_sub(state.elapsed().0));
            let due = self.ends.entry(machine.clone()).or_insert(now + left);
            if *due <= now && self.attempts.values().all(|attempts| attempts.machine != *machine) {
                *due = now + RETRY_AFTER;
                let end = MachineCommand::EndFence { machine: machine.clone(), until: run.until, term };
                let propose = self.replica.internal();
                self.tasks.spawn(async move {
                    propose.propose_internal(Command::from(end).into()).await.ok();
                    None
                });
            }
        }
    }
}

impl Attempts {
    /// Returns whether the machine's host has booted, and is about to get a session and prove the instance dead.
    fn awaits_return(&mut self, replica: &Replica, state: &State, now: Instant) -> bool {
        let Some(boot) = awaited_return(state, &self.machine) else { return false };
        let (_, since) =
            *self.boot.insert(self.boot.filter(|(first, _)| *first == boot.first).unwrap_or((boot.first, now)));
        let (at, revision) = boot.latest;
        now < since + RETURN_TIMEOUT
            && replica.age_of(at, revision) < CLAIM_REPORTED_FOR
            && !SafetyRule::FenceReturn.is_disabled()
    }
}

/// Returns whether a machine's agent accounts for its instances itself.
fn is_spared(state: &State, machine: &MachineName) -> bool {
    state.machine(machine).is_some_and(|it| it.session.is_some()) && !state.is_reset_due(machine)
}

/// Returns the instances that need a hook.
fn lost(state: &State) -> Vec<LostInstance> {
    let lost = state.servers().filter_map(|(name, server)| {
        let Placement::Expired(expired) = &server.placement else { return None };
        let (hook, machine) = (server.spec.hooks.get(&HookStep::Fence)?, state.machine(&expired.machine)?);
        let is_away = !is_spared(state, &expired.machine) || SafetyRule::FenceReturn.is_disabled();
        (is_away && expired.fence.is_none() && state.pause_of(server).is_none()).then(|| LostInstance {
            server: name.clone(),
            token: expired.token,
            machine: expired.machine.clone(),
            address: machine.profile.address.clone(),
            hook: hook.clone(),
        })
    });
    lost.collect()
}

/// Transfers the leadership if this machine's agent hangs, so that another node can fence the machine.
async fn transfer_if_hung(replica: Replica, instance: LostInstance, may_transfer: bool) -> Option<Key> {
    // An agent that works reports the instance as dead in this time, or asks for the name as a new host.
    sleep(RETRY_AFTER).await;

    let LostInstance { server, token, machine, .. } = instance;
    let state = Arc::clone(&replica.published().borrow().state);
    let hangs = machine.as_str() == replica.status().name
        && lost(&state).iter().any(|instance| instance.server == server && instance.token == token)
        && !awaited_names(&replica, &state).contains(&&machine);
    if hangs
        && may_transfer
        && replica.ask_self(RpcRequest::Members(MemberChange::Transfer(None))).await == RpcResponse::Done
    {
        warn!(%server, "transferred leadership, because only another node may fence this machine");
    }
    Some((server, token))
}

/// One run of a hook.
struct Attempt {
    replica: Replica,
    /// The command that records the run.
    begin: MachineCommand,
    /// Whether the machine is connected, and so may have a working voter.
    is_reset: bool,
    runner: HookRunner,
    term: Term,
    cancel: CancellationToken,
}

impl Attempt {
    async fn run(self, lost: LostInstance) -> Option<Key> {
        let Self { replica, begin, is_reset, runner, term, cancel } = self;
        let LostInstance { server, token, machine, address, .. } = lost.clone();
        let (propose, node) = (replica.internal(), replica.status().name);
        if is_reset && !spares_quorum(&replica, &Survey::take(&replica).await, machine.as_str(), &address) {
            return Some((server, token));
        }

        // The commit also shows that this node still leads, and that the machine has not come back meanwhile.
        let outcome = propose.propose_internal(Command::from(begin).into()).await.map(|committed| committed.reply);
        if !matches!(outcome, Ok(Reply::Done)) {
            debug!(%server, %machine, ?outcome, "the fence hook may not start");
            return Some((server, token));
        }

        warn!(%server, %machine, %token, "running the fence hook for a lost instance");
        match runner(lost, cancel.clone()).await {
            Err(_) if cancel.is_cancelled() => {}
            Err(why) => {
                warn!(%server, %machine, why = why.public(), "fence hook failed; retrying");
                let state = Arc::clone(&replica.published().borrow().state);
                if state.feature_level() >= PROOFS && fence_error(&state, &server) != Some(&why) {
                    let failed = ServerCommand::FenceFailed { server: server.clone(), token, why, term };
                    propose.propose_internal(Command::from(failed).into()).await.ok();
                }
            }
            Ok(()) => {
                info!(%server, %machine, %token, "the fence hook succeeded");
                let command = Command::ProveDead { server: server.clone(), token, proof: FenceProof::Hook(node), term };
                if let Err(error) = propose.propose_internal(command.into()).await {
                    warn!(%server, %error, "failed to commit the fence hook's result; retrying");
                }
            }
        }
        Some((server, token))
    }
}
