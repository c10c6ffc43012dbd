//! The failover loop on the leader: plans, proposes and invokes node managers.
//!
//! Invariants:
//! - It acts only while this node is the leader and has applied the log that it inherited.
//! - Every proposal carries the leader's term, so a deposed leader's late proposals are refused.
//! - It is driven by the state, so it can start at any point.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::command::Reply;
use leaseward_state::propose::Propose;
use leaseward_state::{Command, State, Term, UnixMillis};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{debug, info};

use crate::drain::end_drains;
use crate::limits::{PLAN_RETRY, PROPOSALS_AT_ONCE, PUBLISHED_WITHIN};
use crate::manager::NodeManager;
use crate::plan::instances::InstancePlanner;
use crate::plan::service::ServicePlanner;
use crate::plan::ticks::TickPlanner;
use crate::plan::{LeaderObservations, plan};

/// The clock with which the leader measures grace periods. It must never run fast.
pub trait LeaderClock: Send + 'static {
    /// Returns the time since some fixed moment.
    fn now(&self) -> Duration;
}

/// Runs this node's failover loop until the state is no longer published. Cancel safe.
///
/// `states` gives the newest state that this node has applied. `leadership` gives the term in which this node leads and
/// has applied the log that it inherited.
pub async fn run(
    propose: impl Propose,
    mut states: watch::Receiver<Arc<State>>,
    mut leadership: watch::Receiver<Option<Term>>,
    managers: impl NodeManager,
    clock: impl LeaderClock,
) {
    let mut observed = LeaderObservations::default();
    let mut services = ServicePlanner::default();
    let mut instances = InstancePlanner::default();
    let (mut ticks, mut last_term) = (TickPlanner::default(), None);
    let mut last_entry = (states.borrow().elapsed(), clock.now());

    loop {
        let term = *leadership.borrow_and_update();
        let state = Arc::clone(&states.borrow_and_update());
        if term != last_term {
            // A new leader restarts every grace period.
            observed = LeaderObservations::default();
            services = ServicePlanner::default();
            instances = InstancePlanner::default();
            last_term = term;
        }

        if last_entry.0 != state.elapsed() {
            last_entry = (state.elapsed(), clock.now());
        }

        let mut again = None;
        if let Some(term) = term {
            // The present is the state's time plus the idle time, so setting the wall clock does not affect it.
            let now = clock.now();
            let idle = now.saturating_sub(last_entry.1);
            observed.observe(&state, now, UnixMillis(state.now().0.saturating_add(idle.as_millis() as u64)));

            let mut planned = plan(&state, &observed, now, term);
            end_drains(&mut planned, &state, idle, term);
            services.extend(&mut planned, &state, now, term);
            instances.extend(&mut planned, &state, now, term);
            ticks.extend(&mut planned, &state, now, idle, term);

            // A failed proposal may leave the state unchanged, so only a timer is sure to wake the loop.
            again = planned.again;
            if !planned.commands.is_empty() && !propose_all(&propose, &managers, &states, planned.commands).await {
                again = Some(PLAN_RETRY);
            }
        }

        let wake = again.map(|again| Instant::now() + again);
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
        }
    }
}

/// Proposes everything at once. Returns false if something was not committed and should be planned again.
async fn propose_all(
    propose: &impl Propose,
    managers: &impl NodeManager,
    states: &watch::Receiver<Arc<State>>,
    commands: Vec<Command>,
) -> bool {
    // A separate receiver, so that the loop still sees every change.
    let mut states = states.clone();
    let (mut all_committed, mut lags) = (true, false);
    let mut in_flight = JoinSet::new();
    for command in commands.into_iter().take(PROPOSALS_AT_ONCE) {
        let propose = propose.clone();
        in_flight.spawn(async move {
            let outcome = propose.propose_internal(command.clone().into()).await;
            (command, outcome)
        });
    }

    while let Some(joined) = in_flight.join_next().await {
        // After a panic, the command may not have committed, so the caller must plan again.
        let Ok((command, outcome)) = joined else {
            all_committed = false;
            continue;
        };
        match outcome {
            Ok(committed) => match committed.reply {
                Reply::Refused(refusal) => {
                    info!(
                        command = command.name(),
                        %refusal,
                        "failover command refused: the state changed after planning"
                    );
                }
                // Wait for a lagging state only once. Agents also find their orders in their own views.
                _ if lags => {}
                _ => {
                    // The order is read from the published state, which may lag slightly behind the commit.
                    let published = states.wait_for(|state| state.revision() >= committed.revision);
                    match timeout(PUBLISHED_WITHIN, published).await {
                        Ok(Ok(state)) => invoke(managers, &state, &command),
                        Ok(Err(_)) | Err(_) => lags = true,
                    }
                }
            },
            Err(error) => {
                all_committed = false;
                debug!(command = command.name(), %error, "cannot commit a failover command; planning again");
            }
        }
    }

    all_committed
}

fn invoke(managers: &impl NodeManager, state: &State, command: &Command) {
    let Command::Assign(assign) = command else { return };
    info!(
        server = %assign.server,
        machine = %assign.machine,
        cause = ?assign.cause,
        fence = ?assign.fence,
        "placed a server"
    );
    if let Some(order) = state.orders(&assign.machine).into_iter().find(|order| order.server == assign.server) {
        managers.order(&assign.machine, &order);
    }
}
