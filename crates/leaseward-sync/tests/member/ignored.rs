//! Tests ignored paths that overlap with a version's paths.

use std::sync::Arc;

use super::*;

#[tokio::test]
async fn a_file_that_becomes_a_programs_own_stays_in_both_layouts() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        world.keep("app", |spec| spec.layout = layout);
        world.want("app", world.voter.publish(1, &[("a", "1"), ("db.json", "{}")]));
        world.applied("app", 1).await;
        world.keep("app", |spec| spec.ignore = vec!["db.json".to_owned()]);
        world.want("app", world.voter.publish(2, &[("a", "2")]));
        world.applied("app", 2).await;
        assert_eq!(world.read("app/db.json"), "{}", "{layout:?}");
        // The same holds for a rollback.
        fs::write(world.path("app/db.json"), "more").unwrap();
        world.want("app", world.voter.publish(3, &[("a", "1"), ("db.json", "{}")]));
        world.applied("app", 3).await;
        assert_eq!(world.read("app/db.json"), "more", "{layout:?}");
    }
}

#[tokio::test]
async fn a_version_that_leaves_no_place_for_a_programs_files_waits_until_they_are_moved() {
    let stories = [Layout::Tree, Layout::Files].map(|layout| [(layout, "b"), (layout, "b/s.db/below")]);
    for (layout, path) in stories.concat() {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
        world.want("app", world.voter.publish(1, &[("b/x", "1")]));
        world.applied("app", 1).await;
        fs::write(world.path("app/b/s.db"), "its own").unwrap();
        world.want("app", world.voter.publish(2, &[(path, "a file")]));
        world.until(|report| matches!(&report.state, SyncState::Rejected { why, .. } if why.contains("LW0805"))).await;
        assert_eq!(world.read("app/b/s.db"), "its own", "{layout:?}");
        fs::remove_file(world.path("app/b/s.db")).unwrap();
        world.applied("app", 2).await;
    }
}

#[tokio::test]
async fn files_written_by_a_failed_reload_do_not_block_the_rollback() {
    let mut world = World::new();
    let reload = "test -f $LEASEWARD_TARGET/b || { touch $LEASEWARD_TARGET/b/s.db; false; }";
    world.keep("app", |spec| (spec.reload, spec.ignore) = (script(reload), vec!["**/*.db".to_owned()]));
    world.want("app", world.voter.publish(1, &[("b", "a file")]));
    world.applied("app", 1).await;
    world.want("app", world.voter.publish(2, &[("b/x", "1")]));
    let report = world.until(|report| matches!(report.state, SyncState::Rejected { .. })).await;
    assert_eq!((report.applied, world.read("app/b")), (1, "a file".into()));

    // A manual rollback is refused, and names the file that would be lost.
    world.keep("app", |spec| spec.reload = None);
    world.applied("app", 2).await;
    fs::write(world.path("app/b/s.db"), "its own").unwrap();
    world.want("app", world.voter.publish(3, &[("b", "a file")]));
    world.rejected(3).await;
    assert_eq!(world.read("app/b/s.db"), "its own");
}

#[tokio::test]
async fn placeholder_is_installed_until_a_program_writes_the_file() {
    use std::io::Write as _;
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
        let mut open = None;
        for (version, seed) in [(1, "seed"), (2, "seed"), (3, "other")] {
            let number = version.to_string();
            let files = [("a", number.as_str()), ("d/gone.db", seed), ("d/used.db", seed), ("idle.db", seed)];
            world.want("app", world.voter.publish(version, &files));
            world.applied("app", version).await;
            assert_eq!([world.read("app/idle.db"), world.read("app/d/gone.db")], [seed; 2], "{layout:?}");
            fs::remove_file(world.path("app/d/gone.db")).unwrap();
            // The program keeps the file open.
            let used = || fs::File::options().append(true).open(world.path("app/d/used.db")).unwrap();
            write!(open.get_or_insert_with(used), " {version}").unwrap();
        }
        assert_eq!(world.read("app/d/used.db"), "seed 1 2 3", "{layout:?}");
    }
}

#[tokio::test]
async fn version_does_not_replace_a_programs_directory() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
        world.want("app", world.voter.publish(1, &[("a", "1")]));
        world.applied("app", 1).await;
        fs::create_dir(world.path("app/b")).unwrap();
        fs::write(world.path("app/b/s.db"), "its own").unwrap();
        world.want("app", world.voter.publish(2, &[("b", "a file")]));
        world.until(|report| matches!(&report.state, SyncState::Rejected { why, .. } if why.contains("LW0805"))).await;
        assert_eq!(world.read("app/b/s.db"), "its own", "{layout:?}");
    }
}

#[tokio::test]
async fn check_sees_the_ignored_files_and_placeholders_that_will_be_live() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.pem".to_owned()]));
        let files = |seed| [("a", seed), ("d/idle.pem", seed), ("d/used.pem", seed)];
        world.want("app", world.voter.publish(1, &files("1")));
        world.applied("app", 1).await;
        fs::create_dir(world.path("app/more")).unwrap();
        for path in ["app/d/used.pem", "app/more/new.pem"] {
            fs::write(world.path(path), "real").unwrap();
        }
        let runs = world.path("runs");
        let check = "cd {tree} && test $(cat d/idle.pem d/used.pem more/new.pem) = 2realreal && echo no | tee d/used.pem more/new.pem && printf x >>";
        world.keep("app", |spec| spec.check = script(&format!("{check} {}", runs.display())));
        world.want("app", world.voter.publish(2, &files("2")));
        world.applied("app", 2).await;
        assert_eq!([world.read("app/d/idle.pem"), world.read("app/d/used.pem")], ["2", "real"], "{layout:?}");
        assert_eq!(world.read("app/more/new.pem"), "real", "{layout:?}: the check writes to copies");
        assert_eq!(world.read("runs"), "x", "what was out of the tree for the check is no reason to make it anew");
        // A file that cannot be copied is still present for the check.
        fs::File::options().write(true).open(world.path("app/d/used.pem")).unwrap().set_len(1 << 30).unwrap();
        // With the tree layout that is the version's own file, which only a check run as root may write to.
        let writes = if layout == Layout::Files { "echo no >" } else { "test -s" };
        let check = format!("test -e {{tree}}/d/used.pem && {writes} {{tree}}/d/used.pem && test -s {{tree}}/out.pem");
        world.keep("app", |spec| spec.check = script(&check));
        std::os::unix::fs::symlink("../runs", world.path("app/out.pem")).unwrap();
        world.want("app", world.voter.publish(3, &files("3")));
        world.applied("app", 3).await;
        assert_eq!(fs::metadata(world.path("app/d/used.pem")).unwrap().len(), 1 << 30, "{layout:?}");
    }
}

#[tokio::test]
async fn small_copies_for_a_check_do_not_fill_the_disk() {
    let Some(disk) = crate::small_disk::SmallDisk::new("size=4m") else { return };
    let mut world = World::at(tempfile::tempdir_in(disk.path()).unwrap());
    world.keep("app", |spec| spec.ignore = vec!["*.sess".to_owned()]);
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    for i in 0..600 {
        fs::write(world.path(&format!("app/{i}.sess")), "x").unwrap();
    }
    let check = format!("head -c 400000 /dev/zero > {}", world.path("of-others").display());
    world.keep("app", |spec| spec.check = script(&format!("{check} # {{tree}}")));
    world.want("app", world.voter.publish(2, &[("a", "2")]));
    world.applied("app", 2).await;
}

#[tokio::test]
async fn version_that_uses_the_staging_directory_name_is_refused() {
    let mut world = World::new();
    world.keep("app", |spec| spec.layout = Layout::Files);
    world.want("app", world.voter.publish(1, &[(".leaseward-stage/x", "1")]));
    assert!(world.rejected(1).await.starts_with("LW0804"));
}

#[tokio::test]
async fn a_check_sees_that_a_programs_link_would_lead_nowhere() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["enabled".to_owned()]));
        world.want("app", world.voter.publish(1, &[("a", "1"), ("site", "1")]));
        world.applied("app", 1).await;
        std::os::unix::fs::symlink("site", world.path("app/enabled")).unwrap();
        world.keep("app", |spec| spec.check = script("cat {tree}/enabled"));
        world.want("app", world.voter.publish(2, &[("a", "2")]));
        assert!(world.rejected(2).await.starts_with("LW0811"), "{layout:?}");
    }
}

/// Returns a member at version 1 whose program has replaced the placeholder `d/own.db`.
async fn with_a_programs_file(layout: Layout) -> World {
    let mut world = World::new();
    world.keep("app", |spec| (spec.layout, spec.ignore) = (layout, vec!["**/*.db".to_owned()]));
    world.want("app", world.voter.publish(1, &[("a", "1"), ("d/idle.db", "seed"), ("d/own.db", "seed")]));
    world.applied("app", 1).await;
    fs::write(world.path("app/d/own.db"), "its own").unwrap();
    world
}

/// Loses the set's `ignore` policy through a restore or a deletion, and requests a version in the same step.
fn forget(world: &World, is_restored: bool, number: u64, files: &[(&str, &str)]) {
    let live = Some(world.voter.publish(number, files));
    world.order("app", |wanted| {
        wanted.live = live;
        Arc::make_mut(&mut wanted.spec).ignore.clear();
        *(if is_restored { &mut wanted.restores } else { &mut wanted.attempt }) += 1;
    });
}

#[tokio::test]
async fn policy_lost_in_a_restore_removes_no_programs_file() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = with_a_programs_file(layout).await;
        world.stop().await;
        world.keep("app", |spec| spec.drift = DriftRule::Repair);
        forget(&world, true, 2, &[("a", "2")]);
        world.start();
        let why = world.rejected(2).await;
        assert!(why.starts_with("LW0805") && why.contains("d/own.db") && why.contains("**/*.db"), "{layout:?}: {why}");
        // Nor does the repair of the version that stays.
        let is_left = |why: &str| why.contains("cannot be repaired");
        world.until(|report| matches!(&report.state, SyncState::Rejected { why, .. } if is_left(why))).await;
        assert_eq!(world.read("app/d/own.db"), "its own", "{layout:?}");

        world.keep("app", |spec| spec.ignore = vec!["d/own.db".to_owned()]);
        world.applied("app", 2).await;
        assert_eq!([world.read("app/d/own.db"), world.read("app/d/idle.db")], ["its own", ""], "{layout:?}");
    }
}

#[tokio::test]
async fn ignored_file_of_a_deleted_set_stays_until_its_pattern_is_removed() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = with_a_programs_file(layout).await;
        for number in [2, 3] {
            // The second time it is as if an operator had asked to try again.
            forget(&world, false, number, &[("a", "2"), ("d/own.db", "other")]);
            assert!(world.rejected(number).await.contains("d/own.db"), "{layout:?}");
        }
        world.keep("app", |spec| spec.ignore = vec!["**/*.db".to_owned()]);
        world.applied("app", 3).await;
        assert_eq!(world.read("app/d/own.db"), "its own", "{layout:?}");

        world.stop().await;
        world.keep("app", |spec| spec.ignore.clear());
        let next = world.voter.publish(4, &[("a", "4"), ("d/own.db", "other")]);
        world.order("app", |wanted| wanted.live = Some(next));
        world.start();
        world.applied("app", 4).await;
        assert_eq!(world.read("app/d/own.db"), "other", "{layout:?}");
    }
}

#[tokio::test]
async fn lost_pattern_is_dropped_once_a_version_has_the_programs_file() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = with_a_programs_file(layout).await;
        forget(&world, true, 2, &[("d/own.db", "its own")]);
        world.applied("app", 2).await;
        // Once the next version is live, the lost pattern is dropped.
        world.want("app", world.voter.publish(3, &[("d/own.db", "its own"), ("a", "3")]));
        world.applied("app", 3).await;
        fs::write(world.path("app/d/own.db"), "by hand").unwrap();
        world.want("app", world.voter.publish(4, &[("d/own.db", "4")]));
        world.applied("app", 4).await;
    }
}

#[tokio::test]
async fn file_written_during_a_check_is_protected_by_a_lost_pattern() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    // The member learns the pattern while sync is disabled.
    world
        .order("app", |wanted| (wanted.live, Arc::make_mut(&mut wanted.spec).ignore) = (None, vec!["*.db".to_owned()]));
    world.until(|report| report.state == SyncState::Disabled).await;
    let (gate, begun) = (world.path("gate"), world.path("begun"));
    let check =
        format!("printf yes > {}; until test -e {}; do sleep 0.01; done # {{tree}}", begun.display(), gate.display());
    world.keep("app", |spec| spec.check = script(&check));
    forget(&world, true, 2, &[("a", "2")]);
    world.until_file("begun", "yes").await;
    fs::write(world.path("app/x.db"), "its own").unwrap();
    fs::write(gate, "").unwrap();
    assert!(world.rejected(2).await.contains("x.db"));
    assert_eq!(world.read("app/x.db"), "its own");
}
