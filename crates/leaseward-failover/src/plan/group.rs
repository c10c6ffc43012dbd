//! Decides when a partly running group must move: because it is split, or because a member cannot join it.
//!
//! Invariant: running members are stopped only for a machine that suits the whole group.

use leaseward_state::feature::REPLICAS;
use leaseward_state::server::{Cause, Placement, Server, Wanted};
use leaseward_state::{MachineName, State};

use super::{exhausted, nowhere, retry};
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
    let mut wanted = group.iter().filter(|(_, server)| server.wanted == Wanted::Running);
    wanted.find_map(|(name, server)| Some(format!("{name} in its group is paused: {}", state.pause_of(server)?.why)))
}

pub(super) fn judge<'a>(state: &State, load: &Load, group: &[Member<'a>]) -> Verdict<'a> {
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
    if let Some(why) = pause(state, group) {
        return if is_split { Verdict::Wait(why) } else { Verdict::Stay };
    }
    let ranking = rank(state, load, first.0, first.1);
    let (fit, unfit) = (&ranking.choice.fit, &ranking.choice.unfit);
    let wait = || Verdict::Wait(format!("no machine can take its whole group now: {}", nowhere(ranking.reasons())));
    let is_busy = |machine: &MachineName| matches!(unfit.get(machine), Some(Unfit::Busy(_)));
    if is_split {
        let occupied = staying().map(|(_, machine)| machine).find(|machine| fit.contains(machine) || is_busy(machine));
        let to = occupied.or(fit.first()).filter(|to| !is_busy(to));
        let moved = to.and_then(|to| Some((staying().find(|(_, machine)| *machine != to)?.0, to)));
        return moved.map_or_else(wait, |(member, to)| Verdict::Move(member, to.clone(), Cause::Grouped));
    }
    let others = || fit.iter().filter(|machine| *machine != home);
    for &(name, server) in group.iter().filter(|(_, server)| is_pending(server)) {
        if retry::is_spent(state, (name, server)) {
            let untried = retry::rank_remaining(state, load, (name, server)).choice;
            let may_stay = untried.fit.contains(home) || untried.unfit.get(home).is_some_and(Unfit::is_passing);
            match untried.fit.first().filter(|_| !may_stay) {
                Some(to) => return Verdict::Move(first, to.clone(), Cause::Grouped),
                None => continue,
            }
        }
        let (to, cause) = match &server.placement {
            Placement::Unplaced { next: None }
                if state.feature_level() < REPLICAS && exhausted(state, server).is_some() =>
            {
                continue;
            }
            Placement::Unplaced { next: Some(next) }
                if next.cause == Cause::RolledBack
                    && next.machine != *home
                    && (fit.contains(&next.machine) || is_busy(&next.machine)) =>
            {
                (Some(&next.machine), Cause::RolledBack)
            }
            _ if check_joining(state, load, (name, server), home).is_err_and(|why| why.is_lasting()) => {
                (others().next(), Cause::Grouped)
            }
            Placement::Unplaced { next: None } if last_failure(server).is_some_and(|last| last.machine == *home) => {
                let times = |machine: &MachineName| failures_on(state, server, machine);
                let sound = others().filter(|machine| !unfit.contains_key(*machine));
                let best = sound.chain(unfit.keys().filter(|machine| is_busy(machine))).min_by_key(|to| times(to));
                (best.filter(|to| times(to) < times(home)), Cause::Grouped)
            }
            _ => continue,
        };
        if let Some(to) = to {
            return if is_busy(to) { wait() } else { Verdict::Move(first, to.clone(), cause) };
        }
    }
    Verdict::Stay
}
