//! Relations between servers: `after` orders them, and `with` joins them into a group that shares a machine.
//!
//! Invariants: neither relation has a cycle, and both name only servers that exist. An instance has no edges: those of
//! its per-machine server apply to it.

use std::collections::BTreeSet;

use imbl::{OrdMap, OrdSet};

use crate::name::{ServerName, ServiceName};

/// Directed edges between servers.
#[derive(Debug, Clone, Default)]
pub(super) struct Edges(pub(super) OrdMap<ServerName, OrdSet<ServerName>>);

impl Edges {
    pub(super) fn neighbours<'a>(&'a self, name: &ServerName) -> impl Iterator<Item = &'a ServerName> + use<'a> {
        self.0.get(name).into_iter().flatten()
    }

    /// Returns the servers that can be reached from `name`, nearest first.
    pub(super) fn reachable(&self, name: &ServerName) -> Vec<&ServerName> {
        reachable(name, |name| self.neighbours(name))
    }
}

/// Returns the servers that repeated steps reach from `name`, nearest first.
pub(super) fn reachable<'a, I>(name: &ServerName, step: impl Fn(&ServerName) -> I) -> Vec<&'a ServerName>
where
    I: IntoIterator<Item = &'a ServerName>,
{
    let mut reached: Vec<_> = step(name).into_iter().collect();
    let (mut seen, mut next): (BTreeSet<_>, _) = (reached.iter().copied().collect(), 0);
    while let Some(name) = reached.get(next).copied() {
        reached.extend(step(name).into_iter().filter(|other| seen.insert(*other)));
        next += 1;
    }
    reached
}

/// One relation, indexed in both directions.
#[derive(Debug, Clone, Default)]
pub(super) struct Relation {
    pub(super) names: Edges,
    pub(super) named_by: Edges,
}

impl Relation {
    fn set(&mut self, name: &ServerName, targets: &[ServerName]) {
        for old in self.names.0.remove(name).into_iter().flatten() {
            let rest = self.named_by.0.remove(&old).unwrap_or_default().without(name);
            if !rest.is_empty() {
                self.named_by.0.insert(old, rest);
            }
        }
        for target in targets {
            self.names.0.entry(name.clone()).or_default().insert(target.clone());
            self.named_by.0.entry(target.clone()).or_default().insert(name.clone());
        }
    }
}

/// An index of the specs, so that planning parses no options.
#[derive(Debug, Clone, Default)]
pub(super) struct Relations {
    pub(super) after: Relation,
    pub(super) with: Relation,
    /// The servers whose `with` names each service.
    pub(super) companions: OrdMap<ServiceName, OrdSet<ServerName>>,
}

impl Relations {
    pub(super) fn set(&mut self, name: &ServerName, after: &[ServerName], with: Option<ServerName>) {
        self.after.set(name, after);
        self.with.set(name, with.as_slice());
    }

    pub(super) fn set_service(&mut self, name: &ServerName, service: Option<&ServiceName>) {
        let old = self.companions.iter().find(|(_, servers)| servers.contains(name));
        if let Some((old, rest)) = old.map(|(old, servers)| (old.clone(), servers.without(name))) {
            self.companions.remove(&old);
            self.companions.extend((!rest.is_empty()).then_some((old, rest)));
        }
        if let Some(service) = service {
            self.companions.entry(service.clone()).or_default().insert(name.clone());
        }
    }

    pub(super) fn group(&self, name: &ServerName) -> Vec<&ServerName> {
        let stored_name = || self.with.named_by.0.get_key_value(name).map(|(name, _)| name);
        let Some(root) = self.with.names.reachable(name).pop().or_else(stored_name) else { return Vec::new() };
        [vec![root], self.with.named_by.reachable(root)].concat()
    }
}
