//! Records the problems that last, and announces their starts and ends.
//!
//! An entry that causes a problem announces it. The leader reports the other starts, and every end.
//!
//! Invariants:
//! - A problem is announced once until its end is announced, whichever leaders observe it.
//! - Its repeated failures, and the failovers that do not end it, are counted instead of sent.

use std::sync::Arc;

use super::Ongoing;
use super::backlog::{enqueue, notify, stamp};
use super::command::Observation;
use super::notification::{EventKind, Notification, problem_id};
use crate::feature::PROBLEMS;
use crate::rules::SafetyRule;
use crate::state::State;

/// The problems during which an object may fail over again and again.
const FOLDING_FAILOVERS: [&str; 3] = ["server_down", "server_flapping", "service_down"];

/// A problem with a kind of its own has the key that feature level 27 gave it.
fn key(problem: &Notification) -> (EventKind, String) {
    (problem.kind, if problem.kind == EventKind::Problem { problem.problem_id() } else { problem.object() })
}

fn announced<'a>(state: &'a mut State, key: &(EventKind, String)) -> Option<&'a mut Ongoing> {
    state.receivers.ongoing.get(key).filter(|ongoing| !ongoing.is_pending)?;
    state.receivers.ongoing.get_mut(key).map(Arc::make_mut)
}

/// Announces a problem that this entry causes.
pub(crate) fn raise(state: &mut State, problem: Notification) {
    if state.feature_level() < PROBLEMS {
        notify(state, problem);
        return;
    }
    // Without a receiver, the leader records it with its own description.
    if state.receivers.all.is_empty() {
        return;
    }
    // The other kinds come back only after an operator has acted, who must learn that it did not help.
    let repeats_by_itself = matches!(problem.kind, EventKind::TimerFailed | EventKind::MachineLost);
    match announced(state, &key(&problem)) {
        Some(ongoing) if repeats_by_itself => ongoing.folded += 1,
        _ => announce(state, Notification { since: Some(state.now()), ..problem }),
    }
}

/// Announces a failover that the object's own failure caused, unless its current problem already had one.
pub(crate) fn notify_failover(state: &mut State, failover: Notification) {
    let mut is_repeated = false;
    for kind in FOLDING_FAILOVERS {
        if let Some(ongoing) = announced(state, &(EventKind::Problem, problem_id(kind, &failover.object(), ""))) {
            let had_one = std::mem::replace(&mut ongoing.had_failover, true);
            ongoing.folded += u64::from(had_one);
            is_repeated |= had_one;
        }
    }
    if !is_repeated {
        notify(state, failover);
    }
}

pub(super) fn observe(state: &mut State, change: &Observation) {
    let problem = change.notification();
    let ongoing = state.receivers.ongoing.get(&key(problem)).cloned();
    match (change, ongoing) {
        (Observation::Seen(_), None) => {
            let notification = Notification { at: state.now(), revision: state.revision(), ..problem.clone() };
            let pending = Ongoing { notification, since: problem.since, is_pending: true, ..Ongoing::default() };
            state.receivers.ongoing.insert(key(problem), Arc::new(pending));
        }
        (Observation::Began(_), ongoing) => {
            let needs_announcement =
                ongoing.is_none_or(|ongoing| ongoing.is_pending || ongoing.notification.expires != problem.expires);
            if needs_announcement && (state.feature_level() >= PROBLEMS || !state.receivers.all.is_empty()) {
                announce(state, problem.clone());
            }
        }
        // The leader names the last announcement, so a repeated command sends no second reminder.
        (Observation::Lasts(_), Some(ongoing))
            if !ongoing.is_pending && ongoing.last_announced().1 == problem.revision =>
        {
            let reminder = Notification { is_reminder: true, ..ongoing.follow_up(problem.clone()) };
            notify(state, reminder);
            let reminded = Ongoing { reminded: Some((state.now(), state.revision())), ..Ongoing::clone(&ongoing) };
            state.receivers.ongoing.insert(key(problem), Arc::new(reminded));
        }
        (Observation::Ended(_) | Observation::Obsolete(_), Some(ongoing)) => {
            state.receivers.ongoing.remove(&key(problem));
            if !ongoing.is_pending {
                announce_end(state, &ongoing, matches!(change, Observation::Obsolete(_)));
            }
        }
        _ => {}
    }
}

fn announce(state: &mut State, problem: Notification) {
    let key = key(&problem);
    let ongoing = state.receivers.ongoing.get(&key).filter(|_| state.feature_level() >= PROBLEMS);
    let (problem, ongoing) = match ongoing.map(|ongoing| Ongoing::clone(ongoing)) {
        Some(ongoing) if ongoing.is_pending => (Notification { since: ongoing.since, ..problem }, Ongoing::default()),
        Some(ongoing) => (ongoing.follow_up(problem), ongoing),
        None => (problem, Ongoing::default()),
    };
    let notification = stamp(state, problem);
    enqueue(state, &notification);

    let (since, notification) = (notification.since, Arc::unwrap_or_clone(notification));
    let is_pending = SafetyRule::ProblemOnce.is_disabled();
    state
        .receivers
        .ongoing
        .insert(key, Arc::new(Ongoing { notification, since, is_pending, reminded: None, ..ongoing }));
}

fn announce_end(state: &mut State, ongoing: &Ongoing, is_withdrawn: bool) {
    let problem = &ongoing.notification;
    let kind = if is_withdrawn { EventKind::ProblemResolved } else { problem.kind.recovery() };
    let recovery = Notification::new(kind, &problem.object_kind, &problem.name);
    if state.feature_level() < PROBLEMS {
        if kind != EventKind::ProblemResolved {
            notify(state, recovery);
        }
        return;
    }

    let end = match kind {
        EventKind::ProblemResolved => Notification { kind, is_withdrawn, next: String::new(), ..problem.clone() },
        _ => recovery,
    };

    // A receiver that follows failovers may have missed the last one.
    let to = match problem.object_kind.as_str() {
        "server" => {
            problem.name.parse().ok().and_then(|name| Some(state.server(&name)?.assignment()?.machine.to_string()))
        }
        "service" => problem.name.parse().ok().and_then(|name| Some(state.activation(&name)?.server.to_string())),
        _ => None,
    };
    notify(state, ongoing.follow_up(Notification { to, ..end }));
}
