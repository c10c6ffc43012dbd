//! Finds an upgrade that is not finished, and the nodes and machines that still run an older release.
//!
//! Invariant: neither problem degrades the cluster while a host is left to upgrade, or for a day afterwards. A script
//! that waits for a healthy cluster after each host must get to `node upgrade --finish`.

use std::collections::BTreeMap;

use leaseward_state::feature::PREVIOUS_LEVEL;
use leaseward_state::notify::{Ongoing, Problem, Urgency, recorded_problems};
use leaseward_state::{Code, State};

use super::kinds;
use super::text::and_others;
use crate::survey::Survey;

/// How long only `--finish` may be missing before the cluster counts as degraded.
const DEGRADES_AFTER_MS: u64 = 86_400_000;

pub(super) fn find(survey: &Survey, state: &State, now_ms: u64) -> Vec<Problem> {
    let outdated = outdated_members(survey, state);
    unfinished(survey, state, outdated.is_some(), now_ms).into_iter().chain(outdated).collect()
}

/// Returns the numbers of a release, in the order of their weight.
fn release(version: &str) -> Option<Vec<u64>> {
    version.split(['-', '+']).next()?.split('.').map(|number| number.parse().ok()).collect()
}

/// Compares the nodes and the connected machines with the newest node. An agent states its release in its profile.
fn outdated_members(survey: &Survey, state: &State) -> Option<Problem> {
    let nodes =
        || survey.nodes.iter().filter_map(|it| Some((it.info.name.as_str(), &it.response.status.as_ref()?.0.version)));
    let (newest, version) = nodes().filter_map(|(_, version)| Some((release(version)?, version))).max()?;
    let connected = state.machines().filter(|(_, machine)| machine.session.is_some());
    let all = nodes().chain(connected.map(|(name, machine)| (name.as_str(), &machine.profile.version)));
    let older: BTreeMap<_, _> = all.filter(|(_, version)| release(version).is_some_and(|it| it < newest)).collect();

    let (name, old) = older.first_key_value()?;
    let text = format!(
        "upgrade {} to release {version}; an older release lacks some safeguards and spec keys",
        and_others(format!("{name} ({old})"), older.len() - 1)
    );
    Some(kinds::MEMBER_OUTDATED.of_cluster("members", text, "leaseward machine ls -o wide"))
}

fn unfinished(survey: &Survey, state: &State, has_outdated: bool, now_ms: u64) -> Option<Problem> {
    let levels =
        || survey.nodes.iter().map(|node| node.response.status.as_ref().map(|(status, _)| status.feature_level));
    let (level, highest) = (state.feature_level(), levels().flatten().max()?);
    // The first entry of a cluster sets its level.
    if level >= highest || state.revision().0 == 0 {
        return None;
    }
    let problem = |rest: &str, next: &str| {
        let text = format!("the upgrade is not finished: the cluster is at feature level {level} of {highest}, {rest}");
        kinds::UPGRADE_UNFINISHED.of_cluster("upgrade", text, next)
    };

    if level < PREVIOUS_LEVEL {
        let next = format!("leaseward explain {}", Code::PeerTooOld);
        let blocked = problem("and nodes of this release serve nothing until every node has responded", &next);
        return Some(Problem { severity: Urgency::Critical, degrades: true, ..blocked.on("old-data") });
    }
    // This stage has an identity of its own, so that the day begins with the last host.
    if has_outdated || levels().any(|supported| supported != Some(highest)) {
        let rolling = problem(
            "until every host is upgraded and you run `leaseward node upgrade --finish`",
            "leaseward node upgrade",
        );
        return Some(Problem { severity: Urgency::Info, ..rolling.on("hosts") });
    }

    let due = problem(
        "so the newest safeguards are off; run `leaseward node upgrade --finish`",
        "leaseward node upgrade --finish",
    );
    let id = due.id();
    let since = recorded_problems(state).find(|record| record.notification.problem_id() == id).map(Ongoing::since);
    Some(Problem { degrades: since.is_some_and(|since| now_ms.saturating_sub(since.0) >= DEGRADES_AFTER_MS), ..due })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leaseward_raft::NodeInfo;
    use leaseward_raft::net::wire::NodeStatus;
    use leaseward_state::command::OpenMachine;
    use leaseward_state::feature::FEATURE_LEVEL;
    use leaseward_state::machine::MachineProfile;
    use leaseward_state::notify::{NotifyCommand, Observation};
    use leaseward_state::session::Incarnation;
    use leaseward_state::{ClusterMillis, Command, Entry, Reply, Term, UnixMillis};

    use super::*;
    use crate::survey::{NodeResponse, SurveyedNode};

    const NEW: Option<(&str, u32)> = Some(("0.10.0", FEATURE_LEVEL));
    const OLD: Option<(&str, u32)> = Some(("0.9.1", PREVIOUS_LEVEL));

    fn survey(releases: [Option<(&str, u32)>; 2]) -> Survey {
        let node = |(id, release): (u64, Option<(&str, u32)>)| {
            let status = release.map(|(version, feature_level)| {
                (NodeStatus { version: version.into(), feature_level, ..NodeStatus::default() }, Duration::ZERO)
            });
            let (info, response) = (
                NodeInfo { name: format!("n{id}"), ..NodeInfo::default() },
                NodeResponse { status, ..NodeResponse::default() },
            );
            SurveyedNode { id, info, leads: id == 1, votes: true, lag: None, is_behind: false, response }
        };
        Survey { nodes: (1..).zip(releases).map(node).collect() }
    }

    fn apply(state: &mut State, command: Command) {
        let (revision, term, at, elapsed) = (state.revision().next(), Term(1), UnixMillis(5), ClusterMillis(0));
        let reply = state.apply(&Entry { revision, term, at, elapsed, request: command.into() }).reply;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }

    /// Returns a cluster at this level with the machine `m1` of this release.
    fn cluster(level: u32, version: &str) -> State {
        let mut state = State::at_level(level);
        let profile = MachineProfile { version: version.into(), ..MachineProfile::default() };
        let (machine, incarnation) = ("m1".parse().unwrap(), Incarnation { boot_id: "b".into(), instance: 1 });
        let open = OpenMachine { machine, incarnation, profile, swept: false, ttl_ms: 10_000 };
        apply(&mut state, Command::OpenMachine(open));
        state
    }

    fn found(survey: &Survey, state: &State, now_ms: u64) -> Vec<(String, Urgency, bool)> {
        find(survey, state, now_ms).iter().map(|problem| (problem.id(), problem.severity, problem.degrades)).collect()
    }

    #[test]
    fn rolling_upgrade_never_degrades_the_cluster() {
        let rolling = ("upgrade_unfinished:cluster/upgrade@hosts".to_owned(), Urgency::Info, false);
        let outdated = ("member_outdated:cluster/members".to_owned(), Urgency::Warning, false);
        let (with_old, with_new) = (cluster(PREVIOUS_LEVEL, "0.9.1"), cluster(PREVIOUS_LEVEL, "0.10.0"));
        assert_eq!(found(&survey([OLD, OLD]), &with_old, u64::MAX), []);
        for (nodes, state) in [([NEW, OLD], &with_new), ([NEW, NEW], &with_old)] {
            assert_eq!(found(&survey(nodes), state, u64::MAX), [rolling.clone(), outdated.clone()]);
        }
        assert_eq!(found(&survey([NEW, None]), &with_new, u64::MAX), [rolling]);
    }

    #[test]
    fn forgotten_finish_degrades_the_cluster_after_a_day() {
        let (nodes, mut state) = (survey([NEW, NEW]), cluster(PREVIOUS_LEVEL, "0.10.0"));
        let seen = Observation::Seen(find(&nodes, &state, 5)[0].notification(UnixMillis(5)));
        apply(&mut state, NotifyCommand::Observed { term: Term(1), changes: vec![seen] }.into());
        for (age_ms, degrades) in [(DEGRADES_AFTER_MS - 1, false), (DEGRADES_AFTER_MS, true)] {
            let expected = ("upgrade_unfinished:cluster/upgrade".to_owned(), Urgency::Warning, degrades);
            assert_eq!(found(&nodes, &state, 5 + age_ms), [expected]);
        }

        apply(&mut state, Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term: Term(1) });
        assert_eq!(found(&nodes, &state, u64::MAX), []);
    }

    #[test]
    fn older_agent_is_named_also_after_the_upgrade() {
        let problems = find(&survey([NEW, NEW]), &cluster(FEATURE_LEVEL, "0.9.1"), 0);
        assert!(
            matches!(&problems[..], [it] if it.text.starts_with("upgrade m1 (0.9.1) to release 0.10.0")),
            "{problems:?}"
        );
    }

    #[test]
    fn data_that_waits_for_its_raise_is_critical() {
        let expected = ("upgrade_unfinished:cluster/upgrade@old-data".to_owned(), Urgency::Critical, true);
        assert_eq!(found(&survey([NEW, None]), &cluster(PREVIOUS_LEVEL - 1, "0.10.0"), 0), [expected]);
    }
}
