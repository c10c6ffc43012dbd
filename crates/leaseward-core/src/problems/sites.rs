//! Finds the problems of a Raft cluster's layout: votes that one site could take with it, and TTLs that an election
//! would use up.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_raft::Site;
use leaseward_state::State;
use leaseward_state::notify::Problem;

use super::kinds;
use super::text::{and_others, duration_text};
use crate::limits::RENEWALS_PER_TTL;
use crate::server::outage::stop_budget;
use crate::survey::{Survey, SurveyedNode};

/// An election's duration is rounded down to this, so that the noise of a LAN's round trip changes nothing.
const ELECTION_STEP_MS: u64 = 100;

/// The step for an election that is shorter than that of the `fast` profile.
const SHORT_ELECTION_STEP_MS: u64 = 20;

pub(super) fn find(survey: &Survey, state: &State) -> Vec<Problem> {
    unspread_votes(survey, state).into_iter().chain(short_ttl(survey, state)).collect()
}

/// Returns the running nodes that may vote, with their sites.
fn eligible<'a>(survey: &'a Survey, state: &State) -> Vec<(&'a SurveyedNode, Site)> {
    let nodes = survey.nodes.iter().filter(|node| node.votes || node.may_vote() && node.response.is_up);
    nodes.map(|node| (node, Site::of(state, node.id, &node.info))).collect()
}

/// Returns the most voters among which no site has a majority, up to `voters_max`.
fn most_when_spread(sites: &[&Site], voters_max: usize) -> Option<usize> {
    let mut sizes = BTreeMap::new();
    sites.iter().for_each(|site| *sizes.entry(site).or_insert(0) += 1);
    let is_possible = |voters: &usize| sizes.values().map(|size| (voters / 2).min(*size)).sum::<usize>() >= *voters;
    (3..=voters_max).step_by(2).filter(is_possible).last()
}

/// Returns how many voters the autopilot chooses at most.
pub(super) fn voters_wanted(survey: &Survey, state: &State) -> u32 {
    let (nodes, policy) = (eligible(survey, state), state.policy());
    let spread = most_when_spread(&Vec::from_iter(nodes.iter().map(|(_, site)| site)), policy.voters_max as usize);
    spread.map(|voters| voters as u32).filter(|voters| *voters >= policy.voters_min).unwrap_or(policy.voters_max)
}

fn unspread_votes(survey: &Survey, state: &State) -> Option<Problem> {
    let (nodes, policy) = (eligible(survey, state), state.policy());
    let voters: Vec<_> = nodes.iter().filter(|(node, _)| node.votes).map(|(_, site)| site).collect();
    let spread = |sites: Vec<&Site>| most_when_spread(&sites, policy.voters_max as usize).filter(|_| voters.len() >= 3);
    let Some(possible) = spread(nodes.iter().map(|(_, site)| site).collect()) else {
        // The only node of the third site may be down, and a standby may have taken its vote.
        let lost = survey.nodes.iter().filter(|node| !node.votes && node.may_vote() && !node.response.is_up);
        let (lost, _) = lost
            .map(|node| (node, Site::of(state, node.id, &node.info)))
            .find(|(_, lost)| spread(nodes.iter().map(|(_, site)| site).chain([lost]).collect()).is_some())?;
        let text = format!("{}; the votes move once node {} is back", zone_majority(&voters)?, lost.info.name);
        return Some(kinds::VOTES_NOT_SPREAD.of_cluster("voters", text, "leaseward node ls"));
    };

    let fault = match zone_majority(&voters) {
        Some(fault) => fault,
        None if voters.contains(&&Site::Witness) => return None,
        None => {
            let (witness, _) = nodes.iter().find(|(_, site)| *site == Site::Witness)?;
            format!("witness {} has no vote, so the loss of one site may stop the cluster", witness.info.name)
        }
    };

    // A rolling upgrade waits for a healthy cluster after each node, and must not wait for this.
    let is_upgrading = nodes.iter().any(|(node, _)| node.response.is_up && node.response.health.is_witness.is_none());
    let cause = match () {
        () if is_upgrading => "the votes move once every node is upgraded".to_owned(),
        () if policy.maintenance.is_some() => "the votes move after the maintenance".to_owned(),
        () if possible < policy.voters_min as usize => {
            format!("add a node in another zone, or run `leaseward policy set voters_min={possible}`")
        }
        () => match missing_link(&nodes) {
            Some((from, to)) => format!("the votes move once node {from} can reach node {to}"),
            None => "the votes move once the other nodes have caught up".to_owned(),
        },
    };
    let problem = kinds::VOTES_NOT_SPREAD.of_cluster("voters", format!("{fault}; {cause}"), "leaseward node ls");
    Some(Problem { degrades: !is_upgrading, ..problem })
}

/// Describes the zone that holds most of the votes, if one does.
fn zone_majority(voters: &[&Site]) -> Option<String> {
    let site @ Site::Zone(zone) = Site::with_majority(voters)? else { return None };
    let held = voters.iter().filter(|other| **other == site).count();
    Some(format!("zone {zone} holds {held} of {} votes, so its loss stops the cluster", voters.len()))
}

fn missing_link<'a>(nodes: &[(&'a SurveyedNode, Site)]) -> Option<(&'a str, &'a str)> {
    let running = || nodes.iter().map(|(node, _)| *node).filter(|node| node.response.is_up);
    let mut pairs = running().flat_map(|from| nodes.iter().map(move |(to, _)| (from, *to)));
    let (from, to) = pairs.find(|(from, to)| from.id != to.id && !from.response.health.reached.contains(&to.id))?;
    Some((&from.info.name, &to.info.name))
}

/// Returns for how long a machine's renewals may fail before it begins to stop its servers.
fn time_to_renew(ttl: Duration, has_control_script: bool) -> Duration {
    ttl.saturating_sub(ttl / RENEWALS_PER_TTL + stop_budget(ttl, has_control_script))
}

fn short_ttl(survey: &Survey, state: &State) -> Option<Problem> {
    let voters: Vec<_> = survey.nodes.iter().filter(|node| node.votes).collect();
    let election_ms = voters.iter().filter_map(|node| node.response.health.election_ms).max()?;
    let step_ms = if election_ms < 4 * ELECTION_STEP_MS { SHORT_ELECTION_STEP_MS } else { ELECTION_STEP_MS };
    let election = Duration::from_millis(election_ms - election_ms % step_ms);

    let too_short = state.machines().filter(|_| voters.len() >= 3).filter_map(|(name, machine)| {
        let ttl = Duration::from_millis(state.session(machine.session?)?.ttl_ms);
        let has_script = machine.profile.may_have_control_script();
        (time_to_renew(ttl, has_script) < election).then_some((ttl, name, has_script))
    });
    let too_short: Vec<_> = too_short.collect();
    let (ttl, name, has_script) = *too_short.iter().min()?;

    let enough = (1..=3_600).find(|seconds| time_to_renew(Duration::from_secs(*seconds), has_script) >= election)?;
    let text = format!(
        "a lost leader can stop the servers of machine {}: an election may take {}, which is too long for its TTL of \
         {}; set `{}.lease_ttl` there to {enough}s or more",
        and_others(name, too_short.len() - 1),
        duration_text(election.as_millis() as u64),
        duration_text(ttl.as_millis() as u64),
        if has_script { "remote" } else { "timing" },
    );
    Some(kinds::TTL_TOO_SHORT.of_cluster("timing", text, "leaseward machine ls"))
}

#[cfg(test)]
mod tests {
    use leaseward_raft::{NodeInfo, Timing, VotingEligibility};
    use leaseward_state::command::OpenMachine;
    use leaseward_state::machine::MachineProfile;
    use leaseward_state::session::Incarnation;
    use leaseward_state::{ClusterMillis, Command, Entry, MachineName, Term, UnixMillis};

    use super::*;
    use crate::survey::NodeResponse;

    /// Adds a machine whose zone is the first letter of its name.
    fn add_machine(state: &mut State, name: &str) {
        let request = Command::OpenMachine(OpenMachine {
            machine: MachineName::new(name).unwrap(),
            incarnation: Incarnation { boot_id: name.into(), instance: 1 },
            profile: MachineProfile { labels: [("zone".into(), name[..1].into())].into(), ..MachineProfile::default() },
            swept: false,
            ttl_ms: 3_000,
        });
        let (revision, request) = (state.revision().next(), request.into());
        state.apply(&Entry { revision, term: Term(1), at: UnixMillis(1), elapsed: ClusterMillis(0), request });
    }

    #[test]
    fn zone_with_the_majority_is_reported_while_the_witness_is_down() {
        let (mut state, mut survey) = (State::default(), Survey::default());
        for (id, name) in (1..).zip(["a1", "a2", "b1", "w1"]) {
            let is_up = name != "w1";
            is_up.then(|| add_machine(&mut state, name));
            let standing = if is_up { VotingEligibility::Voter } else { VotingEligibility::Witness };
            let (peer_address, api_address, replaces) = Default::default();
            let info = NodeInfo { name: name.into(), peer_address, api_address, standing, replaces };
            let response = NodeResponse { is_up, ..NodeResponse::default() };
            survey.nodes.push(SurveyedNode {
                id,
                info,
                leads: id == 1,
                votes: is_up,
                lag: None,
                is_behind: false,
                response,
            });
        }

        let text = unspread_votes(&survey, &state).unwrap().text;
        assert_eq!(
            text,
            "zone a holds 2 of 3 votes, so its loss stops the cluster; the votes move once node w1 is back"
        );
        survey.nodes.pop();
        assert_eq!(unspread_votes(&survey, &state), None, "two zones cannot be spread");
    }

    #[test]
    fn spread_needs_three_sites() {
        for (zones, expected) in
            [("aab", None), ("aabb", None), ("abw", Some(3)), ("aaabw", Some(3)), ("aaabbw", Some(5))]
        {
            let sites: Vec<_> = zones.chars().map(|zone| Site::Zone(zone.into())).collect();
            assert_eq!(most_when_spread(&Vec::from_iter(&sites), 5), expected, "{zones}");
        }
    }

    #[test]
    fn default_ttl_outlasts_an_election_of_the_default_profile_only() {
        let left = time_to_renew(crate::limits::TTL, true);
        assert!(Timing::default().election_max < left && left < Timing::wan().election_min);
    }
}
