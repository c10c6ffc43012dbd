//! Tracks a start, stop or rolling restart of a per-machine server, by combining the operations of its instances.

use std::collections::BTreeSet;

use leaseward_failover::{InstanceRollout, InstanceSet, Obstacles};
use leaseward_state::event::RecordedEvent;
use leaseward_state::server::failure_of;
use leaseward_state::{Event, Revision, ServerName, State};

use super::{Action, Steadiness, step, track};
use crate::model::{Operation, OperationPhase, OperationWait};
use leaseward_core::internal::problems::halt;

/// Returns the per-machine server and the action, if the event requests one. A rolling restart has no [`Action`].
pub(super) fn request<'a>(state: &'a State, event: &'a Event) -> Option<(&'a ServerName, Option<Action<'a>>)> {
    match event {
        Event::ServerWanted { server, .. } if state.is_per_machine(server) => Some((server, Action::from_event(event))),
        Event::Requested(it) if it.action == "restart" => state
            .per_machine_servers()
            .find(|(name, _)| it.object == format!("server/{name}"))
            .map(|(name, _)| (name, None)),
        _ => None,
    }
}

/// Returns whether a rollout, if there is one, is the one that the start `id` has continued. A paused one has not begun.
fn continues_rollout(state: &State, set: &InstanceSet<'_>, id: Revision) -> bool {
    let begins_another = |it: &RecordedEvent| {
        matches!(&it.event, Event::ServerDefined { server, .. } if server == set.name)
            || request(state, &it.event).is_some_and(|(name, _)| name == set.name)
    };
    let is_restarted = set.rows.iter().any(|(.., instance)| instance.status.restart.is_some_and(|since| since > id));
    let is_paused = set.rows.iter().all(|(_, server, _)| state.pause_of(server).is_some());
    !is_restarted && !is_paused && !state.events_after(id).into_iter().flatten().any(begins_another)
}

pub(super) fn find(
    state: &State,
    steadiness: Steadiness,
    id: Revision,
    obstacles: Option<&Obstacles<'_>>,
) -> Option<Operation> {
    let mut events = state.events_after(Revision(id.0.checked_sub(1)?))?;
    let first = events.next().filter(|first| first.revision == id)?;
    let (name, requested) = request(state, &first.event)?;
    let set = InstanceSet::of(state, name)?;

    let is_own = |it: &&RecordedEvent| match requested {
        Some(_) => it.revision == id,
        None => request(state, &it.event).is_none_or(|(other, _)| other != name),
    };
    let mut seen = BTreeSet::new();
    let parts = events.take_while(is_own).filter_map(|recorded| {
        let action = Action::from_event(&recorded.event)
            .filter(|it| requested.is_some() || matches!(it, Action::Restart(..)))?;
        let instance = action.server().filter(|it| state.defined_as(it) == name && seen.insert(*it))?;
        let is_awaited = matches!(action, Action::Stop(_)) || set.live().any(|(live, ..)| live == instance);
        track(state, steadiness, recorded, action, obstacles)
            .filter(|part| is_awaited || part.phase != OperationPhase::Running)
    });
    let parts: Vec<_> = parts.collect();

    let mut waits: Vec<_> = parts.iter().flat_map(|part| part.waits.clone()).collect();
    // In order of precedence: one failed instance fails the whole operation.
    let unfinished = [OperationPhase::Failed, OperationPhase::Running, OperationPhase::Superseded];
    let of_parts = |phases: &[OperationPhase]| {
        let part = phases.iter().find_map(|phase| parts.iter().find(|part| part.phase == *phase));
        part.map(|part| (part.phase, part.sentence.clone()))
    };
    let mut of_rollout = || match set.rollout() {
        InstanceRollout::Idle => None,
        InstanceRollout::Halted(at) => Some((OperationPhase::Failed, format!("the rollout is {}", halt(state, &at)))),
        InstanceRollout::Running(why) | InstanceRollout::Blocked(why) => {
            waits.push(OperationWait { server: name.to_string(), why });
            Some((OperationPhase::Running, String::new()))
        }
    };
    let (phase, why) = match requested {
        Some(Action::Start(_)) if parts.is_empty() => {
            Some((OperationPhase::Failed, "no matching machine is in service".into()))
        }
        Some(Action::Start(_)) if continues_rollout(state, &set, id) => of_parts(&unfinished).or_else(of_rollout),
        Some(_) => of_parts(&unfinished),
        // The rollout has passed every instance, but the last ones must still stay up.
        None if !set.rows.iter().any(|(.., instance)| instance.status.restart.is_some_and(|since| since <= id)) => {
            let has_failed = set.live().any(|(instance, ..)| failure_of(state, instance).is_some());
            of_parts(&[OperationPhase::Failed]).filter(|_| has_failed).or_else(|| of_parts(&[OperationPhase::Running]))
        }
        None => of_rollout().or(Some((OperationPhase::Superseded, "its instances were stopped or lost".into()))),
    }
    .unwrap_or((OperationPhase::Done, String::new()));

    let goal =
        requested.map_or_else(|| format!("the instances of {name} have restarted"), |requested| requested.goal(state));
    let mut steps: Vec<_> = [step(first)].into_iter().chain(parts.into_iter().flat_map(|part| part.steps)).collect();
    steps.sort_by_key(|step| step.revision.0);
    Some(Operation {
        id: id.into(),
        verb: requested.map_or("restart", Action::verb).to_owned(),
        subject: format!("server/{name}"),
        to: None,
        phase,
        sentence: match phase {
            OperationPhase::Running => format!("waiting until {goal}"),
            OperationPhase::Done => goal,
            OperationPhase::Failed | OperationPhase::Superseded => format!("{name}: {why}"),
        },
        asked: first.at.into(),
        ended: steps.last().filter(|_| phase != OperationPhase::Running).map(|last| last.at),
        out_of_service: None,
        steps,
        waits,
    })
}
