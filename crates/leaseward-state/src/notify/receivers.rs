//! Stores and removes the definitions of receivers.

use std::sync::Arc;

use super::notification::{EventKind, Notification};
use super::query::announced_problems;
use super::spec::ReceiverSpec;
use super::{Receiver, Receivers};
use crate::feature::PROBLEMS;
use crate::limits::RECEIVERS_MAX;
use crate::name::ReceiverName;
use crate::refusal::{Refusal, not_found};
use crate::state::State;

pub(super) fn put_receiver(state: &mut State, name: &ReceiverName, spec: &ReceiverSpec) -> Result<u64, Refusal> {
    // Decoding does not validate a name.
    ReceiverName::new(name.as_str()).map_err(|error| Refusal::Invalid(error.to_string()))?;
    spec.validate().map_err(Refusal::Invalid)?;
    let (old, modified) = (state.receiver_spec(name).cloned(), state.revision());
    let receiver = match state.receiver(name) {
        Some(receiver) if old.as_deref() == Some(spec) => return Ok(receiver.version),
        Some(receiver) => receiver.clone(),
        None if state.receivers.all.len() >= RECEIVERS_MAX => {
            return Err(Refusal::TooMany { what: "receivers".into(), max: RECEIVERS_MAX as u64 });
        }
        None => Receiver { created: modified, ..Receiver::default() },
    };
    let version = receiver.version + 1;
    state.receivers.all.insert(name.clone(), Arc::new(Receiver { version, modified, failure: None, ..receiver }));
    state.receivers.specs.insert(name.clone(), Arc::new(spec.clone()));

    // The leader announces a problem only once, so a receiver that did not want it then gets it now.
    let is_repeated = |it: &Notification| state.feature_level() >= PROBLEMS || it.kind != EventKind::MachineLost;
    let is_missed = |it: &&Notification| {
        is_repeated(it) && spec.receives(name, it) && old.as_ref().is_none_or(|old| !old.receives(name, it))
    };
    let mut missed: Vec<_> = announced_problems(state).filter(is_missed).cloned().collect();
    missed.sort_by_key(|notification| notification.serial);
    missed.into_iter().for_each(|notification| state.receivers.push(name, Arc::new(notification)));
    Ok(version)
}

pub(super) fn edit_receiver<'a>(state: &'a mut State, name: &ReceiverName) -> Result<&'a mut Receiver, Refusal> {
    state.receivers.all.get_mut(name).map(Arc::make_mut).ok_or_else(|| not_found("receiver", name))
}

pub(super) fn remove_receiver(state: &mut State, name: &ReceiverName) {
    let records_all_problems = state.feature_level() >= PROBLEMS;
    let Receivers { all, specs, backlog, ongoing, .. } = &mut state.receivers;
    all.remove(name);
    specs.remove(name);
    backlog.remove_where(|(receiver, ..), _| receiver == name);
    // Below that level, the end of a problem goes unnoticed without a receiver.
    ongoing.remove_where(|_, _| all.is_empty() && !records_all_problems);
}
