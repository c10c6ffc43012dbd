//! The one list of current problems. The status, the console, the metrics and notifications all derive from it.
//!
//! To add a problem, define its kind in `kinds.rs`, return it from one of the finders, and describe it in
//! `docs/reference/problems.md`. What only a node itself can know belongs in `local.rs`.
//!
//! 1. `../survey.rs` asks every node for its status.
//! 2. [`find`] derives the problems from the survey and the state. Any node can, also without a leader.
//! 3. The leader records when each began, and announces it: see `notify/tracker.rs`.
//! 4. [`list`] adds the recorded times.
//!
//! Invariant: a problem's identity depends on its kind, object and place, and never on its text.

pub(crate) mod advice;
mod backups;
mod exposure;
mod fence_check;
pub(crate) mod fencing;
pub(crate) mod kinds;
pub(crate) mod links;
pub(crate) mod local;
mod nodes;
pub(crate) mod objects;
pub(crate) mod quorum;
mod readers;
pub(crate) mod servers;
pub(crate) mod services;
mod sites;
pub(crate) mod specs;
mod strays;
pub(crate) mod text;
mod tokens;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};

use leaseward_raft::Replica;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::Failure;
use leaseward_state::notify::{Problem, recorded_problems};
use leaseward_state::{SetName, State, UnixMillis};

use crate::survey::Survey;

/// What the problems are derived from.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    /// The node that checks.
    pub replica: &'a Replica,
    /// The cluster state, as that node has applied it.
    pub state: &'a State,
    /// The latest responses of the nodes.
    pub survey: &'a Survey,
    /// The config versions whose content is lost.
    pub lost_versions: &'a [(SetName, u64)],
    /// Whether this node is in contact with a leader.
    pub has_leader: bool,
}

/// Returns every problem once, the most urgent first, including the expected ones.
pub(crate) fn find(sources: Sources<'_>) -> Vec<Problem> {
    let Sources { replica, state, survey, .. } = sources;
    let now_ms = wall_millis();
    let mut problems = Vec::from_iter((!sources.has_leader).then(|| nodes::no_leader(replica, now_ms)));
    problems.extend(servers::find(state, now_ms));
    problems.extend(fencing::find(replica, state, survey));
    problems.extend(nodes::find(survey, state, replica.leasing().database.is_some()));
    problems.extend(sites::find(survey, state).into_iter().filter(|_| replica.leasing().database.is_none()));
    problems.extend(backups::find(survey, now_ms));
    problems.extend(objects::machines(replica, state));
    problems.extend(objects::config(state, sources.lost_versions));
    problems.extend(exposure::find(replica, state));
    problems.extend(services::find(state));
    problems.extend(specs::find(state));
    problems.extend(objects::others(state, now_ms));
    problems.extend(tokens::find(survey, state, now_ms));
    problems.extend(upgrade::find(survey, state, now_ms));
    problems.extend(readers::find(replica, state));
    problems.extend(advice::find(replica, state, survey.nodes.len(), now_ms));

    for problem in &mut problems {
        problem.text = Failure::from(problem.text.as_str()).without_stored_arguments().to_string();
    }

    // Several nodes can report the same problem.
    let mut ids = BTreeSet::new();
    problems.retain(|problem| ids.insert(problem.id()));
    // A lost machine leaves many servers without a standby, and the cause should come first.
    problems.sort_by_key(|it| (it.severity, !it.degrades, it.kind == kinds::NO_FIT_STANDBY.name));
    problems
}

/// Returns the current problems, each with its start. A problem that the leader has not recorded yet starts now.
#[must_use]
pub fn list(sources: Sources<'_>) -> Vec<Problem> {
    let recorded: BTreeMap<_, _> =
        recorded_problems(sources.state).map(|record| (record.notification.problem_id(), record.since())).collect();
    let now = UnixMillis(wall_millis());
    let with_start = |problem: Problem| {
        let since = match recorded.get(&problem.id()) {
            None if problem.is_expected => return None,
            since => since.copied().or(problem.since).unwrap_or(now),
        };
        Some(Problem { since: Some(since), ..problem })
    };
    find(sources).into_iter().filter_map(with_start).collect()
}
