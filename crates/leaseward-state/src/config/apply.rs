//! Publishes and removes config sets, and records the members' sync reports.

mod lost_content;
pub(crate) mod places;
pub(crate) mod program;
mod restore;
mod retention;
pub(crate) mod rollout;

use std::sync::Arc;

use self::retention::prune_versions;
use self::rollout::{begin_rollout, pin_set, store_set};
use super::{Config, MemberSync, SyncState, Version};
use crate::command::{Command, Outcome, PublishSet, Reply};
use crate::config::extension::SetExtension;
use crate::config::inputs::rights::prune_rights;
use crate::config::render_inputs::{RenderInputs, ReportContext};
use crate::config::set::{ConfigSet, ForgottenSet, MemberReport};
use crate::event::Event;
use crate::limits::{
    ATOMIC_COMMANDS_MAX, DELTA_BYTES_MAX, FILES_MAX, REMOVED_SETS_MAX, RESTORE_SKIPPED_VERSIONS, SET_BYTES_MAX,
    SETS_MAX, TEXT_BYTES_MAX,
};
use crate::name::{MachineName, SetName};
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, not_found};
use crate::session::Owner;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};

stored!(Config: sets, extensions, rights, removed, syncs, programs, places; bytes);

impl Capability for Config {
    const HOOKS: Hooks = Hooks {
        loaded: |state| state.config.count_bytes(),
        check_invariants: check_sets,
        session_ended: |state, session, _| drop(state.config.programs.remove(&session.id)),
        machine_removed: remove_member,
        restored: restore::restore_sets,
        ..Hooks::NONE
    };
}

impl DocRow for SetExtension {
    const TABLE: &str = "set_extensions";
    type Key = SetName;
}

/// Publishes new versions of several sets, all or none.
pub(crate) fn publish_sets(
    state: &mut State,
    sets: &[PublishSet],
    author: &str,
    message: &str,
    events: &mut Vec<Event>,
) -> Outcome {
    if sets.is_empty() || sets.len() > ATOMIC_COMMANDS_MAX {
        return Err(Refusal::Invalid(format!("publish takes 1 to {ATOMIC_COMMANDS_MAX} sets")));
    }
    if author.len() > TEXT_BYTES_MAX || message.len() > TEXT_BYTES_MAX {
        return Err(Refusal::Invalid(format!("author and message must each be at most {TEXT_BYTES_MAX} bytes")));
    }
    for (i, set) in sets.iter().enumerate() {
        if sets[..i].iter().any(|other| other.set == set.set) {
            return Err(Refusal::Invalid(format!("config/{} is listed twice", set.set)));
        }
        check_publish(state, set)?;
    }

    // The quota is checked after old versions have been pruned. A refusal then undoes every set.
    let bytes_before = state.config_bytes();
    state.atomically(events, |state, events| {
        let versions = sets
            .iter()
            .map(|publish| (publish.set.clone(), add_version(state, publish, author, message, events)))
            .collect();
        check_config_bytes(state, bytes_before).map(|()| Reply::Versions(versions))
    })
}

/// Refuses growth beyond the policy's byte quota. If usage already exceeds a quota that was set later, a change that
/// adds nothing is still accepted. Pruned versions do not count.
fn check_config_bytes(state: &State, bytes_before: u64) -> Result<(), Refusal> {
    let (bytes_after, max) = (state.config_bytes(), state.policy().config_bytes_max);
    if max > 0 && bytes_after > max && bytes_after > bytes_before {
        return Err(Refusal::ConfigFull { has: bytes_before, would: bytes_after, max });
    }
    Ok(())
}

fn check_publish(state: &State, publish: &PublishSet) -> Result<(), Refusal> {
    if publish.files > FILES_MAX || publish.bytes > SET_BYTES_MAX {
        return Err(Refusal::Invalid(format!(
            "config/{} has {} files and {} bytes; the limits are {FILES_MAX} files and {SET_BYTES_MAX} bytes",
            publish.set, publish.files, publish.bytes
        )));
    }

    let existing = state.set(&publish.set);
    if let Some(quota) = existing.and_then(|set| set.spec.quota_bytes)
        && publish.bytes > quota
    {
        return Err(Refusal::Invalid(format!(
            "config/{} would have {} bytes, and its quota is {quota}; make it smaller, or raise `quota` with `config policy`",
            publish.set, publish.bytes
        )));
    }

    let current = existing.map_or(0, |set| set.head);
    if existing.is_none() && state.config.sets.all.len() >= SETS_MAX {
        return Err(Refusal::TooMany { what: "config sets".into(), max: SETS_MAX as u64 });
    }

    if let Some(delta) = &publish.delta
        && delta.bytes.as_slice().len() > DELTA_BYTES_MAX
    {
        let size = delta.bytes.as_slice().len();
        let reason = format!("the delta of config/{} has {size} bytes; the limit is {DELTA_BYTES_MAX}", publish.set);
        return Err(Refusal::Invalid(reason));
    }

    // A delta is usable only if its base is the newest version.
    let mut bases = publish.parent.into_iter().chain(publish.delta.iter().map(|delta| delta.base));
    match bases.find(|base| *base != current) {
        Some(expected) => {
            Err(Refusal::Version { kind: "config".into(), name: publish.set.to_string(), expected, current })
        }
        None => Ok(()),
    }
}

fn add_version(state: &mut State, publish: &PublishSet, author: &str, message: &str, events: &mut Vec<Event>) -> u64 {
    let mut set = state.set(&publish.set).cloned().unwrap_or_else(|| ConfigSet::new(state.revision()));
    let parent = set.head;
    set.head = if parent == 0 { first_version_number(state, &publish.set) } else { parent + 1 };
    let version = Version {
        number: set.head,
        parent,
        manifest: publish.manifest,
        files: publish.files,
        bytes: publish.bytes,
        author: author.to_owned(),
        message: message.to_owned(),
        at: state.now(),
        revision: state.revision(),
        delta: publish.delta.clone(),
    };

    let number = set.head;
    keep_version(state, &publish.set, &mut set, version);
    events.push(Event::SetPublished {
        set: publish.set.clone(),
        version: number,
        author: author.to_owned(),
        message: message.to_owned(),
    });

    begin_rollout(state, &mut set, parent, events, &publish.set);
    prune_versions(state, &publish.set, &mut set);
    store_set(state, &publish.set, set);

    // The new publisher's rights replace those of an earlier one.
    state.config.rights.remove(&(publish.set.clone(), publish.manifest));
    prune_rights(state, &publish.set);
    number
}

/// Returns a set's first version number. It exceeds those of a removed set of the same name, and any that members may
/// have received after the backup from which this cluster was restored.
fn first_version_number(state: &mut State, name: &SetName) -> u64 {
    let restores = u64::from(state.generation().0);
    let removed_head = state.config.removed.remove(name).map_or(0, |set| set.head);
    (restores * RESTORE_SKIPPED_VERSIONS).max(removed_head) + 1
}

/// Records the last version number of a removed set.
fn record_removed_set(state: &mut State, name: &SetName, head: u64) {
    state.config.removed.insert(name.clone(), ForgottenSet { head, removed: state.revision() });
    if state.config.removed.len() > REMOVED_SETS_MAX
        && let Some(oldest) =
            state.config.removed.iter().min_by_key(|(_, set)| set.removed).map(|(name, _)| name.clone())
    {
        state.config.removed.remove(&oldest);
    }
}

/// Keeps a version under its number.
fn keep_version(state: &mut State, name: &SetName, set: &mut ConfigSet, version: Version) {
    state.config.sets.changed_versions.push((name.clone(), version.number));
    state.config.bytes += version.bytes;
    set.versions.insert(version.number, Arc::new(version));
}

pub(crate) fn remove_set(state: &mut State, name: &SetName, events: &mut Vec<Event>) -> Outcome {
    let set = state.config.sets.all.remove(name).ok_or_else(|| not_found("config", name))?;

    let members: Vec<_> = state.members_of(name, &set).map(|(machine, _)| machine.clone()).collect();
    for machine in members {
        state.machines.orders_changed(&machine, state.revision());
    }
    if set.head > 0 {
        record_removed_set(state, name, set.head);
    }

    state.config.bytes -= set.bytes();
    state.config.sets.changed_versions.extend(set.versions.keys().map(|number| (name.clone(), *number)));
    state.config.extensions.remove(name);
    prune_rights(state, name);
    state.config.syncs.remove_where(|(set, _), _| set == name);
    state.config.programs.remove_where(|_, program| program.report.set == *name);
    events.push(Event::SetRemoved { set: name.clone() });
    Ok(Reply::Done)
}

pub(crate) fn report_sync(
    state: &mut State,
    machine: &MachineName,
    sets: &[(SetName, u64, SyncState)],
    inputs: Option<&RenderInputs>,
    events: &mut Vec<Event>,
) -> Outcome {
    let session = state.machine(machine).ok_or_else(|| not_found("machine", machine))?.session;
    let context = inputs.map(|inputs| Arc::new(ReportContext { terms: inputs.clone(), session }));

    for (set, applied, status) in sets {
        if state.set(set).is_none() {
            continue;
        }

        let key = (set.clone(), machine.clone());
        let existing = state.config.syncs.get(&key);
        let unchanged = existing.filter(|existing| existing.sync.applied == *applied && existing.sync.state == *status);
        if unchanged.is_some_and(|unchanged| unchanged.context == context) {
            continue;
        }
        // The received byte count is current status, not history.
        let has_changed = existing.is_none_or(|existing| {
            existing.sync.applied != *applied || !existing.sync.state.is_like(status) || existing.context != context
        });

        // A repeated report keeps its age, so that the same drift is not adopted twice.
        let sync = unchanged.map_or_else(
            || {
                Arc::new(MemberSync {
                    applied: *applied,
                    state: status.clone(),
                    reported: state.revision(),
                    at: state.now(),
                })
            },
            |unchanged| Arc::clone(&unchanged.sync),
        );
        state.config.syncs.insert(key, MemberReport { sync, context: context.clone() });

        if has_changed {
            events.push(Event::SyncReported {
                machine: machine.clone(),
                set: set.clone(),
                applied: *applied,
                state: status.clone(),
            });
        }
    }

    Ok(Reply::Done)
}

fn remove_member(state: &mut State, name: &MachineName, events: &mut Vec<Event>) {
    state.config.syncs.remove_where(|(_, machine), _| machine == name);
    state.config.places.remove(name);
    // Otherwise the pins would apply to the next machine of this name.
    let pinning = state.sets().filter(|(_, set)| set.pins.contains_key(&Some(name.clone())));
    for set in pinning.map(|(set, _)| set.clone()).collect::<Vec<_>>() {
        // The set and the machine exist, so this is not refused.
        pin_set(state, &set, Some(name), None, events).ok();
    }
}

fn check_sets(state: &State) -> Result<(), String> {
    for (name, set) in state.sets() {
        if set.versions.get_max().map_or(0, |(number, _)| *number) != set.head {
            return Err(format!("config/{name} lacks its newest version {}", set.head));
        }
    }
    let bytes: u64 = state.config.sets.all.values().map(ConfigSet::bytes).sum();
    if bytes != state.config_bytes() {
        return Err(format!("the config sets have {bytes} bytes and are counted as {}", state.config_bytes()));
    }
    check_programs(state)
}

fn check_programs(state: &State) -> Result<(), String> {
    for (session, program) in state.programs() {
        let set = &program.report.set;
        let owner = state.session(session).map(|session| &session.owner);
        if !matches!(owner, Some(Owner::Client(_))) || state.set(set).is_none() {
            return Err(format!(
                "a program watches config/{set} under session {session}, but the set or the client session \
                 does not exist"
            ));
        }
    }
    Ok(())
}

impl Command {
    /// Returns the policies and pins in this command, except those of sets that it also removes.
    #[must_use]
    pub fn set_changes(&self) -> Vec<&Self> {
        match self {
            Self::PutSet { .. } | Self::PinSet { .. } => vec![self],
            Self::As { command, .. }
            | Self::Authorized { command, .. }
            | Self::FromHost { command, .. }
            | Self::Extended { put: command, .. } => command.set_changes(),
            Self::Atomic { commands, .. } => {
                let is_removed = |change: &Self| {
                    let (Self::PutSet { set: changed, .. } | Self::PinSet { set: changed, .. }) = change else {
                        return false;
                    };
                    commands.iter().any(|other| matches!(other, Self::RemoveSet { set } if set == changed))
                };
                commands.iter().flat_map(Self::set_changes).filter(|change| !is_removed(change)).collect()
            }
            _ => Vec::new(),
        }
    }
}
