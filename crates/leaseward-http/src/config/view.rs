//! Builds the API's config sets, versions and member statuses from the state.

use std::collections::BTreeSet;

use leaseward_state::config::program::ProgramSync;
use leaseward_state::config::render_inputs::StaleReason;
use leaseward_state::config::rollout::{Pin, Rollout};
use leaseward_state::config::{DriftedPath, SetStep, SyncState, Version};
use leaseward_state::machine::Machine;
use leaseward_state::state::ConfigSet;
use leaseward_state::{MachineName, SessionId, SetName, State};
use leaseward_sync::rollout::waits_for;

use super::model::{self, SyncPhase};
use super::spec::SetPolicy;
use crate::model::{Count, Duration, PinView, RolloutView, Time};

/// Returns a version of a set as the API shows it.
#[must_use]
pub(crate) fn version(set: &SetName, version: &Version) -> model::ConfigVersion {
    model::ConfigVersion {
        set: set.to_string(),
        version: version.number,
        parent: version.parent,
        manifest: version.manifest.to_string(),
        files: version.files,
        bytes: version.bytes,
        author: version.author.clone(),
        message: version.message.clone(),
        at: version.at.into(),
        revision: version.revision.into(),
    }
}

/// Returns a set as the API shows it.
#[must_use]
pub(crate) fn set(state: &State, name: &SetName, set: &ConfigSet) -> model::ConfigSet {
    let Count { of: in_sync, all: members } = sync_count(state, name, set);
    model::ConfigSet {
        name: name.to_string(),
        version: set.head,
        newest: set.newest().map(|newest| version(name, newest)),
        policy: SetPolicy::from_stored(&set.spec, state.set_extension(name)),
        policy_version: set.spec_version,
        rollout: set.rollout.as_ref().map(|active| rollout(state, name, set, active)),
        pins: set.pins.iter().map(|(machine, pin)| pinned(machine.as_ref(), pin)).collect(),
        taken_back: set
            .bad
            .iter()
            .map(|(version, reason)| model::RolledBackVersion { version: *version, why: reason.to_string() })
            .collect(),
        versions_kept: set.versions.len() as u64,
        in_sync,
        members,
        created: set.created.into(),
        modified: set.modified.into(),
    }
}

/// Returns how many of a set's members are in sync.
pub(crate) fn sync_count(state: &State, name: &SetName, set: &ConfigSet) -> Count {
    let mut count = Count::default();
    for (machine, _) in state.members_of(name, set) {
        count.all += 1;
        count.of += u64::from(is_in_sync(state, name, set, machine));
    }
    count
}

fn rollout(state: &State, name: &SetName, set: &ConfigSet, rollout: &Rollout) -> RolloutView {
    let names = |machines: &BTreeSet<MachineName>| machines.iter().map(ToString::to_string).collect();
    let members: BTreeSet<_> = state.members_of(name, set).map(|(machine, _)| machine.clone()).collect();
    let lost = match &rollout.halted {
        Some(_) => BTreeSet::new(),
        None => waits_for(state, name, set, rollout),
    };
    let is_away = |machine: &MachineName| state.machine(machine).is_none_or(|machine| machine.session.is_none());
    RolloutView {
        version: rollout.version,
        base: rollout.base,
        // A machine may have left the set since its rollout step.
        released: names(&rollout.released.intersection(&members).cloned().collect()),
        failed: names(&state.failed_members(name, rollout)),
        members: members.len() as u64,
        halted: rollout.halted.as_ref().map(ToString::to_string),
        lost: names(&lost.into_iter().filter(is_away).collect()),
        stepped: rollout.stepped_at.into(),
    }
}

fn pinned(machine: Option<&MachineName>, pin: &Pin) -> PinView {
    PinView {
        machine: machine.map(ToString::to_string),
        version: pin.version,
        by: pin.by.clone(),
        why: pin.why.clone(),
    }
}

/// Returns whether a member has the newest version as it was published.
pub(crate) fn is_in_sync(state: &State, name: &SetName, set: &ConfigSet, machine: &MachineName) -> bool {
    let Some(sync) = state.sync(name, machine).filter(|_| state.stale(name, set, machine).is_none()) else {
        return false;
    };
    // The last report of a lost machine says nothing of its disk now.
    if state.machine(machine).is_none_or(|machine| machine.session.is_none()) {
        return false;
    }
    let head = set.head;
    let is_refused = |state: &SyncState| matches!(state, SyncState::Rejected { version, .. } if *version == head);
    // If the reload of a first version failed, its files stay on disk.
    sync.applied == head && !matches!(sync.state, SyncState::Drifted { .. }) && !is_refused(&sync.state)
}

/// Lists the drifted files, each with its current owner and the time of the change.
pub(crate) fn drifted(paths: &[DriftedPath], all: u64) -> String {
    let describe = |drift: &DriftedPath| match drift.at {
        Some(at) => format!("{drift} at {}", Time::from(at)),
        None => drift.to_string(),
    };
    let described: Vec<String> = paths.iter().map(describe).collect();
    let more = all.saturating_sub(paths.len() as u64);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("{}{more}", described.join(", "))
}

/// Returns a program's sync status for one file of a set.
#[must_use]
pub(crate) fn program(state: &State, set: &ConfigSet, session: SessionId, sync: &ProgramSync) -> model::ProgramSync {
    let report = &sync.report;
    let phase = match (&report.rejected, set.for_programs()) {
        (Some(_), _) => SyncPhase::Rejected,
        (None, Some(version)) if version.number == report.applied => SyncPhase::Applied,
        // If the set has no version for programs yet, the report concerns a deleted set.
        (None, _) => SyncPhase::Behind,
    };
    model::ProgramSync {
        name: state.session(session).map_or_else(String::new, |session| session.owner.name().to_owned()),
        session: session.into(),
        file: report.file.clone(),
        applied: report.applied,
        phase,
        version: report.rejected.as_ref().map(|rejected| rejected.version),
        why: report.rejected.as_ref().map(|rejected| rejected.why.to_string()),
        at: sync.at.into(),
    }
}

fn stale_text(stale: StaleReason) -> &'static str {
    match stale {
        StaleReason::Resync => "no report since a resync was requested",
        StaleReason::Terms => "no report since the policy or the machine's labels changed",
        StaleReason::Session => "no report since the agent was disconnected",
    }
}

/// Returns the sync status of these members. One that has applied a version outside the usual place says so.
pub(crate) fn members<'a>(
    state: &State,
    name: &SetName,
    set: &ConfigSet,
    machines: impl IntoIterator<Item = (&'a MachineName, &'a Machine)>,
) -> Vec<model::MemberSync> {
    let mut misplaced = state.misplaced_members(name, set);
    let with_place = |(machine_name, machine)| {
        let mut member = member(state, name, set, machine_name, machine);
        if member.phase == SyncPhase::Applied {
            member.why = misplaced.remove(machine_name);
        }
        member
    };
    machines.into_iter().map(with_place).collect()
}

/// Returns a member's sync status. A member whose report of success is stale counts as behind.
#[must_use]
pub(crate) fn member(
    state: &State,
    set_name: &SetName,
    set: &ConfigSet,
    name: &MachineName,
    machine: &Machine,
) -> model::MemberSync {
    let mut member = member_as_reported(state, set_name, set, name, machine);
    if member.phase == SyncPhase::Applied
        && let Some(stale) = state.stale(set_name, set, name)
    {
        (member.phase, member.why) = (SyncPhase::Behind, Some(stale_text(stale).to_owned()));
    }
    member
}

/// Returns a member's sync status as it was last reported.
#[must_use]
pub(crate) fn member_as_reported(
    state: &State,
    set_name: &SetName,
    set: &ConfigSet,
    name: &MachineName,
    machine: &Machine,
) -> model::MemberSync {
    let sync = state.sync(set_name, name);
    let wanted = state.wanted_version(set_name, set, name, machine);
    let pinned = set.pin_of(name);
    let mut member = model::MemberSync {
        machine: name.to_string(),
        connected: machine.session.is_some(),
        applied: sync.map_or(0, |sync| sync.applied),
        wanted: wanted.as_ref().and_then(|wanted| wanted.live).map(|version| version.number),
        pinned: pinned.is_some(),
        pin: pinned.map(|pin| self::pinned(set.pins.contains_key(&Some(name.clone())).then_some(name), pin)),
        running: None,
        phase: SyncPhase::Behind,
        version: None,
        done: None,
        total: None,
        eta: None,
        why: None,
        paths: Vec::new(),
        at: sync.map(|sync| sync.at.into()),
    };

    // A pin without a version freezes the member's files, whatever the member last reported.
    if pinned.is_some_and(|pin| pin.version.is_none()) {
        member.phase = SyncPhase::Disabled;
        return member;
    }

    let Some(sync) = sync else { return member };
    member.phase = match &sync.state {
        // The member may not have received its desired version yet.
        SyncState::Applied if member.wanted.is_some_and(|wanted| sync.applied != wanted) => SyncPhase::Behind,
        SyncState::Applied => SyncPhase::Applied,
        SyncState::Behind => SyncPhase::Behind,
        SyncState::Fetching { version, done, total, elapsed_ms } => {
            member.version = Some(*version);
            (member.done, member.total) = (Some(*done), Some(*total));
            let left = total.saturating_sub(*done);
            member.eta =
                (*done > 0 && *total > 0).then(|| Duration::from_millis(elapsed_ms.saturating_mul(left) / done));
            SyncPhase::Fetching
        }
        SyncState::OnDisk { version } => {
            member.version = Some(*version);
            SyncPhase::OnDisk
        }
        SyncState::Rejected { version, why } => {
            member.version = Some(*version);
            member.why = Some(why.to_string());
            SyncPhase::Rejected
        }
        SyncState::Drifted { paths, all } => {
            member.why = Some(drifted(paths, *all));
            member.paths = paths.iter().map(|drift| drift.path.clone()).collect();
            SyncPhase::Drifted
        }
        SyncState::Draining => SyncPhase::Draining,
        SyncState::Disabled => SyncPhase::Disabled,
        SyncState::Running { version, step, command, elapsed_ms, timeout_ms } => {
            member.version = Some(*version);
            let (step_name, phase) = match step {
                SetStep::Check => ("check", SyncPhase::Behind),
                SetStep::Reload => ("reload", SyncPhase::OnDisk),
            };
            let since = sync.at.0.saturating_sub(*elapsed_ms);
            member.running = Some(model::RunningStep {
                what: step_name.to_owned(),
                command: command.clone(),
                since: Time::from_unix_millis(since),
                lasting: Duration::from_millis(leaseward_raft::runtime::clock::wall_millis().saturating_sub(since)),
                timeout: Duration::from_millis(*timeout_ms),
            });
            phase
        }
    };
    member
}
