//! A tracked script, process or interface, as a command with its timing and weight.

use super::command;
use super::config::{Tracker, TrackerKind};
use crate::report::Id;

/// One test of a machine's health.
pub(super) struct Test {
    /// The directive that asks for it.
    pub(super) id: Id,
    pub(super) kind: TrackerKind,
    pub(super) command: Vec<String>,
    pub(super) tracker: Tracker,
}

impl Test {
    pub(super) fn weight(&self) -> i64 {
        self.tracker.weight.amount.into()
    }

    pub(super) fn uses_keepalived(&self) -> bool {
        self.tracker.stops_keepalived || self.kind == TrackerKind::Script && command::names_keepalived(&self.command)
    }

    pub(super) fn is_reversed(&self) -> bool {
        self.tracker.weight.is_reversed
    }

    pub(super) fn timeout_ms(&self) -> u64 {
        self.tracker.timeout_ms.unwrap_or(self.tracker.interval_ms)
    }

    /// Returns everything but the weight that decides when the test moves the address.
    pub(super) fn behaviour(&self) -> impl Ord + use<> {
        let Tracker { user, interval_ms, rise, fall, .. } = &self.tracker;
        (self.command.clone(), user.clone(), [*interval_ms, self.timeout_ms(), *rise, *fall], self.is_reversed())
    }

    /// Returns the test as a part of a shell command, in which a script keeps its own timeout.
    pub(super) fn for_shell(&self) -> String {
        let (line, seconds) = (command::for_shell(&self.command), self.timeout_ms() as f64 / 1000.0);
        let line = if self.kind == TrackerKind::Script { format!("timeout -s KILL {seconds} {line}") } else { line };
        if self.is_reversed() { format!("! {line}") } else { line }
    }
}
