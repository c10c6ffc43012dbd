//! Tests changes to a set's directory itself and to its parents.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::process::Command;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DriftRule, Layout};
use leaseward_test_support::left_out;

use leaseward_sync::member::MemberConfig;

use super::script;
use crate::world::*;

fn sh(world: &World, text: &str) {
    assert!(Command::new("sh").args(["-ec", text]).current_dir(&world.temp).status().unwrap().success(), "{text}");
}

/// Returns a member with a first version, frequent scans and drift repair.
async fn repairing(layout: Layout) -> World {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.keep("app", |spec| (spec.layout, spec.drift, spec.scan_each_ms) = (layout, DriftRule::Repair, 50));
    world.applied("app", 1).await;
    if layout == Layout::Tree {
        world.at_rest("app").await;
    }
    world
}

async fn reports_that_it_moved(world: &mut World) {
    world
        .until(|report| matches!(&report.state, SyncState::Rejected { why, .. } if why.contains("no longer leads")))
        .await;
}

#[tokio::test]
async fn removed_set_directory_is_recreated() {
    for (layout, removed) in [(Layout::Tree, "config"), (Layout::Files, "config/app")] {
        let mut world = repairing(layout).await;
        sh(&world, &format!("mv {removed} gone; until rm -rf gone; do :; done"));
        world.until_file("app/a", "1").await;
        world.want("app", world.voter.publish(2, &[("a", "2")]));
        world.applied("app", 2).await;
        assert_eq!(world.read("app/a"), "2", "{layout:?}: {removed}");
    }
}

#[tokio::test]
async fn moved_target_is_reported_until_undone_or_accepted_by_an_operator() {
    for (layout, is_undone) in
        [Layout::Tree, Layout::Files].into_iter().flat_map(|layout| [(layout, true), (layout, false)])
    {
        let mut world = repairing(layout).await;
        sh(&world, "mv config old; mkdir config; echo by hand > old/app/a");
        reports_that_it_moved(&mut world).await;
        world.want("app", world.voter.publish(2, &[("a", "2")]));
        assert!(world.rejected(2).await.contains("no longer leads"));
        assert_eq!(fs::read_to_string(world.temp.path().join("old/app/a")).unwrap(), "by hand\n");
        match is_undone {
            true => sh(&world, "rmdir config; mv old config"),
            false => world.order("app", |wanted| wanted.attempt = 1),
        }
        world.applied("app", 2).await;
        assert_eq!(world.read("app/a"), "2");
    }
}

#[tokio::test]
async fn version_is_not_live_if_its_path_moves_during_the_check() {
    let mut world = repairing(Layout::Tree).await;
    let temp = world.temp.path().display().to_string();
    let check = script(&format!(": {{tree}}; cd {temp}; mv config old; mkdir config"));
    let two = world.voter.publish(2, &[("a", "2")]);
    world.keep("app", |spec| (spec.check, spec.scan_each_ms) = (check, 600_000));
    world.want("app", two);
    reports_that_it_moved(&mut world).await;
    assert!(world.seen.iter().all(|report| report.applied < 2), "{:?}", world.states());
}

#[tokio::test]
async fn owner_that_cannot_be_set_is_reported() {
    let mut world = repairing(Layout::Tree).await;
    // An ordinary user fails at the owner, and root at the check.
    world.keep("app", |spec| (spec.owner, spec.check) = (Some("12345".into()), script(": {tree}; false")));
    let is_said = |state: &SyncState| {
        matches!(state, SyncState::Drifted { paths, .. }
            if format!("{paths:?}").contains("not repaired"))
    };
    world.until(|report| is_said(&report.state)).await;
}

#[tokio::test]
async fn the_owner_of_the_directory_itself_is_watched() {
    if !rustix::process::geteuid().is_root() {
        return left_out!("only root gives a directory away");
    }
    let mut world = repairing(Layout::Tree).await;
    world.keep("app", |spec| spec.owner = Some("root".into()));
    world.until(|report| report.terms.owner.is_some() && report.state == SyncState::Applied).await;
    world.at_rest("app").await;
    chown(world.path("app"), Some(12345), None).unwrap();
    world.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    world.applied("app", 1).await;
    assert_eq!(fs::metadata(world.path("app")).unwrap().uid(), 0);
}

#[tokio::test]
async fn set_claims_its_new_location() {
    let mut world = World::new();
    world.stop().await;
    sh(&world, "mkdir a b; ln -s a link");
    let targets = [("app", "link/app"), ("inner", "b/app/inner")];
    let targets = targets.map(|(name, path)| (set(name), world.temp.path().join(path))).into();
    world.start_with(MemberConfig { targets, ..world.config() });
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    sh(&world, "ln -sfn b link");
    world.order("app", |wanted| wanted.attempt = 1);
    world.until(|report| report.terms.attempt == 1 && report.state == SyncState::Applied).await;
    world.want("inner", world.voter.publish(2, &[("b", "1")]));
    assert!(world.rejected(2).await.contains("directory of set app"));
}
