//! Requests about timers, and their responses. Sent by position, so new variants go at the end.

use leaseward_state::timer::{HistoryEntry, Run, Timer};
use leaseward_state::{MachineName, Revision, SessionId, TimerName, UnixMillis};
use serde::{Deserialize, Serialize};

/// A request about timers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimerQuery {
    /// Long-polls until a timer's command may run on the machine.
    Needed(MachineName),
    /// Long-polls for the attempts that a worker was assigned after the revision.
    Orders(SessionId, Revision),
    /// Requests the names of all timers.
    Names,
    /// Requests a timer and its history.
    Get(TimerName),
    /// Requests the node's wall clock.
    Clock,
}

/// The response to the [`TimerQuery`] of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimerResponse {
    /// Whether the machine needs a worker.
    Needed(bool),
    /// The revision for the next request, and the attempts to start.
    Orders(Revision, Vec<(TimerName, Run)>),
    /// The names, ascending.
    Names(Vec<TimerName>),
    /// The timer if it exists, and its history, oldest first.
    Get(Option<Box<Timer>>, Vec<HistoryEntry>),
    /// The responding node's wall clock.
    Clock(UnixMillis),
}
