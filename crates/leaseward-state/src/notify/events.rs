//! Turns an entry's events into notifications, and into the starts of problems.

use super::backlog::notify;
use super::command::Observation;
use super::notification::{EventKind, Notification};
use super::ongoing::{observe, raise};
use crate::event::{Event, RolloutChange};
use crate::feature::PROBLEMS;
use crate::name::MachineName;
use crate::session::{Owner, SessionEnd};
use crate::state::State;
use crate::timer::TimerEvent;

/// A reason that is copied from an event becomes part of a document, so it must be the same in every release.
pub(super) fn follow(state: &mut State, event: &Event) {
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
            raise(state, from_event(EventKind::ServerFailed).with_reason(&why.without_output().to_string()));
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
                ..from_event(EventKind::RolloutHalted).with_reason(&why.without_output().to_string())
            };
            if rolled_back { notify(state, stopped) } else { raise(state, stopped) }
        }
        _ => {}
    }
}
