//! The servers while they are being translated, and the links between them.
//!
//! Invariant: the links are ones that the cluster accepts. `after` and `with` have no cycle, a group is not too large,
//! and `anti_affinity` does not split a group. A method returns `false` instead of breaking that.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::limits::GROUP_MEMBERS_MAX;

use super::cib::Cib;
use crate::report::{Gap, Id};
use crate::spec::Server;

/// A server, and what decides its placement. The links hold indexes into [`Plan::drafts`].
pub(super) struct Draft {
    pub(super) server: Server,
    /// The element that the report blames for the server as a whole.
    pub(super) id: Id,
    /// The number of primitives in it, and the sum of their stickiness.
    pub(super) primitives: usize,
    pub(super) stickiness: i64,
    /// The score of each node, unless no constraint names that node.
    pub(super) scores: BTreeMap<usize, i64>,
    /// A clone's `clone-max`.
    pub(super) instances_max: Option<(Id, usize)>,
    /// Whether it is a clone whose orders concern only the instances on one node.
    pub(super) is_interleaved: bool,
    /// The servers that Pacemaker colocates it with. `with` joins the same groups, but loses the direction.
    pub(super) primaries: BTreeSet<usize>,
    pub(super) with: Option<usize>,
    pub(super) after: BTreeSet<usize>,
    /// The servers on the other side of an `anti_affinity`, whichever has the key.
    pub(super) apart: BTreeSet<usize>,
}

impl Draft {
    pub(super) fn new(id: Id, server: Server) -> Self {
        let (scores, primaries, after, apart) = Default::default();
        Self {
            server,
            id,
            primitives: 1,
            stickiness: 0,
            scores,
            instances_max: None,
            is_interleaved: false,
            primaries,
            with: None,
            after,
            apart,
        }
    }

    /// Returns whether it has only addresses and mounts.
    pub(super) fn is_passive(&self) -> bool {
        self.server.command.is_none() && self.server.unit.is_none() && self.server.ocf.is_none()
    }

    /// Makes it a valid spec that does nothing, so that other specs can refer to it.
    pub(super) fn placeholder(&mut self, cib: &mut Cib<'_>, gap: Gap) {
        self.server.command = Some(vec!["/bin/false".to_owned()]);
        cib.directives.mark_unsafe(self.id, gap, &mut self.server);
    }
}

/// What the ID of a resource stands for in a constraint.
#[derive(Clone, Default)]
pub(super) struct Target {
    /// It is empty for a resource without a spec.
    pub(super) servers: Vec<usize>,
    /// The servers start in their order, and each needs the one before.
    pub(super) is_ordered: bool,
    pub(super) is_fence_device: bool,
}

impl Target {
    /// Returns the servers that start first.
    pub(super) fn heads(&self) -> &[usize] {
        if self.is_ordered { self.servers.get(..1).unwrap_or_default() } else { &self.servers }
    }

    /// Returns the servers that run only when the whole resource does.
    pub(super) fn tails(&self) -> &[usize] {
        if self.is_ordered { &self.servers[self.servers.len().saturating_sub(1)..] } else { &self.servers }
    }
}

/// A constraint between two servers.
pub(super) struct Link {
    pub(super) id: Id,
    pub(super) dependent: usize,
    pub(super) primary: usize,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    pub(super) drafts: Vec<Draft>,
    pub(super) targets: BTreeMap<&'a str, Target>,
    /// The resources that each tag or template stands for.
    pub(super) lists: BTreeMap<&'a str, Vec<&'a str>>,
    pub(super) top_level: Vec<&'a str>,
    /// The orders after a clone.
    pub(super) clone_orders: Vec<Link>,
    /// The negative colocations.
    pub(super) separations: Vec<Link>,
}

impl Plan<'_> {
    /// Returns the resources that an ID stands for, or nothing if it is unknown.
    pub(super) fn resolve(&self, id: &str) -> Option<Vec<Target>> {
        let Some(list) = self.lists.get(id) else { return self.targets.get(id).map(|target| vec![target.clone()]) };
        let expanded = list.iter().flat_map(|id| self.lists.get(id).map_or(std::slice::from_ref(id), Vec::as_slice));
        Some(expanded.filter_map(|id| self.targets.get(id).cloned()).collect())
    }

    pub(super) fn mark_unsafe(&mut self, cib: &mut Cib<'_>, id: Id, gap: Gap, servers: &[usize]) {
        cib.directives.needs_work(id, gap);
        servers.iter().for_each(|at| cib.directives.mark_unsafe(id, gap, &mut self.drafts[*at].server));
    }

    pub(super) fn is_clone(&self, at: usize) -> bool {
        self.drafts[at].server.per_machine
    }

    /// Returns the member of a server's group that has no `with`.
    pub(super) fn root(&self, at: usize) -> usize {
        std::iter::successors(Some(at), |at| self.drafts[*at].with).last().unwrap_or(at)
    }

    /// Returns the members of each group, by its root.
    pub(super) fn groups(&self) -> BTreeMap<usize, Vec<usize>> {
        let mut groups: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        (0..self.drafts.len()).for_each(|at| groups.entry(self.root(at)).or_default().push(at));
        groups
    }

    fn group(&self, root: usize) -> Vec<usize> {
        (0..self.drafts.len()).filter(|at| self.root(*at) == root).collect()
    }

    /// Starts `then` after `first`.
    pub(super) fn order(&mut self, cib: &Cib<'_>, then: usize, first: usize) -> bool {
        let (mut stack, mut seen) = (vec![first], BTreeSet::new());
        while let Some(at) = stack.pop() {
            if at == then || !cib.charge(1) {
                return false;
            }
            stack.extend(self.drafts[at].after.iter().filter(|earlier| seen.insert(**earlier)));
        }

        if self.drafts[then].after.insert(first) {
            let name = self.drafts[first].server.name.clone();
            self.drafts[then].server.after.push(name);
        }
        true
    }

    /// Runs `dependent` only where `primary` runs.
    pub(super) fn colocate(&mut self, cib: &Cib<'_>, dependent: usize, primary: usize) -> bool {
        self.drafts[dependent].primaries.insert(primary);
        let (dependent_root, primary_root) = (self.root(dependent), self.root(primary));
        if dependent_root == primary_root {
            return true;
        }
        // `after` on a per-machine server means its local instance. An instance cannot follow a server that moves.
        if self.is_clone(primary) {
            return self.order(cib, dependent, primary);
        }
        if self.is_clone(dependent) || !cib.charge(self.drafts.len() / 8) {
            return false;
        }

        let (members, others) = (self.group(dependent_root), self.group(primary_root));
        let is_split = members.iter().any(|at| others.iter().any(|other| self.drafts[*at].apart.contains(other)));
        if is_split || members.len() + others.len() > GROUP_MEMBERS_MAX {
            return false;
        }
        // A server has one `with`, so the root joins for its whole group.
        self.drafts[dependent_root].with = Some(primary);
        self.drafts[dependent_root].server.with = Some(self.drafts[primary].server.name.clone());
        true
    }

    /// Keeps two servers on different machines.
    pub(super) fn separate(&mut self, id: Id, dependent: usize, primary: usize) -> bool {
        if self.is_clone(dependent) || self.is_clone(primary) || self.root(dependent) == self.root(primary) {
            return false;
        }
        self.separations.push(Link { id, dependent, primary });
        if self.drafts[dependent].apart.insert(primary) {
            self.drafts[primary].apart.insert(dependent);
            let name = self.drafts[primary].server.name.clone();
            self.drafts[dependent].server.anti_affinity.push(name);
        }
        true
    }
}
