//! Builds the views of receivers. Pure.

use leaseward_state::State;
use leaseward_state::notify::{EventKind, ReceiverName};

use super::model::Receiver;
use super::spec::ReceiverFile;
use crate::model::Time;

pub(crate) fn receiver(state: &State, name: &ReceiverName, shows_spec: bool) -> Option<Receiver> {
    let status = state.receiver(name)?;
    let spec = state.receiver_spec(name)?;
    let all = EventKind::ALL.iter().chain(EventKind::PROBLEM_KINDS);
    let is_sent = |kind: &&EventKind| spec.wants(**kind) || spec.has_defaults() && **kind != EventKind::ServerMoved;
    Some(Receiver {
        name: name.to_string(),
        version: status.version,
        spec: shows_spec.then(|| ReceiverFile::from_stored(spec)),
        events: all.filter(is_sent).map(|kind| kind.as_str().to_owned()).collect(),
        state: if status.failure.is_some() { "failing" } else { "ok" }.to_owned(),
        pending: status.pending(),
        delivered: status.delivered,
        dropped: status.dropped(),
        delivered_at: status.delivered_at.map(Time::from),
        failing_since: status.failure.as_ref().map(|failure| failure.since.into()),
        error: status.failure.as_ref().map(|failure| failure.error.clone()),
    })
}
