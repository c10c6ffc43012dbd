//! Orders the machines that suit a server, and falls back on poor ones when there are no others.

use std::collections::BTreeMap;

use leaseward_state::machine::Cordon;
use leaseward_state::network::Severity;
use leaseward_state::server::{Cause, Placement, Readiness, Server, Wanted, retrying};
use leaseward_state::{MachineName, ServerName, SetName, State};

use super::fitness::{Rejection, Request};
use super::{
    Choice, Load, Member, Unfit, failures_on, has_healthy_links, last_failure, members, missing_device, missing_sets,
    preference, preferred, will_receive_set,
};

/// A [`Choice`] whose reasons also cover links and groups.
#[derive(Debug, Clone, Default)]
pub struct Ranking {
    /// The machines. A machine that is only a last resort is both fit and unfit.
    pub choice: Choice,
    details: BTreeMap<MachineName, String>,
}

impl Ranking {
    /// Returns the unfit machines with their reasons, by name.
    pub fn reasons(&self) -> impl Iterator<Item = (&MachineName, String)> {
        // A machine that is no candidate explains the least, so it comes last.
        let unfit_where = |is_candidate| {
            self.choice.unfit.iter().filter(move |(_, reason)| (**reason != Unfit::NotCandidate) == is_candidate)
        };
        let unfit = unfit_where(true).chain(unfit_where(false));
        unfit.map(|(machine, reason)| {
            (machine, self.details.get(machine).cloned().unwrap_or_else(|| reason.to_string()))
        })
    }
}

/// Returns where a server could go now, together with its group.
#[must_use]
pub fn rank(state: &State, load: &Load, name: &ServerName, server: &Server) -> Ranking {
    rank_among(state, load, (name, server), &|_| true)
}

/// Selects the machines that a ranking considers.
type Allowed<'a> = &'a dyn Fn(&MachineName) -> bool;

/// Ranks as if only some machines existed.
pub(crate) fn rank_among(state: &State, load: &Load, (name, server): Member<'_>, allowed: Allowed<'_>) -> Ranking {
    let members = &members(state, name, server);
    rank_request(Request { state, load, subject: (name, server), members, by_operator: false }, allowed)
}

/// Returns why an operator's move would stop a server or its group without being able to start or keep it on `to`.
#[must_use]
pub fn move_objection(state: &State, name: &ServerName, to: &MachineName) -> Option<String> {
    // The move of a companion is refused whatever the target.
    let server = state.server(name).filter(|_| state.companion_of(name).is_none())?;
    let members = &members(state, name, server);
    let would_stop = |server: &Server| {
        server.wanted == Wanted::Running
            && server.assignment().is_some_and(|at| at.machine != *to && at.moving.is_none())
    };
    let subject = [(name, server)].into_iter().chain(members.iter().copied()).find(|(_, server)| would_stop(server))?;
    let ranking =
        rank_request(Request { state, load: &Load::of(state), subject, members, by_operator: true }, &|_| true);
    if ranking.choice.unfit.get(to).is_none_or(|reason| reason.is_passing() || *reason == Unfit::Unknown) {
        return preference::objection(state, members, &subject.1.assignment()?.machine, to);
    }
    ranking.reasons().find(|(machine, _)| *machine == to).map(|(_, reason)| reason)
}

/// Returns whether no machine is fit, or about to become so.
pub(crate) fn has_no_fit(choice: &Choice) -> bool {
    choice.fit.is_empty() && !choice.unfit.values().any(Unfit::is_passing)
}

fn rank_request(request: Request<'_>, allowed: Allowed<'_>) -> Ranking {
    let Request { state, members, subject: (_, server), .. } = request;
    let missing_set = |machine: &MachineName| {
        let mut arriving =
            members.iter().filter(|(_, server)| server.assignment().is_none_or(|at| at.machine != *machine));
        arriving.find_map(|(_, server)| {
            missing_sets(state, &server.spec, machine).find(|set| !will_receive_set(state, set, machine))
        })
    };

    let mut ranking = select(request, allowed, &missing_set);
    let lacks_set = || ranking.choice.unfit.values().any(|reason| matches!(reason, Unfit::Set(_)));
    if has_no_fit(&ranking.choice) && server.assignment().is_none() && lacks_set() {
        // An agent may have files that the cluster has no record of. No running server is stopped on that chance.
        ranking = select(request, allowed, &|_| None);
    }

    order(request, &mut ranking.choice);
    debug_assert!(ranking.choice.fit.iter().all(allowed), "a last resort must not bring back an excluded machine");
    ranking
}

/// Separates fit from unfit machines. `missing_set` names a config set that a machine lacks and will not get.
fn select(
    request: Request<'_>,
    allowed: Allowed<'_>,
    missing_set: &dyn Fn(&MachineName) -> Option<SetName>,
) -> Ranking {
    let Request { state, load, members, subject: (_, server), .. } = request;
    let Ranking { mut choice, mut details } = Ranking::default();
    let listed = preferred(state, members);
    let names: Vec<_> =
        listed.map_or_else(|| state.machines().map(|(name, _)| name.clone()).collect(), <[MachineName]>::to_vec);

    // A cordon keeps new servers away. Unless it drains, it does not affect a per-machine instance, or a server that
    // restarts on the machine or is rolled back to it.
    let is_instance = state.instance(request.subject.0).is_some();
    let stays = |machine: &MachineName| match &server.placement {
        _ if is_instance => true,
        Placement::Unplaced { next: Some(next) } => {
            next.machine == *machine && matches!(next.cause, Cause::Restarted | Cause::RolledBack | Cause::Dependency)
        }
        _ => false,
    };
    for machine in names.into_iter().filter(allowed) {
        let rejection = request.check(&machine, |cordon| stays(&machine) && !cordon.drains, Severity::Unproven).err();
        // A missing set overrides a transient reason, so that the server does not wait for this machine in vain.
        let set = missing_set(&machine).filter(|_| !rejection.as_ref().is_some_and(Rejection::is_lasting));
        match set.map(|set| Unfit::Set(set).into()).or(rejection) {
            None => choice.fit.push(machine),
            Some(Rejection { why, detail }) => {
                details.extend(detail.map(|detail| (machine.clone(), detail)));
                choice.unfit.insert(machine, why);
            }
        }
    }

    // Listed candidates keep their order. The other machines are added only to explain why they are not used.
    match listed {
        Some(_) if is_instance => {}
        Some(listed) => {
            for (machine, _) in state.machines().filter(|(machine, _)| !listed.contains(machine)) {
                choice.unfit.insert(machine.clone(), Unfit::NotCandidate);
            }
        }
        // The lightest first. The sort is stable and names ascend, so the choice is deterministic.
        None => choice.fit.sort_by_key(|machine| load.weight_excluding(machine, members)),
    }

    if has_no_fit(&choice) {
        // Better where it failed than nowhere: its cluster-wide budget still applies.
        let failed = choice.unfit.iter().filter(|(_, why)| matches!(why, Unfit::FailedThere(_)));
        choice.fit = failed.map(|(machine, _)| machine.clone()).collect();
    }
    if has_no_fit(&choice) {
        // Then a quarantined machine or, for a server that is not running, an impaired link or a faulty disk.
        let tolerated = if server.assignment().is_none() { Severity::Impaired } else { Severity::Unproven };
        let is_eligible = |machine: &&MachineName| {
            let passes = |cordon: &Cordon| cordon.quarantine || stays(machine);
            let is_impaired = !has_healthy_links(state, members, machine) || state.disk_fault(machine).is_some();
            let is_retry = |why| matches!(why, Unfit::FailedThere(_)) && is_impaired;
            request.check(machine, passes, tolerated).err().is_none_or(|rejection| is_retry(rejection.why))
                && missing_set(machine).is_none()
        };
        let cordoned = choice.unfit.iter().filter(|(_, why)| matches!(why, Unfit::Cordoned(_)));
        choice.fit = cordoned.map(|(machine, _)| machine).filter(is_eligible).cloned().collect();
    }

    Ranking { choice, details }
}

/// Applies the preferences, weakest first.
fn order(request: Request<'_>, choice: &mut Choice) {
    let Request { state, load, members, subject: (name, server), .. } = request;
    if preference::settle_time(state, members).is_some() {
        choice.fit.sort_by_cached_key(|machine| preference::shortfall(state, members, machine));
    }
    if members.iter().any(|(_, server)| !server.spec.addresses.is_empty()) {
        choice.fit.sort_by_cached_key(|machine| !has_healthy_links(state, members, machine));
    }

    // After a failure, an explicit destination overrides the search for a better machine.
    let sent = match &server.placement {
        Placement::Unplaced { next: Some(next) } => Some(&next.machine),
        _ => None,
    };
    if let Some(record) = retrying(state, name).filter(|_| server.assignment().is_none()) {
        // The cause may end on any machine, so it tries them in turn.
        choice.fit.sort_by_key(|machine| (record.tried.get(machine), latest_failure(server, machine)));
    } else if sent.is_none() && last_failure(server).is_some_and(|last| failures_on(state, server, &last.machine) > 0) {
        prefer_untried(state, (name, server), choice);
    }

    // Prefer a failover target that is prepared. In a group, one member that lacks something there decides.
    // A member that waits for another keeps its target, so that must not count once the other has failed to start.
    let has_failed = members.iter().any(|(_, server)| server.assignment().is_none() && last_failure(server).is_some());
    let targets = members.iter().filter(|_| !has_failed).filter_map(|(_, server)| server.failover_target());
    if let Some(target) = targets.max_by_key(|target| matches!(target.readiness, Readiness::Lacking(_)))
        && let Some(index) = choice.fit.iter().position(|machine| *machine == target.machine)
    {
        match target.readiness {
            Readiness::Ready => choice.fit[..=index].rotate_right(1),
            Readiness::Preparing => {}
            // It stays a last resort, because what it lacked may have arrived since.
            Readiness::Lacking(_) => choice.fit[index..].rotate_left(1),
        }
    }

    // With real starts, a server passes over a machine whose start slots are full.
    if load.starts_are_instant {
        choice.fit.sort_by_cached_key(|machine| load.start_waves(state, machine));
    }

    // A machine without the disk stays a last resort, because something may yet create the device. So after a failure it
    // gets its turn.
    if !has_failed && members.iter().any(|(member, _)| state.has_disks(member)) {
        choice.fit.sort_by_cached_key(|machine| missing_device(state, name, machine).is_some());
    }

    // A machine that has come back has everything that the server needs.
    let first = match &server.placement {
        Placement::Expired(expired) => Some(&expired.machine),
        _ => sent,
    };
    if let Some(index) = first.and_then(|first| choice.fit.iter().position(|machine| machine == first)) {
        choice.fit[..=index].rotate_right(1);
    }
}

/// Returns the position of a machine's latest failure in a server's history.
fn latest_failure(server: &Server, machine: &MachineName) -> Option<usize> {
    server.failures.iter().rposition(|failure| failure.machine == *machine && !failure.machine_lost)
}

/// Orders the machines for a server that has just failed, so that it tries the others before it returns to one.
fn prefer_untried(state: &State, (name, server): Member<'_>, choice: &mut Choice) {
    let times = |machine: &MachineName| failures_on(state, server, machine);

    // The failure history is bounded, and would make the earliest machines look untried.
    let attempt_order: BTreeMap<_, _> = state.tried_machines(name).iter().zip(0_u32..).collect();
    choice.fit.sort_by_key(|machine| (times(machine), attempt_order.get(machine).copied()));
    if server.spec.restart.cluster == 0 {
        // It never gives up, so it tries the machines in turn.
        choice.fit.sort_by_key(|machine| latest_failure(server, machine));
    }

    let is_untried = |(machine, reason): (&MachineName, &Unfit)| reason.is_awaited() && times(machine) == 0;
    let is_down = matches!(server.placement, Placement::Unplaced { .. });
    if is_down && choice.fit.first().is_some_and(|best| times(best) > 0) && choice.unfit.iter().any(is_untried) {
        // It waits for a busy machine rather than use up its budget where it fails.
        let failed = |machine: MachineName| (Unfit::FailedThere(times(&machine) as u32), machine);
        choice.unfit.extend(choice.fit.drain(..).map(failed).map(|(reason, machine)| (machine, reason)));
    }
}
