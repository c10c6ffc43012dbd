//! A unit's own timeouts, and how they compare with those of its server's spec.

use serde::{Deserialize, Serialize};

use crate::server::ServerSpec;
use crate::server::spec::InheritedTimeouts;

/// A unit's own timeouts in milliseconds, or [`Self::INFINITY`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitTimeouts {
    /// `TimeoutStartSec=`.
    pub start_ms: u64,
    /// `TimeoutStopSec=`.
    pub stop_ms: u64,
}

impl UnitTimeouts {
    /// Stands for no limit.
    pub const INFINITY: u64 = u64::MAX;

    /// Describes each timeout of a spec that ends a start or a stop before systemd would, with the fix.
    #[must_use]
    pub fn overruled_by(self, unit: &str, spec: &ServerSpec, inherited: InheritedTimeouts) -> Vec<String> {
        let both = [
            (inherited.start, "start_timeout", spec.start_timeout_ms, "TimeoutStartSec", self.start_ms, "start"),
            (inherited.stop, "stop_grace", spec.stop_grace_ms, "TimeoutStopSec", self.stop_ms, "stop"),
        ];
        let shorter = both.into_iter().filter(|&(is_inherited, _, ours, _, theirs, _)| !is_inherited && ours < theirs);
        let seconds = |ms: u64| if ms == Self::INFINITY { "infinity".into() } else { format!("{}s", ms as f64 / 1e3) };
        shorter
            .map(|(_, key, ours, setting, theirs, step)| {
                let (ours, theirs) = (seconds(ours), seconds(theirs));
                format!(
                    "`{key}` is {ours}, but {unit} has {setting}={theirs}, so a slow {step} is killed early: apply the \
                     spec without `{key}`"
                )
            })
            .collect()
    }
}
