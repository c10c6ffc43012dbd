//! Scenarios for voter changes. Failed nodes stay down, because restarting them would hide that the others depend on
//! them.

use leaseward_state::rules::SafetyRule;

use super::aimed::leader;
use super::{Scenario, contenders};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, Setup};
use crate::mutant::Mutant;
use crate::workload::Workload;

pub(super) const ROLLING_DEPLOY: Scenario = Scenario {
    name: "rolling-deploy",
    setup: || Setup { workloads: &[Workload::Readiness], ..contenders() },
    script: rolling_deploy,
    detects: &[Mutant::Capability(SafetyRule::Readiness)],
};

/// Each voter gets an empty disk in the very step in which the one before is ready. The cluster must keep its majority.
fn rolling_deploy(harness: &mut Harness) {
    harness.run_for(SECOND);
    let (first, count) = (harness.world.draw(0, 2) as usize, harness.setup.voters);
    for id in (first..=first + count).map(|turn| turn % count) {
        let before = harness.checker.counted("ready nodes");
        harness.replace(id, (id + 1) % count);
        if !is_met(harness, "the new node is ready", 20 * SECOND, |harness| {
            harness.checker.counted("ready nodes") > before
        }) {
            return;
        }
    }
}

/// Five voters become three, and the entry that ends the change is on its way.
struct Shrinking {
    leader: usize,
    /// The followers that keep their votes.
    remaining: Vec<usize>,
    /// The one that lives, and loses its vote.
    demoted: usize,
}

/// The leader dies before the remaining voters have the entry that ends a change. They elect a new leader together with
/// the demoted voter.
pub(super) fn dies_in_change(harness: &mut Harness) {
    if let Some(change) = shrink(harness) {
        dies_before_replicating(harness, &change);
    }
}

/// The same with an entry of an earlier term. Only the leader has it, and it is restarted and elected again.
pub(super) fn dies_after_restart(harness: &mut Harness) {
    let Some(change) = shrink(harness) else { return };
    let old_leader = change.leader;
    // Its disk gets the entry, which is still on its way to the others.
    harness.run_for(5 * MS);
    harness.crash(old_leader, false);
    for other in change.remaining.iter().copied().chain([change.demoted]) {
        harness.world.net.reset(old_leader, other, harness.world.now);
        // They would elect one of themselves meanwhile.
        for third in harness.voters().filter(|id| *id != old_leader) {
            harness.cut(other, third, true);
        }
    }
    harness.boot(old_leader);
    if !is_met(harness, "it is elected again", 20 * SECOND, |harness| harness.elected().is_some()) {
        return;
    }
    for (first, other) in harness.voters().flat_map(|first| harness.voters().map(move |other| (first, other))) {
        harness.cut(first, other, false);
    }
    dies_before_replicating(harness, &change);
}

/// Has a follower die for good, and lets time pass until the leader has written the last entry of the change that
/// follows.
fn shrink(harness: &mut Harness) -> Option<Shrinking> {
    harness.run_for(SECOND);
    let leader = leader(harness);
    let dead = (leader + harness.world.draw(1, 4) as usize) % harness.setup.voters;
    harness.crash(dead, true);
    let voters =
        |harness: &Harness| harness.replica(leader).map(|it| it.status().membership.voters).unwrap_or_default();
    is_met(harness, "a change of voters begins", 60 * SECOND, |harness| voters(harness).len() == 2).then_some(())?;
    let next = voters(harness).pop()?;
    let others = harness.voters().filter(|id| ![leader, dead].contains(id));
    let (remaining, demoted): (Vec<usize>, Vec<usize>) =
        others.partition(|id| harness.replica(*id).is_some_and(|it| next.contains(&it.node())));
    for other in &remaining {
        harness.world.net.link(leader, *other, |link| link.delay = (15 * MS, 16 * MS));
    }
    is_met(harness, "the change ends", SECOND, |harness| voters(harness).len() == 1).then_some(())?;
    Some(Shrinking { leader, remaining, demoted: *demoted.first()? })
}

/// Only the demoted voter receives the leader's messages, and then the leader dies.
fn dies_before_replicating(harness: &mut Harness, change: &Shrinking) {
    for other in &change.remaining {
        harness.cut(change.leader, *other, true);
    }
    harness.run_for(80 * MS);
    harness.crash(change.leader, true);
    harness.until("the three that live elect one", 10 * SECOND, |harness| harness.leader().is_some());
}

/// Runs until the exact step in which a condition holds. Missing it is a violation, because the script would then test
/// nothing.
fn is_met(harness: &mut Harness, description: &str, timeout: WorldTime, condition: impl Fn(&Harness) -> bool) -> bool {
    harness.step_until(timeout, &condition);
    if !condition(harness) && harness.is_passing() {
        harness.checker.violated(harness.world.now, &format!("not within {} s: {description}", timeout / SECOND));
    }
    harness.is_passing()
}
