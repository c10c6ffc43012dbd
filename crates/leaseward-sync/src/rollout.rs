//! The pure rollout planner, which decides which members get a version next.
//!
//! Invariants:
//! - Equal inputs give equal steps.
//! - A disconnected member counts as unavailable and is not waited for. The exception is a canary (or, without
//!   canaries, a member of the first batch) that disconnects after its release: it blocks the rollout.
//! - A rollout waits for released members to apply the version and for the bake time to pass.
//! - Too many failures take precedence over other steps. They halt the rollout, or roll it back if there is a base
//!   version.
//! - Failures never stop a rollback.
//! - Only one set drains machines at a time, except for machines that are already out.
//!
//! The leader calls the planner. The state machine determines which version each member should have meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::config::rollout::{Rollout, RolloutStep};
use leaseward_state::config::spec::RolloutRule;
use leaseward_state::config::{MemberSync, SetStep, SyncState};
use leaseward_state::machine::Machine;
use leaseward_state::name::{MachineName, SetName};
use leaseward_state::state::{ConfigSet, State};

use crate::limits::REASON_CHARS;

/// The next action for a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Take this step.
    Step(RolloutStep),
    /// Wait for a state change, or for this duration if one is given.
    Wait(Option<Duration>),
}

/// A member's progress with the version being rolled out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberProgress {
    /// The version is not staged yet.
    On,
    /// The version is staged and checked, but not live.
    Ready,
    Live,
    Failed,
}

/// Returns whether every connected, released member has applied or rejected the version. The bake time runs while this
/// holds.
#[must_use]
pub fn is_quiet(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout) -> bool {
    let mut members = Members::of(state, name, set, rollout);
    // In an at-once rollout, members that have no version use no slot and are not waited for.
    let counts = |member: &Member<'_>| !member.bare || !set.spec.rollout.is_at_once();
    members.all.retain(|member| member.released && member.connected && counts(member));
    members.all.iter().all(|member| matches!(member.progress, MemberProgress::Live | MemberProgress::Failed))
}

/// Returns the next step of a rollout. `quiet_for` is how long it has been quiet ([`is_quiet`]) since its last step.
#[must_use]
pub fn next(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout, quiet_for: Option<Duration>) -> Next {
    let rule = &set.spec.rollout;
    let failed = state.failed_members(name, rollout);
    if rollout.halted.is_some() {
        return Next::Wait(None);
    }
    let goes_back = set.is_way_back(rollout.version);

    // An at-once rollout only orders the members, so one faulty machine must not stop the others.
    if failed.len() > rule.max_failed as usize && !goes_back && !rule.is_at_once() {
        let why = refused(state, name, &failed);
        let can_go_back = rule.roll_back && rollout.base != 0;
        return Next::Step(if can_go_back { RolloutStep::RollBack(why) } else { RolloutStep::Halt(why) });
    }

    let members = Members::of(state, name, set, rollout);
    if members.all.is_empty() {
        // If every member is pinned, the version is untested, so wait until one is unpinned. Also wait if former
        // members are temporarily not selected, as after a mistyped label.
        let had_members = rollout.released.iter().chain(rollout.kept.keys()).any(|had| state.machine(had).is_some());
        let is_kept = state.machines().any(|(machine, _)| state.sync(name, machine).is_some());
        let has_members = had_members || is_kept || state.members_of(name, set).next().is_some();
        return if has_members { Next::Wait(None) } else { Next::Step(RolloutStep::Finish) };
    }

    if goes_back {
        return next_back(state, name, set, rollout, &members);
    }
    let tried = members.all.iter().filter(|member| !member.bare && failed.contains(member.name)).count();
    let is_tried = tried > 1 && members.under_way() == 0;
    if rule.is_at_once() && is_tried && !members.all.iter().any(|member| member.progress == MemberProgress::Live) {
        // The version is at fault, not the machines. Halt, or all members would apply it at once when the cause is
        // fixed.
        return Next::Step(RolloutStep::Halt(refused(state, name, &failed)));
    }

    // A staged rollout waits until every member has staged the version. A member that rejects its current version
    // stages nothing, so it is not waited for.
    let refuses = |member: &&Member<'_>| {
        let has = rollout.kept.get(member.name).copied().unwrap_or(rollout.base);
        let reported = state.sync(name, member.name).map(|sync| &sync.state);
        matches!(reported, Some(SyncState::Rejected { version, .. }) if [has, rollout.version].contains(version))
    };
    let reachable = || members.all.iter().filter(|member| member.connected && !refuses(member));
    if rule.staged && rollout.released.is_empty() && reachable().any(|member| member.progress == MemberProgress::On) {
        return Next::Wait(None);
    }

    // Members that still have a rolled-back version have nothing to lose, so they go first, without waiting for a bake.
    let has_bad = |member: &&Member<'_>| rollout.kept.get(member.name).is_some_and(|kept| set.bad.contains_key(kept));
    let unreleased = || members.all.iter().filter(|member| member.connected && !member.released);
    let having = names(unreleased().filter(has_bad));
    if !having.is_empty() {
        // A member that is still moving to an older version needs no new slot, so it gets this version at once.
        let late = names(unreleased().filter(has_bad).filter(|member| member.is_late));
        if !late.is_empty() {
            return release(state, name, set, late);
        }
        return match members.room(set, members.under_way()) {
            0 => Next::Wait(None),
            room => release(state, name, set, having.into_iter().take(room).collect()),
        };
    }

    let bake = Duration::from_millis(rule.bake_ms);
    if members.has_lost_first(set) {
        return Next::Wait(None);
    }
    let proven = match quiet_for {
        Some(quiet) if quiet >= bake => true,
        Some(quiet) if members.under_way() == 0 && !rollout.released.is_empty() => {
            // A server that needs a first version would time out before its machine's turn.
            let needing = needing(state, name);
            let needy = names(unreleased().filter(|member| needing.contains(member.name)));
            return match members.room(set, 0).min(needy.len()) {
                0 => Next::Wait(Some(bake - quiet)),
                room => release(state, name, set, needy.into_iter().take(room).collect()),
            };
        }
        _ => rollout.released.is_empty(),
    };

    let canaries = members.canaries(rule);
    if canaries.iter().any(|canary| !rollout.released.contains(canary)) {
        let mut waiting = canaries;
        waiting.retain(|canary| !rollout.released.contains(canary));
        let others = members.on_their_way().filter(|member| !waiting.contains(member.name)).count();
        if others > 0 && members.room(set, others) == 0 {
            return Next::Wait(None);
        }
        return release(state, name, set, waiting);
    }

    let late = names(unreleased().filter(|member| member.is_late));
    if proven && !late.is_empty() {
        return release(state, name, set, late);
    }
    let mut waiting = names(unreleased());
    // Release members with the oldest version first, so that frequent publishing cannot starve any of them.
    waiting.sort_by_key(|machine| rollout.kept.get(machine).copied().unwrap_or(rollout.base));
    if waiting.is_empty() {
        // Disconnected members receive the version when they reconnect.
        let done = proven && members.under_way() == 0 && (rollout.released.is_empty() || quiet_for.is_some());
        let is_none_released = rollout.released.is_empty();
        return if done && !is_none_released { Next::Step(RolloutStep::Finish) } else { Next::Wait(None) };
    }

    let only_canaries = members.are_only_canaries(rule) && !rollout.released.is_empty();
    if !proven && (only_canaries || rule.bake_ms > 0) {
        return Next::Wait(quiet_for.and_then(|quiet| bake.checked_sub(quiet)));
    }
    let bare = names(unreleased().filter(|member| member.bare));
    if rule.is_at_once() && !bare.is_empty() {
        return Next::Step(RolloutStep::Release(bare));
    }

    let room = members.room(set, members.under_way());
    if room == 0 {
        return Next::Wait(None);
    }
    release(state, name, set, waiting.into_iter().take(room).collect())
}

/// Returns the next step of a rollback. Members that never got the bad version are released at once, the others in
/// batches.
fn next_back(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout, members: &Members<'_>) -> Next {
    let waiting = members.all.iter().filter(|member| member.connected && !member.released);
    let waiting = waiting.map(|member| member.name.clone());
    let (others, none): (Vec<_>, Vec<_>) = waiting.partition(|machine| rollout.kept.contains_key(machine));
    if !none.is_empty() {
        return Next::Step(RolloutStep::Release(none));
    }
    // A stuck member whose version does not change must not delay the others. One that was about to apply the bad
    // version is still out of service, so it counts.
    let takes_it = |member: &&Member<'_>| {
        rollout.kept.contains_key(member.name)
            || state.sync(name, member.name).is_some_and(|sync| {
                let is_out =
                    matches!(sync.state, SyncState::Draining | SyncState::Running { step: SetStep::Reload, .. });
                is_out || set.bad.contains_key(&sync.applied)
            })
    };
    let under_way = members.on_their_way().filter(takes_it).count();
    let room = members.room(set, under_way);
    match others.is_empty() {
        true if members.under_way() == 0 && !rollout.released.is_empty() => Next::Step(RolloutStep::Finish),
        false if room > 0 => release(state, name, set, others.into_iter().take(room).collect()),
        _ => Next::Wait(None),
    }
}

/// Returns the machines that have no version of a set, and a server that needs one.
fn needing<'a>(state: &'a State, name: &SetName) -> BTreeSet<&'a MachineName> {
    let servers = state.servers().filter(|(_, server)| server.spec.needs_sets.iter().any(|set| set == name.as_str()));
    let machines = servers.filter_map(|(_, server)| Some(&server.assignment()?.machine));
    machines.filter(|machine| state.sync(name, machine).is_none_or(|sync| sync.applied == 0)).collect()
}

/// Releases these members, unless they would drain while other machines are drained for another set.
fn release(state: &State, name: &SetName, set: &ConfigSet, mut turn: Vec<MachineName>) -> Next {
    let out = out_for_others(state, name, set);
    turn.retain(|machine| out.is_empty() || out.contains(machine));
    if turn.is_empty() { Next::Wait(None) } else { Next::Step(RolloutStep::Release(turn)) }
}

/// Returns the machines that are drained, or about to be, for another set. Empty if this set does not drain.
fn out_for_others(state: &State, name: &SetName, set: &ConfigSet) -> BTreeSet<MachineName> {
    let mut out = BTreeSet::new();
    for (other, set) in state.sets().filter(|(other, found)| *other != name && set.drains() && found.drains()) {
        if let Some(rollout) = set.rollout.as_ref().filter(|rollout| rollout.halted.is_none()) {
            let members = Members::of(state, other, set, rollout);
            out.extend(members.on_their_way().map(|member| member.name.clone()));
        }
    }
    out
}

/// Describes the members that rejected the version, with the first one's reason. The rollout stores this, so later
/// reports do not change it.
fn refused(state: &State, name: &SetName, failed: &BTreeSet<MachineName>) -> String {
    let names: Vec<&str> = failed.iter().map(MachineName::as_str).take(5).collect();
    let reported = failed.iter().find_map(|machine| match &state.sync(name, machine)?.state {
        SyncState::Rejected { why, .. } => Some(why.chars().take(REASON_CHARS).collect::<String>()),
        _ => None,
    });
    let reported = reported.map_or_else(String::new, |why| format!(" ({why})"));
    format!("refused by {} of its members: {}{reported}", failed.len(), names.join(", "))
}

struct Member<'a> {
    name: &'a MachineName,
    machine: &'a Machine,
    connected: bool,
    released: bool,
    progress: MemberProgress,
    /// Whether it has no version while others do. It is then out of its load balancer anyway, and uses no slot.
    bare: bool,
    /// Whether it was released for an earlier version, and has not applied that yet.
    is_late: bool,
}

fn names<'m, 'a: 'm>(some: impl Iterator<Item = &'m Member<'a>>) -> Vec<MachineName> {
    some.map(|member| member.name.clone()).collect()
}

struct Members<'a> {
    /// The unpinned members, by ascending name.
    all: Vec<Member<'a>>,
    /// Whether a pinned member has not been released.
    pinned_follow: bool,
}

impl<'a> Members<'a> {
    fn of(state: &'a State, name: &'a SetName, set: &'a ConfigSet, rollout: &Rollout) -> Self {
        let (free, pinned): (Vec<_>, Vec<_>) =
            state.members_of(name, set).partition(|(machine, _)| set.pin_of(machine).is_none());
        let member = |(machine_name, machine): (&'a MachineName, &'a Machine)| Member {
            name: machine_name,
            machine,
            connected: machine.session.is_some(),
            released: rollout.released.contains(machine_name),
            progress: progress(state.sync(name, machine_name), rollout.version),
            // A member whose sync was disabled reports no version until it has checked its disk.
            bare: set.drains()
                && rollout.base != 0
                && state
                    .sync(name, machine_name)
                    .is_none_or(|sync| sync.applied == 0 && sync.state != SyncState::Disabled),
            is_late: rollout.kept.get(machine_name).is_some_and(|kept| {
                state.sync(name, machine_name).is_none_or(|sync| {
                    let is_over =
                        sync.state == SyncState::Disabled || progress(Some(sync), *kept) == MemberProgress::Failed;
                    sync.applied != *kept && !is_over
                })
            }),
        };
        let pinned_follow = pinned.iter().any(|(machine, _)| !rollout.released.contains(*machine));
        Self { all: free.into_iter().map(member).collect(), pinned_follow }
    }

    fn on_their_way(&self) -> impl Iterator<Item = &Member<'a>> {
        let is_on =
            |member: &Member<'_>| if member.released { member.progress < MemberProgress::Live } else { member.is_late };
        self.all.iter().filter(move |member| member.connected && !member.bare && is_on(member))
    }

    fn under_way(&self) -> usize {
        self.on_their_way().count()
    }

    /// Returns how many more members may be released while `under_way` are in progress.
    fn room(&self, set: &ConfigSet, under_way: usize) -> usize {
        let most = match (set.spec.rollout.max_unavailable, set.drains()) {
            // Each member drains, so the default is one at a time.
            (0, true) => 1,
            (0, false) => return self.all.len(),
            (most, _) => most as usize,
        };
        let is_drained =
            |member: &Member<'_>| set.drains() && member.machine.cordoned.as_ref().is_some_and(|cordon| cordon.drains);
        let away = self.all.iter().filter(|member| !member.connected || is_drained(member)).count();
        // Permanently disconnected machines must not block the rollout.
        most.saturating_sub(away).max(1).saturating_sub(under_way)
    }

    /// Returns whether only canaries have been released. A machine that is no longer a member does not count, and
    /// another becomes a canary instead.
    fn are_only_canaries(&self, rule: &RolloutRule) -> bool {
        self.all.iter().filter(|member| member.released).count() <= rule.canaries as usize
    }

    /// Returns whether one of the first members disconnected after its release, before any others were released. The
    /// version may have caused that. The first members are the canaries, or else the first batch.
    fn has_lost_first(&self, set: &ConfigSet) -> bool {
        let rule = &set.spec.rollout;
        let first = match (rule.canaries, rule.max_unavailable) {
            (0, 0) => u32::from(set.drains() && !rule.is_at_once()),
            (0, most) => most,
            (canaries, _) => canaries,
        };
        let released = || self.all.iter().filter(|member| member.released);
        released().count() <= first as usize
            && released().any(|member| !member.connected)
            && (self.pinned_follow || self.all.iter().any(|member| !member.released))
    }

    fn canaries(&self, rule: &RolloutRule) -> Vec<MachineName> {
        let mut reachable: Vec<&Member<'_>> = self.all.iter().filter(|member| member.connected).collect();
        let marked = |member: &Member<'_>| {
            let labels = &member.machine.profile.labels;
            rule.canary_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
        };
        // Released members stay the canaries when other members join or leave.
        reachable.sort_by_key(|member| (!member.released, !marked(member), member.name));
        reachable.into_iter().take(rule.canaries as usize).map(|member| member.name.clone()).collect()
    }
}

impl PartialOrd for MemberProgress {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some((*self as u8).cmp(&(*other as u8)))
    }
}

fn progress(sync: Option<&MemberSync>, version: u64) -> MemberProgress {
    let Some(sync) = sync else { return MemberProgress::On };
    match &sync.state {
        SyncState::Rejected { version: refused, .. } if *refused == version => MemberProgress::Failed,
        SyncState::Applied | SyncState::Drifted { .. } if sync.applied == version => MemberProgress::Live,
        SyncState::OnDisk { version: ready } if *ready == version => MemberProgress::Ready,
        SyncState::Running { version: ready, step: SetStep::Reload, .. } if *ready == version => MemberProgress::Ready,
        _ => MemberProgress::On,
    }
}

/// Returns the released members that the rollout is waiting for or, if there are none, the machines drained for another
/// set.
#[must_use]
pub fn waits_for(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout) -> BTreeSet<MachineName> {
    let members = Members::of(state, name, set, rollout);
    let lost = members.has_lost_first(set);
    let is_late = |member: &&Member<'_>| if member.connected { member.progress < MemberProgress::Live } else { lost };
    let late = members.all.iter().filter(|member| member.released).filter(is_late);
    let late: BTreeSet<MachineName> = late.map(|member| member.name.clone()).collect();
    if late.is_empty() { out_for_others(state, name, set) } else { late }
}

#[cfg(test)]
#[path = "rollout_tests.rs"]
mod tests;
