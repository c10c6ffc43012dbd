//! Explains the status of an object, with one module per kind. The inputs are the state, its events, the nodes' status
//! responses and, for timers, the time of day.
//!
//! Invariants:
//! - An explanation states only what those inputs show. It does not guess values that only the leader's clock knows,
//!   such as the remaining grace period, or anything that a machine never reported.
//! - Any reader may get an explanation, so it has no environment variable and no timer output. A hook's output keeps
//!   its marker, at which a restricted reader's copy is cut.

mod lease;
mod machine;
mod node;

use leaseward_state::session::Owner;
use leaseward_state::{Event, State};

pub(crate) use self::lease::lease;
pub(crate) use self::machine::machine;
pub(crate) use self::node::node;
use crate::limits::EXPLAINED_EVENTS;
use crate::model::Explanation;
use crate::view::describe::describe_with_reason;

/// Starts an explanation with its summary and the recent events of the object.
pub(crate) fn begin(state: &State, kind: &str, name: &str, sentence: String) -> Explanation {
    let concerns = |event: &Event| match event {
        Event::SessionOpened { owner: Owner::Machine(machine), .. }
        | Event::SessionEnded { owner: Owner::Machine(machine), .. } => kind == "machine" && machine.as_str() == name,
        _ if event.kind() == "lease" && kind == "server" => event.subject() == format!("server/{name}"),
        _ => event.kind() == kind && event.subject() == name,
    };
    let mut events: Vec<_> = state
        .event_history()
        .rev()
        .filter(|recorded| concerns(&recorded.event))
        .take(EXPLAINED_EVENTS)
        .map(|recorded| describe_with_reason(state, recorded))
        .collect();
    events.reverse();
    Explanation {
        name: format!("{kind}/{name}"),
        revision: state.revision().into(),
        sentence,
        because: Vec::new(),
        facts: Vec::new(),
        hints: Vec::new(),
        events,
    }
}
