//! Decides when a partly running group must move: because it is split, or because a member cannot join it.
//!
//! Invariant: running members are stopped only for a machine that suits the whole group.

use leaseward_state::server::{Cause, Placement, Server, Wanted, retrying};
use leaseward_state::{MachineName, State};

use super::{describe_unfit, retry};
use crate::placement::{Load, Member, Unfit, check_joining, failures_on, last_failure, rank, should_run};

/// What a group needs.
pub(super) enum Verdict<'a> {
    /// Members that are not running may join the others.
    Stay,
    /// No member is started or moved, for this reason.
    Wait(String),
    /// Moving this member takes the others along.
    Move(Member<'a>, MachineName, Cause),
}

/// Returns why a group may not be moved automatically.
pub(super) fn pause(state: &State, group: &[Member<'_>]) -> Option<String> {
    let mut enabled = group.iter().filter(|(_, server)| server.wanted == Wanted::Running);
    enabled.find_map(|(name, server)| Some(format!("{name} in its group is paused: {}", state.pause_of(server)?.why)))
}

/// Decides whether the running members of a group stay, so that the others may join them.
pub(super) fn evaluate<'a>(state: &State, load: &Load, group: &[Member<'a>]) -> Verdict<'a> {
    // Only members that are assigned and not due to stop tie the group to a machine. Without one, ordinary placement
    // chooses the machine.
    let staying = || {
        let staying = group.iter().filter(|(_, server)| server.is_staying());
        staying.filter_map(|member| Some((*member, &member.1.assignment()?.machine)))
    };
    let Some((first, home)) = staying().next() else { return Verdict::Stay };
    let is_split = staying().any(|(_, machine)| machine != home);
    let is_pending = |server: &Server| should_run(server) && server.assignment().is_none();
    if !is_split && !group.iter().any(|(_, server)| is_pending(server)) {
        return Verdict::Stay;
    }

    // A move would stop the paused member too. The others may still join a group that is on one machine.
    if let Some(reason) = pause(state, group) {
        return if is_split { Verdict::Wait(reason) } else { Verdict::Stay };
    }

    let ranking = rank(state, load, first.0, first.1);
    let (fit, unfit) = (&ranking.choice.fit, &ranking.choice.unfit);
    let wait =
        || Verdict::Wait(format!("no machine can take its whole group now: {}", describe_unfit(ranking.reasons())));
    let is_busy = |machine: &MachineName| unfit.get(machine).is_some_and(Unfit::is_awaited);

    // Reunite the group where some members already run, even if that means waiting for a start slot, because those
    // members then need no restart.
    if is_split {
        let occupied = staying().map(|(_, machine)| machine).find(|machine| fit.contains(machine) || is_busy(machine));
        let to = occupied.or(fit.first()).filter(|to| !is_busy(to));
        let moved = to.and_then(|to| Some((staying().find(|(_, machine)| *machine != to)?.0, to)));
        return moved.map_or_else(wait, |(member, to)| Verdict::Move(member, to.clone(), Cause::Grouped));
    }

    // The group is on one machine. It leaves only for a pending member that cannot or should not start there.
    let others = || fit.iter().filter(|machine| *machine != home);
    for &(name, server) in group.iter().filter(|(_, server)| is_pending(server)) {
        // A member that has used up its budget may start only on a machine that it has not tried.
        if retry::is_over_budget(state, (name, server)) {
            let untried = retry::rank_remaining(state, load, (name, server)).choice;
            let may_stay = untried.fit.contains(home) || untried.unfit.get(home).is_some_and(Unfit::is_passing);
            match untried.fit.first().filter(|_| !may_stay) {
                Some(to) => return Verdict::Move(first, to.clone(), Cause::Grouped),
                None => continue,
            }
        }

        let (to, cause) = match &server.placement {
            // The member could not start after a move, so the whole group moves back.
            Placement::Unplaced { next: Some(next) }
                if next.cause == Cause::RolledBack
                    && next.machine != *home
                    && (fit.contains(&next.machine) || is_busy(&next.machine)) =>
            {
                (Some(&next.machine), Cause::RolledBack)
            }
            // Neither waiting nor another attempt would let the member start here.
            _ if check_joining(state, load, (name, server), home).is_err_and(|reason| reason.is_lasting()) => {
                (others().next(), Cause::Grouped)
            }
            // The member has failed everywhere. It is retried here, and now and then on the other machines.
            Placement::Unplaced { next: None } if retrying(state, name).is_some() => {
                let is_due = |to: &&MachineName| {
                    !unfit.contains_key(*to)
                        && !retry::is_worth_a_move(state, (name, server), home)
                        && group.iter().all(|member| retry::is_worth_a_move(state, *member, to))
                };
                let last_attempt = |to: &&MachineName| retrying(state, name).and_then(|record| record.tried.get(*to));
                (others().filter(is_due).min_by_key(last_attempt), Cause::Grouped)
            }
            // The member has just failed here. Stopping the others is worthwhile only for a machine on which it failed
            // less often, and which is no last resort.
            Placement::Unplaced { next: None } if last_failure(server).is_some_and(|last| last.machine == *home) => {
                let times = |machine: &MachineName| failures_on(state, server, machine);
                let eligible = others().filter(|machine| !unfit.contains_key(*machine));
                let best = eligible.chain(unfit.keys().filter(|machine| is_busy(machine))).min_by_key(|to| times(to));
                (best.filter(|to| times(to) < times(home)), Cause::Grouped)
            }
            _ => continue,
        };

        // Without a target, nothing is stopped. For a busy one, the members keep running until it has a start slot.
        if let Some(to) = to {
            debug_assert_ne!(to, home, "a move to the group's own machine would only restart a member");
            return if is_busy(to) { wait() } else { Verdict::Move(first, to.clone(), cause) };
        }
    }

    Verdict::Stay
}
