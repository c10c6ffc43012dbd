//! The pure rollout planner, which decides which members get a version next.
//!
//! Invariants:
//! - Equal inputs give equal steps.
//! - A disconnected member counts as unavailable and is not waited for. The exception is a canary (or, without
//!   canaries, a member of the first batch) that disconnects after its release: it blocks the rollout.
//! - A rollout waits for released members to apply the version and for the bake time to pass.
//! - Too many failures take precedence over other steps. They halt the rollout, or roll it back if there is a base
//!   version.
//! - A member whose directory no program is known to read is no canary, and comes last: its check proves nothing.
//! - A member that runs the set's `reload.server` is preferred as a canary, because only it tries the version out.
//! - Failures never stop a rollback.
//! - Only one set drains machines at a time, except for machines that are already out.
//!
//! The leader calls the planner. The state machine determines which version each member should have meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::Failure;
use leaseward_state::config::rollout::{Rollout, RolloutStep};
use leaseward_state::config::spec::RolloutRule;
use leaseward_state::config::{MemberSync, SetStep, SyncState};
use leaseward_state::machine::Machine;
use leaseward_state::name::{MachineName, SetName};
use leaseward_state::server::ServerStatus;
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
    Pending,
    /// The version is staged and checked, but not live.
    Ready,
    Live,
    Failed,
}

/// Returns whether every connected, released member has applied or rejected the version. The bake time runs while this
/// holds.
#[must_use]
pub fn is_quiet(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout) -> bool {
    let mut members = Members::new(state, name, set, rollout);
    // In an at-once rollout, members that have no version use no slot and are not waited for.
    let counts = |member: &Member<'_>| !member.has_no_version || !set.spec.rollout.is_at_once();
    members.unpinned.retain(|member| member.released && member.connected && counts(member));
    members.unpinned.iter().all(|member| matches!(member.progress, MemberProgress::Live | MemberProgress::Failed))
}

/// Returns the next step of a rollout. `quiet_for` is how long it has been quiet ([`is_quiet`]) since its last step.
#[must_use]
pub fn next(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout, quiet_for: Option<Duration>) -> Next {
    let rule = &set.spec.rollout;
    let failed = state.failed_members(name, rollout);
    if rollout.halted.is_some() {
        return Next::Wait(None);
    }
    let is_rollback = set.is_way_back(rollout.version);

    // An at-once rollout only orders the members, so one faulty machine must not stop the others.
    if failed.len() > rule.max_failed as usize && !is_rollback && !rule.is_at_once() {
        let reason = refused(state, name, &failed);
        let can_roll_back = rule.roll_back && rollout.base != 0;
        return Next::Step(if can_roll_back { RolloutStep::RollBack(reason) } else { RolloutStep::Halt(reason) });
    }

    let members = Members::new(state, name, set, rollout);
    if members.unpinned.is_empty() {
        // If every member is pinned, the version is untested, so wait until one is unpinned. Also wait if former
        // members are temporarily not selected, as after a mistyped label.
        let had_members = rollout.released.iter().chain(rollout.kept.keys()).any(|had| state.machine(had).is_some());
        let is_kept = state.machines().any(|(machine, _)| state.sync(name, machine).is_some());
        let has_members = had_members || is_kept || state.members_of(name, set).next().is_some();
        return if has_members { Next::Wait(None) } else { Next::Step(RolloutStep::Finish) };
    }

    if is_rollback {
        return next_rollback_step(state, name, set, rollout, &members);
    }

    let tried = members.unpinned.iter().filter(|member| !member.has_no_version && failed.contains(member.name)).count();
    let is_tried = tried > 1 && members.in_progress_count() == 0;
    if rule.is_at_once() && is_tried && !members.unpinned.iter().any(|member| member.progress == MemberProgress::Live) {
        // The version is at fault, not the machines. Halt, or all members would apply it at once when the cause is
        // fixed.
        return Next::Step(RolloutStep::Halt(refused(state, name, &failed)));
    }

    // A staged rollout waits until every member has staged the version. A member that rejects its current version
    // stages nothing, so it is not waited for.
    let refuses = |member: &&Member<'_>| {
        let current = rollout.kept.get(member.name).copied().unwrap_or(rollout.base);
        let reported = state.sync(name, member.name).map(|sync| &sync.state);
        matches!(reported, Some(SyncState::Rejected { version, .. }) if [current, rollout.version].contains(version))
    };
    let reachable = || members.unpinned.iter().filter(|member| member.connected && !refuses(member));
    if rule.staged
        && rollout.released.is_empty()
        && reachable().any(|member| member.progress == MemberProgress::Pending)
    {
        return Next::Wait(None);
    }

    // Members that still have a rolled-back version have nothing to lose, so they go first, without waiting for a bake.
    let has_bad = |member: &&Member<'_>| rollout.kept.get(member.name).is_some_and(|kept| set.bad.contains_key(kept));
    let unreleased = || members.unpinned.iter().filter(|member| member.connected && !member.released);
    let with_bad_version = names(unreleased().filter(has_bad));
    if !with_bad_version.is_empty() {
        // A member that is still moving to an older version needs no new slot, so it gets this version at once.
        let late = names(unreleased().filter(has_bad).filter(|member| member.is_late));
        if !late.is_empty() {
            return release(state, name, set, late);
        }
        return match members.free_slots(set, members.in_progress_count()) {
            0 => Next::Wait(None),
            free_slots => release(state, name, set, with_bad_version.into_iter().take(free_slots).collect()),
        };
    }

    let bake = Duration::from_millis(rule.bake_ms);
    if members.has_lost_first(set) {
        return Next::Wait(None);
    }
    let is_baked = match quiet_for {
        Some(quiet) if quiet >= bake => true,
        Some(quiet) if members.in_progress_count() == 0 && !rollout.released.is_empty() => {
            // A server that needs a first version would time out before its machine's turn.
            let needing = machines_needing_set(state, name);
            let urgent = names(unreleased().filter(|member| needing.contains(member.name)));
            return match members.free_slots(set, 0).min(urgent.len()) {
                0 => Next::Wait(Some(bake - quiet)),
                free_slots => release(state, name, set, urgent.into_iter().take(free_slots).collect()),
            };
        }
        _ => rollout.released.is_empty(),
    };

    let canaries = members.canaries(rule);
    if canaries.iter().any(|canary| !rollout.released.contains(canary)) {
        let mut waiting = canaries;
        waiting.retain(|canary| !rollout.released.contains(canary));
        let others = members.in_progress().filter(|member| !waiting.contains(member.name)).count();
        if others > 0 && members.free_slots(set, others) == 0 {
            return Next::Wait(None);
        }
        return release(state, name, set, waiting);
    }

    let late = names(unreleased().filter(|member| member.is_late));
    if is_baked && !late.is_empty() {
        return release(state, name, set, late);
    }

    let mut waiting = names(unreleased());
    // Release members with the oldest version first, so that frequent publishing cannot starve any of them.
    waiting.sort_by_key(|machine| {
        (members.misplaced.contains(machine), rollout.kept.get(machine).copied().unwrap_or(rollout.base))
    });
    if waiting.is_empty() {
        // Disconnected members receive the version when they reconnect.
        let done = is_baked && members.in_progress_count() == 0 && (rollout.released.is_empty() || quiet_for.is_some());
        let is_none_released = rollout.released.is_empty();
        return if done && !is_none_released { Next::Step(RolloutStep::Finish) } else { Next::Wait(None) };
    }

    let only_canaries = members.are_only_canaries(rule) && !rollout.released.is_empty();
    if !is_baked && (only_canaries || rule.bake_ms > 0) {
        return Next::Wait(quiet_for.and_then(|quiet| bake.checked_sub(quiet)));
    }
    let without_version = names(unreleased().filter(|member| member.has_no_version));
    if rule.is_at_once() && !without_version.is_empty() {
        return Next::Step(RolloutStep::Release(without_version));
    }

    let free_slots = members.free_slots(set, members.in_progress_count());
    if free_slots == 0 {
        return Next::Wait(None);
    }
    release(state, name, set, waiting.into_iter().take(free_slots).collect())
}

/// Returns the next step of a rollback. Members that never got the bad version are released at once, the others in
/// batches.
fn next_rollback_step(
    state: &State,
    name: &SetName,
    set: &ConfigSet,
    rollout: &Rollout,
    members: &Members<'_>,
) -> Next {
    let waiting = members.unpinned.iter().filter(|member| member.connected && !member.released);
    let waiting = waiting.map(|member| member.name.clone());
    let (affected, unaffected): (Vec<_>, Vec<_>) = waiting.partition(|machine| rollout.kept.contains_key(machine));
    if !unaffected.is_empty() {
        return Next::Step(RolloutStep::Release(unaffected));
    }

    // A stuck member whose version does not change must not delay the others. One that was about to apply the bad
    // version is still out of service, so it counts.
    let must_switch = |member: &&Member<'_>| {
        rollout.kept.contains_key(member.name)
            || state.sync(name, member.name).is_some_and(|sync| {
                let is_drained =
                    matches!(sync.state, SyncState::Draining | SyncState::Running { step: SetStep::Reload, .. });
                is_drained || set.bad.contains_key(&sync.applied)
            })
    };
    let in_progress_count = members.in_progress().filter(must_switch).count();
    let free_slots = members.free_slots(set, in_progress_count);
    match affected.is_empty() {
        true if members.in_progress_count() == 0 && !rollout.released.is_empty() => Next::Step(RolloutStep::Finish),
        false if free_slots > 0 => release(state, name, set, affected.into_iter().take(free_slots).collect()),
        _ => Next::Wait(None),
    }
}

/// Returns the machines that have no version of a set, and a server that needs one.
fn machines_needing_set<'a>(state: &'a State, name: &SetName) -> BTreeSet<&'a MachineName> {
    let servers = state.servers().filter(|(_, server)| server.spec.needs_sets.iter().any(|set| set == name.as_str()));
    let machines = servers.filter_map(|(_, server)| Some(&server.assignment()?.machine));
    machines.filter(|machine| state.sync(name, machine).is_none_or(|sync| sync.applied == 0)).collect()
}

/// Releases these members, unless they would drain while other machines are drained for another set.
fn release(state: &State, name: &SetName, set: &ConfigSet, mut batch: Vec<MachineName>) -> Next {
    let drained = drained_for_other_sets(state, name, set);
    batch.retain(|machine| drained.is_empty() || drained.contains(machine));
    if batch.is_empty() { Next::Wait(None) } else { Next::Step(RolloutStep::Release(batch)) }
}

/// Returns the machines that are drained, or about to be, for another set. Empty if this set does not drain.
fn drained_for_other_sets(state: &State, name: &SetName, set: &ConfigSet) -> BTreeSet<MachineName> {
    let mut drained = BTreeSet::new();
    for (other, set) in state.sets().filter(|(other, other_set)| *other != name && set.drains() && other_set.drains()) {
        if let Some(rollout) = set.rollout.as_ref().filter(|rollout| rollout.halted.is_none()) {
            let members = Members::new(state, other, set, rollout);
            drained.extend(members.in_progress().map(|member| member.name.clone()));
        }
    }
    drained
}

/// Describes the members that rejected the version, with the first one's reason. The rollout stores this, so later
/// reports do not change it.
fn refused(state: &State, name: &SetName, failed: &BTreeSet<MachineName>) -> Failure {
    let names: Vec<&str> = failed.iter().map(MachineName::as_str).take(5).collect();
    let reported = failed.iter().find_map(|machine| match &state.sync(name, machine)?.state {
        SyncState::Rejected { why, .. } => Some(why.truncated_chars(REASON_CHARS)),
        _ => None,
    });
    let reported = reported.map_or_else(String::new, |why| format!(" ({why})"));
    format!("refused by {} of its members: {}{reported}", failed.len(), names.join(", ")).into()
}

struct Member<'a> {
    name: &'a MachineName,
    machine: &'a Machine,
    connected: bool,
    released: bool,
    progress: MemberProgress,
    /// Whether it has no version while others do. It is then out of its load balancer anyway, and uses no slot.
    has_no_version: bool,
    /// Whether it was released for an earlier version, and has not applied that yet.
    is_late: bool,
    /// Whether the server in the set's `reload.server` is running there.
    runs_server: bool,
}

fn names<'m, 'a: 'm>(members: impl Iterator<Item = &'m Member<'a>>) -> Vec<MachineName> {
    members.map(|member| member.name.clone()).collect()
}

struct Members<'a> {
    /// Sorted by name.
    unpinned: Vec<Member<'a>>,
    /// Whether a pinned member has not been released.
    pinned_follow: bool,
    /// The members that lack the set's target; see [`State::misplaced_members`].
    misplaced: BTreeSet<&'a MachineName>,
}

impl<'a> Members<'a> {
    fn new(state: &'a State, name: &'a SetName, set: &'a ConfigSet, rollout: &Rollout) -> Self {
        let (free, pinned): (Vec<_>, Vec<_>) =
            state.members_of(name, set).partition(|(machine, _)| set.pin_of(machine).is_none());
        let member = |(machine_name, machine): (&'a MachineName, &'a Machine)| Member {
            name: machine_name,
            machine,
            connected: machine.session.is_some(),
            released: rollout.released.contains(machine_name),
            progress: progress(state.sync(name, machine_name), rollout.version),
            // A member whose sync was disabled reports no version until it has checked its disk.
            has_no_version: set.drains()
                && rollout.base != 0
                && state
                    .sync(name, machine_name)
                    .is_none_or(|sync| sync.applied == 0 && sync.state != SyncState::Disabled),
            runs_server: runs_server(state, set, machine_name),
            is_late: rollout.kept.get(machine_name).is_some_and(|kept| {
                state.sync(name, machine_name).is_none_or(|sync| {
                    let is_over =
                        sync.state == SyncState::Disabled || progress(Some(sync), *kept) == MemberProgress::Failed;
                    sync.applied != *kept && !is_over
                })
            }),
        };

        let pinned_follow = pinned.iter().any(|(machine, _)| !rollout.released.contains(*machine));
        let misplaced = state.misplaced_members(name, set).into_keys().collect();
        Self { unpinned: free.into_iter().map(member).collect(), pinned_follow, misplaced }
    }

    fn in_progress(&self) -> impl Iterator<Item = &Member<'a>> {
        let is_applying =
            |member: &Member<'_>| if member.released { member.progress < MemberProgress::Live } else { member.is_late };
        self.unpinned.iter().filter(move |member| member.connected && !member.has_no_version && is_applying(member))
    }

    fn in_progress_count(&self) -> usize {
        self.in_progress().count()
    }

    /// Returns how many more members may be released while `in_progress_count` are in progress.
    fn free_slots(&self, set: &ConfigSet, in_progress_count: usize) -> usize {
        let limit = match (set.spec.rollout.max_unavailable, set.drains()) {
            // Each member drains, so the default is one at a time.
            (0, true) => 1,
            (0, false) => return self.unpinned.len(),
            (limit, _) => limit as usize,
        };
        let is_drained =
            |member: &Member<'_>| set.drains() && member.machine.cordoned.as_ref().is_some_and(|cordon| cordon.drains);
        let unavailable = self.unpinned.iter().filter(|member| !member.connected || is_drained(member)).count();
        // Permanently disconnected machines must not block the rollout.
        limit.saturating_sub(unavailable).max(1).saturating_sub(in_progress_count)
    }

    /// Returns whether only canaries have been released. A machine that is no longer a member does not count, and
    /// another becomes a canary instead.
    fn are_only_canaries(&self, rule: &RolloutRule) -> bool {
        self.unpinned.iter().filter(|member| member.released).count() <= rule.canaries as usize
    }

    /// Returns whether one of the first members disconnected after its release, before any others were released. The
    /// version may have caused that. The first members are the canaries, or else the first batch.
    fn has_lost_first(&self, set: &ConfigSet) -> bool {
        let rule = &set.spec.rollout;
        let first = match (rule.canaries, rule.max_unavailable) {
            (0, 0) => u32::from(set.drains() && !rule.is_at_once()),
            (0, limit) => limit,
            (canaries, _) => canaries,
        };
        let released = || self.unpinned.iter().filter(|member| member.released);
        released().count() <= first as usize
            && released().any(|member| !member.connected)
            && (self.pinned_follow || self.unpinned.iter().any(|member| !member.released))
    }

    fn canaries(&self, rule: &RolloutRule) -> Vec<MachineName> {
        let can_test = |member: &&Member<'_>| member.connected && !self.misplaced.contains(member.name);
        let mut reachable: Vec<&Member<'_>> = self.unpinned.iter().filter(can_test).collect();
        let has_canary_labels = |member: &Member<'_>| {
            let labels = &member.machine.profile.labels;
            rule.canary_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
        };
        // Released members stay the canaries when other members join or leave.
        reachable
            .sort_by_key(|member| (!member.released, !has_canary_labels(member), !member.runs_server, member.name));
        reachable.into_iter().take(rule.canaries as usize).map(|member| member.name.clone()).collect()
    }
}

impl PartialOrd for MemberProgress {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some((*self as u8).cmp(&(*other as u8)))
    }
}

fn runs_server(state: &State, set: &ConfigSet, machine: &MachineName) -> bool {
    let named = set.spec.reload.as_ref().and_then(|hook| hook.server.as_ref());
    let server = named.and_then(|named| state.server(state.instance_on(named, machine).unwrap_or(named)));
    let assignment = server.and_then(|server| server.assignment());
    assignment.is_some_and(|at| at.machine == *machine && matches!(at.status, ServerStatus::Running { .. }))
}

fn progress(sync: Option<&MemberSync>, version: u64) -> MemberProgress {
    let Some(sync) = sync else { return MemberProgress::Pending };
    match &sync.state {
        SyncState::Rejected { version: refused, .. } if *refused == version => MemberProgress::Failed,
        SyncState::Applied | SyncState::Drifted { .. } if sync.applied == version => MemberProgress::Live,
        SyncState::OnDisk { version: ready } if *ready == version => MemberProgress::Ready,
        SyncState::Running { version: ready, step: SetStep::Reload, .. } if *ready == version => MemberProgress::Ready,
        _ => MemberProgress::Pending,
    }
}

/// Returns the released members that the rollout is waiting for or, if there are none, the machines drained for another
/// set.
#[must_use]
pub fn waits_for(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout) -> BTreeSet<MachineName> {
    let members = Members::new(state, name, set, rollout);
    let lost = members.has_lost_first(set);
    let is_late = |member: &&Member<'_>| if member.connected { member.progress < MemberProgress::Live } else { lost };
    let late = members.unpinned.iter().filter(|member| member.released).filter(is_late);
    let late: BTreeSet<MachineName> = late.map(|member| member.name.clone()).collect();
    if late.is_empty() { drained_for_other_sets(state, name, set) } else { late }
}

#[cfg(test)]
#[path = "rollout_tests.rs"]
mod tests;
