//! The poll with which a member follows what the templates of one set have read.
//!
//! Invariants:
//! - Every poll is linearizable, so a member never gets older values than it had, even after a restart.
//! - A machine gets values only as a member of a set with templates. That is decided from the state of the response.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};

use super::query::{machine_inputs, machine_state, selected_machines, workload_inputs};
use super::{InputReads, TemplateInputs};
use crate::access::Permission;
use crate::audit::Principal;
use crate::kv::spec::KeyRange;
use crate::limits::keys::TEMPLATE_BYTES_MAX;
use crate::name::{MachineName, ServerName, SetName};
use crate::poll::{Poll, Respond, Topic};
use crate::state::State;
use crate::token::Revision;

/// A poll that would have more topics than this subscribes to every change instead.
const TOPICS_MAX: usize = 1024;

/// Reads template inputs, or waits until they change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputsPoll {
    /// The set.
    pub set: SetName,
    /// The member, or `None` for a program, whose own token must also reach the keys.
    pub machine: Option<MachineName>,
    /// The version that is rendered. Its publisher's rights apply.
    pub version: u64,
    /// What to read.
    pub reads: InputReads,
    /// The fingerprint of the last response for the same reads. Without it, the node responds at once.
    pub seen: Option<u64>,
}

/// The response to an [`InputsPoll`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputsView {
    /// The revision that was read.
    pub revision: Revision,
    /// Identifies the values. Releases may compute it differently, which costs one needless response.
    pub fingerprint: u64,
    /// The values, unless the poll has seen them.
    pub inputs: Option<TemplateInputs>,
    /// How long changed values must stay the same before the member renders them, in milliseconds.
    #[serde(default, skip_serializing_if = "crate::doc::is_default")]
    pub settle_ms: u64,
}

impl InputsPoll {
    /// Returns the fingerprint, and the values except machines. Those may be thousands, so they are hashed in place.
    fn probe(&self, state: &State) -> Option<(u64, TemplateInputs)> {
        let spec = &state.set(&self.set)?.spec;
        let is_member = |name| state.machine(name).is_some_and(|machine| spec.is_for(&machine.profile.labels));
        if !spec.templates || !self.machine.as_ref().is_none_or(is_member) {
            return None;
        }
        let may_read = |prefix: &str| state.version_may_read(&self.set, self.version, prefix);
        let inputs = workload_inputs(state, &self.set, &self.reads, &may_read, TEMPLATE_BYTES_MAX);
        let mut hasher = DefaultHasher::new();
        inputs.hash(&mut hasher);
        for (name, machine) in selected_machines(state, &self.reads.machines) {
            (name, &machine.profile.address, &machine.profile.labels, machine_state(machine)).hash(&mut hasher);
        }
        Some((hasher.finish(), inputs))
    }
}

impl Poll for InputsPoll {
    fn permits(&self, state: &State, principal: &Principal) -> bool {
        if let Some(machine) = &self.machine {
            return matches!(principal, Principal::Member(own) if own == machine);
        }
        let mut named = self.reads.keys.iter().chain(&self.reads.prefixes);
        let access = state.key_access_of(principal);
        state.grants(principal, &Permission::Look)
            && named.all(|name| access.may_read(&KeyRange::prefix(name.as_str())))
    }

    fn is_unprivileged(&self) -> bool {
        !self.reads.has_keys()
    }

    fn is_secret(&self) -> bool {
        self.reads.has_keys()
    }

    fn is_linearizable(&self) -> bool {
        true
    }

    fn topics(&self) -> Vec<Topic> {
        [Topic::Objects].into_iter().chain(self.reads.has_keys().then_some(Topic::Keys)).collect()
    }

    /// The values name the hosts on which they depend, so these topics hold for as long as the values do.
    fn topics_in(&self, state: &State) -> Vec<Topic> {
        let Some((_, inputs)) = self.seen.and_then(|seen| self.probe(state).filter(|(now, _)| *now == seen)) else {
            return self.topics();
        };
        let InputReads { machines, servers, services, keys, prefixes } = &self.reads;
        let placed = || inputs.servers.values().chain(inputs.services.values());
        let hosts = placed()
            .chain(placed().flat_map(|placement| &placement.instances))
            .filter_map(|placement| placement.machine.as_ref());
        let server_names = servers.names.iter().chain(placed().filter_map(|placement| placement.server.as_ref()));
        let has_instances =
            servers.names.iter().flat_map(|name| name.parse::<ServerName>()).any(|name| state.is_per_machine(&name));

        let mut topics = vec![Topic::Sets];
        topics.extend(self.machine.clone().map(Topic::Machine));
        // A revocation ends the rights of its versions.
        topics.extend(self.reads.has_keys().then_some(Topic::Tokens));
        topics.extend(machines.all.then_some(Topic::Machines));
        topics.extend((servers.all || has_instances).then_some(Topic::Servers));
        topics.extend(services.all.then_some(Topic::Services));
        topics.extend(machines.names.iter().chain(hosts).flat_map(|name| name.parse()).map(Topic::Machine));
        topics.extend(server_names.flat_map(|name| name.parse()).map(Topic::Server));
        topics.extend(services.names.iter().flat_map(|name| name.parse()).map(Topic::Service));
        let watched = keys.iter().map(String::as_str).chain(inputs.readable_parts(prefixes));
        topics.extend(watched.map(|prefix| Topic::KeysUnder(prefix.into())));
        if topics.len() > TOPICS_MAX { self.topics() } else { topics }
    }

    fn has_update(&self, state: &State) -> bool {
        self.seen.is_none() || self.probe(state).map(|(fingerprint, _)| fingerprint) != self.seen
    }
}

impl Respond for InputsPoll {
    /// `None` if the set has no templates, or the machine is not its member.
    type Response = Option<InputsView>;

    fn respond(&self, state: &State) -> Self::Response {
        let (fingerprint, inputs) = self.probe(state)?;
        let full_inputs = || TemplateInputs { machines: machine_inputs(state, &self.reads.machines), ..inputs };
        Some(InputsView {
            revision: state.revision(),
            fingerprint,
            inputs: (self.seen != Some(fingerprint)).then(full_inputs),
            settle_ms: state.set_extension(&self.set).map_or(0, |added| added.settle_ms),
        })
    }
}
