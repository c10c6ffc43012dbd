//! The command and records with which the leader revises placements, and the rules that a running server can violate.
//!
//! [`Cause`] is released and cannot grow. A rearranged server has the nearest cause, and a [`PlannedMove`] beside it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Cause;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::feature::REPLICAS;
use crate::name::{MachineName, ServerName};
use crate::state::State;
use crate::token::{FencingToken, Revision, Term};

/// Moves or stops several servers in one entry, so that room is never made by halves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rearrange {
    /// The server that needs the room, and the machine. `None` if the servers violate their own placement rules.
    pub room_for: Option<(ServerName, MachineName)>,
    /// The servers, with every member of their groups that should run.
    pub departures: Vec<Departure>,
    /// The term of the leader that decided it.
    pub term: Term,
}

/// A server that gives up its machine, or its reservation on one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The server.
    pub server: ServerName,
    /// Its last token, as the leader saw it.
    pub token: Option<FencingToken>,
    /// The version of its spec, as the leader saw it.
    pub version: u64,
    /// Its next machine. `None` stops it until there is room.
    pub to: Option<MachineName>,
}

impl Document for Rearrange {
    fn level(&self) -> u32 {
        REPLICAS
    }
}

impl Rearrange {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Leader(self.term).command("rearrange")
    }
}

/// A placement rule that a running server violates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Violation {
    /// Its machine is not a candidate.
    Candidates,
    /// Its machine lacks this label and value.
    Label(String, String),
    /// This server shares its machine.
    AntiAffinity(ServerName),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Candidates => f.write_str("its machine is not one of its candidates"),
            Self::Label(key, value) => write!(f, "its machine lacks the label {key}={value}"),
            Self::AntiAffinity(other) => write!(f, "it must not share a machine with {other}"),
        }
    }
}

document! {
    /// Why the leader ended an instance. It is kept while its event is, and until the server starts again.
    pub struct PlannedMove {
        /// As in [`Rearrange`].
        pub room_for: Option<(ServerName, MachineName)> = since REPLICAS,
        /// Whether the server had no machine to go to.
        pub stops: bool = since REPLICAS,
    }
}

document! {
    /// The violations that an instance already had when the cluster reached [`REPLICAS`]. An upgrade moves no server.
    pub(crate) struct Exemption {
        pub(crate) token: Option<FencingToken> = since REPLICAS,
        pub(crate) violations: BTreeSet<Violation> = since REPLICAS,
    }
}

document! {
    /// The machines of a series of failures that may outgrow a server's failure history.
    pub(crate) struct TriedMachines {
        /// By their latest failure, oldest first.
        pub(crate) machines: Vec<MachineName> = since REPLICAS,
    }
}

impl State {
    /// Returns the running servers that violate their candidates, labels or anti-affinity, and are not due to stop.
    #[doc(hidden)]
    #[must_use]
    pub fn misplacements(&self) -> BTreeMap<&ServerName, BTreeSet<Violation>> {
        let staying = || {
            let staying = self.servers().filter(|(_, server)| server.is_staying());
            staying.filter_map(|(name, server)| Some((name, &server.spec, &server.assignment()?.machine)))
        };
        let neighbours = LazyCell::new(|| {
            let names = staying().flat_map(|(name, _, at)| [((at, name), name), ((at, self.defined_as(name)), name)]);
            names.collect::<BTreeMap<_, _>>()
        });
        let mut found = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, spec, at) in staying() {
            let listed = if spec.candidates.is_empty() { &self.policy().candidates } else { &spec.candidates };
            if !listed.is_empty() && !listed.contains(at) {
                found.entry(name).or_default().insert(Violation::Candidates);
            }
            for (key, value) in &spec.labels {
                if self.machine(at).is_some_and(|machine| machine.profile.labels.get(key) != Some(value)) {
                    found.entry(name).or_default().insert(Violation::Label(key.clone(), value.clone()));
                }
            }
            for other in &spec.apart_from {
                let Some(other) = neighbours.get(&(at, other)).copied().filter(|other| *other != name) else {
                    continue;
                };
                found.entry(name).or_default().insert(Violation::AntiAffinity(other.clone()));
                found.entry(other).or_default().insert(Violation::AntiAffinity(name.clone()));
            }
        }
        found
    }

    /// Returns whether a violation is older than feature level 24, so that it causes no move.
    #[doc(hidden)]
    #[must_use]
    pub fn tolerates(&self, name: &ServerName, violation: &Violation) -> bool {
        let known = self.servers.exemptions.get(name).zip(self.server(name));
        self.feature_level() < REPLICAS
            || known.is_some_and(|(it, server)| it.token == server.last_token && it.violations.contains(violation))
    }

    /// Returns why the leader moved or stopped a server in this entry, if it was a [`Rearrange`].
    #[doc(hidden)]
    #[must_use]
    pub fn planned_move(&self, name: &ServerName, revision: Revision) -> Option<&PlannedMove> {
        self.servers.planned_moves.get(&(name.clone(), revision)).map(|found| &**found)
    }

    /// Returns the servers for which room was made since their last start, each with the machine.
    #[doc(hidden)]
    pub fn room_claims(&self) -> impl Iterator<Item = &(ServerName, MachineName)> {
        self.servers.planned_moves.iter().filter_map(|((_, revision), planned)| {
            planned.room_for.as_ref().filter(|(name, _)| self.has_not_started_since(name, *revision))
        })
    }

    pub(super) fn has_not_started_since(&self, name: &ServerName, revision: Revision) -> bool {
        self.server(name).is_some_and(|server| server.last_token.is_none_or(|token| token.revision() < revision))
    }

    /// Returns the server for which this one is stopping, or has stopped, with no machine to go to.
    #[doc(hidden)]
    #[must_use]
    pub fn preempted_by(&self, name: &ServerName) -> Option<&ServerName> {
        let server = self.server(name)?;
        if server.assignment().is_some_and(|at| at.moving.as_ref().is_none_or(|to| to.cause != Cause::Dependency)) {
            return None;
        }
        let later = self.servers.planned_moves.range((name.clone(), server.last_token?.revision())..);
        let (_, planned) = later.take_while(|((other, _), _)| other == name).last()?;
        planned.room_for.as_ref().filter(|_| planned.stops).map(|(other, _)| other)
    }

    /// Returns the machines of a server's latest long series of failures, least recently tried first.
    #[doc(hidden)]
    #[must_use]
    pub fn tried_machines(&self, name: &ServerName) -> &[MachineName] {
        self.servers.tried.get(name).map_or(&[][..], |tried| &tried.machines[..])
    }
}
