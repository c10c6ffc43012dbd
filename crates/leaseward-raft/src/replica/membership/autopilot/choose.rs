//! Chooses the voters. Pure: no clock and no network.
//!
//! Invariants, with Raft:
//! - Whenever autopilot changes the number of voters, the result is odd.
//! - A change is made only if a majority of the resulting voters is reachable.
//! - The leader is a voter, and healthy voters keep their votes.

use std::collections::BTreeSet;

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
    pub(super) standing: VotingEligibility,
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

/// Returns the voters to change to, if they differ from the current ones. With `calm`, no voter is replaced for being
/// unreachable.
pub(super) fn choose(seats: &[VoterCandidate], leader: NodeId, bounds: Bounds, calm: bool) -> Option<VoterChoice> {
    let voters: BTreeSet<NodeId> = seats.iter().filter(|seat| seat.votes).map(|seat| seat.id).collect();
    let is_up = |id: &&NodeId| seats.iter().any(|seat| seat.id == **id && seat.reachability == Reachability::Up);
    let has_quorum = |voters: &BTreeSet<NodeId>| voters.iter().filter(is_up).count() * 2 > voters.len();
    let mut takeovers = seats.iter().filter_map(|heir| take_over(seats, &voters, heir));
    if let Some(choice) = takeovers.find(|choice| has_quorum(&choice.voters)) {
        return Some(choice);
    }
    let absent = |seat: &VoterCandidate, gone: bool| match seat.reachability {
        Reachability::Up | Reachability::Unreachable => false,
        Reachability::Refusing => gone && !calm,
        Reachability::Lost => !calm,
    };
    // A voter that refuses connections keeps its vote unless a ready node can take it.
    let without_gone = pick(seats, leader, bounds, |seat| absent(seat, true));
    let with_gone = pick(seats, leader, bounds, |seat| absent(seat, false));
    let chosen = if without_gone.len() >= with_gone.len() { without_gone } else { with_gone };
    let shrinks_too_far = chosen.len() < voters.len() && chosen.len() < bounds.min;
    if chosen == voters || shrinks_too_far || !has_quorum(&chosen) {
        return None;
    }
    let why = reason(seats, &voters, &chosen);
    Some(VoterChoice { voters: chosen, settled: None, why })
}

/// Returns a change of voters for a backend that needs no majority: every eligible node votes, reachable or not.
pub(super) fn choose_all(seats: &[VoterCandidate]) -> Option<VoterChoice> {
    let voters: BTreeSet<NodeId> = seats.iter().filter(|seat| seat.votes).map(|seat| seat.id).collect();
    seats.iter().find_map(|heir| take_over(seats, &voters, heir)).or_else(|| {
        let fit = seats.iter().filter(|seat| (seat.votes || seat.ready) && seat.standing != VotingEligibility::Learner);
        let chosen: BTreeSet<NodeId> = fit.map(|seat| seat.id).collect();
        let why = reason(seats, &voters, &chosen);
        (chosen != voters && !chosen.is_empty()).then_some(VoterChoice { voters: chosen, settled: None, why })
    })
}

/// Returns the change in which `seat` replaces another node, as soon as it is ready. If it votes already, an earlier
/// replacement was interrupted, and the old node is still a member.
fn take_over(seats: &[VoterCandidate], voters: &BTreeSet<NodeId>, seat: &VoterCandidate) -> Option<VoterChoice> {
    let old = seat.replaces.filter(|_| seat.ready || seat.votes)?;
    let mut after = voters.clone();
    if after.remove(&old) && seat.standing != VotingEligibility::Learner {
        after.insert(seat.id);
    }
    let why = match seats.iter().find(|seat| seat.id == old) {
        Some(other) if other.name != seat.name => format!("{} replaces {}", seat.name, other.name),
        _ => format!("{} rejoined with a new disk", seat.name),
    };
    (!after.is_empty()).then_some(VoterChoice { voters: after, settled: Some((seat.id, old)), why })
}

fn pick(
    seats: &[VoterCandidate],
    leader: NodeId,
    bounds: Bounds,
    absent: impl Fn(&VoterCandidate) -> bool,
) -> BTreeSet<NodeId> {
    let fit = |seat: &&VoterCandidate| {
        let can = if seat.votes { !absent(seat) } else { seat.ready && seat.replaces.is_none() };
        can && seat.standing != VotingEligibility::Learner
    };
    let mut fit: Vec<&VoterCandidate> = seats.iter().filter(fit).collect();
    // If there are too many, drop an unreachable voter first. Without a reachable one instead, the next failure would
    // stop the cluster.
    fit.sort_by_key(|seat| {
        (
            seat.id != leader,
            !seat.votes,
            seat.reachability != Reachability::Up,
            seat.standing == VotingEligibility::Witness,
            seat.id,
        )
    });
    let most = fit.len().min(bounds.max);
    let odd = if most.is_multiple_of(2) { most.saturating_sub(1) } else { most };
    fit.into_iter().take(odd).map(|seat| seat.id).collect()
}

fn reason(seats: &[VoterCandidate], before: &BTreeSet<NodeId>, after: &BTreeSet<NodeId>) -> String {
    let names = |is: &dyn Fn(&VoterCandidate) -> bool| {
        let names: Vec<&str> = seats.iter().filter(|seat| is(seat)).map(|seat| seat.name.as_str()).collect();
        names.join(" and ")
    };
    let left = |seat: &VoterCandidate| before.contains(&seat.id) && !after.contains(&seat.id);
    let away = |seat: &VoterCandidate| matches!(seat.reachability, Reachability::Refusing | Reachability::Lost);
    let may_not = names(&|seat| left(seat) && seat.standing == VotingEligibility::Learner);
    let lost = names(&|seat| left(seat) && away(seat));
    let came = names(&|seat| after.contains(&seat.id) && !before.contains(&seat.id));
    match (may_not.is_empty(), lost.is_empty(), came.is_empty()) {
        (false, ..) => format!("demoted {may_not}"),
        (_, false, false) => format!("lost contact with {lost}, replaced by {came}"),
        (_, false, true) => format!("lost contact with {lost}; no replacement is available"),
        (_, true, false) => format!("promoted {came}"),
        (_, true, true) => format!("moved {} to standby to keep an odd number of voters", names(&left)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const USUAL: Bounds = Bounds { min: 1, max: 5 };

    /// Parses nodes. `3`: a reachable voter; `3s`: a ready standby; `3?`: briefly unreachable; `3g`: refuses
    /// connections; `3x`: lost. A final `w` makes it a witness, `l` a learner, and `b` a standby that is not ready.
    fn seats(text: &str) -> Vec<VoterCandidate> {
        text.split(' ')
            .map(|word| {
                let has = |sign: char| word.contains(sign);
                VoterCandidate {
                    id: word.chars().take_while(char::is_ascii_digit).collect::<String>().parse().expect("a number"),
                    name: format!("n{}", word.trim_end_matches(|c: char| !c.is_ascii_digit())),
                    standing: match (has('w'), has('l')) {
                        (true, _) => VotingEligibility::Witness,
                        (_, true) => VotingEligibility::Learner,
                        _ => VotingEligibility::Voter,
                    },
                    votes: !has('s') && !has('b'),
                    reachability: match (has('?'), has('g'), has('x')) {
                        (true, ..) => Reachability::Unreachable,
                        (_, true, _) => Reachability::Refusing,
                        (.., true) => Reachability::Lost,
                        _ => Reachability::Up,
                    },
                    ready: has('s'),
                    replaces: None,
                }
            })
            .collect()
    }

    fn says(text: &str, bounds: Bounds) -> String {
        match choose(&seats(text), 1, bounds, false) {
            None => "as it is".into(),
            Some(choice) => {
                let voters: Vec<_> = choice.voters.iter().map(ToString::to_string).collect();
                format!("{}: {}", voters.join(" "), choice.why)
            }
        }
    }

    #[test]
    fn the_number_of_voters_is_odd_and_the_lost_are_replaced() {
        for (seen, expected) in [
            ("1", "as it is"),
            ("1 2s", "as it is"),
            ("1 2s 3b", "as it is"),
            ("1 2s 3s", "1 2 3: promoted n2 and n3"),
            ("1 2s 3s 4s", "1 2 3: promoted n2 and n3"),
            ("1 2 3 4s", "as it is"),
            ("1 2 3 4s 5s", "1 2 3 4 5: promoted n4 and n5"),
            ("1 2 3 4 5 6s 7s", "as it is"),
            ("1 2", "1: moved n2 to standby to keep an odd number of voters"),
            ("1 2 3 4", "1 2 3: moved n4 to standby to keep an odd number of voters"),
            ("1 2? 3 4", "1 3 4: moved n2 to standby to keep an odd number of voters"),
            ("1 2 3?", "as it is"),
            ("1 2 3? 4s", "as it is"),
            ("1 2 3g", "as it is"),
            ("1 2 3g 4s", "1 2 4: lost contact with n3, replaced by n4"),
            ("1 2 3x 4s", "1 2 4: lost contact with n3, replaced by n4"),
            ("1 2 3x 4b", "1: lost contact with n3; no replacement is available"),
            ("1 2 3x", "1: lost contact with n3; no replacement is available"),
            ("1 2 3 4x 5", "1 2 3: lost contact with n4; no replacement is available"),
            ("1 2 3 4x 5x", "1 2 3: lost contact with n4 and n5; no replacement is available"),
            ("1 2 3l", "1: demoted n3"),
            ("1 2s 3sl", "as it is"),
        ] {
            assert_eq!(says(seen, USUAL), expected, "{seen}");
        }
    }

    #[test]
    fn learner_replaces_no_voter_if_the_rest_would_be_no_quorum() {
        for (seen, goes) in [("1 2 3 4sl", true), ("1 2 3? 4sl", false)] {
            let mut seats = seats(seen);
            seats[3].replaces = Some(2);
            assert_eq!(choose(&seats, 1, USUAL, false).is_some(), goes, "{seen}");
        }
        // The blocked replacement does not delay that of the unreachable voter.
        let mut seats = seats("1 2 3? 4sl 5s");
        (seats[3].replaces, seats[4].replaces) = (Some(2), Some(3));
        assert_eq!(choose(&seats, 1, USUAL, false).map(|choice| choice.voters), Some([1, 2, 5].into()));
    }

    #[test]
    fn a_witness_votes_only_if_it_makes_the_number_odd() {
        assert_eq!(says("1 2s 3sw", USUAL), "1 2 3: promoted n2 and n3");
        assert_eq!(says("1 2s 3sw 4s", USUAL), "1 2 4: promoted n2 and n4");
        assert_eq!(says("1 2 3w 4s", USUAL), "as it is", "who votes well goes on");
        assert_eq!(says("1 2x 3w 4s", USUAL), "1 3 4: lost contact with n2, replaced by n4");
    }

    #[test]
    fn change_needs_a_reachable_majority_and_stays_within_its_bounds() {
        assert_eq!(says("1 2? 3? 4x 5x", USUAL), "as it is", "one of three is up");
        assert_eq!(says("1 2 3x", Bounds { min: 3, max: 5 }), "as it is");
        assert_eq!(says("1 2 3x 4s", Bounds { min: 3, max: 5 }), "1 2 4: lost contact with n3, replaced by n4");
        assert_eq!(says("1 2 3 4s 5s", Bounds { min: 1, max: 3 }), "as it is");
        assert_eq!(
            says("1 2 3 4 5", Bounds { min: 1, max: 3 }),
            "1 2 3: moved n4 and n5 to standby to keep an odd number of voters"
        );
    }

    #[test]
    fn maintenance_replaces_no_voter_but_still_adds_new_ones() {
        let calm = |text: &str| choose(&seats(text), 1, USUAL, true).map(|choice| choice.voters);
        assert_eq!(calm("1 2 3x 4s"), None);
        assert_eq!(calm("1 2s 3s"), Some(BTreeSet::from([1, 2, 3])));
    }

    #[test]
    fn who_comes_back_with_a_new_disk_takes_its_own_place_at_once() {
        let mut seen = seats("1 2 3? 4s");
        seen[3].replaces = Some(3);
        let choice = choose(&seen, 1, USUAL, false).expect("it does");
        assert_eq!((choice.voters, choice.settled), (BTreeSet::from([1, 2, 4]), Some((4, 3))));
        assert_eq!(choice.why, "n4 replaces n3");
        seen[3].name = "n3".into();
        assert_eq!(choose(&seen, 1, USUAL, false).expect("it does").why, "n3 rejoined with a new disk");
        seen[3].ready = false;
        assert_eq!(choose(&seen, 1, USUAL, false), None, "not before it has everything");
    }

    /// Five nodes, lost one after another in any order that spares the leader, shrink to one.
    #[test]
    fn five_nodes_that_are_lost_one_by_one_shrink_to_one() {
        let mut seen = seats("1 2 3 4 5");
        for (lost, expected) in [(5, 3), (3, 3), (4, 1), (2, 1)] {
            seen[lost - 1].reachability = Reachability::Lost;
            seen[lost - 1].ready = false;
            for _ in 0..3 {
                if let Some(choice) = choose(&seen, 1, USUAL, false) {
                    for seat in &mut seen {
                        seat.votes = choice.voters.contains(&seat.id);
                        seat.ready = !seat.votes && seat.reachability == Reachability::Up;
                    }
                }
            }
            let voters = seen.iter().filter(|seat| seat.votes).count();
            assert_eq!(voters, expected, "after the loss of n{lost}");
            assert!(
                seen.iter().all(|seat| !seat.votes || seat.reachability == Reachability::Up),
                "nobody who is lost votes"
            );
        }
    }

    fn any_seat(id: NodeId) -> impl Strategy<Value = VoterCandidate> {
        let reachability = prop_oneof![
            Just(Reachability::Up),
            Just(Reachability::Unreachable),
            Just(Reachability::Refusing),
            Just(Reachability::Lost)
        ];
        let standing = prop_oneof![
            Just(VotingEligibility::Voter),
            Just(VotingEligibility::Witness),
            Just(VotingEligibility::Learner)
        ];
        (reachability, standing, any::<bool>(), any::<bool>()).prop_map(
            move |(reachability, standing, votes, ready)| VoterCandidate {
                id,
                name: format!("n{id}"),
                standing,
                votes,
                reachability,
                ready: ready && !votes && reachability == Reachability::Up,
                replaces: None,
            },
        )
    }

    proptest! {
        #[test]
        fn whatever_it_sees_it_keeps_its_rules_and_comes_to_rest(
            mut seats in (2..9_u64).prop_flat_map(|n| (2..=n).map(any_seat).collect::<Vec<_>>()),
            max in 0..4_usize, calm: bool,
        ) {
            seats.push(VoterCandidate {
                id: 1, name: "n1".into(), standing: VotingEligibility::Voter, votes: true,
                reachability: Reachability::Up, ready: false,
                replaces: None,
            });
            let bounds = Bounds { min: 1, max: max * 2 + 1 };
            if let Some(choice) = choose(&seats, 1, bounds, calm) {
                let of = |id: &NodeId| seats.iter().find(|seat| seat.id == *id).expect("it is a node");
                prop_assert!(choice.voters.len() % 2 == 1 && choice.voters.len() <= bounds.max);
                prop_assert!(choice.voters.contains(&1));
                prop_assert!(choice.voters.iter().all(|id| of(id).votes || of(id).ready));
                prop_assert!(choice.voters.iter().all(|id| of(id).standing != VotingEligibility::Learner));
                let up = choice.voters.iter().filter(|id| of(id).reachability == Reachability::Up).count();
                prop_assert!(up * 2 > choice.voters.len());
                for seat in &mut seats {
                    seat.ready = !seat.votes && seat.ready || seat.votes && seat.reachability == Reachability::Up;
                    seat.votes = choice.voters.contains(&seat.id);
                    seat.ready &= !seat.votes;
                }
                prop_assert_eq!(choose(&seats, 1, bounds, calm), None, "it comes to rest");
            }
        }
    }
}
