//! Applies config policies, pins and rollout steps.
//!
//! Invariants:
//! - A step applies only to the rollout that it was decided for.
//! - A rollback adds a version and marks the failed one. Version numbers never decrease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::keep_version;
use super::retention::prune_versions;
use crate::command::{Outcome, Reply};
use crate::config::Version;
use crate::config::extension::SetExtension;
use crate::config::rollout::{Pin, Rollout, RolloutAction, RolloutStep};
use crate::config::set::BadVersion;
use crate::config::set::ConfigSet;
use crate::config::spec::SetSpec;
use crate::event::{Event, RolloutChange};
use crate::extension::resolve_extension;
use crate::failure::Failure;
use crate::feature::SAFE_DEFAULTS;
use crate::limits::{CANDIDATES_MAX, SETS_MAX, TEXT_BYTES_MAX};
use crate::name::{MachineName, SetName};
use crate::refusal::{Refusal, not_found};
use crate::state::State;

/// Stores a set's policy. Creates a missing set, without a version.
pub(crate) fn put_set(
    state: &mut State,
    name: &SetName,
    spec: &SetSpec,
    extension: Option<&SetExtension>,
    if_version: Option<u64>,
    events: &mut Vec<Event>,
) -> Outcome {
    spec.check()?;
    if state.set(name).is_none() && state.config.sets.all.len() >= SETS_MAX {
        return Err(Refusal::TooMany { what: "config sets".into(), max: SETS_MAX as u64 });
    }

    let mut set = state.set(name).cloned().unwrap_or_else(|| ConfigSet::new(state.revision()));
    if let Some(expected) = if_version
        && expected != set.spec_version
    {
        let kind = "config policy".to_owned();
        return Err(Refusal::Version { kind, name: name.to_string(), expected, current: set.spec_version });
    }
    // Only a caller that has read the policy can have meant to widen it.
    if if_version.is_none()
        && state.feature_level() >= SAFE_DEFAULTS
        && let Some(added) = set.members_added_by(spec)
    {
        return Err(Refusal::Invalid(format!(
            "this policy also gives the files of config/{name} to {added}: keep `members`, or confirm the change by \
             naming the policy version that it replaces, {}",
            set.spec_version
        )));
    }
    let (extension, _) = resolve_extension("config", name.as_str(), state.set_extension(name), extension)?;
    extension.check(spec)?;
    if let Some(directory) = &extension.directory {
        state.check_set_directory(name, spec, directory)?;
    }

    state.config.extensions.set(name, extension);
    set.spec = Arc::new(spec.clone());
    set.spec_version += 1;
    let version = set.spec_version;

    // A smaller `keep_versions` frees space at once, not with the next version.
    prune_versions(state, name, &mut set);
    store_set(state, name, set);
    events.push(Event::SetDefined { set: name.clone(), version });
    Ok(Reply::Version(version))
}

/// Pins or unpins one member, or all members.
pub(crate) fn pin_set(
    state: &mut State,
    name: &SetName,
    machine: Option<&MachineName>,
    pin: Option<&Pin>,
    events: &mut Vec<Event>,
) -> Outcome {
    let mut set = state.set(name).cloned().ok_or_else(|| not_found("config", name))?;

    if let Some(machine) = machine
        && state.machine(machine).is_none()
    {
        return Err(not_found("machine", machine));
    }

    if let Some(pin) = pin {
        if pin.by.len() + pin.why.len() > TEXT_BYTES_MAX {
            return Err(Refusal::Invalid(format!(
                "a pin's author and reason must total at most {TEXT_BYTES_MAX} bytes"
            )));
        }
        if let Some(number) = pin.version
            && !set.versions.contains_key(&number)
        {
            return Err(Refusal::NotFound { kind: "config".into(), name: format!("{name} v{number}") });
        }
        if set.pins.len() >= CANDIDATES_MAX {
            return Err(Refusal::TooMany { what: "pins per config set".into(), max: CANDIDATES_MAX as u64 });
        }
    }

    let before = match pin {
        Some(pin) => set.pins.insert(machine.cloned(), pin.clone()),
        None => set.pins.remove(&machine.cloned()),
    };
    if before.is_some() && pin.is_none() {
        retain_unpinned_versions(state, name, &mut set, machine);
    }

    if before.as_ref() != pin {
        store_set(state, name, set);
        events.push(Event::SetPinned { set: name.clone(), machine: machine.cloned(), pin: pin.cloned() });
    }
    Ok(Reply::Done)
}

/// Lets members unpinned during a rollout keep their version, because the pin may have protected them from its base.
/// Excludes the rollout's own version and rolled-back versions, which they had only through the pin.
fn retain_unpinned_versions(state: &State, name: &SetName, set: &mut ConfigSet, unpinned: Option<&MachineName>) {
    let Some(rollout) = &set.rollout else { return };
    let mut rollout = Rollout::clone(rollout);
    for (machine, _) in state.members_of(name, set) {
        let is_unpinned = unpinned.is_none_or(|unpinned| unpinned == machine) && set.pin_of(machine).is_none();
        let may_stay = |applied: &u64| {
            *applied != rollout.version && set.versions.contains_key(applied) && !set.bad.contains_key(applied)
        };
        let applied = state.sync(name, machine).map(|sync| sync.applied).filter(may_stay);
        match applied.filter(|_| is_unpinned && !rollout.released.contains(machine)) {
            Some(applied) if applied == rollout.base => drop(rollout.kept.remove(machine)),
            Some(applied) => drop(rollout.kept.insert(machine.clone(), applied)),
            None => {}
        }
    }
    set.rollout = Some(Arc::new(rollout));
}

/// Requests a resync: members scan every file and retry rejected versions.
pub(crate) fn resync(state: &mut State, name: &SetName, machines: &[MachineName]) -> Outcome {
    let mut set = state.set(name).cloned().ok_or_else(|| not_found("config", name))?;
    if let Some(unknown) = machines.iter().find(|machine| state.machine(machine).is_none()) {
        return Err(not_found("machine", unknown));
    }
    let targets: Vec<MachineName> = match machines {
        [] => state.members_of(name, &set).map(|(name, _)| name.clone()).collect(),
        listed => listed.to_vec(),
    };
    set.resync.retain(|machine, _| state.machine(machine).is_some());
    for machine in targets {
        *set.resync.entry(machine).or_insert(0) += 1;
    }
    store_set(state, name, set);
    Ok(Reply::Done)
}

/// Starts a rollout of the newest version, if the policy requires steps.
///
/// The base is the rollback target, normally the previous version. If that version was still rolling out, it counts as
/// good when it is live wherever it was wanted ([`State::is_live_everywhere`]), even before its observation period
/// ends: no member rejected it, so a fault in the new version must not revert it. Otherwise the previous base remains.
/// If all members reject the previous version, the base is the version that they have instead. A first version has base
/// 0 and cannot be rolled back.
pub(super) fn begin_rollout(state: &State, set: &mut ConfigSet, base: u64, events: &mut Vec<Event>, name: &SetName) {
    let running = set.rollout.take();
    let (base, kept) = match &running {
        Some(running) if state.is_live_everywhere(name, set, running) => (running.version, BTreeMap::new()),
        // A member with the partly rolled-out version keeps it until the new rollout reaches that member.
        Some(running) => {
            let mut kept = running.kept.clone();
            kept.extend(running.released.iter().map(|machine| (machine.clone(), running.version)));
            (running.base, kept)
        }
        None => {
            match state.fallback_version(name, set, base) {
                // These members keep their order: one may be installing it now, and its version number must not decrease.
                Some(fallback) => {
                    let rejecting =
                        state.members_of(name, set).filter(|(machine, _)| state.has_rejected(name, machine, base));
                    (fallback, rejecting.map(|(machine, _)| (machine.clone(), base)).collect())
                }
                None => (base, BTreeMap::new()),
            }
        }
    };

    if set.spec.rollout.is_at_once() && !set.spec.drain.applies_after(base) {
        return;
    }
    set.rollout = Some(Arc::new(new_rollout(state, set.head, base, kept)));
    events.push(Event::RolloutChanged { set: name.clone(), version: set.head, change: RolloutChange::Begun });
}

/// Returns a new rollout that has reached no member yet.
fn new_rollout(state: &State, version: u64, base: u64, kept: BTreeMap<MachineName, u64>) -> Rollout {
    Rollout {
        version,
        base,
        kept,
        released: BTreeSet::new(),
        forgiven: BTreeSet::new(),
        halted: None,
        stepped_at: state.now(),
        stepped: state.revision(),
    }
}

/// Takes a step that the leader decided.
pub(crate) fn step_rollout(
    state: &mut State,
    name: &SetName,
    version: u64,
    step: &RolloutStep,
    events: &mut Vec<Event>,
) -> Outcome {
    let (set, mut rollout) = rollout_of(state, name, version)?;
    let change = match step {
        RolloutStep::Release(machines) => {
            if rollout.halted.is_some() {
                return Err(Refusal::Outdated(format!("the rollout of config/{name} v{version} is halted")));
            }
            let new: Vec<MachineName> =
                machines.iter().filter(|machine| rollout.released.insert((*machine).clone())).cloned().collect();
            RolloutChange::Released(new)
        }
        RolloutStep::Halt(reason) => {
            rollout.halted = Some(truncate(reason));
            RolloutChange::Halted(truncate(reason))
        }
        RolloutStep::RollBack(reason) => {
            return roll_back(state, name, set, &rollout, &truncate(reason), "leaseward", events);
        }
        RolloutStep::Finish => RolloutChange::Finished,
    };

    Ok(store_rollout(state, name, set, rollout, change, events))
}

/// Applies an operator's action to a rollout.
pub(crate) fn steer_rollout(
    state: &mut State,
    name: &SetName,
    version: u64,
    steer: RolloutAction,
    by: &str,
    events: &mut Vec<Event>,
) -> Outcome {
    if by.len() > TEXT_BYTES_MAX {
        return Err(Refusal::Invalid(format!("`by` must be at most {TEXT_BYTES_MAX} bytes")));
    }

    let (set, mut rollout) = rollout_of(state, name, version)?;
    let change = match steer {
        RolloutAction::Halt => {
            let reason = Failure::from(format!("halted by {by}"));
            rollout.halted = Some(reason.clone());
            RolloutChange::Halted(reason)
        }
        RolloutAction::Resume => {
            rollout.halted = None;
            let failed = state.failed_members(name, &rollout);
            rollout.forgiven.extend(failed);
            RolloutChange::Resumed(by.to_owned())
        }
        RolloutAction::Abort if set.is_way_back(rollout.version) => {
            let reason = "cannot abort this rollout: it is already a rollback";
            return Err(Refusal::Invalid(reason.to_owned()));
        }
        RolloutAction::Abort if rollout.base == 0 => {
            let reason = format!(
                "config/{name} has no version to roll back to: halt the rollout, or publish a corrected \
                     version"
            );
            return Err(Refusal::Invalid(reason));
        }
        RolloutAction::Abort => return roll_back(state, name, set, &rollout, &"aborted".into(), by, events),
        RolloutAction::Finish => RolloutChange::Finished,
    };

    Ok(store_rollout(state, name, set, rollout, change, events))
}

/// Stores an updated rollout, or deletes a finished one.
fn store_rollout(
    state: &mut State,
    name: &SetName,
    mut set: ConfigSet,
    rollout: Rollout,
    change: RolloutChange,
    events: &mut Vec<Event>,
) -> Reply {
    let version = rollout.version;
    let resumed = Rollout { stepped: state.revision(), stepped_at: state.now(), ..rollout };
    set.rollout = (change != RolloutChange::Finished).then(|| Arc::new(resumed));
    store_set(state, name, set);
    events.push(Event::RolloutChanged { set: name.clone(), version, change });
    Reply::Done
}

fn rollout_of(state: &State, name: &SetName, version: u64) -> Result<(ConfigSet, Rollout), Refusal> {
    let set = state.set(name).cloned().ok_or_else(|| not_found("config", name))?;
    match &set.rollout {
        Some(rollout) if rollout.version == version => {
            let rollout = Rollout::clone(rollout);
            Ok((set, rollout))
        }
        _ => Err(Refusal::Outdated(format!("no rollout of config/{name} v{version} is in progress"))),
    }
}

/// Returns the members to roll back, with the version that each keeps until its step.
fn members_to_roll_back(state: &State, name: &SetName, rollout: &Rollout) -> BTreeMap<MachineName, u64> {
    let machines: BTreeSet<&MachineName> = rollout.released.iter().chain(rollout.kept.keys()).collect();
    let retained_version = |machine: &MachineName| {
        let applied = state.sync(name, machine)?.applied;
        let is_newest = applied == rollout.version && rollout.released.contains(machine);
        (is_newest || rollout.kept.get(machine) == Some(&applied)).then(|| (machine.clone(), applied))
    };
    machines.into_iter().filter_map(retained_version).collect()
}

/// Gives all members the base's content under a new number: at once, or in steps if machines must drain from their load
/// balancers.
fn roll_back(
    state: &mut State,
    name: &SetName,
    mut set: ConfigSet,
    rollout: &Rollout,
    reason: &Failure,
    by: &str,
    events: &mut Vec<Event>,
) -> Outcome {
    let Some(base) = set.versions.get(&rollout.base).cloned() else {
        return Err(Refusal::NotFound { kind: "config".into(), name: format!("{name} v{}", rollout.base) });
    };

    set.bad.insert(rollout.version, BadVersion::from(reason.clone()));
    set.head += 1;
    let message = format!("back to v{}: v{} {reason}", rollout.base, rollout.version);
    let version = Version {
        number: set.head,
        parent: rollout.version,
        author: by.to_owned(),
        message: message.clone(),
        at: state.now(),
        revision: state.revision(),
        ..Version::clone(&base)
    };

    let number = set.head;
    // A rollback may exceed the cluster's quota, because it must not wait for free space.
    keep_version(state, name, &mut set, version);

    let kept = if set.spec.drain.applies_after(rollout.base) {
        members_to_roll_back(state, name, rollout)
    } else {
        BTreeMap::new()
    };
    set.rollout = (!kept.is_empty()).then(|| Arc::new(new_rollout(state, number, rollout.base, kept)));
    prune_versions(state, name, &mut set);
    store_set(state, name, set);

    let (set, author) = (name.clone(), by.to_owned());
    events.push(Event::RolloutChanged {
        set: set.clone(),
        version: rollout.version,
        change: RolloutChange::RolledBack(reason.clone()),
    });
    events.push(Event::SetPublished { set, version: number, author, message });
    Ok(Reply::Versions(vec![(name.clone(), number)]))
}

pub(super) fn store_set(state: &mut State, name: &SetName, mut set: ConfigSet) {
    set.modified = state.revision();
    state.config.sets.all.insert(name.clone(), set);
}

fn truncate(failure: &Failure) -> Failure {
    failure.truncated_chars(1024)
}
