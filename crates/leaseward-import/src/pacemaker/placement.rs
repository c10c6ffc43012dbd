//! Turns scores and stickiness into `candidates` and `failback`.
//!
//! Pacemaker adds up the scores of colocated resources, and breaks a tie in favour of the node with the fewest
//! resources. `candidates` is a fixed order, so this module makes the same choice once, as for a cluster in which
//! nothing runs yet.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::cib::Cib;
use super::cluster::Cluster;
use super::plan::{Draft, Plan};
use super::{dependents, gaps, values};

/// Pacemaker moves a resource back at once. This delay lets a machine that has just returned settle first.
const FAILBACK: &str = "auto-after 5s";

pub(super) fn choose(cib: &mut Cib<'_>, cluster: &Cluster<'_>, plan: &mut Plan<'_>) {
    let is_symmetric = cluster.properties.flag("symmetric-cluster").unwrap_or(true);
    let allows = |draft: &Draft, node: &usize| draft.scores.get(node).map_or(is_symmetric, |score| *score >= 0);
    let allowed: Vec<BTreeSet<usize>> =
        plan.drafts.iter().map(|draft| (0..cluster.nodes.len()).filter(|node| allows(draft, node)).collect()).collect();

    dependents::check_machines(cib, plan, &allowed);

    let mut groups: Vec<_> = plan.groups().into_iter().collect();
    groups.sort_by_key(|(root, _)| Reverse(plan.drafts[*root].server.priority.unwrap_or(0)));

    // The number of primitives on each node so far, and the first choice for each server.
    let mut load = vec![0; cluster.nodes.len()];
    let mut preferred_nodes = BTreeMap::new();
    for (root, members) in groups {
        let drafts = || members.iter().map(|at| &plan.drafts[*at]);
        let score = |node: usize| drafts().filter_map(|draft| draft.scores.get(&node).copied()).fold(0, values::add);

        // The group can run where all members can, and where the clones that they need have an instance.
        let clones = drafts().flat_map(|draft| &draft.after).filter(|at| plan.is_clone(**at));
        let needed: Vec<_> = members.iter().chain(clones).map(|at| &allowed[*at]).collect();
        let is_usable = |node: usize| needed.iter().all(|nodes| nodes.contains(&node));
        let avoided: BTreeSet<usize> =
            drafts().flat_map(|draft| &draft.apart).filter_map(|at| preferred_nodes.get(at).copied()).collect();

        let mut nodes: Vec<_> = (0..cluster.nodes.len()).collect();
        let is_clone = plan.is_clone(root);
        if !is_clone {
            nodes.sort_by_key(|node| (!is_usable(*node), avoided.contains(node), Reverse(score(*node)), load[*node]));
        }
        let usable: Vec<_> = nodes.iter().copied().filter(|node| is_usable(*node)).collect();

        // A resource returns to a better node if the difference in scores outweighs its stickiness.
        let stickiness = drafts().map(|draft| draft.stickiness).fold(0, values::add);
        let fails_back = matches!(usable[..], [best, next, ..] if score(best) > values::add(score(next), stickiness));
        let size: usize = drafts().map(|draft| draft.primitives).sum();
        usable.iter().take(if is_clone { usize::MAX } else { 1 }).for_each(|node| load[*node] += size);

        for &at in &members {
            let draft = &mut plan.drafts[at];
            let candidates = nodes.iter().filter(|node| allowed[at].contains(node));
            draft.server.candidates = candidates.map(|node| cluster.nodes[*node].machine.clone()).collect();
            draft.server.failback = (fails_back && at == root && !is_clone).then(|| FAILBACK.to_owned());
            preferred_nodes.extend(usable.first().map(|node| (at, *node)));

            // Without `candidates`, a server could run on any machine.
            if usable.is_empty() {
                cib.directives.mark_unsafe(draft.id, gaps::NO_CANDIDATES, &mut draft.server);
            }
            if let Some((id, _)) = draft.instances_max.filter(|(_, max)| *max < usable.len()) {
                cib.directives.mark_unsafe(id, gaps::CLONE_COUNT, &mut draft.server);
            }
        }
    }
}
