//! Scenarios for voter changes. Failed nodes stay down, because restarting them would hide that the others depend on
//! them.

use leaseward_state::internal::SafetyRule;

use super::aimed::leader;
use super::{Scenario, rivals};
use crate::clocks::{At, MS, SECOND};
use crate::mutant::Mutant;
use crate::stage::{Cast, Stage};
use crate::workload::Workload;

pub(super) const ROLLING_DEPLOY: Scenario = Scenario {
    name: "rolling-deploy",
    cast: || Cast { workloads: &[Workload::Readiness], ..rivals() },
    play: rolling_deploy,
    notices: &[Mutant::Capability(SafetyRule::Readiness)],
};

/// Each voter gets an empty disk in the very step in which the one before is ready. The cluster must keep its majority.
fn rolling_deploy(stage: &mut Stage) {
    stage.run_for(SECOND);
    let (first, count) = (stage.world.draw(0, 2) as usize, stage.cast.voters);
    for id in (first..=first + count).map(|turn| turn % count) {
        let before = stage.judge.counted("ready nodes");
        stage.replace(id, (id + 1) % count);
        if !is_met(stage, "the new node is ready", 20 * SECOND, |stage| stage.judge.counted("ready nodes") > before) {
            return;
        }
    }
}

/// Five voters become three, and the entry that ends the change is on its way.
struct Shrinking {
    leader: usize,
    /// The followers that keep their votes.
    kept: Vec<usize>,
    /// The one that lives, and loses its vote.
    dropped: usize,
}

/// The leader dies before the remaining voters have the entry that ends a change. They elect a new leader together with
/// the demoted voter.
pub(super) fn dies_in_change(stage: &mut Stage) {
    if let Some(change) = shrink(stage) {
        dies_unheard(stage, &change);
    }
}

/// The same with an entry of an earlier term. Only the leader has it, and it is restarted and elected again.
pub(super) fn dies_after_restart(stage: &mut Stage) {
    let Some(change) = shrink(stage) else { return };
    let led = change.leader;
    stage.crash(led, false);
    for other in change.kept.iter().copied().chain([change.dropped]) {
        stage.world.net.reset(led, other, stage.world.now);
        // They would elect one of themselves meanwhile.
        for third in stage.voters().filter(|id| *id != led) {
            stage.cut(other, third, true);
        }
    }
    stage.boot(led);
    if !is_met(stage, "it is elected again", 20 * SECOND, |stage| stage.elected().is_some()) {
        return;
    }
    for (one, other) in stage.voters().flat_map(|one| stage.voters().map(move |other| (one, other))) {
        stage.cut(one, other, false);
    }
    dies_unheard(stage, &change);
}

/// Has a follower die for good, and lets time pass until the leader has written the last entry of the change that
/// follows.
fn shrink(stage: &mut Stage) -> Option<Shrinking> {
    stage.run_for(SECOND);
    let leader = leader(stage);
    let dead = (leader + stage.world.draw(1, 4) as usize) % stage.cast.voters;
    stage.crash(dead, true);
    let voters = |stage: &Stage| stage.replica(leader).map(|it| it.status().membership.voters).unwrap_or_default();
    is_met(stage, "a change of voters begins", 60 * SECOND, |stage| voters(stage).len() == 2).then_some(())?;
    let next = voters(stage).pop()?;
    let others = stage.voters().filter(|id| ![leader, dead].contains(id));
    let (kept, dropped): (Vec<usize>, Vec<usize>) =
        others.partition(|id| stage.replica(*id).is_some_and(|it| next.contains(&it.node())));
    for other in &kept {
        stage.world.net.link(leader, *other, |link| link.delay = (15 * MS, 16 * MS));
    }
    is_met(stage, "the change ends", SECOND, |stage| voters(stage).len() == 1).then_some(())?;
    Some(Shrinking { leader, kept, dropped: *dropped.first()? })
}

/// Only the demoted voter receives the leader's messages, and then the leader dies.
fn dies_unheard(stage: &mut Stage, change: &Shrinking) {
    for other in &change.kept {
        stage.cut(change.leader, *other, true);
    }
    stage.run_for(80 * MS);
    stage.crash(change.leader, true);
    stage.until("the three that live elect one", 10 * SECOND, |stage| stage.leader().is_some());
}

/// Runs until the exact step in which a condition holds. Missing it is a violation, because the script would then test
/// nothing.
fn is_met(stage: &mut Stage, what: &str, within: At, holds: impl Fn(&Stage) -> bool) -> bool {
    stage.meets(within, &holds);
    if !holds(stage) && stage.goes_on() {
        stage.judge.violated(stage.world.now, &format!("not within {} s: {what}", within / SECOND));
    }
    stage.goes_on()
}
