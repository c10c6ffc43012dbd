//! The leader's loop that starts the runs of timers.
//!
//! Invariants:
//! - It works from the replicated state, so the next leader continues where this one stopped.
//! - It starts nothing unless a quorum agrees with this node's wall clock.

mod plan;

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::Replica;
use leaseward_raft::net::wire::timer::{TimerQuery, TimerResponse};
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::propose::Propose;
use leaseward_state::timer::TimerCommand;
use leaseward_state::{Code, Command, Reply, Term, UnixMillis};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error};

use self::plan::{Planner, SKEW_MS_MAX};
use crate::leader::LeaderContext;

/// How long a comparison of the clocks is valid, unless this node's clock is stepped.
const COMPARISON_LASTS: Duration = Duration::from_secs(60);

/// The wall clock is read at least this often, because it can be stepped.
const TICK: Duration = Duration::from_secs(1);

/// The pause after a proposal that was not committed.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Runs until the node stops. Cancel safe.
pub(crate) async fn run(node: &LeaderContext) {
    run_timers(&node.replica, node.leadership.clone()).await;
}

/// Starts the runs of timers whenever `leadership` holds a term, until the node stops. Cancel safe.
pub async fn run_timers(replica: &Replica, mut leadership: watch::Receiver<Option<Term>>) {
    loop {
        let term = *leadership.borrow_and_update();
        tokio::select! {
            Some(()) = async { lead(replica, term?).await } => {}
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns only if the node stops.
async fn lead(replica: &Replica, term: Term) -> Option<()> {
    let (mut published, mut planner, mut clock) = (replica.published(), Planner::default(), Clock::default());
    let (mut objects, began) = (replica.objects(), Instant::now());
    loop {
        // A cluster without timers compares no clocks.
        while objects.state().timers().next().is_none() {
            objects.changed().await.then_some(())?;
        }

        // Reading the clock may wait for a quorum, so the state is read afterwards.
        let now = clock.read(replica).await;
        let state = objects.state();
        let (steps, wake) = planner.plan(&state, now, began.elapsed().as_millis() as u64);
        if steps.is_empty() {
            let wait = Duration::from_millis(wake.0.saturating_sub(wall_millis())).min(TICK);
            timeout(wait, objects.changed()).await.unwrap_or(true).then_some(())?;
            continue;
        }

        let command = Command::from(TimerCommand::Advance { steps, now, term });
        match replica.internal().propose_internal(command.into()).await {
            Ok(entry) if entry.reply == Reply::Done => {
                // A plan from an older state would propose the same steps again.
                published.wait_for(|now| now.state.revision() >= entry.revision).await.ok()?;
            }
            outcome => {
                debug!(?outcome, "failed to start timer runs; retrying");
                sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// This node's wall clock, with its reading when it last agreed with the other nodes.
#[derive(Default)]
struct Clock(Option<(Instant, u64)>);

impl Clock {
    /// Waits until the clock is trusted, and reads it.
    async fn read(&mut self, replica: &Replica) -> UnixMillis {
        let mut is_logged = false;
        loop {
            // The last comparison holds while the wall clock has kept pace with the monotonic one.
            let (instant, now) = (Instant::now(), wall_millis());
            if let Some((at, then)) = self.0
                && instant - at < COMPARISON_LASTS
                && now.abs_diff(then + (instant - at).as_millis() as u64) < SKEW_MS_MAX
            {
                return UnixMillis(now);
            }

            match compare(replica, now).await {
                Ok(()) => self.0 = Some((instant, now)),
                // No voter disagrees. Too few have responded, which is no sign of skew.
                Err(0) => sleep(RETRY_AFTER).await,
                Err(differing) => {
                    if !std::mem::replace(&mut is_logged, true) {
                        error!(differing, "{}: timers are on hold: no quorum agrees with this clock", Code::ClockSkew);
                    }
                    sleep(TICK).await;
                }
            }
        }
    }
}

/// Checks that a quorum agrees with a reading of the clock. The error is the number of voters that differ.
pub(crate) async fn compare(replica: &Replica, now: u64) -> Result<(), usize> {
    let (membership, mut requests) = (replica.status().membership, TaskSet::new());
    for node in membership.voters.iter().flatten().copied().filter(|node| *node != replica.node()) {
        let (replica, request) = (replica.clone(), RpcRequest::Timers(TimerQuery::Clock));
        requests.spawn(async move { (node, timeout(TICK, replica.ask(node, Purpose::Control, &request, TICK)).await) });
    }

    // The loop ends as soon as enough voters agree, and fails once no response is outstanding.
    let (mut agreeing, mut differing) = (BTreeSet::from([replica.node()]), 0_usize);
    let mut silent = BTreeSet::new();
    while !replica.is_agreed(&agreeing, &silent) {
        let Ok((node, response)) = requests.join_next().await.ok_or(differing)? else { continue };
        let Ok(Ok(RpcResponse::Timers(TimerResponse::Clock(theirs)))) = response else {
            silent.insert(node);
            continue;
        };
        if theirs.0.abs_diff(now) <= SKEW_MS_MAX {
            agreeing.insert(node);
        } else {
            differing += 1;
        }
    }
    Ok(())
}
