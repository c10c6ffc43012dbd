//! Long-polls one lease.
//!
//! Invariant: a poll never waits if the lease changed after the client's revision. If the state cannot rule out a
//! change, the poll returns early.

use std::sync::Arc;

use leaseward_state::lease::GrantEnd;
use leaseward_state::{Event, LeaseName, Revision, State};
use tokio::time::{Instant, sleep_until};

use crate::api::Api;
use crate::extract::Freshness;
use crate::response::Fault;
use crate::routes::events::{compacted, falls_behind, is_from_before_restore};

/// Returns the state once the lease has changed after a revision (by default, the current one), or at the deadline.
pub(super) async fn next_change(
    api: &Api,
    fresh: &Freshness,
    lease: &LeaseName,
    after: Option<Revision>,
    deadline: Instant,
) -> Result<Arc<State>, Fault> {
    let mut published = api.replica.published();
    let mut state = api.read(fresh).await?;
    let mut after = after.unwrap_or(state.revision());
    if is_from_before_restore(fresh, after, state.revision()) {
        return Err(compacted(&state, after));
    }

    let mut existed = None;
    let mut is_behind = std::pin::pin!(falls_behind(api.clone(), fresh.clone()));
    if Instant::now() >= deadline {
        return Ok(state);
    }

    loop {
        if state.revision() >= after {
            if has_changed(&state, lease, after, existed) {
                return Ok(state);
            }
            (after, existed) = (state.revision(), Some(state.lease(lease).is_some()));
        }
        tokio::select! {
            Ok(()) = published.changed() => state = api.read_local(fresh)?,
            // A partitioned node must not report that nothing changed.
            () = sleep_until(deadline) => return api.read(fresh).await,
            fault = &mut is_behind => return Err(fault),
        }
    }
}

/// `existed` says whether the lease was held or delayed at `after`, if that is known.
fn has_changed(state: &State, lease: &LeaseName, after: Revision, existed: Option<bool>) -> bool {
    if let Some(found) = state.lease(lease) {
        return found.modified > after;
    }
    // A free lease has no record, so only the event history shows its past.
    state
        .events_after(after)
        .is_none_or(|mut events| events.any(|recorded| grant_end(&recorded.event, lease).is_some()))
        || existed.unwrap_or_else(|| delay_may_have_ended(state, lease, after))
}

/// The end of a delay frees a lease without an event.
fn delay_may_have_ended(state: &State, lease: &LeaseName, after: Revision) -> bool {
    let is_under = |prefix| lease.as_str().starts_with(prefix);
    let mut candidates = state.revision().0 - after.0;
    if is_under("timer/") {
        // Timer runs take and release their lease without events.
        return candidates > 0;
    }
    if !is_under("server/") && !is_under("service/") {
        // The delay of any other lease ends in an entry of its own, which has no events.
        let with_events = state.events_after(after).into_iter().flatten().filter(|recorded| recorded.part == 0).count();
        candidates = candidates.saturating_sub(with_events as u64);
    }
    candidates > 0
        && match state.event_history().rev().find_map(|recorded| grant_end(&recorded.event, lease)) {
            Some(reason) => reason != GrantEnd::Released,
            None => state.compacted() > Revision(0),
        }
}

fn grant_end(event: &Event, name: &LeaseName) -> Option<GrantEnd> {
    match event {
        Event::LeaseEnded { lease, why, .. } if lease == name => Some(*why),
        _ => None,
    }
}
