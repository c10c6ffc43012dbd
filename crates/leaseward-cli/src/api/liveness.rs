//! Probes a node that has a pending request, to tell a slow one from a silent one.

use std::time::Duration;

use leaseward_raft::limits::{PING_AFTER_IDLE, SILENT_AFTER};
use tokio::time::timeout;

use super::leaderless::is_cut_off;
use super::link::Link;

/// Returns how long a node may be silent before the next one is tried, with `others` still to try.
pub(super) fn silence_timeout(left: Duration, others: usize) -> Duration {
    let node_count = u32::try_from(others).unwrap_or(u32::MAX).saturating_add(1);
    (PING_AFTER_IDLE + SILENT_AFTER).min(left / node_count)
}

/// Completes once a node with a pending request has failed its liveness probe for `time_limit`. While it passes the
/// probe, it may take any time to respond. With `seeks_leader`, it must also not be cut off.
pub(super) async fn until_silent(http: &Link, host: &str, time_limit: Duration, seeks_leader: bool) {
    let probe_interval = PING_AFTER_IDLE.min(time_limit / 3);
    loop {
        tokio::time::sleep(probe_interval).await;
        if !matches!(timeout(time_limit - probe_interval, http.probe(host)).await, Ok(Some(probe)) if !(seeks_leader && is_cut_off(&probe)))
        {
            return;
        }
    }
}

/// As [`until_silent`], on a saturated link: lost probes are repeated until none has succeeded for `time_limit`.
pub(super) async fn until_probes_fail(http: &Link, host: &str, time_limit: Duration) {
    let probe_succeeds = || async {
        loop {
            tokio::time::sleep(PING_AFTER_IDLE.min(time_limit / 3)).await;
            if http.probe(host).await.is_some() {
                break;
            }
        }
    };
    while timeout(time_limit, probe_succeeds()).await.is_ok() {}
}
