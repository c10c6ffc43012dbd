//! Computes effective priorities. A server is as important as the most important server that needs it, by `with` or
//! `after`.
//!
//! Invariant: a server outranks neither its group nor its prerequisites, so displacements form no cycle.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leaseward_state::{ServerName, State};

use super::{Member, should_run};

#[derive(Default)]
pub(crate) struct Priorities<'a> {
    /// Only those above the lowest.
    raised: BTreeMap<&'a ServerName, i32>,
    /// `None` if no server should run.
    lowest: Option<i32>,
}

impl<'a> Priorities<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let enabled = || state.servers().filter(|(_, server)| should_run(server));
        let lowest = enabled().map(|(_, server)| server.spec.priority).min();
        let mut sources: Vec<_> = enabled().filter(|(_, server)| Some(server.spec.priority) > lowest).collect();
        sources.sort_by_key(|(_, server)| Reverse(server.spec.priority));

        // Sources are visited by falling priority, so the first priority that reaches a server is its highest.
        let mut raised: BTreeMap<&ServerName, i32> = BTreeMap::new();
        for source @ (_, source_server) in sources {
            let mut open = vec![source];
            while let Some((name, server)) = open.pop() {
                if raised.contains_key(name) {
                    debug_assert!(raised[name] >= source_server.spec.priority, "{name} inherited too low a priority");
                    continue;
                }
                raised.insert(name, source_server.spec.priority);
                open.extend(state.group(name));
                // A stopped or failed member needs no prerequisites.
                if should_run(server) {
                    open.extend(state.prerequisites(name));
                }
            }
        }

        Self { raised, lowest }
    }

    pub(crate) fn effective(&self, (name, server): Member<'_>) -> i32 {
        self.raised.get(name).copied().or(self.lowest).unwrap_or(server.spec.priority)
    }

    /// Returns whether a server's priority is above the lowest, so that it may have servers to displace.
    pub(crate) fn is_raised(&self, name: &ServerName) -> bool {
        self.raised.contains_key(name)
    }
}
