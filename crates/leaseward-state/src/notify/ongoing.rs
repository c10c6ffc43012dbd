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
    state.receivers.ongoing.get(key).filter(|known| !known.is_pending)?;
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
        Some(known) if repeats_by_itself => known.folded += 1,
        _ => announce(state, Notification { since: Some(state.now()), ..problem }),
    }
}

/// Announces a failover that the object's own failure caused, unless its current problem already had one.
pub(crate) fn notify_failover(state: &mut State, failover: Notification) {
    let mut is_repeated = false;
    for kind in FOLDING_FAILOVERS {
        if let Some(known) = announced(state, &(EventKind::Problem, problem_id(kind, &failover.object(), ""))) {
            let had_one = std::mem::replace(&mut known.had_failover, true);
            known.folded += u64::from(had_one);
            is_repeated |= had_one;
        }
    }
    if !is_repeated {
        notify(state, failover);
    }
}

pub(super) fn observe(state: &mut State, change: &Observation) {
    let problem = change.notification();
    let known = state.receivers.ongoing.get(&key(problem)).cloned();
    match (change, known) {
        (Observation::Seen(_), None) => {
            let notification = Notification { at: state.now(), revision: state.revision(), ..problem.clone() };
            let pending = Ongoing { notification, since: problem.since, is_pending: true, ..Ongoing::default() };
            state.receivers.ongoing.insert(key(problem), Arc::new(pending));
        }
        (Observation::Began(_), known) => {
            let is_news = known.is_none_or(|known| known.is_pending || known.notification.expires != problem.expires);
            if is_news && (state.feature_level() >= PROBLEMS || !state.receivers.all.is_empty()) {
                announce(state, problem.clone());
            }
        }
        // The leader names the last announcement, so a repeated command sends no second reminder.
        (Observation::Lasts(_), Some(known)) if !known.is_pending && known.last_announced().1 == problem.revision => {
            let reminder = Notification { is_reminder: true, ..known.follow_up(problem.clone()) };
            notify(state, reminder);
            let reminded = Ongoing { reminded: Some((state.now(), state.revision())), ..Ongoing::clone(&known) };
            state.receivers.ongoing.insert(key(problem), Arc::new(reminded));
        }
        (Observation::Ended(_) | Observation::Obsolete(_), Some(known)) => {
            state.receivers.ongoing.remove(&key(problem));
            if !known.is_pending {
                announce_end(state, &known, matches!(change, Observation::Obsolete(_)));
            }
        }
        _ => {}
    }
}

fn announce(state: &mut State, problem: Notification) {
    let key = key(&problem);
    let known = state.receivers.ongoing.get(&key).filter(|_| state.feature_level() >= PROBLEMS);
    let (problem, known) = match known.map(|known| Ongoing::clone(known)) {
        Some(known) if known.is_pending => (Notification { since: known.since, ..problem }, Ongoing::default()),
        Some(known) => (known.follow_up(problem), known),
        None => (problem, Ongoing::default()),
    };
    let notification = stamp(state, problem);
    enqueue(state, &notification);

    let (since, notification) = (notification.since, Arc::unwrap_or_clone(notification));
    let is_pending = SafetyRule::ProblemOnce.is_disabled();
    state.receivers.ongoing.insert(key, Arc::new(Ongoing { notification, since, is_pending, reminded: None, ..known }));
}

fn announce_end(state: &mut State, known: &Ongoing, is_withdrawn: bool) {
    let problem = &known.notification;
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
        "server" => problem.name.parse().ok().and_then(|it| Some(state.server(&it)?.assignment()?.machine.to_string())),
        "service" => problem.name.parse().ok().and_then(|it| Some(state.activation(&it)?.server.to_string())),
        _ => None,
    };
    notify(state, known.follow_up(Notification { to, ..end }));
}
