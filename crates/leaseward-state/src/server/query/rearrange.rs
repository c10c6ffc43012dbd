//! Read-only queries about misplaced, displaced and repeatedly failing servers.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use crate::feature::REPLICAS;
use crate::name::{MachineName, ServerName};
use crate::server::Cause;
use crate::server::rearrange::{PlannedMove, Violation};
use crate::state::State;
use crate::token::Revision;

impl State {
    /// Returns the running servers that violate their candidates, labels or anti-affinity, and are not due to stop.
    #[must_use]
    pub fn misplacements(&self) -> BTreeMap<&ServerName, BTreeSet<Violation>> {
        let staying = || {
            let staying = self.servers().filter(|(_, server)| server.is_staying());
            staying.filter_map(|(name, server)| Some((name, &server.spec, &server.assignment()?.machine)))
        };

        // `apart_from` may name a per-machine server, so an instance is also indexed under its definition's name.
        let neighbours = LazyCell::new(|| {
            let names = staying().flat_map(|(name, _, machine_name)| {
                [((machine_name, name), name), ((machine_name, self.defined_as(name)), name)]
            });
            names.collect::<BTreeMap<_, _>>()
        });

        let mut violations = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, spec, machine_name) in staying() {
            let listed = if spec.candidates.is_empty() { &self.policy().candidates } else { &spec.candidates };
            if !listed.is_empty() && !listed.contains(machine_name) {
                violations.entry(name).or_default().insert(Violation::Candidates);
            }

            for (key, value) in &spec.labels {
                if self.machine(machine_name).is_some_and(|machine| machine.profile.labels.get(key) != Some(value)) {
                    violations.entry(name).or_default().insert(Violation::Label(key.clone(), value.clone()));
                }
            }

            for other in &spec.apart_from {
                let Some(other) = neighbours.get(&(machine_name, other)).copied().filter(|other| *other != name) else {
                    continue;
                };
                violations.entry(name).or_default().insert(Violation::AntiAffinity(other.clone()));
                violations.entry(other).or_default().insert(Violation::AntiAffinity(name.clone()));
            }
        }

        violations
    }

    /// Returns whether a violation is older than feature level 24, so that it causes no move.
    #[must_use]
    pub fn tolerates(&self, name: &ServerName, violation: &Violation) -> bool {
        let exemption = self.servers.exemptions.get(name).zip(self.server(name));
        self.feature_level() < REPLICAS
            || exemption.is_some_and(|(it, server)| it.token == server.last_token && it.violations.contains(violation))
    }

    /// Returns why the leader moved or stopped a server in this entry, if it was a `Rearrange`.
    #[must_use]
    pub fn planned_move(&self, name: &ServerName, revision: Revision) -> Option<&PlannedMove> {
        self.servers.planned_moves.get(&(name.clone(), revision)).map(|found| &**found)
    }

    /// Returns the servers for which capacity was freed since their last start, each with the machine.
    pub fn room_claims(&self) -> impl Iterator<Item = &(ServerName, MachineName)> {
        self.servers.planned_moves.iter().filter_map(|((_, revision), planned)| {
            planned.room_for.as_ref().filter(|(name, _)| self.has_not_started_since(name, *revision))
        })
    }

    pub(crate) fn has_not_started_since(&self, name: &ServerName, revision: Revision) -> bool {
        self.server(name).is_some_and(|server| server.last_token.is_none_or(|token| token.revision() < revision))
    }

    /// Returns the server for which this one is stopping, or has stopped, with no machine to go to.
    #[must_use]
    pub fn preempted_by(&self, name: &ServerName) -> Option<&ServerName> {
        let server = self.server(name)?;
        if server
            .assignment()
            .is_some_and(|assignment| assignment.moving.as_ref().is_none_or(|to| to.cause != Cause::Dependency))
        {
            return None;
        }
        let later = self.servers.planned_moves.range((name.clone(), server.last_token?.revision())..);
        let (_, planned) = later.take_while(|((other, _), _)| other == name).last()?;
        planned.room_for.as_ref().filter(|_| planned.stops).map(|(other, _)| other)
    }

    /// Returns the machines of a server's latest long series of failures, least recently tried first.
    #[must_use]
    pub fn tried_machines(&self, name: &ServerName) -> &[MachineName] {
        self.servers.tried.get(name).map_or(&[][..], |tried| &tried.machines[..])
    }
}
