//! Explains a node's role and its effect on the quorum.

use leaseward_state::State;

use super::begin;
use crate::model::{Duration, Explanation, Leasing, Node, NodeRole};

/// Explains a node from the status responses that it and the others have just sent.
pub(crate) fn node(
    state: &State,
    nodes: &[Node],
    node: &Node,
    local_node: &str,
    leader: Option<&str>,
    leasing: &Leasing,
) -> Explanation {
    let name = &node.name;
    let role = match node.role {
        NodeRole::Leader => "is the leader",
        NodeRole::Voter => "is a voter",
        NodeRole::Standby if leasing.database.is_some() => "becomes a voter once it has caught up",
        NodeRole::Standby => {
            "is a standby: it replicates everything, and becomes a voter to replace a lost one or to make the \
             voter count odd"
        }
        NodeRole::Learner => "is a learner: it stores the log and never votes",
    };
    let sentence = match (&node.quarantined, node.up) {
        (Some(_), _) => format!("{name} is running but OUT OF SERVICE."),
        (None, true) => format!("{name} is up and {role}."),
        (None, false) => format!("{name} is UNREACHABLE."),
    };
    let mut explanation = begin(state, "node", name, sentence);

    match &node.quarantined {
        Some(reason) => explanation.because(reason.as_str()),
        None if !node.up => {
            explanation.because(format!("{local_node} failed to get its status from {}", node.peer_address));
            if let Some(reason) = &node.instead {
                explanation.because(format!("another node responds at that address: {reason}"));
                explanation.because(
                    "if its disk was wiped, the node started a new cluster: restart it with `cluster.replace = true`, \
                     or in a program with `Builder::bootstrap`",
                );
            }
        }
        None => {}
    }
    match node.lag {
        Some(0) => explanation.because("the node has every entry of the leader's log"),
        Some(lag) => explanation.because(format!("the node is {lag} entries behind the leader's log")),
        None => {}
    }

    let votes = |node: &Node| matches!(node.role, NodeRole::Leader | NodeRole::Voter);
    let voters: Vec<_> = nodes.iter().filter(|node| votes(node)).collect();
    let (total, up) = (voters.len(), voters.iter().filter(|node| node.up).count());
    let (needed, is_raft) = (leasing.voters_needed, leasing.database.is_none());
    let rule =
        if is_raft { format!("a quorum needs {needed}") } else { "one that can use the database is enough".to_owned() };
    explanation.because(format!("{up} of {total} voters are up; {rule}"));
    if let Some(problem) = leasing.node_problems.get(name) {
        explanation.because(format!("the node cannot use the database: {}", problem.detail));
        explanation.hint(format!("leaseward explain {}", problem.code), "see what to do about the database");
    }
    if leader.is_none() {
        explanation.because(format!("{local_node} knows of no leader"));
    }

    for other in nodes.iter().filter(|other| other.id != node.id) {
        let state = if other.up { "up" } else { "down" };
        let role = match other.role {
            NodeRole::Leader => "leader",
            NodeRole::Voter => "voter",
            NodeRole::Standby => "standby",
            NodeRole::Learner => "learner",
        };
        explanation.fact(&other.name, format!("{role}, {state}"));
    }

    let has_quorum = up >= needed;
    if !node.up && has_quorum {
        explanation.hint(format!("leaseward node rm {name}"), "remove the node if it is permanently lost");
    }
    if !has_quorum && is_raft {
        explanation.because(
            "without a quorum nothing can change, not even membership: restart the voters that are down, with \
             their data",
        );
        explanation.hint("leaseward backup restore --help", "restore a backup if their disks are permanently lost");
    }
    if !node.up && votes(node) && has_quorum && is_raft {
        explanation.because(format!(
            "after {} without contact the node loses its vote: a standby replaces it, or the other voters continue \
             without it",
            Duration::from_millis(state.policy().voter_silence_ms)
        ));
    }
    if node.quarantined.is_some() && !leasing.node_problems.contains_key(name) {
        explanation.hint("leaseward explain LW0603", "see how to bring the node back");
    }
    explanation.hint("leaseward node ls -o wide", "list all nodes");
    explanation
}
