//! Read-only queries about per-machine servers, and what their names mean in other specs.

use std::sync::Arc;

use super::{Instance, instance_name};
use crate::name::{MachineName, ServerName};
use crate::server::{Server, ServerSpec};
use crate::service::ServiceSpec;
use crate::state::State;

impl State {
    /// Returns the per-machine servers, which [`State::servers`] omits.
    pub fn per_machine_servers(&self) -> impl Iterator<Item = (&ServerName, &Server)> {
        let names = self.servers.extensions.iter().filter(|(_, added)| added.per_machine);
        names.filter_map(|(name, _)| Some((name, self.server(name)?)))
    }

    /// Returns whether a server has `per_machine` set. Its instances do not.
    #[must_use]
    pub fn is_per_machine(&self, name: &ServerName) -> bool {
        self.servers.extensions.get(name).is_some_and(|added| added.per_machine)
    }

    /// Returns the record of a server that is an instance of a per-machine server.
    #[must_use]
    pub fn instance(&self, name: &ServerName) -> Option<&Instance> {
        self.servers.instances.get(name).map(Arc::as_ref)
    }

    /// Returns the name by which specs refer to a server: for an instance, that of its per-machine server.
    #[must_use]
    pub fn defined_as<'a>(&'a self, name: &'a ServerName) -> &'a ServerName {
        self.instance(name).map_or(name, |instance| &instance.of)
    }

    /// Returns the instances of a per-machine server, in the order of its `candidates`, and then by name.
    #[must_use]
    pub fn instances(&self, definition_name: &ServerName) -> Vec<(&ServerName, &Server, &Instance)> {
        let Some(definition) = self.server(definition_name) else { return Vec::new() };
        let with_prefix = self
            .servers
            .instances
            .range(definition_name.clone()..)
            .take_while(|(name, _)| name.as_str().starts_with(definition_name.as_str()));
        let matching = with_prefix.filter(|(_, instance)| instance.of == *definition_name);
        let mut instances: Vec<_> = matching.filter_map(|(name, it)| Some((name, self.server(name)?, &**it))).collect();
        let listed = self.listed_machines(&definition.spec);
        instances
            .sort_by_cached_key(|(.., it)| listed.iter().position(|other| *other == it.machine).unwrap_or(usize::MAX));
        instances
    }

    /// Returns a per-machine server's instance on a machine, if it has one.
    #[must_use]
    pub fn instance_on(&self, definition_name: &ServerName, machine: &MachineName) -> Option<&ServerName> {
        let (name, instance) = self.servers.instances.get_key_value(&instance_name(definition_name, machine).ok()?)?;
        (instance.of == *definition_name).then_some(name)
    }

    pub(crate) fn listed_machines<'a>(&'a self, spec: &'a ServerSpec) -> &'a [MachineName] {
        if spec.candidates.is_empty() { &self.policy().candidates } else { &spec.candidates }
    }

    /// Returns whether a known machine matches a spec's `candidates` and `labels`.
    #[must_use]
    pub fn selects(&self, spec: &ServerSpec, machine: &MachineName) -> bool {
        let (listed, Some(record)) = (self.listed_machines(spec), self.machine(machine)) else { return false };
        (listed.is_empty() || listed.contains(machine))
            && spec.labels.iter().all(|(key, value)| record.profile.labels.get(key) == Some(value))
    }

    /// Returns the servers that may host a service, in order. A per-machine server stands for all its instances.
    #[must_use]
    pub fn service_candidates(&self, spec: &ServiceSpec) -> Vec<ServerName> {
        spec.candidates.iter().flat_map(|name| self.expand(name)).cloned().collect()
    }

    pub(crate) fn expand<'a>(&'a self, name: &'a ServerName) -> Vec<&'a ServerName> {
        if !self.is_per_machine(name) {
            return vec![name];
        }
        self.instances(name).into_iter().map(|(name, ..)| name).collect()
    }

    /// Returns the per-machine servers that a server names in `after` or `with`.
    pub fn local_prerequisites<'a>(&'a self, name: &ServerName) -> impl Iterator<Item = &'a ServerName> + use<'a> {
        self.servers.relations.after.names.neighbours(self.defined_as(name)).filter(|other| self.is_per_machine(other))
    }

    /// Returns a local prerequisite that has no healthy instance on `machine`.
    #[must_use]
    pub fn local_blocker(&self, name: &ServerName, machine: &MachineName) -> Option<&ServerName> {
        self.local_prerequisites(name)
            .find(|other| self.instance_on(other, machine).is_none_or(|local| self.ready_host(local).is_none()))
    }

    fn location(&self, name: &ServerName) -> Option<&MachineName> {
        self.instance(name)
            .map(|instance| &instance.machine)
            .or_else(|| Some(&self.server(name)?.assignment()?.machine))
    }

    /// Returns the servers that start directly before this one. A per-machine server stands for its local instance.
    pub(crate) fn direct_prerequisites(&self, name: &ServerName) -> Vec<&ServerName> {
        let named = self.servers.relations.after.names.neighbours(self.defined_as(name));
        let resolve = |other| match self.is_per_machine(other) {
            true => self.instance_on(other, self.location(name)?),
            false => Some(other),
        };
        named.filter_map(resolve).collect()
    }

    /// The inverse of [`State::direct_prerequisites`].
    pub(crate) fn direct_dependents(&self, name: &ServerName) -> Vec<&ServerName> {
        let referrers = self.servers.relations.after.named_by.neighbours(self.defined_as(name));
        let Some(Instance { machine, .. }) = self.instance(name) else {
            return referrers.flat_map(|other| self.expand(other)).collect();
        };
        let resolve =
            |other| self.instance_on(other, machine).or((self.location(other) == Some(machine)).then_some(other));
        referrers.filter_map(resolve).collect()
    }
}
