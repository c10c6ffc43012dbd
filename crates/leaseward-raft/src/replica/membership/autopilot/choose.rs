//! Chooses the voters. Pure: no clock and no network.
//!
//! Invariants, with Raft:
//! - Whenever autopilot changes the number of voters, the result is odd.
//! - A change is made only if a majority of the resulting voters is reachable.
//! - The leader is a voter. A healthy voter gives up its vote only to spread the votes over more sites.
//! - The number of voters never grows if that gives one site a majority which it did not have.

use std::collections::BTreeSet;

use crate::replica::membership::sites::Site;
use crate::types::{NodeId, VotingEligibility};

/// Whether the leader can reach a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reachability {
    /// The node responds.
    Up,
    /// The node is briefly unreachable.
    Unreachable,
    /// The node refuses connections, and may be restarting. It is replaced only if another node is ready.
    Refusing,
    /// The node has been unreachable for too long, or is proven dead. It loses its vote even without a replacement.
    Lost,
}

/// A node, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VoterCandidate {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) eligibility: VotingEligibility,
    pub(super) site: Site,
    pub(super) votes: bool,
    pub(super) reachability: Reachability,
    /// The node responds steadily, and has caught up on the log and the content.
    pub(super) ready: bool,
    /// The node that this one replaces, after a lost disk or at an operator's request.
    pub(super) replaces: Option<NodeId>,
}

/// The limits on the number of voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bounds {
    pub(super) min: usize,
    pub(super) max: usize,
}

/// The new set of voters, with the reason for the change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VoterChoice {
    pub(super) voters: BTreeSet<NodeId>,
    /// A completed replacement: the new node, and the old one, which is to be removed.
    pub(super) settled: Option<(NodeId, NodeId)>,
    pub(super) why: String,
}

/// Returns the voters to change to, if they differ from the current ones. With `in_maintenance`, no voter is replaced
/// for being unreachable.
pub(super) fn choose(
    candidates: &[VoterCandidate],
    leader: NodeId,
    bounds: Bounds,
    in_maintenance: bool,
) -> Option<VoterChoice> {
    let voters: BTreeSet<NodeId> =
        candidates.iter().filter(|candidate| candidate.votes).map(|candidate| candidate.id).collect();
    let is_up = |id: &&NodeId| {
        candidates.iter().any(|candidate| candidate.id == **id && candidate.reachability == Reachability::Up)
    };
    let has_quorum = |voters: &BTreeSet<NodeId>| voters.iter().filter(is_up).count() * 2 > voters.len();

    let mut takeovers = candidates.iter().filter_map(|replacement| take_over(candidates, &voters, replacement));
    if let Some(choice) = takeovers.find(|choice| has_quorum(&choice.voters)) {
        return Some(choice);
    }

    let absent = |candidate: &VoterCandidate, counts_refusing: bool| match candidate.reachability {
        Reachability::Up | Reachability::Unreachable => false,
        Reachability::Refusing => counts_refusing && !in_maintenance,
        Reachability::Lost => !in_maintenance,
    };
    // A voter that refuses connections keeps its vote unless a ready node can take it.
    let without_refusing = pick(candidates, leader, bounds, Priority::Voters, |candidate| absent(candidate, true));
    let with_refusing = pick(candidates, leader, bounds, Priority::Voters, |candidate| absent(candidate, false));
    let chosen = if without_refusing.len() >= with_refusing.len() { without_refusing } else { with_refusing };

    let shrinks_too_far = chosen.len() < voters.len() && chosen.len() < bounds.min;
    if chosen == voters || shrinks_too_far || !has_quorum(&chosen) {
        return None;
    }
    let why = reason(candidates, &voters, &chosen);
    Some(VoterChoice { voters: chosen, settled: None, why })
}

/// Returns voters that are spread better over the sites, if there are such and all of them are reachable. Call it when
/// [`choose`] has nothing to change.
pub(super) fn spread(candidates: &[VoterCandidate], leader: NodeId, bounds: Bounds) -> Option<VoterChoice> {
    let names = |is_named: &dyn Fn(&VoterCandidate) -> bool| {
        Vec::from_iter(candidates.iter().filter(|it| is_named(it)).map(|it| it.name.as_str())).join(" and ")
    };
    let voters = pick(candidates, leader, bounds, Priority::Sites, |_| false);
    let demoted = names(&|candidate| candidate.votes && !voters.contains(&candidate.id));
    let promoted = names(&|candidate| !candidate.votes && voters.contains(&candidate.id));
    let are_up =
        candidates.iter().all(|it| it.reachability == Reachability::Up || !it.votes && !voters.contains(&it.id));

    let why = match promoted.is_empty() {
        true => format!("moved {demoted} to standby, so that no site holds a majority of the votes"),
        false if demoted.is_empty() => format!("promoted {promoted}"),
        false => format!("promoted {promoted} in place of {demoted}, to spread the votes over the sites"),
    };
    let is_change = !(demoted.is_empty() && promoted.is_empty());
    (is_change && are_up && voters.len() >= SPREAD_VOTERS_MIN).then_some(VoterChoice { voters, settled: None, why })
}

/// Returns a change of voters for a backend that needs no majority: every eligible node votes, reachable or not.
pub(super) fn choose_all(candidates: &[VoterCandidate]) -> Option<VoterChoice> {
    let voters: BTreeSet<NodeId> =
        candidates.iter().filter(|candidate| candidate.votes).map(|candidate| candidate.id).collect();
    candidates.iter().find_map(|replacement| take_over(candidates, &voters, replacement)).or_else(|| {
        let eligible = candidates.iter().filter(|candidate| {
            (candidate.votes || candidate.ready) && candidate.eligibility != VotingEligibility::Learner
        });
        let chosen: BTreeSet<NodeId> = eligible.map(|candidate| candidate.id).collect();
        let why = reason(candidates, &voters, &chosen);
        (chosen != voters && !chosen.is_empty()).then_some(VoterChoice { voters: chosen, settled: None, why })
    })
}

/// Returns the change in which `candidate` replaces another node, as soon as it is ready. If it votes already, an
/// earlier replacement was interrupted, and the old node is still a member.
fn take_over(
    candidates: &[VoterCandidate],
    voters: &BTreeSet<NodeId>,
    candidate: &VoterCandidate,
) -> Option<VoterChoice> {
    let old = candidate.replaces.filter(|_| candidate.ready || candidate.votes)?;
    let mut after = voters.clone();
    if after.remove(&old) && candidate.eligibility != VotingEligibility::Learner {
        after.insert(candidate.id);
    }
    let why = match candidates.iter().find(|candidate| candidate.id == old) {
        Some(other) if other.name != candidate.name => format!("{} replaces {}", candidate.name, other.name),
        _ => format!("{} rejoined with a new disk", candidate.name),
    };
    (!after.is_empty()).then_some(VoterChoice { voters: after, settled: Some((candidate.id, old)), why })
}

/// What counts first when more nodes could vote than are needed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    /// The current voters keep their votes.
    Voters,
    /// The sites get equal shares.
    Sites,
}

/// Fewer voters survive the loss of no site.
const SPREAD_VOTERS_MIN: usize = 3;

fn pick(
    candidates: &[VoterCandidate],
    leader: NodeId,
    bounds: Bounds,
    priority: Priority,
    absent: impl Fn(&VoterCandidate) -> bool,
) -> BTreeSet<NodeId> {
    let eligible = |candidate: &&VoterCandidate| {
        let is_available =
            if candidate.votes { !absent(candidate) } else { candidate.ready && candidate.replaces.is_none() };
        is_available && candidate.eligibility != VotingEligibility::Learner
    };
    let mut eligible: Vec<&VoterCandidate> = candidates.iter().filter(eligible).collect();

    let least = if priority == Priority::Voters { eligible.iter().filter(|it| it.votes).count() } else { 0 };

    // Rank the nodes one by one, because each choice changes the shares of the sites.
    let mut ranked: Vec<&VoterCandidate> = Vec::new();
    let key = |ranked: &[&VoterCandidate], candidate: &VoterCandidate| {
        let share = ranked.iter().filter(|other| other.site == candidate.site).count();
        // One witness is a site that no other node can stand for. A second one is only a poor leader.
        let site = (share, (candidate.site == Site::Witness) != (share == 0));
        // Drop an unreachable voter first. Without a reachable one instead, the next failure would stop the cluster.
        let health = (!candidate.votes, candidate.reachability != Reachability::Up);
        (candidate.id != leader, (priority == Priority::Sites).then_some(site), health, site, candidate.id)
    };
    while let Some(best) = (0..eligible.len()).min_by_key(|index| key(&ranked, eligible[*index])) {
        ranked.push(eligible.swap_remove(best));
    }

    // An even number of voters tolerates no more failures than the odd number below it. Three that survive the loss of
    // any site are better than five that do not, because standbys replace single nodes.
    let odd = |count: usize| if count.is_multiple_of(2) { count.saturating_sub(1) } else { count };
    let most = odd(ranked.len().min(bounds.max));
    let is_spread =
        |count: &usize| Site::with_majority(&Vec::from_iter(ranked[..*count].iter().map(|it| &it.site))).is_none();
    let mut counts = (odd(least).max(bounds.min).max(SPREAD_VOTERS_MIN)..=most).rev().step_by(2);
    ranked[..counts.find(is_spread).unwrap_or(most)].iter().map(|candidate| candidate.id).collect()
}

fn reason(candidates: &[VoterCandidate], before: &BTreeSet<NodeId>, after: &BTreeSet<NodeId>) -> String {
    let names = |predicate: &dyn Fn(&VoterCandidate) -> bool| {
        let names: Vec<&str> = candidates
            .iter()
            .filter(|candidate| predicate(candidate))
            .map(|candidate| candidate.name.as_str())
            .collect();
        names.join(" and ")
    };
    let is_removed = |candidate: &VoterCandidate| before.contains(&candidate.id) && !after.contains(&candidate.id);
    let is_down =
        |candidate: &VoterCandidate| matches!(candidate.reachability, Reachability::Refusing | Reachability::Lost);
    let demoted = names(&|candidate| is_removed(candidate) && candidate.eligibility == VotingEligibility::Learner);
    let lost = names(&|candidate| is_removed(candidate) && is_down(candidate));
    let promoted = names(&|candidate| after.contains(&candidate.id) && !before.contains(&candidate.id));

    match (demoted.is_empty(), lost.is_empty(), promoted.is_empty()) {
        (false, ..) => format!("demoted {demoted}"),
        (_, false, false) => format!("lost contact with {lost}, replaced by {promoted}"),
        (_, false, true) => format!("lost contact with {lost}; no replacement is available"),
        (_, true, false) => format!("promoted {promoted}"),
        (_, true, true) => format!("moved {} to standby to keep an odd number of voters", names(&is_removed)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const DEFAULT_BOUNDS: Bounds = Bounds { min: 1, max: 5 };

    /// Parses nodes. `3`: a reachable voter; `3s`: a ready standby; `3?`: briefly unreachable; `3g`: refuses
    /// connections; `3x`: lost. A final `w` makes it a witness, `l` a learner, and `b` a standby that is not ready.
    /// A capital letter is its zone.
    fn candidates(text: &str) -> Vec<VoterCandidate> {
        text.split(' ')
            .map(|token| {
                let has_flag = |flag: char| token.contains(flag);
                let id = token.trim_end_matches(|c: char| !c.is_ascii_digit()).parse().expect("a number");
                let zone = token.chars().find(char::is_ascii_uppercase).map(|zone| Site::Zone(zone.into()));
                VoterCandidate {
                    id,
                    name: format!("n{id}"),
                    site: if has_flag('w') { Site::Witness } else { zone.unwrap_or(Site::Unknown(id)) },
                    eligibility: match (has_flag('w'), has_flag('l')) {
                        (true, _) => VotingEligibility::Witness,
                        (_, true) => VotingEligibility::Learner,
                        _ => VotingEligibility::Voter,
                    },
                    votes: !has_flag('s') && !has_flag('b'),
                    reachability: match (has_flag('?'), has_flag('g'), has_flag('x')) {
                        (true, ..) => Reachability::Unreachable,
                        (_, true, _) => Reachability::Refusing,
                        (.., true) => Reachability::Lost,
                        _ => Reachability::Up,
                    },
                    ready: has_flag('s'),
                    replaces: None,
                }
            })
            .collect()
    }

    fn describe_choice(text: &str, bounds: Bounds) -> String {
        let nodes = candidates(text);
        match choose(&nodes, 1, bounds, false).or_else(|| spread(&nodes, 1, bounds)) {
            None => "no change".into(),
            Some(choice) => {
                let voters: Vec<_> = choice.voters.iter().map(ToString::to_string).collect();
                format!("{}: {}", voters.join(" "), choice.why)
            }
        }
    }

    #[test]
    fn voter_count_is_odd_and_lost_voters_are_replaced() {
        for (nodes, expected) in [
            ("1", "no change"),
            ("1 2s", "no change"),
            ("1 2s 3b", "no change"),
            ("1 2s 3s", "1 2 3: promoted n2 and n3"),
            ("1 2s 3s 4s", "1 2 3: promoted n2 and n3"),
            ("1 2 3 4s", "no change"),
            ("1 2 3 4s 5s", "1 2 3 4 5: promoted n4 and n5"),
            ("1 2 3 4 5 6s 7s", "no change"),
            ("1 2", "1: moved n2 to standby to keep an odd number of voters"),
            ("1 2 3 4", "1 2 3: moved n4 to standby to keep an odd number of voters"),
            ("1 2? 3 4", "1 3 4: moved n2 to standby to keep an odd number of voters"),
            ("1 2 3?", "no change"),
            ("1 2 3? 4s", "no change"),
            ("1 2 3g", "no change"),
            ("1 2 3g 4s", "1 2 4: lost contact with n3, replaced by n4"),
            ("1 2 3x 4s", "1 2 4: lost contact with n3, replaced by n4"),
            ("1 2 3x 4b", "1: lost contact with n3; no replacement is available"),
            ("1 2 3x", "1: lost contact with n3; no replacement is available"),
            ("1 2 3 4x 5", "1 2 3: lost contact with n4; no replacement is available"),
            ("1 2 3 4x 5x", "1 2 3: lost contact with n4 and n5; no replacement is available"),
            ("1 2 3l", "1: demoted n3"),
            ("1 2s 3sl", "no change"),
        ] {
            assert_eq!(describe_choice(nodes, DEFAULT_BOUNDS), expected, "{nodes}");
        }
    }

    #[test]
    fn learner_replaces_no_voter_if_the_rest_would_be_no_quorum() {
        for (nodes, is_replaced) in [("1 2 3 4sl", true), ("1 2 3? 4sl", false)] {
            let mut candidates = candidates(nodes);
            candidates[3].replaces = Some(2);
            assert_eq!(choose(&candidates, 1, DEFAULT_BOUNDS, false).is_some(), is_replaced, "{nodes}");
        }
        // The blocked replacement does not delay that of the unreachable voter.
        let mut candidates = candidates("1 2 3? 4sl 5s");
        (candidates[3].replaces, candidates[4].replaces) = (Some(2), Some(3));
        assert_eq!(choose(&candidates, 1, DEFAULT_BOUNDS, false).map(|choice| choice.voters), Some([1, 2, 5].into()));
    }

    #[test]
    fn votes_spread_over_the_zones_and_a_witness() {
        for (nodes, expected) in [
            ("1 2sw", "no change"),
            ("1 2s 3s 4sw", "1 2 4: promoted n2 and n4"),
            ("1 2x 3w 4s", "1 3 4: lost contact with n2, replaced by n4"),
            ("1A 2B 3gw 4sA", "1 2 4: lost contact with n3, replaced by n4"),
            ("1A 2B 3sw 4A", "1 2 3: promoted n3 in place of n4, to spread the votes over the sites"),
            ("1A 2A 3B 4sw", "1 3 4: promoted n4 in place of n2, to spread the votes over the sites"),
            ("1 2 3 4sw", "1 2 4: promoted n4 in place of n3, to spread the votes over the sites"),
            ("1A 2A 3A 4B 5B 6sB 7sw", "1 2 4 5 7: promoted n7 in place of n3, to spread the votes over the sites"),
            ("1A 2A 3A 4B 5w", "1 4 5: moved n2 and n3 to standby, so that no site holds a majority of the votes"),
            ("1A 2A 3B 4xB 5w 6sA", "1 3 5: lost contact with n4; no replacement is available"),
            ("1A 2B 3w 4sA 5sA", "no change"),
            ("1A 2B 3?w 4sA 5sA", "no change"),
            ("1A 2A 3?B 4sw", "no change"),
            ("1A 2A 3B 4bw", "no change"),
            ("1A 2A 3A 4A 5A 6sA", "no change"),
            ("1 2 3w 4sw", "no change"),
        ] {
            assert_eq!(describe_choice(nodes, DEFAULT_BOUNDS), expected, "{nodes}");
        }
        assert_eq!(describe_choice("1A 2A 3A 4B 5w", Bounds { min: 5, max: 5 }), "no change");
    }

    #[test]
    fn change_needs_a_reachable_majority_and_stays_within_its_bounds() {
        assert_eq!(describe_choice("1 2? 3? 4x 5x", DEFAULT_BOUNDS), "no change", "one of three is up");
        assert_eq!(describe_choice("1 2 3x", Bounds { min: 3, max: 5 }), "no change");
        assert_eq!(
            describe_choice("1 2 3x 4s", Bounds { min: 3, max: 5 }),
            "1 2 4: lost contact with n3, replaced by n4"
        );
        assert_eq!(describe_choice("1 2 3 4s 5s", Bounds { min: 1, max: 3 }), "no change");
        assert_eq!(
            describe_choice("1 2 3 4 5", Bounds { min: 1, max: 3 }),
            "1 2 3: moved n4 and n5 to standby to keep an odd number of voters"
        );
    }

    #[test]
    fn maintenance_replaces_no_voter_but_still_adds_new_ones() {
        let choose_in_maintenance =
            |text: &str| choose(&candidates(text), 1, DEFAULT_BOUNDS, true).map(|choice| choice.voters);
        assert_eq!(choose_in_maintenance("1 2 3x 4s"), None);
        assert_eq!(choose_in_maintenance("1 2s 3s"), Some(BTreeSet::from([1, 2, 3])));
    }

    #[test]
    fn node_with_a_new_disk_replaces_itself_at_once() {
        let mut nodes = candidates("1 2 3? 4s");
        nodes[3].replaces = Some(3);
        let choice = choose(&nodes, 1, DEFAULT_BOUNDS, false).expect("a replacement");
        assert_eq!((choice.voters, choice.settled), (BTreeSet::from([1, 2, 4]), Some((4, 3))));
        assert_eq!(choice.why, "n4 replaces n3");
        nodes[3].name = "n3".into();
        assert_eq!(choose(&nodes, 1, DEFAULT_BOUNDS, false).expect("a replacement").why, "n3 rejoined with a new disk");
        nodes[3].ready = false;
        assert_eq!(choose(&nodes, 1, DEFAULT_BOUNDS, false), None, "not before it has caught up");
    }

    /// Five nodes, lost one after another in any order that spares the leader, shrink to one.
    #[test]
    fn five_nodes_that_are_lost_one_by_one_shrink_to_one() {
        let mut nodes = candidates("1 2 3 4 5");
        for (lost, expected) in [(5, 3), (3, 3), (4, 1), (2, 1)] {
            nodes[lost - 1].reachability = Reachability::Lost;
            nodes[lost - 1].ready = false;
            for _ in 0..3 {
                if let Some(choice) = choose(&nodes, 1, DEFAULT_BOUNDS, false) {
                    for candidate in &mut nodes {
                        candidate.votes = choice.voters.contains(&candidate.id);
                        candidate.ready = !candidate.votes && candidate.reachability == Reachability::Up;
                    }
                }
            }
            let voters = nodes.iter().filter(|candidate| candidate.votes).count();
            assert_eq!(voters, expected, "after the loss of n{lost}");
            assert!(
                nodes.iter().all(|candidate| !candidate.votes || candidate.reachability == Reachability::Up),
                "no lost node votes"
            );
        }
    }

    fn any_candidate(id: NodeId) -> impl Strategy<Value = VoterCandidate> {
        let reachability = prop_oneof![
            Just(Reachability::Up),
            Just(Reachability::Unreachable),
            Just(Reachability::Refusing),
            Just(Reachability::Lost)
        ];
        let eligibility = prop_oneof![
            Just(VotingEligibility::Voter),
            Just(VotingEligibility::Witness),
            Just(VotingEligibility::Learner)
        ];
        (reachability, eligibility, any::<bool>(), any::<bool>(), 0..4).prop_map(
            move |(reachability, eligibility, votes, ready, zone)| VoterCandidate {
                site: match zone {
                    _ if eligibility == VotingEligibility::Witness => Site::Witness,
                    0 => Site::Unknown(id),
                    zone => Site::Zone(zone.to_string()),
                },
                id,
                name: format!("n{id}"),
                eligibility,
                votes,
                reachability,
                ready: ready && !votes && reachability == Reachability::Up,
                replaces: None,
            },
        )
    }

    /// Returns the settings of a property test. Its cases depend only on `LEASEWARD_SEED`, which is 0 by default.
    fn seeded() -> ProptestConfig {
        let seed = std::env::var("LEASEWARD_SEED").map_or(0, |text| text.parse().expect("LEASEWARD_SEED is a number"));
        // A file of saved failures would change the cases of later runs.
        ProptestConfig { rng_seed: RngSeed::Fixed(seed), failure_persistence: None, ..ProptestConfig::default() }
    }

    proptest! {
        #![proptest_config(seeded())]

        #[test]
        fn choice_keeps_the_invariants_and_converges(
            mut candidates in (2..9_u64).prop_flat_map(|n| (2..=n).map(any_candidate).collect::<Vec<_>>()),
            max in 0..4_usize, in_maintenance: bool,
        ) {
            candidates.push(VoterCandidate {
                id: 1, name: "n1".into(), eligibility: VotingEligibility::Voter, votes: true,
                reachability: Reachability::Up, ready: false,
                replaces: None, site: Site::Zone("1".into()),
            });
            let bounds = Bounds { min: 1, max: max * 2 + 1 };
            if let Some(choice) = choose(&candidates, 1, bounds, in_maintenance) {
                let by_id = |id: &NodeId| candidates.iter().find(|candidate| candidate.id == *id).expect("it is a node");
                prop_assert!(choice.voters.len() % 2 == 1 && choice.voters.len() <= bounds.max);
                prop_assert!(choice.voters.contains(&1));
                prop_assert!(choice.voters.iter().all(|id| by_id(id).votes || by_id(id).ready));
                prop_assert!(choice.voters.iter().all(|id| by_id(id).eligibility != VotingEligibility::Learner));
                let up = choice.voters.iter().filter(|id| by_id(id).reachability == Reachability::Up).count();
                prop_assert!(up * 2 > choice.voters.len());
                for candidate in &mut candidates {
                    candidate.ready = !candidate.votes && candidate.ready || candidate.votes && candidate.reachability == Reachability::Up;
                    candidate.votes = choice.voters.contains(&candidate.id);
                    candidate.ready &= !candidate.votes;
                }
                prop_assert_eq!(choose(&candidates, 1, bounds, in_maintenance), None, "the choice converges");
            }
            if let Some(choice) = spread(&candidates, 1, bounds).filter(|_| !in_maintenance) {
                for candidate in &mut candidates {
                    let votes = choice.voters.contains(&candidate.id);
                    prop_assert!(!votes || candidate.reachability == Reachability::Up);
                    (candidate.ready, candidate.votes) = (!votes && (candidate.ready || candidate.votes), votes);
                }
                prop_assert!(choice.voters.len() % 2 == 1 && choice.voters.contains(&1));
                prop_assert_eq!(choose(&candidates, 1, bounds, false), None, "the spread is not undone");
                prop_assert_eq!(spread(&candidates, 1, bounds), None, "the spread converges");
            }
        }
    }
}
