//! Builds the views and the warnings of receivers. Pure.

use leaseward_state::State;
use leaseward_state::internal::notify::{EventKind, ReceiverName};

use super::model::Receiver;
use super::spec::ReceiverFile;
use crate::model::Time;

pub(crate) fn receiver(state: &State, name: &ReceiverName, shows_spec: bool) -> Option<Receiver> {
    let (status, spec) = (state.receiver(name)?, state.receiver_spec(name)?);
    Some(Receiver {
        name: name.to_string(),
        version: status.version,
        spec: shows_spec.then(|| ReceiverFile::from_stored(spec)),
        events: EventKind::ALL.iter().filter(|kind| spec.wants(**kind)).map(|kind| kind.as_str().to_owned()).collect(),
        state: if status.failure.is_some() { "failing" } else { "ok" }.to_owned(),
        pending: status.pending(),
        delivered: status.delivered,
        dropped: status.dropped(),
        delivered_at: status.delivered_at.map(Time::from),
        failing_since: status.failure.as_ref().map(|failure| failure.since.into()),
        error: status.failure.as_ref().map(|failure| failure.error.clone()),
    })
}

/// Returns warnings for the cluster status. They do not make it degraded, because the fault is outside the cluster.
pub(crate) fn warnings(state: &State) -> impl Iterator<Item = String> {
    state.receivers().filter_map(move |(name, status)| {
        let problem = match &status.failure {
            Some(failure) => format!("is failing: {}", failure.error),
            None if state.next_delivery(name)?.dropped > 0 => "is too slow".to_owned(),
            None => return None,
        };
        Some(format!(
            "notification receiver {name} {problem} ({} pending, {} dropped); try `leaseward notify test {name}`",
            status.pending(),
            status.dropped()
        ))
    })
}
