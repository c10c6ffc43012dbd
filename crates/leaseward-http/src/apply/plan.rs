//! Runs all rounds on a copy of the state, and reports their errors or their effects. Pure.

use std::collections::BTreeSet;

use leaseward_failover::predict_rounds;
use leaseward_state::text::counted;
use leaseward_state::{Code, ServerName, State};

use super::change::{Change, Target};
use super::model::ApplyPlan;
use super::round::Round;
use crate::model::{Predicted, Problem};
use crate::view::prediction::prediction;
use crate::{problem, service};

pub(super) fn plan(before: &State, changes: &[Change], force: bool) -> ApplyPlan {
    let mut remaining: Vec<_> = changes.iter().collect();
    let (mut errors, mut overlapping, mut is_waiting) = (Vec::new(), BTreeSet::new(), false);
    // Simulate the same rounds that a real apply would commit.
    let outcome = predict_rounds(before, &mut |state| {
        let round = Round::new(state, std::mem::take(&mut remaining), force);
        let command = round.command();
        overlapping.extend(round.overlapping.iter().map(|change| change.object.clone()));
        (remaining, errors, is_waiting) = (round.remaining, round.errors, round.is_waiting);
        command
    });
    let (predictions, after) = match outcome {
        Ok(outcome) => outcome,
        Err(refusal) => {
            let errors = vec![Problem { part: None, ..problem::of_refusal(&refusal, before) }];
            return ApplyPlan { errors, ..ApplyPlan::default() };
        }
    };

    if is_waiting {
        let objects: Vec<_> = remaining.iter().map(|change| change.object.as_str()).collect();
        let reason = format!(
            "the changes of {} wait for a server that cannot stop or is not fenced: see `leaseward server ls`",
            objects.join(", ")
        );
        errors.insert(0, problem::of(Code::WrongState, reason));
    }
    if !errors.is_empty() {
        return ApplyPlan { errors, ..ApplyPlan::default() };
    }

    let mut servers = prediction(before, String::new(), &predictions).servers;
    for server in &mut servers {
        flag_missing_set(&after, server);
    }

    let services = service::view::effects(before, &after).into_iter();
    let mut interruptions: Vec<_> = services
        .filter(|(name, _)| before.active_machine(name).is_some())
        .map(|(name, effect)| format!("service {name} would {effect}"))
        .collect();
    interruptions.extend(restarts_in_place(before, &after));
    interruptions.extend(changes.iter().filter_map(|change| side_effect(before, change)));
    interruptions.extend(before.sets().filter_map(|(name, old)| {
        let lost = old.versions.len().saturating_sub(after.set(name).map_or(0, |new| new.versions.len()));
        (lost > 0).then(|| format!("config/{name} loses {lost} of its {}", counted(old.versions.len(), "version")))
    }));
    interruptions.extend(overlapping.iter().map(|object| {
        format!("{object} may still be active when new services start, because a server leaves it only for a new one")
    }));

    let widened = before.sets().filter_map(|(name, old)| Some((name, old.members_added_by(&after.set(name)?.spec)?)));
    let wider_members = widened.map(|(name, added)| format!("the files of config/{name} also go to {added}")).collect();
    ApplyPlan { errors, servers, interruptions, wider_members, warnings: Vec::new() }
}

/// The planner's machines start every server, but a real agent waits for the server's config sets.
fn flag_missing_set(after: &State, server: &mut Predicted) {
    let Ok(name) = server.server.parse::<ServerName>() else { return };
    let specs = after.server(&name).into_iter().chain(after.prerequisites(&name).into_iter().map(|(_, it)| it));
    let is_missing = |set: &&String| set.parse().ok().and_then(|set| after.set(&set)).is_none_or(|set| set.head == 0);
    if server.to.is_some()
        && server.why_not.is_none()
        && let Some(set) = specs.flat_map(|it| &it.spec.needs_sets).find(is_missing)
    {
        let reason = format!("config/{set} has no version: publish it");
        server.sentence = format!("{name} cannot start, because {reason}");
        server.why_not = Some(reason);
    }
}

/// Returns what follows when agents restart servers under the same token, which the planner does not see.
fn restarts_in_place(before: &State, after: &State) -> Vec<String> {
    let token = |state: &State, name: &ServerName| Some(state.server(name)?.assignment()?.token);
    let keeps_token = |name: &ServerName| token(before, name).is_some() && token(before, name) == token(after, name);
    let changed = after.servers().filter(|(name, new)| keeps_token(name) && before.restarts_for(name, &new.spec));

    // A restart spreads to the server's dependents and to the companions of its services, transitively.
    let mut open: Vec<_> = changed.map(|(name, _)| name).collect();
    let (mut seen, mut lines) = (open.iter().copied().collect::<BTreeSet<_>>(), Vec::new());
    while let Some(name) = open.pop() {
        let mut followers = after.dependents(name);
        for (service, _) in after.activations().filter(|(_, at)| at.server == *name) {
            lines.push(format!("service {service} is interrupted while {name} restarts"));
            followers.extend(after.companions(service));
        }
        for (other, _) in followers.into_iter().filter(|(other, _)| keeps_token(other) && seen.insert(*other)) {
            lines.push(format!("{other} restarts, because it depends on {name}"));
            open.push(other);
        }
    }
    lines
}

fn side_effect(before: &State, change: &Change) -> Option<String> {
    match &change.target {
        Target::Policy(new, ..) if new.voters_max < before.policy().voters_max => {
            Some(format!("any voters beyond {} are demoted", new.voters_max))
        }
        Target::Timer(name, None) => {
            before.timer(name)?.running().map(|_| format!("the run of timer {name} is stopped"))
        }
        Target::Set(..) => change.reinstalls(before).map(|(name, restarted)| {
            let restart = restarted.map(|server| format!(", which restarts {server}")).unwrap_or_default();
            format!("members may install and reload config/{name} without a rollout{restart}")
        }),
        _ => None,
    }
}
