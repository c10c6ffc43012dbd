//! Keeps the direction of colocations.
//!
//! In Pacemaker, the *primary* of a colocation (`with-rsc`, or an earlier member of a group) runs even if its
//! *dependent* cannot. `with` and `anti_affinity` bind both sides.
//!
//! Invariant: either a primary displaces its dependent, or the report says that it does not.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::server::ServerSpec;

use super::cib::Cib;
use super::plan::{Draft, Link, Plan};
use super::{gaps, values};
use crate::spec::Millis;

/// Returns a server and all that `next` leads to from it.
fn reachable<I: Iterator<Item = usize>>(cib: &Cib<'_>, start: usize, next: impl Fn(usize) -> I) -> BTreeSet<usize> {
    let (mut open, mut seen) = (vec![start], BTreeSet::from([start]));
    while let Some(at) = open.pop() {
        open.extend(next(at).take_while(|_| cib.charge(1)).filter(|other| seen.insert(*other)));
    }
    seen
}

/// Returns a server and those on whose machine it must run.
fn primaries(cib: &Cib<'_>, plan: &Plan<'_>, at: usize) -> BTreeSet<usize> {
    reachable(cib, at, |at| plan.drafts[at].primaries.iter().copied())
}

/// Returns a server and those without which Pacemaker does not run it.
fn prerequisites(cib: &Cib<'_>, plan: &Plan<'_>, at: usize) -> BTreeSet<usize> {
    reachable(cib, at, |at| plan.drafts[at].primaries.union(&plan.drafts[at].after).copied())
}

/// Lets the primary of each negative colocation displace its dependent.
pub(super) fn add_displacement(cib: &mut Cib<'_>, plan: &mut Plan<'_>) {
    let groups = plan.groups();

    // For each group, the groups whose priority must exceed its own, and by how much. The planner gives a prerequisite
    // the priority of its dependents.
    let mut above = vec![BTreeMap::new(); plan.drafts.len()];
    let mut followers = vec![Vec::new(); plan.drafts.len()];
    for (at, draft) in plan.drafts.iter().enumerate() {
        above[plan.root(at)].extend(draft.after.iter().map(|first| (plan.root(*first), 0)));
        draft.after.iter().for_each(|first| followers[*first].push(at));
    }

    let mut displaceable: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for &Link { id, dependent, primary } in &plan.separations {
        displaceable.entry((plan.root(dependent), plan.root(primary))).or_default().insert(dependent, id);
    }
    for ((group, other), dependents) in displaceable {
        // A group is displaced as a whole, which is right only if Pacemaker would stop all of it.
        let stops =
            |at: &usize| prerequisites(cib, plan, *at).iter().any(|prerequisite| dependents.contains_key(prerequisite));
        let is_circular = reachable(cib, other, |at| above[at].keys().copied()).contains(&group);
        // What starts after it must be `preemptible` too, and a per-machine server cannot be.
        let stopped: BTreeSet<_> =
            groups[&group].iter().flat_map(|at| reachable(cib, *at, |at| followers[at].iter().copied())).collect();
        if is_circular || stopped.iter().any(|at| plan.is_clone(*at)) || !groups[&group].iter().all(stops) {
            dependents.values().for_each(|id| cib.directives.needs_work(*id, gaps::CANNOT_YIELD));
            continue;
        }

        // While it waits for a prerequisite, a server keeps its machine from the later members of a group.
        let awaits =
            |at: &usize| prerequisites(cib, plan, *at).iter().any(|prerequisite| plan.root(*prerequisite) == other);
        if groups[&other].len() > 1 && groups[&group].iter().any(awaits) {
            dependents.values().for_each(|id| cib.directives.needs_work(*id, gaps::ORDERED_ANTI_AFFINITY));
        }

        above[group].insert(other, 1);
        for at in stopped {
            plan.drafts[at].server.preemptible = true;
        }
    }

    // Raise priorities until every requirement in `above` holds.
    let highest = |members: &[usize]| members.iter().map(|at| plan.drafts[*at].server.priority.unwrap_or(0)).max();
    let mut ranks: BTreeMap<_, _> =
        groups.iter().map(|(root, servers)| (*root, highest(servers).unwrap_or(0))).collect();
    let mut open: BTreeSet<_> = groups.into_keys().collect();
    while let Some(group) = open.pop_last().filter(|group| cib.charge(above[*group].len())) {
        for (&other, &step) in &above[group] {
            let least = ranks[&group] + step;
            if ranks[&other] < least {
                ranks.insert(other, least);
                open.insert(other);
                if step > 0 {
                    plan.drafts[other].server.priority = Some(least);
                }
            }
        }
    }
}

/// Reports the servers that keep another one from a machine on which Pacemaker would run it. `allowed` has the nodes
/// that the location constraints leave to each server.
pub(super) fn check_machines(cib: &mut Cib<'_>, plan: &Plan<'_>, allowed: &[BTreeSet<usize>]) {
    let nodes = |servers: &BTreeSet<usize>| {
        servers.iter().map(|at| allowed[*at].clone()).reduce(|common, next| &common & &next).unwrap_or_default()
    };
    for members in plan.groups().values().filter(|members| members.len() > 1) {
        for &at in members {
            let required = primaries(cib, plan, at);
            let usable = nodes(&required);

            for other in members.iter().filter(|other| !required.contains(other)) {
                let draft = &plan.drafts[*other];
                let needs_clone = draft.after.iter().any(|first| plan.is_clone(*first) && !required.contains(first));
                if needs_clone || !usable.is_subset(&allowed[*other]) {
                    cib.directives.needs_work(draft.id, gaps::NARROWS_GROUP);
                }
            }
        }
    }

    // Pacemaker may move a primary to leave a node to its dependent. That matters if the primaries can fill all of the
    // dependent's nodes but a lost one, and could also share a node or use another.
    let mut avoided: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for link in &plan.separations {
        avoided.entry(link.dependent).or_default().insert(plan.root(link.primary), link.id);
    }
    for (at, others) in avoided {
        let usable = nodes(&primaries(cib, plan, at));
        let has_choice = others.len() > 1 || others.keys().any(|other| !allowed[*other].is_subset(&usable));
        let competitors = others.keys().filter(|other| !allowed[**other].is_disjoint(&usable)).count();
        if has_choice && competitors > 0 && usable.len() <= competitors + 1 {
            others.values().for_each(|id| cib.directives.needs_work(*id, gaps::NO_FREE_MACHINE));
        }
    }

    // Any instance satisfies an order in Pacemaker, unless the dependent is tied to the local one.
    for &Link { id, dependent, primary } in &plan.clone_orders {
        if !plan.drafts[dependent].is_interleaved && !primaries(cib, plan, dependent).contains(&primary) {
            cib.directives.needs_work(id, gaps::LOCAL_ORDER);
        }
    }
}

/// Makes `restart.per` long enough for all restarts in place, or a server that fails slowly would never move.
///
/// Until now it holds `failure-timeout`, which Pacemaker counts from the last failure, not from the first.
pub(super) fn widen_window(draft: &mut Draft) {
    // A server without a program is not restarted in place by default.
    if draft.is_passive() && draft.server.restart.is_none() {
        return;
    }
    let server = &mut draft.server;
    let (in_place, per) = server.restart.as_ref().map_or((None, None), |restart| (restart.in_place, restart.per));
    let default_spec = ServerSpec::new([""]);
    let millis = |configured: Option<Millis>, default| configured.map_or(default, |duration| duration.0);

    let attempt = millis(server.start_timeout, default_spec.start_timeout_ms)
        + millis(server.stop_grace, default_spec.stop_grace_ms);
    let attempts = u64::from(in_place.unwrap_or(default_spec.restart.in_place)) + 1;
    let window = attempts * attempt.max(millis(per, 0));
    if per.is_some() || window > default_spec.restart.per_ms {
        server.restart.get_or_insert_default().per = Some(Millis(window.min(values::DURATION_MAX.0)));
    }
}
