//! The leader's loop that rolls out config versions to members, step by step.
//!
//! Invariants:
//! - It acts only while this node leads, and its proposals carry that term.
//! - It works from the replicated state, so the next leader resumes where this one stopped.
//! - A new leader restarts soak timers, so they are never cut short.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::config::rollout::RolloutStep;
use leaseward_state::propose::Propose;
use leaseward_state::{Command, Revision, SetName, State, Term};
use leaseward_sync::rollout::{Next, is_quiet, next};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

/// The pause before a step that was not committed is planned again.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// For each rollout: its last step, and when it became stable after that step.
type SoakTimers = BTreeMap<SetName, (Revision, Instant)>;

/// Runs until the state is no longer published. Cancel safe.
pub async fn run_rollouts(
    propose: impl Propose,
    mut states: watch::Receiver<Arc<State>>,
    mut leadership: watch::Receiver<Option<Term>>,
) {
    let mut soak_timers = SoakTimers::new();
    let mut last_term = None;
    loop {
        let term = *leadership.borrow_and_update();
        let state = Arc::clone(&states.borrow_and_update());
        if term != last_term {
            // This node did not watch the rollouts while another one led, so that time does not count.
            soak_timers.clear();
            last_term = term;
        }

        let mut replan_after = None;
        if let Some(term) = term {
            let (steps, wait) = plan(&state, &mut soak_timers, Instant::now());
            replan_after = wait;
            for (set, version, step) in steps {
                let step_name = step_name(&step);
                let command = Command::StepRollout { set: set.clone(), version, step, term };
                match propose.propose_internal(command.into()).await {
                    Ok(_) => info!(%set, version, step = step_name, "rollout step committed"),
                    Err(error) => {
                        debug!(%set, version, %error, "failed to commit a rollout step; retrying");
                        replan_after = Some(RETRY_AFTER);
                    }
                }
            }
        }

        let wake = replan_after.map(|wait| Instant::now() + wait);
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
        }
    }
}

fn step_name(step: &RolloutStep) -> &'static str {
    match step {
        RolloutStep::Release(_) => "release",
        RolloutStep::Halt(_) => "halt",
        RolloutStep::RollBack(_) => "roll back",
        RolloutStep::Finish => "finish",
    }
}

/// Returns the steps to take now, and when to plan again if the state does not change.
fn plan(
    state: &State,
    soak_timers: &mut SoakTimers,
    now: Instant,
) -> (Vec<(SetName, u64, RolloutStep)>, Option<Duration>) {
    let mut steps = Vec::new();
    let mut replan_after: Option<Duration> = None;
    let mut is_draining = false;
    soak_timers.retain(|name, _| state.set(name).is_some_and(|set| set.rollout.is_some()));

    for (name, set) in state.sets() {
        let Some(rollout) = &set.rollout else { continue };

        // The soak time must be unbroken, so a new step or any instability restarts the timer.
        let soaked = if is_quiet(state, name, set, rollout) {
            let (stepped, since) = soak_timers.entry(name.clone()).or_insert((rollout.stepped, now));
            if *stepped != rollout.stepped {
                (*stepped, *since) = (rollout.stepped, now);
            }
            Some(now.duration_since(*since))
        } else {
            soak_timers.remove(name);
            None
        };

        match next(state, name, set, rollout, soaked) {
            Next::Step(step) => {
                // Only one set drains machines per plan, because the next must know which ones are out of service.
                let drains = set.drains() && matches!(step, RolloutStep::Release(_));
                if !(drains && is_draining) {
                    steps.push((name.clone(), rollout.version, step));
                }
                is_draining |= drains;
            }
            Next::Wait(Some(wait)) => replan_after = Some(replan_after.map_or(wait, |earliest| earliest.min(wait))),
            Next::Wait(None) => {}
        }
    }
    (steps, replan_after)
}
