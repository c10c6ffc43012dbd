//! Explains the status of a server, lease, node or config set. Pure: the inputs are the state, its events and the
//! nodes' status responses.
//!
//! Invariant: an explanation states only what those inputs show. It does not guess values that only the leader's clock
//! knows, such as the remaining grace period, or anything that a machine never reported.

mod config;
mod lease;
mod node;
mod server;

use leaseward_state::State;

pub(crate) use self::config::config;
pub(crate) use self::lease::lease;
pub(crate) use self::node::node;
pub(crate) use self::server::server;
use crate::limits::EXPLAINED_EVENTS;
use crate::model::{Explanation, Fact, Hint};
use crate::view::describe::describe;

fn begin(state: &State, kind: &str, name: &str, sentence: String) -> Explanation {
    let concerns = |found: &(String, &'static str)| {
        (found.1 == kind && found.0 == name)
            || (found.1 == "lease" && kind == "server" && found.0 == format!("server/{name}"))
    };
    let mut events: Vec<_> = state
        .ledger()
        .rev()
        .filter(|recorded| concerns(&(recorded.event.subject(), recorded.event.kind())))
        .take(EXPLAINED_EVENTS)
        .map(describe)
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

impl Explanation {
    fn because(&mut self, why: impl Into<String>) {
        self.because.push(why.into());
    }

    fn fact(&mut self, subject: impl ToString, text: impl Into<String>) {
        self.facts.push(Fact { subject: subject.to_string(), text: text.into() });
    }

    fn hint(&mut self, command: impl Into<String>, why: &str) {
        self.hints.push(Hint { command: command.into(), why: why.to_owned() });
    }
}
