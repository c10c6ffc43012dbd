//! Finds the problems of a Raft cluster's layout: votes that one site could take with it, and TTLs that an election
//! would use up.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_raft::internal::Site;
use leaseward_state::State;
use leaseward_state::internal::notify::Problem;

use super::kinds;
use super::survey::{Survey, SurveyedNode};
use super::text::{and_others, duration_text};
use crate::limits::RENEWALS_PER_TTL;
use crate::server::outage::stop_budget;

/// An election's duration is rounded down to this, so that the noise of a LAN's round trip changes nothing.
const ELECTION_STEP_MS: u64 = 100;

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
    let sites: Vec<_> = nodes.iter().map(|(_, site)| site).collect();
    let possible = most_when_spread(&sites, policy.voters_max as usize).filter(|_| voters.len() >= 3)?;

    let fault = match Site::with_majority(&voters) {
        Some(site @ Site::Zone(zone)) => {
            let held = voters.iter().filter(|other| **other == site).count();
            format!("zone {zone} holds {held} of {} votes, so its loss stops the cluster", voters.len())
        }
        _ if voters.contains(&&Site::Witness) => return None,
        _ => {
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
    let election = Duration::from_millis(election_ms - election_ms % ELECTION_STEP_MS);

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
    use leaseward_raft::Timing;

    use super::*;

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
