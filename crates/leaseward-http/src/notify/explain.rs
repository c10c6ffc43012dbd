//! Explains whether a receiver gets its notifications. It shows the status, and nothing of the spec's secrets.

use leaseward_state::State;
use leaseward_state::notify::ReceiverName;
use leaseward_state::text::counted;

use super::view;
use crate::model::Explanation;
use crate::view::explain::begin;

pub(crate) fn explain(name: &ReceiverName, state: &State) -> Option<Explanation> {
    let shown = view::receiver(state, name, false)?;
    let waiting = counted(shown.pending, "notification");
    let status = match shown.failing_since {
        Some(since) => format!("is FAILING since {since}, with {waiting} in its backlog"),
        None if shown.pending > 0 => format!("is working through a backlog of {waiting}"),
        None => "is up to date".to_owned(),
    };
    let mut explanation = begin(state, "receiver", name.as_str(), format!("{name} {status}."));
    if let Some(error) = shown.error {
        explanation.because(error);
    }

    let last = shown.delivered_at.map_or_else(String::new, |at| format!(", the last at {at}"));
    explanation.fact("delivered", format!("{}{last}", counted(shown.delivered, "notification")));
    if shown.dropped > 0 {
        explanation.fact(
            "dropped",
            format!("{}, from a full backlog or after refusals", counted(shown.dropped, "notification")),
        );
    }
    explanation.fact("events", shown.events.join(", "));
    explanation.hint(format!("leaseward notify test {name}"), "send a sample notification");
    Some(explanation)
}
