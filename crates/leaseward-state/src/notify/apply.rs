//! Registers the tables of notifications, and applies their commands.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::backlog::notify;
use super::command::NotifyCommand;
use super::deliveries::{record_attempt, record_refusal, record_test};
use super::events::follow;
use super::notification::{EventKind, Notification};
use super::ongoing::observe;
use super::query::is_new_loss;
use super::quorum::QuorumLoss;
use super::receivers::{edit_receiver, put_receiver, remove_receiver};
use super::spec::ReceiverSpec;
use super::{Ongoing, Receiver, Receivers, Serial};
use crate::audit::Action;
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::limits::QUORUM_LOSSES_KEPT;
use crate::name::ReceiverName;
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, check_version, not_found};
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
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
            remove_receiver(state, name);
            events.push(requested(name));
        }
        NotifyCommand::Test { name } => {
            let revision = state.revision();
            edit_receiver(state, name)?.test_requested = Some(revision);
        }
        NotifyCommand::Tested { name, result, .. } => {
            record_test(edit_receiver(state, name)?, result);
        }
        NotifyCommand::Attempted { name, modified, number, error, .. } => {
            record_attempt(state, name, *modified, *number, error.as_deref())
                .ok_or_else(|| Refusal::Outdated(format!("receiver/{name} or its backlog has changed")))?;
        }
        NotifyCommand::Refused { name, modified, number, .. } => {
            record_refusal(state, name, *modified, *number);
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
