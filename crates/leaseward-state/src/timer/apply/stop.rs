//! Stops a run at an operator's request.
//!
//! Invariant: a stop never ends the attempt's lease. The job keeps it while it cleans up, so no other run overlaps
//! that.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{find_timer, store_timer};
use crate::command::{Outcome, Reply};
use crate::lease::Lease;
use crate::name::TimerName;
use crate::record::stored::DocRow;
use crate::state::State;
use crate::timer::{HistoryEntry, Occurrence, StoppedRuns, Timer};
use crate::token::FencingToken;

impl DocRow for StoppedRuns {
    const TABLE: &str = "timer_stops";
    type Key = TimerName;
}

pub(crate) fn stop_run(state: &mut State, name: &TimerName, only: Option<Occurrence>) -> Outcome {
    let timer = find_timer(state, name)?;
    let is_selected = |run: Occurrence| only.is_none_or(|only| only == run);
    let Some(token) = timer.run.as_ref().filter(|run| is_selected(run.attempt.occurrence)).map(|run| run.attempt.token)
    else {
        // No such run has started, but its request may be waiting.
        let Some(request) = timer.requested.filter(|request| is_selected(Occurrence::Manual(*request))) else {
            return Ok(Reply::Done);
        };
        store_timer(state, name, Timer { requested: None, ..timer });
        return Ok(Reply::from_run(request));
    };

    // Dropping the attempts that have left the history keeps the record bounded.
    let stopped = state.timer_history(name).filter_map(token_of).filter(|token| state.is_attempt_stopped(name, *token));
    let attempts: BTreeSet<_> = stopped.chain([token]).collect();
    state.timers.stops.set(name, StoppedRuns { attempts });

    // A run that waits for a retry has no worker to report its end, so it ends here.
    if timer.running().is_none() {
        record_no_retry(state, name, token);
        store_timer(state, name, Timer { run: None, ..timer });
    } else if let Some(worker) = state.lease(&name.lease()).and_then(Lease::grant).map(|grant| grant.session) {
        // Renewals report this revision, so the worker leaves a node that has not applied the stop.
        state.sessions.add_lease(&name.lease(), worker, state.revision());
    }
    Ok(Reply::from_run(token.revision()))
}

pub(super) fn record_no_retry(state: &mut State, name: &TimerName, token: FencingToken) {
    let history = &mut state.timers.history;
    let key = history
        .range((name.clone(), 0)..(name.clone(), u64::MAX))
        .find(|(_, entry)| token_of(entry) == Some(token))
        .map(|(key, _)| key.clone());
    if let Some(key) = key
        && let Some(HistoryEntry::Attempt { retried, .. }) = history.get_mut(&key).map(Arc::make_mut)
    {
        *retried = false;
    }
}

fn token_of(entry: &HistoryEntry) -> Option<FencingToken> {
    if let HistoryEntry::Attempt { attempt, .. } = entry { Some(attempt.token) } else { None }
}
