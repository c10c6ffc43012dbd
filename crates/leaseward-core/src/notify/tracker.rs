//! Decides when a problem is recorded, announced, repeated and ended. Pure.
//!
//! Invariants:
//! - The state records what was announced, so a new leader neither repeats a problem nor ends one that it has not
//!   checked.
//! - Rounds are counted and not timed, so a leader that has stalled announces nothing for it.
//! - A problem ends only after it has stayed away, and each return makes that wait longer. Flapping is thus one
//!   problem.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_state::notify::{
    EventKind, Notification, Observation, Ongoing, Problem, Urgency, announced_problems, recorded_problems,
};
use leaseward_state::server::Wanted;
use leaseward_state::{Revision, State, UnixMillis};

use crate::limits::{PROBLEM_GONE_AFTER, PROBLEM_GONE_AFTER_MAX, REMIND_CRITICAL_INTERVAL, REMIND_INTERVAL};
use crate::problems::kinds::SERVER_FLAPPING;
use crate::problems::services::is_turned_off;
use crate::survey::Survey;

/// One check of the cluster.
pub(super) struct Round<'a> {
    pub(super) state: &'a State,
    pub(super) survey: &'a Survey,
    pub(super) found: &'a [Problem],
    pub(super) now: UnixMillis,
    /// The time that this round stands for.
    pub(super) length: Duration,
    /// Returns the cluster time since an entry.
    pub(super) age_of: &'a dyn Fn(UnixMillis, Revision) -> Duration,
}

/// What the leader has seen in its term, by the identity of the problem.
#[derive(Default)]
pub(super) struct Tracker {
    watched: BTreeMap<String, TrackedProblem>,
    /// The problems that ended lately: how long each must stay away next time, and for how much longer that applies.
    ended: BTreeMap<String, (Duration, Duration)>,
}

#[derive(Default)]
struct TrackedProblem {
    since: Option<UnixMillis>,
    /// The total length of the rounds that found the problem.
    lasted: Duration,
    /// The total length of the rounds since the problem was last found.
    absent: Duration,
    /// The repeats that the state had counted.
    folded: u64,
    /// The problem's text during the last outage of its object.
    text_in_outage: Option<String>,
}

impl Tracker {
    /// Returns what the state does not know yet.
    pub(super) fn advance(&mut self, round: &Round<'_>) -> Vec<Observation> {
        let records: BTreeMap<_, _> =
            recorded_problems(round.state).map(|record| (record.notification.problem_id(), record)).collect();
        let found: Vec<_> = round.found.iter().map(|problem| (problem.id(), problem)).collect();

        // An outage explains the other problems of its object, and lasts while any critical problem of it does.
        let down: BTreeSet<_> =
            round.found.iter().filter(|problem| problem.severity == Urgency::Critical).map(Problem::object).collect();
        let announced_down: BTreeSet<_> =
            announced_problems(round.state).filter(|alert| is_critical(alert)).map(Notification::object).collect();

        let mut changes = Vec::new();
        for (id, problem) in &found {
            let object = problem.object();
            let is_explained =
                announced_down.contains(&object) || problem.severity != Urgency::Critical && down.contains(&object);
            let watched = self.watched.entry(id.clone()).or_default();
            changes.extend(watched.observe(round, problem, records.get(id).copied(), is_explained));
        }

        let found: BTreeSet<_> = found.into_iter().map(|(id, _)| id).collect();
        for (id, record) in records.iter().filter(|(id, _)| !found.contains(*id)) {
            let may_last =
                is_critical(&record.notification) && !record.is_pending && down.contains(&record.notification.object());
            changes.extend(self.missing(round, id, record, may_last));
        }

        self.watched.retain(|id, watched| {
            if !found.contains(id) && !records.contains_key(id) {
                watched.absent += round.length;
                return watched.absent < PROBLEM_GONE_AFTER;
            }
            true
        });
        self.ended.retain(|id, (_, left)| {
            *left = left.saturating_sub(if records.contains_key(id) { Duration::ZERO } else { round.length });
            !left.is_zero()
        });
        changes
    }

    /// Handles a recorded problem that this round did not find.
    fn missing(&mut self, round: &Round<'_>, id: &str, record: &Ongoing, may_last: bool) -> Option<Observation> {
        let (problem, watched) = (&record.notification, self.watched.entry(id.to_owned()).or_default());
        if is_withdrawn(round, problem) {
            self.watched.remove(id);
            return Some(Observation::Obsolete(problem.clone()));
        }

        // A problem can come and go between two rounds.
        let has_repeated = std::mem::replace(&mut watched.folded, record.folded) != record.folded;
        let is_unknown = may_last || has_repeated || is_hidden(round.survey, problem);
        watched.absent = if is_unknown { Duration::ZERO } else { watched.absent + round.length };
        let needed =
            self.ended.get(id).filter(|_| !record.is_pending).map_or(PROBLEM_GONE_AFTER, |(needed, _)| *needed);
        if watched.absent < needed {
            return None;
        }

        self.watched.remove(id);
        if !record.is_pending {
            self.ended.insert(id.to_owned(), ((needed * 4).min(PROBLEM_GONE_AFTER_MAX), PROBLEM_GONE_AFTER_MAX));
        }
        Some(Observation::Ended(problem.clone()))
    }
}

impl TrackedProblem {
    /// Handles a problem that this round found.
    fn observe(
        &mut self,
        round: &Round<'_>,
        problem: &Problem,
        record: Option<&Ongoing>,
        is_explained: bool,
    ) -> Option<Observation> {
        let since = *self.since.get_or_insert(problem.since.unwrap_or(round.now));
        (self.lasted, self.absent) = (self.lasted + round.length, Duration::ZERO);
        let has_lasted = self.lasted >= Duration::from_millis(problem.announced_after_ms);
        let notification = || problem.notification(since);

        // Failures during an outage are not announced after it. A later failure changes the problem's text.
        if is_explained && problem.kind == SERVER_FLAPPING.name {
            self.text_in_outage = Some(problem.text.clone());
        }
        let is_new = !is_explained && self.text_in_outage.as_ref() != Some(&problem.text);

        match record {
            Some(record) if !record.is_pending => {
                let (at, revision) = record.last_announced();
                let interval =
                    if problem.severity == Urgency::Critical { REMIND_CRITICAL_INTERVAL } else { REMIND_INTERVAL };
                if record.notification.expires != problem.expires {
                    return Some(Observation::Began(notification()));
                }
                (problem.severity != Urgency::Info && (round.age_of)(at, revision) >= interval).then(|| {
                    let mut reminder = notification();
                    reminder.revision = revision;
                    Observation::Lasts(reminder)
                })
            }
            _ if has_lasted && is_new && problem.severity != Urgency::Info => Some(Observation::Began(notification())),
            None if has_lasted || !problem.is_expected => Some(Observation::Seen(notification())),
            _ => None,
        }
    }
}

fn is_critical(problem: &Notification) -> bool {
    problem.is_critical || matches!(problem.kind, EventKind::ServerFailed | EventKind::ServiceHalted)
}

/// Returns whether only a node that has not reported could tell whether a problem lasts.
fn is_hidden(survey: &Survey, problem: &Notification) -> bool {
    let (kind, place) = (problem.object_kind.as_str(), &problem.place);
    survey.nodes.iter().any(|node| match kind {
        "node" => node.info.name == problem.name && !node.response.is_up && problem.problem.starts_with("disk_"),
        "receiver" => node.info.name == *place && node.response.health.problems.is_none(),
        _ => false,
    })
}

/// Returns whether a problem's object was removed or turned off, which is no recovery.
fn is_withdrawn(round: &Round<'_>, problem: &Notification) -> bool {
    let (state, name) = (round.state, &problem.name);
    let is_on = || match problem.object_kind.as_str() {
        // A server that was stuck has recovered when it is stopped.
        "server" => {
            Some(state.server(&name.parse().ok()?)?.wanted == Wanted::Running || problem.problem == "server_stuck")
        }
        "service" => Some(!is_turned_off(state, state.service(&name.parse().ok()?)?)),
        "timer" => Some(!state.timer(&name.parse().ok()?)?.paused),
        "machine" if problem.kind == EventKind::MachineLost => state.machine(&name.parse().ok()?).map(|_| true),
        "config" => state.set(&name.parse().ok()?).map(|_| true),
        "receiver" => state.receiver(&name.parse().ok()?).map(|_| true),
        "node" => Some(round.survey.nodes.iter().any(|node| node.info.name == *name)),
        _ => Some(true),
    };
    is_on() != Some(true)
}
