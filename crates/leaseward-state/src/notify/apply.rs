//! Defines receivers, records deliveries, and turns events and observations into notifications.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::backlog::notify;
use super::command::{NotifyCommand, Observation};
use super::notification::{EventKind, Notification, shorten};
use super::ongoing::{observe, raise};
use super::query::{announced_problems, is_new_loss};
use super::quorum::QuorumLoss;
use super::spec::ReceiverSpec;
use super::{DeliveryFailure, Ongoing, Receiver, Receivers, Serial, TestResult};
use crate::audit::Action;
use crate::command::{Outcome, Reply};
use crate::event::{Event, RolloutChange};
use crate::feature::PROBLEMS;
use crate::legacy::error_text::split_hook_output;
use crate::limits::{QUORUM_LOSSES_KEPT, RECEIVERS_MAX};
use crate::name::{MachineName, ReceiverName};
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, check_version, not_found};
use crate::rules::SafetyRule;
use crate::session::{Owner, SessionEnd};
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::timer::TimerEvent;
use crate::token::Revision;

stored!(Receivers: all, specs, backlog, ongoing, serial, quorum_losses);

impl Capability for Receivers {
    const HOOKS: Hooks = Hooks {
        check_invariants: check_receivers,
        applied: |state, events| {
            if !state.receivers.all.is_empty() {
                events.iter().for_each(|event| follow(state, event));
            }
        },
        ..Hooks::NONE
    };
}

impl DocRow for Receiver {
    const TABLE: &str = "receivers";
    type Key = ReceiverName;
}

impl DocRow for ReceiverSpec {
    const TABLE: &str = "receiver_specs";
    type Key = ReceiverName;
}

impl DocRow for Notification {
    const TABLE: &str = "notifications";
    type Key = (ReceiverName, EventKind, u64);
}

impl DocRow for Ongoing {
    const TABLE: &str = "ongoing_problems";
    type Key = (EventKind, String);
}

impl DocRow for QuorumLoss {
    const TABLE: &str = "quorum_losses";
    /// The entry that recorded it.
    type Key = Revision;
}

impl DocRow for Serial {
    const TABLE: &str = "notification_serial";
    type Key = ();
}

pub(crate) fn apply_notify(state: &mut State, command: &NotifyCommand, events: &mut Vec<Event>) -> Outcome {
    let requested = |name: &ReceiverName| {
        Event::Requested(Action { action: command.info().name.into(), object: format!("receiver/{name}") })
    };

    match command {
        NotifyCommand::Put { name, spec, if_version } => {
            let before = state.receiver(name).map(|receiver| receiver.version);
            check_version("receiver", name.as_str(), before, *if_version)?;
            let version = put_receiver(state, name, spec)?;
            events.extend((before != Some(version)).then(|| requested(name)));
            return Ok(Reply::Version(version));
        }
        NotifyCommand::Remove { name, if_version } => {
            let receiver = state.receiver(name).ok_or_else(|| not_found("receiver", name))?;
            check_version("receiver", name.as_str(), Some(receiver.version), *if_version)?;
            let records_all_problems = state.feature_level() >= PROBLEMS;
            let Receivers { all, specs, backlog, ongoing, .. } = &mut state.receivers;
            all.remove(name);
            specs.remove(name);
            backlog.remove_where(|(receiver, ..), _| receiver == name);
            // Below that level, the end of a problem goes unnoticed without a receiver.
            ongoing.remove_where(|_, _| all.is_empty() && !records_all_problems);
            events.push(requested(name));
        }
        NotifyCommand::Test { name } => {
            let revision = state.revision();
            edit_receiver(state, name)?.test_requested = Some(revision);
        }
        NotifyCommand::Tested { name, result, .. } => {
            let receiver = edit_receiver(state, name)?;
            receiver.test_requested.take_if(|requested| *requested <= result.requested);
            if receiver.test.as_ref().map_or(receiver.created, |last| last.requested) < result.requested {
                receiver.test = Some(TestResult { error: result.error.as_deref().map(shorten), ..result.clone() });
            }
        }
        NotifyCommand::Attempted { name, modified, number, error, .. } => {
            record_attempt(state, name, *modified, *number, error.as_deref())
                .ok_or_else(|| Refusal::Outdated(format!("receiver/{name} or its backlog has changed")))?;
        }
        NotifyCommand::Refused { name, modified, number, .. } => {
            let is_current = state.receiver(name).is_some_and(|receiver| receiver.modified == *modified);
            if let Some(next) = state.next_delivery(name).filter(|next| is_current && next.number == *number) {
                state.receivers.pop(name, next.notification.kind);
            }
        }
        NotifyCommand::QuorumReturned { loss, notification, .. } => record_quorum_loss(state, loss, notification),
        NotifyCommand::Observed { changes, .. } => changes.iter().for_each(|change| observe(state, change)),
    }
    Ok(Reply::Done)
}

/// Records and announces a loss once, whichever leaders report it.
fn record_quorum_loss(state: &mut State, loss: &QuorumLoss, notification: &Notification) {
    if !is_new_loss(state, loss) {
        return;
    }
    let (revision, losses) = (state.revision(), &mut state.receivers.quorum_losses);
    losses.insert(revision, Arc::new(loss.clone()));
    let oldest = losses.keys().next().copied();
    if let Some(oldest) = oldest.filter(|_| losses.len() > QUORUM_LOSSES_KEPT) {
        losses.remove(&oldest);
    }
    notify(state, notification.clone());
}

fn edit_receiver<'a>(state: &'a mut State, name: &ReceiverName) -> Result<&'a mut Receiver, Refusal> {
    state.receivers.all.get_mut(name).map(Arc::make_mut).ok_or_else(|| not_found("receiver", name))
}

fn put_receiver(state: &mut State, name: &ReceiverName, spec: &ReceiverSpec) -> Result<u64, Refusal> {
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

/// Records an attempt, or changes nothing and returns `None`.
fn record_attempt(
    state: &mut State,
    name: &ReceiverName,
    modified: Revision,
    number: u64,
    error: Option<&str>,
) -> Option<()> {
    let next = state.next_delivery(name)?;
    let now = state.now();
    // A number below the next one was dropped during its attempt.
    state
        .receiver(name)
        .filter(|receiver| receiver.modified == modified && receiver.cursor < number && number <= next.number)?;

    let receiver = edit_receiver(state, name).ok()?;
    if let Some(error) = error.filter(|_| !SafetyRule::NotifyRetry.is_disabled()) {
        let since = receiver.failure.as_ref().map_or(now, |failure| failure.since);
        receiver.failure = Some(DeliveryFailure { since, error: shorten(error) });
        return Some(());
    }

    receiver.delivered += 1;
    (receiver.cursor, receiver.delivered_at, receiver.failure) = (number, Some(now), None);
    if number == next.number {
        state.receivers.pop(name, next.notification.kind);
    }
    Some(())
}

/// A reason that is copied from an event becomes part of a document, so it must be the same in every release.
fn follow(state: &mut State, event: &Event) {
    let lost = |machine: &MachineName| Notification::new(EventKind::MachineLost, "machine", machine.as_str());
    let from_event = |kind| Notification::new(kind, event.kind(), &event.subject());
    match event {
        Event::SessionEnded { owner: Owner::Machine(machine), why: SessionEnd::Expired, .. } => {
            if state.feature_level() >= PROBLEMS {
                raise(state, lost(machine));
            } else {
                observe(state, &Observation::Began(lost(machine)));
            }
        }
        // The leader ends these problems, once they have stayed away.
        Event::SessionOpened { .. } | Event::MachineRemoved { .. } | Event::Timer(..)
            if state.feature_level() >= PROBLEMS => {}
        Event::SessionOpened { owner: Owner::Machine(machine), .. } => {
            observe(state, &Observation::Ended(lost(machine)));
        }
        Event::MachineRemoved { machine } => observe(state, &Observation::Obsolete(lost(machine))),
        Event::ServerFailed { why, .. } => {
            raise(state, from_event(EventKind::ServerFailed).with_reason(split_hook_output(why).0));
        }
        Event::Timer(_, TimerEvent::Recovered) => notify(state, from_event(EventKind::TimerRecovered)),
        Event::RolloutChanged {
            version,
            change: change @ (RolloutChange::Halted(why) | RolloutChange::RolledBack(why)),
            ..
        } => {
            let (version, rolled_back) = (Some(*version), matches!(change, RolloutChange::RolledBack(_)));
            let stopped = Notification {
                version,
                rolled_back,
                ..from_event(EventKind::RolloutHalted).with_reason(split_hook_output(why).0)
            };
            if rolled_back { notify(state, stopped) } else { raise(state, stopped) }
        }
        _ => {}
    }
}

fn check_receivers(state: &State) -> Result<(), String> {
    let Receivers { all, specs, backlog, .. } = &state.receivers;
    let mut counts = BTreeMap::new();
    for (name, kind, number) in backlog.keys() {
        if !all.get(name).is_some_and(|receiver| receiver.cursor < *number && *number <= receiver.queued) {
            return Err(format!("notification {number} is outside the backlog of receiver/{name}"));
        }
        *counts.entry((name, kind)).or_insert(0_u64) += 1;
    }
    let recorded = all.iter().flat_map(|(name, it)| it.waiting.iter().map(move |(kind, count)| ((name, kind), *count)));
    if recorded.eq(counts) && all.keys().eq(specs.keys()) {
        return Ok(());
    }
    Err("the receivers, their specs and their backlogs contradict each other".into())
}
