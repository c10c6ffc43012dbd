//! The growing delays before a service that has failed is activated again.

use std::time::Duration;

use leaseward_state::service::service_crashes;
use leaseward_state::{ServerName, ServiceName, State};

use crate::limits::{PRIMARY_BACKOFF_MAX, SERVICE_BACKOFF, SERVICE_BACKOFF_MAX};

/// Returns the delay after this many failures.
pub(super) fn backoff(failures: u32) -> Duration {
    let doubled = failures.checked_sub(1).map_or(Duration::ZERO, |n| SERVICE_BACKOFF * 2_u32.saturating_pow(n));
    doubled.min(SERVICE_BACKOFF_MAX)
}

/// Returns the delay before each activation of a service that keeps bringing down its hosts. One crash may be chance.
pub(super) fn crash_delay(state: &State, name: &ServiceName) -> Duration {
    let (_, crashes) = service_crashes(state, name);
    match crashes {
        0 | 1 => Duration::ZERO,
        _ if state.has_position(name) => backoff(crashes).min(PRIMARY_BACKOFF_MAX),
        _ => backoff(crashes),
    }
}

/// Explains why the next activation of a service is delayed, if it is.
#[must_use]
pub fn describe_crash_delay(state: &State, name: &ServiceName) -> Option<String> {
    let seconds = Some(crash_delay(state, name).as_secs()).filter(|seconds| *seconds > 0)?;
    Some(format!("after a delay of {seconds}s, because it brought down {}", list(service_crashes(state, name).0)))
}

pub(super) fn list(servers: &[ServerName]) -> String {
    servers.iter().map(ServerName::as_str).collect::<Vec<_>>().join(" and ")
}
