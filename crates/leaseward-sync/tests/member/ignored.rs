//! Tests ignored paths that overlap with a version's paths.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use leaseward_test_support::wait::until;

use super::*;

#[tokio::test]
async fn directory_that_differs_only_in_ignored_files_needs_no_takeover() {
    let mut fixture = Fixture::new();
    let source = fixture.temp.path().join("source");
    write(&source, &[("a", "1")]);
    write(&fixture.path("app"), &[("a", "1"), ("key", "secret")]);
    fixture.set_policy("app", |spec| spec.ignore = vec!["key".to_owned()]);
    fixture.want("app", fixture.voter.publish_dir(1, &source));
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/key"), "secret");
    until("the ignored file has no other link", || fs::metadata(fixture.path("app/key")).unwrap().nlink() == 1).await;
}

#[tokio::test]
async fn newly_ignored_file_is_preserved_in_both_layouts() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| spec.layout = layout);
        fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("db.json", "{}")]));
        fixture.applied("app", 1).await;
        fixture.set_policy("app", |spec| spec.ignore = vec!["db.json".to_owned()]);
        fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
        fixture.applied("app", 2).await;
        assert_eq!(fixture.read("app/db.json"), "{}", "{layout:?}");
        // The same holds for a rollback.
        fs::write(fixture.path("app/db.json"), "more").unwrap();
        fixture.want("app", fixture.voter.publish(3, &[("a", "1"), ("db.json", "{}")]));
        fixture.applied("app", 3).await;
        assert_eq!(fixture.read("app/db.json"), "more", "{layout:?}");
    }
}

#[tokio::test]
async fn version_waits_until_conflicting_ignored_files_are_moved() {
    let cases = [Layout::Tree, Layout::Files].map(|layout| [(layout, "b"), (layout, "b/s.db/below")]);
    for (layout, path) in cases.concat() {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
        fixture.want("app", fixture.voter.publish(1, &[("b/x", "1")]));
        fixture.applied("app", 1).await;
        fs::write(fixture.path("app/b/s.db"), "its own").unwrap();
        fixture.want("app", fixture.voter.publish(2, &[(path, "a file")]));
        fixture
            .until(
                |report| matches!(&report.state, SyncState::Rejected { why, .. } if why.to_string().contains("LW0805")),
            )
            .await;
        assert_eq!(fixture.read("app/b/s.db"), "its own", "{layout:?}");
        fs::remove_file(fixture.path("app/b/s.db")).unwrap();
        fixture.applied("app", 2).await;
    }
}

#[tokio::test]
async fn files_written_by_a_failed_reload_do_not_block_the_rollback() {
    let mut fixture = Fixture::new();
    let reload = "test -f $LEASEWARD_TARGET/b || { touch $LEASEWARD_TARGET/b/s.db; false; }";
    fixture.set_policy("app", |spec| (spec.reload, spec.ignore) = (script(reload), vec!["**/*.db".to_owned()]));
    fixture.want("app", fixture.voter.publish(1, &[("b", "a file")]));
    fixture.applied("app", 1).await;
    fixture.want("app", fixture.voter.publish(2, &[("b/x", "1")]));
    let report = fixture.until(|report| matches!(report.state, SyncState::Rejected { .. })).await;
    assert_eq!((report.applied, fixture.read("app/b")), (1, "a file".into()));

    // A manual rollback is refused, and names the file that would be lost.
    fixture.set_policy("app", |spec| spec.reload = None);
    fixture.applied("app", 2).await;
    fs::write(fixture.path("app/b/s.db"), "its own").unwrap();
    fixture.want("app", fixture.voter.publish(3, &[("b", "a file")]));
    fixture.rejected(3).await;
    assert_eq!(fixture.read("app/b/s.db"), "its own");
}

#[tokio::test]
async fn placeholder_is_installed_until_a_program_writes_the_file() {
    use std::io::Write as _;
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
        let mut open = None;
        for (version, seed) in [(1, "seed"), (2, "seed"), (3, "other")] {
            let number = version.to_string();
            let files = [("a", number.as_str()), ("d/gone.db", seed), ("d/used.db", seed), ("idle.db", seed)];
            fixture.want("app", fixture.voter.publish(version, &files));
            fixture.applied("app", version).await;
            assert_eq!([fixture.read("app/idle.db"), fixture.read("app/d/gone.db")], [seed; 2], "{layout:?}");
            fs::remove_file(fixture.path("app/d/gone.db")).unwrap();
            // The program keeps the file open.
            let used = || fs::File::options().append(true).open(fixture.path("app/d/used.db")).unwrap();
            write!(open.get_or_insert_with(used), " {version}").unwrap();
        }
        assert_eq!(fixture.read("app/d/used.db"), "seed 1 2 3", "{layout:?}");
    }
}

#[tokio::test]
async fn version_does_not_replace_a_programs_directory() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
        fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
        fixture.applied("app", 1).await;
        fs::create_dir(fixture.path("app/b")).unwrap();
        fs::write(fixture.path("app/b/s.db"), "its own").unwrap();
        fixture.want("app", fixture.voter.publish(2, &[("b", "a file")]));
        fixture
            .until(
                |report| matches!(&report.state, SyncState::Rejected { why, .. } if why.to_string().contains("LW0805")),
            )
            .await;
        assert_eq!(fixture.read("app/b/s.db"), "its own", "{layout:?}");
    }
}

#[tokio::test]
async fn check_sees_the_ignored_files_and_placeholders_that_will_be_live() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.pem".to_owned()]));
        let files = |seed| [("a", seed), ("d/idle.pem", seed), ("d/used.pem", seed)];
        fixture.want("app", fixture.voter.publish(1, &files("1")));
        fixture.applied("app", 1).await;
        fs::create_dir(fixture.path("app/more")).unwrap();
        for path in ["app/d/used.pem", "app/more/new.pem"] {
            fs::write(fixture.path(path), "real").unwrap();
        }
        let runs = fixture.path("runs");
        let check = "cd {tree} && test $(cat d/idle.pem d/used.pem more/new.pem) = 2realreal && echo no | tee d/used.pem more/new.pem && printf x >>";
        fixture.set_policy("app", |spec| spec.check = script(&format!("{check} {}", runs.display())));
        fixture.want("app", fixture.voter.publish(2, &files("2")));
        fixture.applied("app", 2).await;
        assert_eq!([fixture.read("app/d/idle.pem"), fixture.read("app/d/used.pem")], ["2", "real"], "{layout:?}");
        assert_eq!(fixture.read("app/more/new.pem"), "real", "{layout:?}: the check writes to copies");
        assert_eq!(fixture.read("runs"), "x", "moving placeholders for the check causes no rebuild");
        // A file that cannot be copied is still present for the check.
        fs::File::options().write(true).open(fixture.path("app/d/used.pem")).unwrap().set_len(1 << 30).unwrap();
        // With the tree layout that is the version's own file, which only a check run as root may write to.
        let writes = if layout == Layout::Files { "echo no >" } else { "test -s" };
        let check = format!("test -e {{tree}}/d/used.pem && {writes} {{tree}}/d/used.pem && test -s {{tree}}/out.pem");
        fixture.set_policy("app", |spec| spec.check = script(&check));
        std::os::unix::fs::symlink("../runs", fixture.path("app/out.pem")).unwrap();
        fixture.want("app", fixture.voter.publish(3, &files("3")));
        fixture.applied("app", 3).await;
        assert_eq!(fs::metadata(fixture.path("app/d/used.pem")).unwrap().len(), 1 << 30, "{layout:?}");
    }
}

#[tokio::test]
async fn small_copies_for_a_check_do_not_fill_the_disk() {
    let Some(disk) = crate::small_disk::SmallDisk::new("size=4m") else { return };
    let mut fixture = Fixture::at(tempfile::tempdir_in(disk.path()).unwrap());
    fixture.set_policy("app", |spec| spec.ignore = vec!["*.sess".to_owned()]);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    for i in 0..600 {
        fs::write(fixture.path(&format!("app/{i}.sess")), "x").unwrap();
    }
    let check = format!("head -c 400000 /dev/zero > {}", fixture.path("of-others").display());
    fixture.set_policy("app", |spec| spec.check = script(&format!("{check} # {{tree}}")));
    fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
    fixture.applied("app", 2).await;
}

#[tokio::test]
async fn version_that_uses_the_staging_directory_name_is_refused() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.layout = Layout::Files);
    fixture.want("app", fixture.voter.publish(1, &[(".leaseward-stage/x", "1")]));
    assert!(fixture.rejected(1).await.starts_with("LW0804"));
}

#[tokio::test]
async fn check_sees_an_ignored_link_that_would_dangle() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["enabled".to_owned()]));
        fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("site", "1")]));
        fixture.applied("app", 1).await;
        std::os::unix::fs::symlink("site", fixture.path("app/enabled")).unwrap();
        fixture.set_policy("app", |spec| spec.check = script("cat {tree}/enabled"));
        fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
        assert!(fixture.rejected(2).await.starts_with("LW0811"), "{layout:?}");
    }
}

/// Returns a member at version 1 whose program has replaced the placeholder `d/own.db`.
async fn with_a_programs_file(layout: Layout) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("d/idle.db", "seed"), ("d/own.db", "seed")]));
    fixture.applied("app", 1).await;
    fs::write(fixture.path("app/d/own.db"), "its own").unwrap();
    fixture
}

/// Loses the set's `ignore` policy through a restore or a deletion, and requests a version in the same step.
fn lose_policy(fixture: &Fixture, is_restored: bool, number: u64, files: &[(&str, &str)]) {
    let live = Some(fixture.voter.publish(number, files));
    fixture.order("app", |wanted| {
        wanted.live = live;
        Arc::make_mut(&mut wanted.spec).ignore.clear();
        *(if is_restored { &mut wanted.restores } else { &mut wanted.attempt }) += 1;
    });
}

#[tokio::test]
async fn policy_lost_in_a_restore_removes_no_programs_file() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = with_a_programs_file(layout).await;
        fixture.stop().await;
        fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
        lose_policy(&fixture, true, 2, &[("a", "2")]);
        fixture.start();
        let why = fixture.rejected(2).await;
        assert!(
            why.to_string().starts_with("LW0805")
                && why.to_string().contains("d/own.db")
                && why.to_string().contains("**/*.db"),
            "{layout:?}: {why}"
        );
        // Nor does the repair of the version that stays.
        let is_left = |why: &str| why.to_string().contains("cannot be repaired");
        fixture
            .until(|report| matches!(&report.state, SyncState::Rejected { why, .. } if is_left(&why.to_string())))
            .await;
        assert_eq!(fixture.read("app/d/own.db"), "its own", "{layout:?}");

        fixture.set_policy("app", |spec| spec.ignore = vec!["d/own.db".to_owned()]);
        fixture.applied("app", 2).await;
        assert_eq!([fixture.read("app/d/own.db"), fixture.read("app/d/idle.db")], ["its own", ""], "{layout:?}");
    }
}

#[tokio::test]
async fn ignored_file_of_a_deleted_set_stays_until_its_pattern_is_removed() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = with_a_programs_file(layout).await;
        for number in [2, 3] {
            // The second time it is as if an operator had requested a retry.
            lose_policy(&fixture, false, number, &[("a", "2"), ("d/own.db", "other")]);
            assert!(fixture.rejected(number).await.contains("d/own.db"), "{layout:?}");
        }
        fixture.set_policy("app", |spec| spec.ignore = vec!["**/*.db".to_owned()]);
        fixture.applied("app", 3).await;
        assert_eq!(fixture.read("app/d/own.db"), "its own", "{layout:?}");

        fixture.stop().await;
        fixture.set_policy("app", |spec| spec.ignore.clear());
        let next = fixture.voter.publish(4, &[("a", "4"), ("d/own.db", "other")]);
        fixture.order("app", |wanted| wanted.live = Some(next));
        fixture.start();
        fixture.applied("app", 4).await;
        assert_eq!(fixture.read("app/d/own.db"), "other", "{layout:?}");
    }
}

#[tokio::test]
async fn lost_pattern_is_dropped_once_a_version_has_the_programs_file() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = with_a_programs_file(layout).await;
        lose_policy(&fixture, true, 2, &[("d/own.db", "its own")]);
        fixture.applied("app", 2).await;
        // Once the next version is live, the lost pattern is dropped.
        fixture.want("app", fixture.voter.publish(3, &[("d/own.db", "its own"), ("a", "3")]));
        fixture.applied("app", 3).await;
        fs::write(fixture.path("app/d/own.db"), "by hand").unwrap();
        fixture.want("app", fixture.voter.publish(4, &[("d/own.db", "4")]));
        fixture.applied("app", 4).await;
    }
}

#[tokio::test]
async fn file_written_during_a_check_is_protected_by_a_lost_pattern() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    // The member learns the pattern while sync is disabled.
    fixture
        .order("app", |wanted| (wanted.live, Arc::make_mut(&mut wanted.spec).ignore) = (None, vec!["*.db".to_owned()]));
    fixture.until(|report| report.state == SyncState::Disabled).await;
    let (gate, started) = (fixture.path("gate"), fixture.path("begun"));
    let check =
        format!("printf yes > {}; until test -e {}; do sleep 0.01; done # {{tree}}", started.display(), gate.display());
    fixture.set_policy("app", |spec| spec.check = script(&check));
    lose_policy(&fixture, true, 2, &[("a", "2")]);
    fixture.until_file("begun", "yes").await;
    fs::write(fixture.path("app/x.db"), "its own").unwrap();
    fs::write(gate, "").unwrap();
    assert!(fixture.rejected(2).await.contains("x.db"));
    assert_eq!(fixture.read("app/x.db"), "its own");
}
