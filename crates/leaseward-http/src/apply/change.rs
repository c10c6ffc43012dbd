//! One object's change: its stored form, its commands, and its conflicts. Pure.
//!
//! Invariant: every command names the version that it replaces, so the state machine refuses it after another change.

use std::collections::BTreeMap;
use std::path::Path;

use leaseward_state::config::SetExtension;
use leaseward_state::config::render_inputs::RenderInputs;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::lease::LeaseCommand;
use leaseward_state::notify::{NotifyCommand, ReceiverName, ReceiverSpec};
use leaseward_state::policy::{KeyHistory, Policy, SetKeyHistory, key_history};
use leaseward_state::server::{ServerSpec, is_pruned};
use leaseward_state::service::{ServiceAction, ServiceExtension, ServiceSpec};
use leaseward_state::timer::{TimerCommand, TimerExtension, TimerSpec};
use leaseward_state::{Code, Command, Revision, ServerName, ServiceName, SetName, State, TimerName};

use super::model::{ApplySpecs, SpecChange};
use crate::desired::{Kind, Spec};
use crate::extract::name;
use crate::problem::{
    invalid, {self},
};
use crate::response::Fault;
use crate::timer;

/// An object with its new spec, or with `None` to remove it.
pub(super) enum Target {
    /// With `max_ttl` in milliseconds.
    Policy(Box<Policy>, u64, KeyHistory),
    Receiver(ReceiverName, Option<Box<ReceiverSpec>>),
    Set(SetName, Option<Box<(SetSpec, SetExtension)>>),
    Server(ServerName, Option<Box<ServerSpec>>),
    Service(ServiceName, Option<Box<(ServiceSpec, ServiceExtension)>>),
    Timer(TimerName, Option<Box<(TimerSpec, TimerExtension)>>),
}

pub(super) struct Change {
    /// Its position in the request.
    pub(super) index: u32,
    /// The kind and the name, for messages.
    pub(super) object: String,
    /// The size of its file.
    pub(super) bytes: usize,
    pub(super) is_removal: bool,
    pub(super) target: Target,
}

impl Change {
    pub(super) fn read(state: &State, index: u32, requested: &SpecChange) -> Result<Self, Fault> {
        let unknown =
            || invalid(format!("`path` must be like policy.toml or servers/NAME.toml, not {}", requested.path));
        let (kind, own) = Kind::name_at(Path::new(&requested.path)).ok_or_else(unknown)?;
        let target = match (&requested.toml, requested.remove) {
            (Some(text), false) => stored(state, &own, &Spec::parse(kind, text)?.restored_from(state, &own)?)?,
            (None, true) => match kind {
                Kind::Policy => return Err(invalid("the policy cannot be removed: send an empty `toml`").into()),
                Kind::Receiver => Target::Receiver(name(&own)?, None),
                Kind::Set => Target::Set(name(&own)?, None),
                Kind::Server => Target::Server(name(&own)?, None),
                Kind::Service => Target::Service(name(&own)?, None),
                Kind::Timer => Target::Timer(name(&own)?, None),
            },
            _ => return Err(invalid("a change needs exactly one of `toml` and `remove`").into()),
        };
        let bytes = requested.toml.as_ref().map_or(0, String::len);
        Ok(Self { index, object: kind.object(&own), bytes, is_removal: requested.remove, target })
    }

    /// Returns whether the object keeps running for a while after its removal has begun.
    pub(super) fn stops_gradually(&self) -> bool {
        matches!(self.target, Target::Server(..) | Target::Service(..))
    }

    /// Returns the object's version, and the revision of a change that the version does not show.
    fn current_version(&self, state: &State) -> Option<(u64, Revision)> {
        match &self.target {
            Target::Policy(..) => Some((state.policy().version, Revision(0))),
            Target::Receiver(name, _) => state.receiver(name).map(|it| (it.version, it.created)),
            Target::Set(name, _) => state.set(name).map(|it| {
                (it.spec_version, it.newest().filter(|_| self.is_removal).map_or(it.created, |newest| newest.revision))
            }),
            Target::Server(name, _) => state.server(name).map(|it| (it.version, it.created)),
            Target::Service(name, _) => state.service(name).map(|it| (it.version, it.created)),
            Target::Timer(name, _) => state.timer(name).map(|it| (it.version, it.created)),
        }
    }

    pub(super) fn version_in(&self, state: &State) -> u64 {
        self.current_version(state).map_or(0, |(version, _)| version)
    }

    pub(super) fn is_done(&self, state: &State) -> bool {
        fn matches_stored<S: PartialEq, E: PartialEq + Default>(
            (new_spec, new_extension): &(S, E),
            spec: Option<&S>,
            extension: Option<&E>,
        ) -> bool {
            spec == Some(new_spec) && *extension.unwrap_or(&E::default()) == *new_extension
        }

        match &self.target {
            Target::Policy(new, ttl_ms, history) => {
                **new == *state.policy() && *ttl_ms == state.max_ttl_ms() && *history == key_history(state)
            }
            Target::Receiver(name, Some(new)) => state.receiver_spec(name).is_some_and(|old| **old == **new),
            Target::Set(name, Some(new)) => {
                matches_stored(new, state.set(name).map(|it| &*it.spec), state.set_extension(name))
            }
            Target::Server(name, Some(new)) => {
                state.server(name).is_some_and(|old| old.spec == **new) && !is_pruned(state, name)
            }
            Target::Service(name, Some(new)) => matches_stored(
                new,
                state.service(name).filter(|it| !it.removing).map(|it| &*it.spec),
                state.service_extension(name),
            ),
            Target::Timer(name, Some(new)) => {
                matches_stored(new, state.timer(name).map(|it| &*it.spec), state.timer_extension(name))
            }
            _ => self.current_version(state).is_none(),
        }
    }

    /// Returns whether the change can make a set's members install it again, and the server that this restarts.
    pub(super) fn reinstalls(&self, state: &State) -> Option<(&SetName, Option<ServerName>)> {
        let Target::Set(name, Some(stored)) = &self.target else { return None };
        let old = state.set(name).filter(|set| set.head > 0)?;
        let (spec, extension) = &**stored;
        let [was, is] = [&*old.spec, spec].map(|it| (RenderInputs::of(0, it, &BTreeMap::new()), &it.members));
        let has_same_keys = state.set_extension(name).map_or(&[][..], |old| &old.keys) == extension.keys;
        let restarted = spec.reload.as_ref().and_then(|hook| hook.server.clone().filter(|_| hook.restart));
        let has_moved = state.set_directory(name) != extension.directory.as_deref();
        (was != is || !has_same_keys || has_moved).then_some((name, restarted))
    }

    /// Refuses the change if the object is no longer what the client compared.
    pub(super) fn check_conflict(&self, state: &State, expected: u64, request: &ApplySpecs) -> Result<(), Fault> {
        let (version, changed) = self.current_version(state).unwrap_or((0, Revision(0)));
        let has_other_ttl = matches!(self.target, Target::Policy(..))
            && request.max_ttl.is_some_and(|seen| seen.millis() != state.max_ttl_ms());
        if version == expected && changed.0 <= request.revision.0 && !has_other_ttl {
            return Ok(());
        }
        let reason = format!("{} was changed in the cluster after it was compared", self.object);
        let mut problem = problem::of(Code::VersionConflict, reason);
        problem.current_version = Some(version);
        Err(problem.into())
    }

    /// Returns the commands that make the change in this state.
    pub(super) fn commands(&self, state: &State) -> Vec<Command> {
        let if_version = Some(self.version_in(state));
        let put_set = |set: &SetName, (spec, extension): (SetSpec, SetExtension)| {
            Command::PutSet { set: set.clone(), spec: spec.into(), if_version }
                .extended(extension, state.set_extension(set))
        };

        vec![match &self.target {
            Target::Policy(policy, to_ms, history) => {
                let (from_ms, to_ms) = (state.max_ttl_ms(), *to_ms);
                let ttl = (from_ms != to_ms).then(|| Command::from(LeaseCommand::ReplaceMaxTtl { from_ms, to_ms }));
                let history = (*history != key_history(state)).then(|| SetKeyHistory(history.clone()).into());
                let put = Command::PutPolicy { policy: policy.clone(), if_version };
                return [put].into_iter().chain(ttl).chain(history).collect();
            }
            Target::Receiver(name, Some(spec)) => {
                NotifyCommand::Put { name: name.clone(), spec: spec.clone(), if_version }.into()
            }
            Target::Receiver(name, None) => NotifyCommand::Remove { name: name.clone(), if_version }.into(),
            Target::Set(name, Some(new)) => put_set(name, (**new).clone()),
            // Only a put can name the version of a set's policy.
            Target::Set(name, None) => {
                return vec![put_set(name, Default::default()), Command::RemoveSet { set: name.clone() }];
            }
            Target::Server(name, Some(new)) => put_server(state, name, (**new).clone()),
            Target::Server(name, None) => Command::RemoveServer { server: name.clone(), if_version },
            Target::Service(name, Some(new)) => ServiceAction::Put { spec: new.0.clone(), if_version }
                .on(name)
                .extended(new.1.clone(), state.service_extension(name)),
            Target::Service(name, None) => ServiceAction::Remove { if_version }.on(name),
            Target::Timer(name, Some(new)) => {
                Command::from(TimerCommand::Put(name.clone(), new.0.clone().into(), if_version))
                    .extended(new.1.clone(), state.timer_extension(name))
            }
            Target::Timer(name, None) => TimerCommand::Remove(name.clone(), if_version).into(),
        }]
    }
}

pub(super) fn put_server(state: &State, name: &ServerName, spec: ServerSpec) -> Command {
    let if_version = Some(state.server(name).map_or(0, |server| server.version));
    Command::replace_server(state, name.clone(), spec, if_version)
}

fn stored(state: &State, object_name: &str, spec: &Spec) -> Result<Target, Fault> {
    if spec.name().is_some_and(|specified| specified != object_name) {
        return Err(invalid(format!("`name` must match the name in the path, {object_name}")).into());
    }
    Ok(match spec {
        Spec::Policy(file) => {
            let live = state.policy();
            let new = file.to_policy(&live.into()).into_stored()?;
            let new = Policy { version: live.version, maintenance: live.maintenance.clone(), ..new };
            Target::Policy(new.into(), file.max_ttl.millis(), file.keys().to_stored()?)
        }
        Spec::Receiver(file) => Target::Receiver(name(object_name)?, Some(file.to_stored()?.into())),
        Spec::Set(file) => {
            let set = name(object_name)?;
            let new = file.to_checked(state.set(&set).map_or(&[][..], |old| &old.spec.ignore[..]))?;
            Target::Set(set, Some(new.into()))
        }
        Spec::Server(file) => Target::Server(name(object_name)?, Some(file.to_stored()?.into())),
        Spec::Service(file) => Target::Service(name(object_name)?, Some(file.to_stored()?.into())),
        Spec::Timer(file) => {
            Target::Timer(name(object_name)?, Some(timer::routes::stored(state, &name(object_name)?, file)?.into()))
        }
    })
}
