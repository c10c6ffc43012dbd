//! Describes the events of timers.

use leaseward_state::TimerName;
use leaseward_state::timer::TimerEvent;
use serde_json::{Value, json};

pub(crate) fn describe(name: &TimerName, event: TimerEvent) -> (String, Value) {
    let (label, detail) = match event {
        TimerEvent::Defined(version) => ("defined", format!(" (v{version})")),
        TimerEvent::Removed => ("removed", String::new()),
        TimerEvent::Paused => ("paused", String::new()),
        TimerEvent::Resumed => ("resumed", String::new()),
        TimerEvent::Triggered => ("triggered", String::new()),
        TimerEvent::Failing(outcome) => ("failing", format!(" (last attempt: {})", outcome.as_str())),
        TimerEvent::Recovered => ("recovered", String::new()),
    };
    (format!("timer {name} {label}{detail}"), json!({ "event": label }))
}
