//! Times the steps of a machine's reset, which `leaseward-state/src/machine/reset.rs` describes.
//!
//! Invariants:
//! - A reset begins only after this leader has seen the agent's report stand for [`STUCK_FOR`].
//! - No step is taken that would cost the quorum, and only one machine is reset at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_state::machine::{MachineCommand, ResetStep};
use leaseward_state::propose::Propose;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::stop_time;
use leaseward_state::unit::timed_spec;
use leaseward_state::{Command, MachineName, Reply, State, Term};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::server::host::spares_quorum;
use crate::survey::Survey;

/// How long an agent must be stuck. Storage that only stalls, as during the failover of a path, recovers sooner.
const STUCK_FOR: Duration = Duration::from_secs(30);

/// How long the hand-over may make no progress, beyond the time for a stop. Some work has no other machine.
const HAND_OVER_PATIENCE: Duration = Duration::from_secs(60);

const CHECK_EVERY: Duration = Duration::from_millis(500);

/// What this leader has seen of a stuck machine.
struct Observation {
    since: Instant,
    /// How much other work the machine had at the latest progress of its hand-over, and when that was.
    progress: Option<(usize, Instant)>,
}

/// Runs for one term, until the state is no longer published. Cancel safe.
pub(super) async fn run(replica: &Replica, mut states: watch::Receiver<Arc<State>>, term: Term) {
    let mut observed = BTreeMap::new();
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        for (machine, step) in due_steps(&state, &mut observed, Instant::now()) {
            take_step(replica, &state, machine, step, term).await;
        }
        let is_idle = observed.is_empty() && state.resets().next().is_none();
        drop(state);

        sleep(CHECK_EVERY).await;
        if is_idle && states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the steps that are due, apart from the quorum.
fn due_steps<'a>(
    state: &'a State,
    observed: &mut BTreeMap<MachineName, Observation>,
    now: Instant,
) -> Vec<(&'a MachineName, ResetStep)> {
    let is_connected = |machine: &MachineName| state.machine(machine).is_some_and(|it| it.session.is_some());
    let stuck = state.wanted_resets().filter(|(machine, _)| is_connected(machine) && !SafetyRule::Reset.is_disabled());
    let stuck: BTreeMap<_, _> = stuck.collect();
    observed.retain(|machine, _| stuck.contains_key(machine));

    let ended = state.resets().filter(|(machine, _)| state.is_reset_over(machine));
    let mut steps: Vec<_> = ended.map(|(machine, _)| (machine, ResetStep::End)).collect();

    // A machine that is about to go down still looks like a working voter.
    let is_going_down = state.resets().any(|(_, reset)| reset.is_due && !reset.is_fenced);
    for machine in stuck.into_keys() {
        let seen = observed.entry(machine.clone()).or_insert(Observation { since: now, progress: None });
        match state.reset(machine) {
            None if now >= seen.since + STUCK_FOR => steps.push((machine, ResetStep::HandOver)),
            Some(reset) if !reset.is_due && is_handed_over(state, machine, seen, now) && !is_going_down => {
                steps.push((machine, ResetStep::Fence));
                break;
            }
            _ => {}
        }
    }
    steps
}

/// Returns whether a machine's other work has left, or has stopped leaving.
fn is_handed_over(state: &State, machine: &MachineName, seen: &mut Observation, now: Instant) -> bool {
    let others = state.servers().filter(|(name, server)| {
        server.assignment().is_some_and(|at| at.machine == *machine) && !state.waits_for_reset(name)
    });
    let others: Vec<_> = others.collect();
    let left = others.len() + usize::from(state.runs_timers(machine));
    let (_, since) = *seen.progress.insert(seen.progress.filter(|(before, _)| *before <= left).unwrap_or((left, now)));

    let stopping = others.iter().filter(|(_, server)| !server.is_staying());
    let stop = stopping.map(|(name, server)| stop_time(&timed_spec(state, name, server))).max().unwrap_or_default();
    left == 0 || now >= since + stop + HAND_OVER_PATIENCE || SafetyRule::ResetHandOver.is_disabled()
}

async fn take_step(replica: &Replica, state: &State, machine: &MachineName, step: ResetStep, term: Term) {
    let address = state.machine(machine).map_or("", |machine| &machine.profile.address);
    if step != ResetStep::End && !spares_quorum(replica, &Survey::take(replica).await, machine.as_str(), address) {
        return;
    }

    let command = Command::from(MachineCommand::Reset { machine: machine.clone(), step, term });
    if replica.internal().propose_internal(command.into()).await.is_ok_and(|done| done.reply == Reply::Done) {
        match step {
            ResetStep::HandOver => warn!(%machine, "a server is stuck on the machine; draining it for a reset"),
            ResetStep::Fence => {
                warn!(%machine, "ended the machine's session, so that a fence hook or watchdog resets it");
            }
            ResetStep::End => info!(%machine, "the machine no longer needs a reset"),
        }
    }
}
