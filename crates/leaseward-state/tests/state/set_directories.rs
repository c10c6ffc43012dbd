//! Tests who may name the directory of a config set, and which directories are refused.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;

use leaseward_state::access::Permission;
use leaseward_state::config::SetExtension;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::{Command, Entry, Refusal, Reply, State, Term};

fn apply(state: &mut State, command: Command) -> Reply {
    let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
    state.apply(&Entry { revision, term: Term(1), at, elapsed, request: command.into() }).reply
}

fn policy(set: &str, directory: &str, zone: Option<&str>) -> Command {
    let members = zone.map(|zone| ("zone".to_owned(), zone.to_owned())).into_iter().collect();
    let mut added = SetExtension::default();
    added.directory = Some(directory.to_owned());
    let spec = SetSpec { members, ..SetSpec::default() };
    Command::PutSet { set: set.parse().unwrap(), spec: spec.into(), if_version: None }.extended(added, None)
}

#[test]
fn only_an_operator_of_an_upgraded_cluster_names_a_directory() {
    let command = policy("app", "/etc/app", None);
    assert_eq!(State::default().needs(&command), [Permission::Operate]);
    assert!((31..=FEATURE_LEVEL).contains(&command.feature_level()));
}

#[test]
fn sets_that_can_share_a_member_get_separate_directories() {
    let state = &mut State::default();
    assert_matches!(apply(state, policy("east", "/etc/app", Some("east"))), Reply::Version(1));
    for (directory, zone) in [("/etc/app", None), ("/etc", Some("east")), ("/etc/app/d", None), ("/etc/x/../app", None)]
    {
        assert_matches!(apply(state, policy("other", directory, zone)), Reply::Refused(Refusal::Invalid(_)));
    }
    assert_matches!(apply(state, policy("east", "/etc/app/d", Some("east"))), Reply::Version(2));
    assert_matches!(apply(state, policy("west", "/etc/app", Some("west"))), Reply::Version(1));
    assert_matches!(apply(state, policy("other", "/etc/app2", None)), Reply::Version(1));
}
