//! Tests changes to a set's directory itself and to its parents.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::process::Command;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DriftRule, Layout};
use leaseward_test_support::left_out;

use leaseward_sync::member::MemberConfig;

use super::script;
use crate::fixture::*;

fn sh(fixture: &Fixture, text: &str) {
    assert!(Command::new("sh").args(["-ec", text]).current_dir(&fixture.temp).status().unwrap().success(), "{text}");
}

/// Returns a member with a first version, frequent scans and drift repair.
async fn repairing(layout: Layout) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.set_policy("app", |spec| (spec.layout, spec.drift, spec.scan_each_ms) = (layout, DriftRule::Repair, 50));
    fixture.applied("app", 1).await;
    if layout == Layout::Tree {
        fixture.until_cleaned_up("app").await;
    }
    fixture
}

async fn until_move_reported(fixture: &mut Fixture) {
    fixture
        .until(|report| matches!(&report.state, SyncState::Rejected { why, .. } if why.to_string().contains("no longer leads")))
        .await;
}

/// Makes a path in the fixture the directory of the policy of `app`.
fn name_directory(fixture: &Fixture, path: &str) {
    fixture.order("app", |wanted| wanted.directory = Some(fixture.temp.path().join(path)));
}

async fn until_rejected(fixture: &mut Fixture, cause: &str) -> u64 {
    let has_cause =
        |state: &SyncState| matches!(state, SyncState::Rejected { why, .. } if why.to_string().contains(cause));
    fixture.until(|report| has_cause(&report.state)).await.applied
}

#[tokio::test]
async fn set_follows_the_directory_of_its_policy_and_loses_no_file() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = repairing(layout).await;
        sh(&fixture, "mkdir foreign; echo mine >foreign/a");
        name_directory(&fixture, "foreign");
        assert_eq!(until_rejected(&mut fixture, "takeover").await, 0);

        name_directory(&fixture, "etc/app");
        fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
        fixture.applied("app", 2).await;
        fixture.stop().await;
        assert_eq!(fixture.config().dirs(&set("app")).target, fixture.temp.path().join("etc/app"));

        // The old directory is still known as the member's own, although it is outdated.
        fixture.order("app", |wanted| wanted.directory = None);
        fixture.want("app", fixture.voter.publish(3, &[("a", "3")]));
        fixture.start();
        fixture.applied("app", 3).await;
        assert_eq!(["../foreign/a", "../etc/app/a", "app/a"].map(|path| fixture.read(path)), ["mine\n", "2", "3"]);
        fixture.stop().await;
    }
}

#[tokio::test]
async fn machines_settings_and_data_win_over_the_directory_of_a_policy() {
    let mut fixture = repairing(Layout::Files).await;
    fixture.stop().await;
    let mut config = fixture.config();
    config.reserved.push(fixture.temp.path().join("var/data"));
    config.targets.insert(set("other"), fixture.temp.path().join("other"));
    fixture.start_with(config.clone());
    fixture.applied("app", 1).await;
    sh(&fixture, "mkdir -p var/data; ln -s var/data link");
    for path in ["state/sets", "var", "link", "other/below"] {
        name_directory(&fixture, path);
        assert_eq!(until_rejected(&mut fixture, &format!("/{path} overlaps")).await, 1, "it stays where it is");
    }

    fixture.stop().await;
    config.targets.insert(set("app"), fixture.path("app"));
    name_directory(&fixture, "etc/app");
    fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
    fixture.start_with(config);
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/a"), "2");
    sh(&fixture, "test ! -e etc; test ! -e other; rmdir var/data");
}

#[tokio::test]
async fn removed_set_directory_is_recreated() {
    for (layout, removed) in [(Layout::Tree, "config"), (Layout::Files, "config/app")] {
        let mut fixture = repairing(layout).await;
        sh(&fixture, &format!("mv {removed} gone; until rm -rf gone; do :; done"));
        fixture.until_file("app/a", "1").await;
        fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
        fixture.applied("app", 2).await;
        assert_eq!(fixture.read("app/a"), "2", "{layout:?}: {removed}");
    }
}

#[tokio::test]
async fn moved_target_is_reported_until_undone_or_accepted_by_an_operator() {
    for (layout, is_undone) in
        [Layout::Tree, Layout::Files].into_iter().flat_map(|layout| [(layout, true), (layout, false)])
    {
        let mut fixture = repairing(layout).await;
        sh(&fixture, "mv config old; mkdir config; echo by hand > old/app/a");
        until_move_reported(&mut fixture).await;
        fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
        assert!(fixture.rejected(2).await.contains("no longer leads"));
        assert_eq!(fs::read_to_string(fixture.temp.path().join("old/app/a")).unwrap(), "by hand\n");
        match is_undone {
            true => sh(&fixture, "rmdir config; mv old config"),
            false => fixture.order("app", |wanted| wanted.attempt = 1),
        }
        fixture.applied("app", 2).await;
        assert_eq!(fixture.read("app/a"), "2");
    }
}

#[tokio::test]
async fn version_is_not_live_if_its_path_moves_during_the_check() {
    let mut fixture = repairing(Layout::Tree).await;
    let temp = fixture.temp.path().display().to_string();
    let check = script(&format!(": {{tree}}; cd {temp}; mv config old; mkdir config"));
    let v2 = fixture.voter.publish(2, &[("a", "2")]);
    fixture.set_policy("app", |spec| (spec.check, spec.scan_each_ms) = (check, 600_000));
    fixture.want("app", v2);
    until_move_reported(&mut fixture).await;
    assert!(fixture.seen.iter().all(|report| report.applied < 2), "{:?}", fixture.states());
}

#[tokio::test]
async fn owner_that_cannot_be_set_is_reported() {
    let mut fixture = repairing(Layout::Tree).await;
    // An ordinary user fails at the owner, and root at the check.
    fixture.set_policy("app", |spec| (spec.owner, spec.check) = (Some("12345".into()), script(": {tree}; false")));
    let is_expected = |state: &SyncState| {
        matches!(state, SyncState::Drifted { paths, .. }
            if format!("{paths:?}").contains("not repaired"))
    };
    fixture.until(|report| is_expected(&report.state)).await;
}

#[tokio::test]
async fn the_owner_of_the_directory_itself_is_watched() {
    if !rustix::process::geteuid().is_root() {
        return left_out!("chown needs root");
    }
    let mut fixture = repairing(Layout::Tree).await;
    fixture.set_policy("app", |spec| spec.owner = Some("root".into()));
    fixture.until(|report| report.terms.owner.is_some() && report.state == SyncState::Applied).await;
    fixture.until_cleaned_up("app").await;
    chown(fixture.path("app"), Some(12345), None).unwrap();
    fixture.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    fixture.applied("app", 1).await;
    assert_eq!(fs::metadata(fixture.path("app")).unwrap().uid(), 0);
}

#[tokio::test]
async fn set_claims_its_new_location() {
    let mut fixture = Fixture::new();
    fixture.stop().await;
    sh(&fixture, "mkdir a b; ln -s a link");
    let targets = [("app", "link/app"), ("inner", "b/app/inner")];
    let targets = targets.map(|(name, path)| (set(name), fixture.temp.path().join(path))).into();
    fixture.start_with(MemberConfig { targets, ..fixture.config() });
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    sh(&fixture, "ln -sfn b link");
    fixture.order("app", |wanted| wanted.attempt = 1);
    fixture.until(|report| report.terms.attempt == 1 && report.state == SyncState::Applied).await;
    fixture.want("inner", fixture.voter.publish(2, &[("b", "1")]));
    assert!(fixture.rejected(2).await.contains("directory of set app"));
}
