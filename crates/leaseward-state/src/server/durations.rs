//! How long operations on a server may take, by the timeouts in its spec.

use std::time::Duration;

use super::{HookStep, ServerSpec};

/// Part of every default deadline of a drain. It covers an election.
pub const DRAIN_BASE: Duration = Duration::from_secs(10);

/// Added to that deadline if a server can leave. It covers the 60 s for connections to close, and busy start slots.
pub const DRAIN_MARGIN: Duration = Duration::from_secs(300);

/// How long updated instances of a per-machine server must stay healthy before each further step of the rollout. It
/// catches a program that exits just after its start.
pub const INSTANCE_SOAK: Duration = Duration::from_secs(5);

/// Returns how long a graceful stop may take.
#[must_use]
pub fn stop_time(spec: &ServerSpec) -> Duration {
    Duration::from_millis(spec.stop_grace_ms) + hook_time(spec, true)
}

/// Returns how long a stop and a start may take together.
#[must_use]
pub fn cycle_time(spec: &ServerSpec) -> Duration {
    // The wait for config has the same limit as the start itself.
    let waits = if spec.needs_sets.is_empty() { 1 } else { 2 };
    stop_time(spec) + hook_time(spec, false) + Duration::from_millis(spec.start_timeout_ms) * waits
}

fn hook_time(spec: &ServerSpec, stop_side: bool) -> Duration {
    let hooks = spec.hooks.iter().filter(|(step, _)| step.is_stop_side() == stop_side);
    let times = hooks.map(|(step, hook)| {
        let runs = match step {
            HookStep::Mount | HookStep::Unmount => spec.mounts.len().max(1),
            HookStep::AddressAdd | HookStep::AddressDel => spec.addresses.len().max(1),
            _ => 1,
        };
        Duration::from_millis(hook.timeout_ms.saturating_mul(runs as u64))
    });
    times.sum()
}
