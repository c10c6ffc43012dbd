//! Spaces out the placements of a server that fails everywhere and never gives up (`restart.cluster = 0`).

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::limits::FAILURES_KEPT_MAX;
use leaseward_state::server::{Placement, Server};
use leaseward_state::{FencingToken, MachineName, State};

use crate::limits::{BACKOFF_MIN, BACKOFF_WINDOW_MIN_MS};
use crate::placement::last_failure;

/// Returns the failed instance from whose end a backoff would count.
pub(super) fn failed_token(server: &Server) -> Option<FencingToken> {
    let applies = server.spec.restart.cluster == 0 && matches!(server.placement, Placement::Unplaced { next: None });
    last_failure(server).filter(|_| applies).map(|failure| failure.token)
}

/// Returns the delay before the next attempt on a machine. It grows with each repeated failure on any machine.
pub(super) fn delay(state: &State, server: &Server, machine: &MachineName) -> Duration {
    let policy = &server.spec.restart;
    let window = state.now().0.saturating_sub(policy.per_ms.max(BACKOFF_WINDOW_MIN_MS));
    let recent = server.failures.iter().filter(|failure| failure.at.0 >= window && !failure.machine_lost);
    let (tokens, machines): (BTreeSet<_>, BTreeSet<_>) =
        recent.map(|failure| (failure.token, &failure.machine)).unzip();

    let repeats = match machines.contains(machine) {
        // Older failures are dropped, so a large cluster always seems to have an untried machine.
        _ if tokens.len() == FAILURES_KEPT_MAX => usize::MAX,
        true => tokens.len().saturating_sub(machines.len()),
        false => return Duration::ZERO,
    };

    let delay =
        Duration::from_millis(policy.backoff_ms.get(repeats).or(policy.backoff_ms.last()).copied().unwrap_or(0));
    if repeats == 0 { delay } else { delay.max(BACKOFF_MIN) }
}
