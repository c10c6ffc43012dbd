//! How long a machine's servers keep running while the leasing database is unavailable. Pure.
//!
//! The agent's stop comes first and so sets the limit. The shim's stop follows it, and the kernel timer and the
//! watchdog act only at or after the deadline.

use std::time::Duration;

use crate::limits::{CLOCK_RATE_ERROR, RENEWALS_PER_TTL};

/// A renewal waits up to 250 ms for the leader's next write: once before the outage, and once after it.
const RENEWALS_WAIT: Duration = Duration::from_millis(500);

/// Returns how long before its session's deadline a machine begins to stop its servers.
pub(crate) fn stop_budget(ttl: Duration, has_control_script: bool) -> Duration {
    if has_control_script { ttl / 3 } else { (ttl / 3).min(Duration::from_secs(1)) }
}

/// Returns the longest outage that never stops a server of a machine with this TTL, rounded down to 100 ms.
///
/// At worst the outage begins just before a renewal is confirmed, and renewals succeed again only `resumes_within`
/// after its end. A machine that is managed by a control script stops its servers earlier.
#[must_use]
pub fn survived(ttl: Duration, has_control_script: bool, resumes_within: Duration) -> Duration {
    let valid = ttl.mul_f64((1.0 - CLOCK_RATE_ERROR) / (1.0 + CLOCK_RATE_ERROR));
    let spent = [ttl / RENEWALS_PER_TTL, stop_budget(ttl, has_control_script), RENEWALS_WAIT, resumes_within];
    // The machine's clock may run fast.
    let left = spent.into_iter().fold(valid, Duration::saturating_sub).div_f64(1.0 + CLOCK_RATE_ERROR);
    Duration::new(left.as_secs(), left.subsec_millis() / 100 * 100_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survived_outage_is_the_ttl_minus_renewal_stop_and_reconnection() {
        for (ttl, script, expected_ms) in [(30, false, 17_400), (30, true, 8_400), (10, false, 2_400), (3, false, 0)] {
            let found = survived(Duration::from_secs(ttl), script, Duration::from_millis(3_500));
            assert_eq!(found.as_millis(), expected_ms, "{ttl} s");
        }
    }
}
