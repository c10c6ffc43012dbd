//! Finds the problems of nodes and of the quorum.

use leaseward_raft::{NodeInfo, Replica};
use leaseward_state::notify::Problem;
use leaseward_state::{Code, State, UnixMillis};

use super::kinds::{
    Kind, {self},
};
use super::sites;
use super::text::duration_text;
use crate::limits::CLOCK_OFFSET_WARN_MS;
use crate::survey::{Survey, SurveyedNode};

const LIST_NODES: &str = "leaseward node ls -o wide";

pub(super) fn no_leader(replica: &Replica, now_ms: u64) -> Problem {
    let age_ms = replica.state_age().map(|age| age.as_millis() as u64);
    let ago = age_ms.map_or_else(String::new, |age| format!(", {} ago", duration_text(age)));
    let text = format!(
        "leases, servers and machines are shown as of the last contact with a leader{ago}; servers are stopped on \
         every machine that cannot renew its session"
    );
    let next = format!("leaseward explain node/{}", replica.status().name);
    let since = age_ms.map(|age| UnixMillis(now_ms.saturating_sub(age)));
    Problem { since, ..kinds::NO_LEADER.of_cluster("voters", text, &next) }
}

pub(super) fn find(survey: &Survey, state: &State, has_database: bool) -> Vec<Problem> {
    let (voters, others): (Vec<_>, Vec<_>) = survey.nodes.iter().partition(|node| node.votes);
    let mut problems: Vec<_> = voters.iter().flat_map(|node| node_problems(survey, node)).collect();
    if let [alone] = voters[..]
        && others.iter().any(|node| !node.response.is_up)
    {
        let text = format!("{} is the only voter: losing it stops the cluster", alone.info.name);
        problems.push(kinds::SINGLE_VOTER.of_cluster("voters", text, LIST_NODES));
    }
    problems.extend(others.iter().flat_map(|node| node_problems(survey, node)));
    problems.extend(survey.broken_links().into_iter().map(broken_link));
    problems.extend(missing_votes(voters.len(), &others, sites::voters_wanted(survey, state), has_database));
    problems.extend(clock_offset(survey));
    problems
}

fn node_problems(survey: &Survey, node: &SurveyedNode) -> Vec<Problem> {
    let (name, response, mut problems) = (&node.info.name, &node.response, Vec::new());
    let coded =
        |kind: Kind, code: &str, text: String| kind.of("node", name, text).then(format!("leaseward explain {code}"));
    if !response.is_up {
        problems.push(down(survey, node));
    } else if let Some((code, reason)) = &response.database_problem {
        let text = format!("node {name} cannot use the database, so it cannot lead: {reason} ({code})");
        problems.push(coded(kinds::DATABASE_UNUSABLE, code, text));
    } else if node.is_behind {
        problems.push(behind(survey, node));
    } else if let Some(progress) = survey.transfer_to(node.id) {
        problems.push(kinds::NODE_CATCHING_UP.of("node", name, format!("node {name} is catching up: {progress}")));
    }

    if response.is_disk_full {
        let text = format!("the disk of node {name} is full: the node cannot store config or lead (LW0605)");
        problems.push(coded(kinds::DISK_FULL, Code::DiskFull.as_str(), text));
    } else if node.votes && response.is_up && response.lacks_content {
        // A node that does not vote gets no vote without the content.
        let description = "it is fetching the rest, and logs any blob that no voter has (LW0801)";
        let text = format!("voter {name} may be missing config content: {description}");
        problems.push(coded(kinds::CONTENT_MISSING, Code::ContentMissing.as_str(), text));
    }
    if let Some(sizes) = response.health.low_disk.as_ref().filter(|_| !response.is_disk_full) {
        let text = format!("the disk of node {name} is low on space: {sizes} ({})", Code::DiskFull);
        problems.push(coded(kinds::DISK_LOW, Code::DiskFull.as_str(), text));
    }
    if let Some(reason) = &response.health.slow_disk {
        let text =
            format!("the disk of node {name} is slow or stalled: {reason}; check that disk ({})", Code::DiskSlow);
        problems.push(coded(kinds::DISK_SLOW, Code::DiskSlow.as_str(), text));
    }
    if let Some(why) = &response.health.unauthenticated_database {
        let text = format!(
            "node {name} uses the leasing database without authenticating it, and the upgrade cannot be finished \
             until that ends: {why}"
        );
        let next = format!("leaseward explain {}", Code::DatabaseSetup);
        problems.push(kinds::DEFAULT_CHANGES.of("node", name, text).then(next));
    }
    if !response.health.etcd_limits.is_empty() {
        let text = format!("the etcd port of node {name} uses {}", response.health.etcd_limits.join(", and "));
        problems.push(kinds::ETCD_NEAR_LIMIT.of("node", name, text).then("leaseward token ls"));
    }

    // A node checks itself only every few seconds, so a caller with old data may have joined since.
    let has_joined = |problem: &Problem| {
        problem.kind == kinds::EARLIER_GENERATION.name && survey.nodes.iter().any(|it| it.info.name == problem.place)
    };
    let local = response.health.problems.iter().flatten();
    problems.extend(local.filter(|problem| node.may_vote() && !has_joined(problem)).cloned());
    problems
}

fn down(survey: &Survey, node: &SurveyedNode) -> Problem {
    let name = &node.info.name;
    let text = match (&node.response.out_of_service, &node.response.instead) {
        (Some(reason), _) if node.votes => format!("voter {name} is out of service: {reason}"),
        (Some(reason), _) => format!("node {name} is out of service: {reason}"),
        (None, _) if !node.votes => format!("non-voting node {name} is unreachable"),
        (None, Some(reason)) => format!("voter {name} is unreachable; another node responds at its address: {reason}"),
        (None, None) => format!("voter {name} is unreachable"),
    };
    // A standby counts, because the autopilot soon turns a lost voter into one. A replacement may have the same name.
    let is_replaced = survey.nodes.iter().any(|other| other.info.name == *name && other.response.is_up);
    let kind = if node.may_vote() && !is_replaced { kinds::VOTER_LOST } else { kinds::NODE_UNREACHABLE };
    kind.of("node", name, text)
}

/// Describes a voter that has not caught up, with the cause if one is known.
fn behind(survey: &Survey, node: &SurveyedNode) -> Problem {
    let (name, leader) = (&node.info.name, survey.nodes.iter().find(|node| node.leads));
    let health = leader.map(|leader| &leader.response.health);
    let is_cut_off = health.is_some_and(|health| health.unreachable.contains(&node.id));
    let cause = is_cut_off
        .then(|| "the leader cannot reach it".to_owned())
        .or_else(|| health?.failed_transfers.get(&node.id).cloned())
        .or_else(|| {
            node.response.health.slow_disk.as_ref().map(|reason| format!("its disk is slow or stalled: {reason}"))
        });
    if let Some(cause) = cause {
        return kinds::VOTER_BEHIND.of(
            "node",
            name,
            format!("voter {name} cannot catch up, so it is no spare: {cause}"),
        );
    }

    // Until a node has replayed its log, it reports an empty one.
    let is_empty = node.response.status.as_ref().is_some_and(|(status, _)| status.last_index == 0);
    let text = match survey.transfer_to(node.id) {
        Some(progress) => format!("voter {name} is still catching up, and is no spare yet: {progress}"),
        None if is_empty => format!("voter {name} is still starting, and cannot vote yet"),
        None => format!("voter {name} is still catching up, and is no spare yet"),
    };
    kinds::VOTER_STARTING.of("node", name, text)
}

fn broken_link((from, to): (&SurveyedNode, &SurveyedNode)) -> Problem {
    let (from, NodeInfo { name, peer_address, .. }) = (&from.info.name, &to.info);
    let text =
        format!("voter {from} cannot reach voter {name} at {peer_address}, so the two may fail to elect a leader");
    kinds::VOTERS_APART.of("node", from, text).on(name)
}

/// Names the nodes that should vote and do not yet, so that fewer may fail than there are nodes for.
fn missing_votes(voters: usize, others: &[&SurveyedNode], voters_max: u32, has_database: bool) -> Option<Problem> {
    let waiting = others.iter().filter(|node| node.response.is_up && node.may_vote());
    let names: Vec<_> = waiting.map(|node| node.info.name.as_str()).collect();
    let may_vote = (voters + names.len()).min(voters_max as usize);
    // With Raft, an even number of voters tolerates no more losses than one less.
    let target = if has_database { voters + names.len() } else { may_vote.saturating_sub(1) | 1 };
    (!names.is_empty() && target > voters).then(|| {
        let text = format!("only {voters} of {target} nodes are voters so far: waiting for {}", names.join(" and "));
        kinds::VOTERS_MISSING.of_cluster("voters", text, LIST_NODES)
    })
}

/// Names the two clocks that differ most, because either may be the wrong one.
fn clock_offset(survey: &Survey) -> Option<Problem> {
    let clocks = || survey.nodes.iter().filter_map(|node| Some((node.response.ahead_ms?, &node.info.name)));
    let (min, behind) = clocks().min()?;
    let (max, ahead) = clocks().max()?;
    (max.abs_diff(min) > CLOCK_OFFSET_WARN_MS).then(|| {
        let text = format!(
            "the clock of node {ahead} is {} ahead of node {behind}, which affects timers and the expiry of tokens and \
             certificates; check time synchronization on both",
            duration_text(max.abs_diff(min))
        );
        kinds::CLOCK_OFFSET.of_cluster("clocks", text, "leaseward doctor")
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leaseward_raft::VotingEligibility;
    use leaseward_raft::net::wire::NodeStatus;
    use leaseward_state::notify::RenewalGap;

    use super::*;
    use crate::survey::NodeResponse;

    /// `1` votes, `2s` is a standby, `3sx` is one that does not respond, `4l` is a learner, and `5b` is behind.
    fn survey(text: &str) -> Survey {
        let node = |flags: &str| SurveyedNode {
            id: flags[..1].parse().unwrap(),
            info: NodeInfo {
                name: format!("n{}", &flags[..1]),
                peer_address: String::new(),
                api_address: String::new(),
                standing: if flags.contains('l') { VotingEligibility::Learner } else { VotingEligibility::Voter },
                replaces: None,
            },
            leads: flags == "1",
            votes: !flags.contains(['s', 'l']),
            lag: None,
            is_behind: flags.contains('b'),
            response: NodeResponse { is_up: !flags.contains('x'), ..NodeResponse::default() },
        };
        Survey { nodes: text.split(' ').map(node).collect() }
    }

    fn ids(text: &str, has_database: bool) -> String {
        Vec::from_iter(find(&survey(text), &State::default(), has_database).iter().map(Problem::id)).join(" ")
    }

    #[test]
    fn lost_nodes_and_missing_votes_are_found() {
        for (nodes, expected) in [
            ("1", ""),
            ("1 2s", ""),
            ("1 2s 3s", "voters_missing:cluster/voters"),
            ("1 2 3s", "voters_missing:cluster/voters"),
            ("1 2s 3l", ""),
            ("1 2 3 4s", ""),
            ("1 2 3 4 5 6s 7s", ""),
            ("1 2 3x 4s", "voter_lost:node/n3"),
            ("1 2 3x 3s", "node_unreachable:node/n3"),
            ("1 2 3 4lx", "node_unreachable:node/n4"),
            ("1 2s 3sx", "single_voter:cluster/voters voter_lost:node/n3"),
        ] {
            assert_eq!(ids(nodes, false), expected, "{nodes}");
        }
    }

    #[test]
    fn voter_that_is_behind_is_no_spare_and_a_problem_with_its_cause() {
        let mut nodes = survey("1 2 3b");
        assert_eq!((nodes.spare_voters(2), ids("1 2 3b", false).as_str()), (0, "voter_starting:node/n3"));

        nodes.nodes[0].response.health.failed_transfers.insert(3, "read-only file system".into());
        let [problem] = &find(&nodes, &State::default(), false)[..] else { panic!("not one problem") };
        assert!(problem.kind == "voter_behind" && problem.text.ends_with("read-only file system"), "{problem:?}");
    }

    #[test]
    fn voter_with_a_stalled_disk_is_no_spare_but_one_with_a_slow_disk_is() {
        let mut nodes = survey("1 2 3");
        let counts = |nodes: &Survey| (nodes.spare_voters(2), nodes.voters_without(&["n1".to_owned()]));
        nodes.nodes[2].response.health.slow_disk = Some("a sync takes 300 ms".into());
        assert_eq!(counts(&nodes), (1, (2, 2)));

        nodes.nodes[2].response.health.is_disk_stalled = true;
        assert_eq!(counts(&nodes), (0, (1, 1)));
    }

    #[test]
    fn broken_link_costs_one_spare_unless_a_voter_of_it_is_down() {
        for (text, needed, spare, problems) in [("1 2 3", 2, 0, 1), ("1 2 3 4 5", 3, 1, 1), ("1 2 3x 4 5", 3, 1, 0)] {
            let mut nodes = survey(text);
            (nodes.nodes[1].response.health.unreachable, nodes.nodes[2].response.health.unreachable) =
                (vec![3], vec![2]);
            assert_eq!((nodes.spare_voters(needed), nodes.broken_links().len()), (spare, problems), "{text}");
        }
    }

    #[test]
    fn voters_that_remain_must_reach_each_other() {
        let mut nodes = survey("1 2 3");
        nodes.nodes[1].response.health.unreachable = vec![3];
        let without = |name: &str| nodes.voters_without(&[name.to_owned()]);
        assert_eq!(["n1", "n2", "other"].map(without), [(2, 1), (2, 2), (3, 3)]);
    }

    #[test]
    fn leader_behind_a_broken_link_is_found_through_a_node_that_renews() {
        let mut nodes = survey("1x 2 3");
        let status = NodeStatus { leader: Some(1), ..NodeStatus::default() };
        nodes.nodes[2].response.status = Some((status, Duration::ZERO));
        for (reached, ended_ago_ms, expected) in [(1, Some(0), Some((3, 1))), (1, None, None), (2, Some(0), None)] {
            let health = &mut nodes.nodes[2].response.health;
            health.reached = vec![reached];
            health.renewal_gap = Some(RenewalGap { ended_ago_ms, ..RenewalGap::default() });
            assert_eq!(nodes.node_with_leader().map(|(node, leader)| (node.id, leader.id)), expected);
        }
    }

    #[test]
    fn node_that_has_joined_again_is_not_of_an_earlier_generation() {
        let mut nodes = survey("1 2 3");
        let outdated = |name| kinds::EARLIER_GENERATION.of_cluster("voters", "", "").on(name);
        nodes.nodes[0].response.health.problems = Some(vec![outdated("n2"), outdated("n4")]);
        assert_eq!(find(&nodes, &State::default(), false), [outdated("n4")]);
    }

    #[test]
    fn with_a_database_every_node_should_vote() {
        assert_eq!([ids("1 2", true), ids("1 2s", true)], ["", "voters_missing:cluster/voters"]);
    }

    #[test]
    fn only_a_large_clock_offset_is_a_problem() {
        let with_offset = |ms| {
            let mut both = survey("1 2");
            (both.nodes[0].response.ahead_ms, both.nodes[1].response.ahead_ms) = (Some(0), Some(ms));
            clock_offset(&both)
        };
        assert_eq!(with_offset(1_000), None);
        assert!(with_offset(-3_000).unwrap().text.contains("node n1 is 3s ahead of node n2"));
    }
}
