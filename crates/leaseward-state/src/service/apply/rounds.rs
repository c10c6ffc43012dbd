//! Applies the reports of replicas and the commands of planned moves, and checks each grant against the open round.

use super::activation::Edit;
use super::tracking::track;
use super::{edit_service, edit_unchanged, move_service, store_service};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::name::{ServerName, ServiceName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::server::apply::truncate;
use crate::service::replication::command::{DutyResult, ReplicaAction, ReplicaCommand};
use crate::service::replication::{Duty, HostRun, Position, ReplicaRecord, Replication};
use crate::service::spec::ServiceExtension;
use crate::state::State;

impl DocRow for Replication {
    const TABLE: &str = "service_replication";
    type Key = ServiceName;
}

pub(crate) fn apply_replica(state: &mut State, command: &ReplicaCommand, events: &mut Vec<Event>) -> Outcome {
    let name = &command.service;
    let mut record = state.replication(name).cloned().unwrap_or_default();
    let outdated = || Refusal::Outdated(format!("service/{name} or its candidates have changed"));

    let edit = match &command.action {
        ReplicaAction::Force { to } => {
            let edit = move_service(state, name, to)?;
            let stays = state.activation(name).is_some_and(|at| at.server == *to && at.ending.is_none());

            // The operator accepts the data of the current instance, so a restart voids the choice.
            if state.has_position(name) && !stays {
                record.forced = record.replicas.get(to).and_then(|replica| replica.run.clone());
                record.winner = None;
            }
            edit
        }
        ReplicaAction::HandOver { to, seen, .. } => {
            edit_unchanged(state, name, *seen)?;
            move_service(state, name, &state.successor(name, |server| server == to).map_err(|_| outdated())?)?
        }
        ReplicaAction::StepDown(run) => {
            let is_host = state.activation(name).is_some_and(|at| at.server == run.server && at.ending.is_none());
            let to = state.successor(name, |_| true).ok().filter(|_| is_host && record.is_running(run));
            move_service(state, name, &to.ok_or_else(outdated)?)?
        }
        ReplicaAction::RollBack { why, seen, .. } => {
            let mut edit = edit_unchanged(state, name, *seen)?;
            roll_back(state, &mut record, &mut edit, why).ok_or_else(outdated)?;
            edit
        }
        ReplicaAction::Report(run, duty, result) => {
            report(&mut record, run, *duty, result, state.is_paused(&run.server)).ok_or_else(outdated)?;
            edit_service(state, name)?
        }
    };

    // The record is completed from the stored service, so the service is stored first.
    store_service(state, edit, events);
    store(state, name, record);
    Ok(Reply::Done)
}

fn roll_back(state: &State, record: &mut Replication, edit: &mut Edit, reason: &str) -> Option<()> {
    let switchover = record.switchover.as_mut().filter(|switchover| record.is_open && !switchover.is_abandoned)?;
    switchover.is_abandoned = true;
    switchover.returns = state.stop_awaits_replica(&edit.name, &switchover.from.server);
    // The old primary has not failed, so no replica stands in for it, even after it stops.
    let token = record.primary.take().map(|primary| primary.token);
    let target = std::mem::replace(&mut edit.service.home, switchover.from.server.clone());
    // A stop has waited for any candidate.
    let targets = if switchover.returns { state.service_candidates(&edit.service.spec) } else { vec![target] };
    for target in targets.into_iter().filter(|target| *target != switchover.from.server) {
        let failure = edit.service.failures.entry(target).or_default();
        (failure.count, failure.token, failure.why) =
            (failure.count.saturating_add(1), token, truncate(&reason.into()));
    }
    edit.emit_round_outcome(&format!("stopped waiting for a new primary: {reason}"));
    Some(())
}

fn report(record: &mut Replication, run: &HostRun, duty: Duty, result: &DutyResult, is_paused: bool) -> Option<()> {
    let is_first = record.is_first();

    // A result counts only for the instance and the request that it answers.
    let replica = record.replicas.get_mut(&run.server);
    let replica = replica.filter(|replica| replica.run.as_ref() == Some(run) && replica.duty == Some(duty))?;
    replica.error = None;

    match (duty, result) {
        (Duty::Check(_), DutyResult::Failed(reason)) => {
            (replica.fault, replica.lag) = (Some(truncate(reason)), None);
            // An operator pauses a server to work on it, which a repair would undo. The agent repeats its report.
            replica.has_followed = is_paused || SafetyRule::FollowRepair.is_disabled();
        }
        (Duty::Check(_), &DutyResult::Healthy(lag)) => (replica.fault, replica.lag) = (None, lag),
        (_, DutyResult::Failed(reason)) => {
            replica.error = Some(truncate(reason));
            replica.reset_position();
        }
        (Duty::Follow(_), DutyResult::Followed) => replica.has_followed = true,
        (Duty::Record(_), &(DutyResult::At(position) | DutyResult::Diverged(position))) => {
            record.reached_earlier = record.reached.replace(position);
            if !record.is_recorded {
                (record.floor, record.is_recorded) = (position, true);
            }

            // This position was read after these replicas had stopped, and none is ahead of its primary.
            for stopped in record.replicas.values_mut().filter(|replica| replica.is_stopped) {
                (stopped.bound, stopped.is_stale) = (Some(lowest(position, stopped.bound)), true);
            }
        }
        (Duty::Compete(_), &(DutyResult::At(position) | DutyResult::Diverged(position))) => {
            // Adopted data has no primary to descend from, and a failed `activate` may look like a promotion by hand.
            let is_excused = is_first || replica.won_with.is_some() || SafetyRule::Descendant.is_disabled();
            replica.is_diverged = matches!(result, DutyResult::Diverged(_)) && !is_excused;

            // A failed `activate` may have raised the history without adding a write.
            let position = lowest(position, replica.won_with);
            (replica.position, replica.bound) = (Some(position), Some(position));
            // The old primary of a planned move has every write, so the other candidates need not report.
            if record.switchover.as_ref().is_some_and(|switchover| switchover.from == *run) && position >= record.floor
            {
                record.floor = position;
                record.replicas.values_mut().for_each(|replica| replica.bound = Some(lowest(position, replica.bound)));
            }
        }
        _ => return None,
    }
    Some(())
}

fn lowest(position: Position, limit: Option<Position>) -> Position {
    limit.map_or(position, |limit| limit.min(position))
}

/// Records the winner of the round, if the service has one.
pub(super) fn promote(state: &mut State, edit: &mut Edit, to: &ServerName) -> Result<(), Refusal> {
    debug_assert!(edit.service.activation.is_none(), "a round is won only while the service is inactive");

    let Some(added) = state.service_extension(&edit.name).filter(|extension| extension.position.is_some()) else {
        return Ok(());
    };
    let record = state.replication(&edit.name).filter(|record| record.may_promote(to, added.may_miss));
    let mut record = record.ok_or_else(|| edit.outdated())?.clone();

    record.forced.take_if(|run| run.server != *to);
    let outcome = if record.forced.is_some() { "is promoted by force" } else { "wins the round" };
    let missing = record.missing().flat_map(|(name, _)| [", without ", name.as_str()]).collect::<String>();
    edit.emit_round_outcome(&format!("{to} {outcome}: {}{missing}", record.describe_positions()));

    if let Some(winner) = record.replicas.get_mut(to) {
        (record.winner, winner.won_with) = (winner.run.clone(), winner.position);
    }
    state.services.replication.set(&edit.name, record);
    Ok(())
}

/// Returns whether a start attempt of the host may claim the grant.
pub(super) fn may_claim(state: &State, name: &ServiceName, attempt: u32) -> bool {
    let is_winner =
        |it: &Replication| it.winner.as_ref().is_some_and(|run| run.attempt == attempt && it.is_running(run));
    !state.has_position(name)
        || SafetyRule::RestartVoids.is_disabled()
        || state.replication(name).is_some_and(is_winner)
}

/// Has changed commands run again. Call it before the new extension is stored.
pub(super) fn redefine(state: &mut State, name: &ServiceName, new: &ServiceExtension) {
    let (Some(mut record), Some(old)) = (state.replication(name).cloned(), state.service_extension(name)) else {
        return;
    };

    // Positions from different commands may not be comparable. The new epoch voids the reports in flight.
    if old.position.as_ref().map(|hook| &hook.command) != new.position.as_ref().map(|hook| &hook.command) {
        (record.is_recorded, record.epoch) = (false, state.revision());
        (record.reached, record.reached_earlier) = (None, None);
        for replica in record.replicas.values_mut() {
            replica.reset_position();
            (replica.bound, replica.won_with) = (None, None);
        }
    }

    if old.follow.as_ref().map(|hook| &hook.command) != new.follow.as_ref().map(|hook| &hook.command) {
        record.primary.iter_mut().for_each(|primary| primary.since = state.revision());
        record.replicas.values_mut().for_each(ReplicaRecord::reset_following);
    }

    for run in record.replicas.values().filter_map(|replica| replica.run.as_ref()) {
        state.machines.orders_changed(&run.machine, state.revision());
    }
    state.services.replication.set(name, record);
}

/// Drops all but the floors, because every candidate may have advanced after the backup.
pub(super) fn restored(state: &mut State) {
    for (name, old) in state.services.replication.clone().iter() {
        store(state, name, Replication { floor: old.floor, is_restored: true, ..Replication::default() });
    }
}

/// Updates the records after a change of servers or services, and withdraws the grants whose winner has restarted.
pub(super) fn follow_replicas(state: &mut State, events: &mut Vec<Event>) {
    let services = &state.services;
    let new = services.extensions.keys().filter(|name| !services.replication.contains_key(*name));
    for name in &services.replication.keys().chain(new).cloned().collect::<Vec<_>>() {
        refresh(state, name);
        let unclaimed = state.activation(name).filter(|at| at.claim.is_none());
        if let Some(host) = unclaimed.and_then(|at| state.server(&at.server)?.assignment())
            && !may_claim(state, name, host.restarts)
            && let Ok(mut edit) = edit_service(state, name)
        {
            edit.finish(&"its host must report its position again".into());
            store_service(state, edit, events);
            refresh(state, name);
        }
    }
}

fn refresh(state: &mut State, name: &ServiceName) {
    let record = state.replication(name).cloned().unwrap_or_default();
    store(state, name, record);
}

/// Completes and stores a record, and wakes the agents whose orders that changes.
fn store(state: &mut State, name: &ServiceName, record: Replication) {
    let old = state.services.replication.get(name).cloned().unwrap_or_default();
    let new = track(state, name, record).unwrap_or_default();
    if *old == new {
        return;
    }

    // Comparing in both directions finds the replicas that were added, and those that were removed.
    for (side, other) in [(&*old, &new), (&new, &*old)] {
        let changed = side.replicas.iter().filter(|(server, replica)| {
            other
                .replicas
                .get(*server)
                .is_none_or(|counterpart| (counterpart.duty, &counterpart.run) != (replica.duty, &replica.run))
        });
        let leaving = side.leaving().or(side.returning()).filter(|_| side.switchover != other.switchover);
        for run in changed.filter_map(|(_, replica)| replica.run.as_ref()).chain(leaving) {
            state.machines.orders_changed(&run.machine, state.revision());
        }
    }
    state.services.replication.set(name, new);
}
