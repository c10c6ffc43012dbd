//! Spaces out the placements of a server that keeps failing, and is never given up.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::limits::FAILURES_KEPT_MAX;
use leaseward_state::server::{Placement, Server, has_failure_limit, retrying};
use leaseward_state::{FencingToken, MachineName, State};

use crate::limits::{BACKOFF_MIN, BACKOFF_WINDOW_MIN_MS, RETRY_PASS_MAX};
use crate::placement::{Member, home, last_failure};

/// Returns the failed instance from whose end a backoff would count.
pub(super) fn failed_token(server: &Server) -> Option<FencingToken> {
    let applies =
        !has_failure_limit(&server.spec.restart) && matches!(server.placement, Placement::Unplaced { next: None });
    last_failure(server).filter(|_| applies).map(|failure| failure.token)
}

/// Returns the delay before the next attempt on a machine. It grows with each repeated failure on any machine.
pub(super) fn delay(state: &State, (name, server): Member<'_>, machine: &MachineName) -> Duration {
    let (policy, record) = (&server.spec.restart, retrying(state, name));
    let window = state.now().0.saturating_sub(policy.per_ms.max(BACKOFF_WINDOW_MIN_MS));
    let recent: Vec<_> = server.failures.iter().filter(|it| it.at.0 >= window && !it.machine_lost).collect();
    let (tokens, machines): (BTreeSet<_>, BTreeSet<_>) = recent.iter().map(|it| (it.token, &it.machine)).unzip();

    // Older failures are dropped, so a large cluster always seems to have an untried machine.
    let repeats = match record.map_or(machines.contains(machine), |record| record.tried.contains_key(machine)) {
        _ if tokens.len() == FAILURES_KEPT_MAX && record.is_none() => usize::MAX,
        true if recent.len() == FAILURES_KEPT_MAX && record.is_some() => usize::MAX,
        true => tokens.len().saturating_sub(machines.len()),
        false => return Duration::ZERO,
    };
    let mut delay =
        Duration::from_millis(policy.backoff_ms.get(repeats).or(policy.backoff_ms.last()).copied().unwrap_or(0));

    // An attempt that has waited for its start timeout is pause enough.
    if let [.., earlier, latest] = &server.failures[..]
        && record.is_some()
        && delay <= RETRY_PASS_MAX
        && Duration::from_millis(latest.at.0.saturating_sub(earlier.at.0)) >= 2 * RETRY_PASS_MAX
    {
        delay = Duration::ZERO;
    }

    // The cause may end on any one machine, so a pass over all must not take long. A longer delay is the spec's choice.
    let is_free = home(state, name).is_none() && state.companion_of(name).is_none();
    if let Some(record) = record.filter(|_| is_free && delay <= RETRY_PASS_MAX) {
        delay = delay.min(RETRY_PASS_MAX / record.tried.len().max(1) as u32);
    }
    if repeats == 0 { delay } else { delay.max(BACKOFF_MIN) }
}
