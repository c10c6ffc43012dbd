//! Tests the member loop with real directories and a source with fault injection.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod by_hand;
mod fetching;
mod ignored;
mod inputs;
mod place;
mod programs;
#[path = "../../src/small_disk.rs"]
#[expect(dead_code, reason = "others fill it")]
mod small_disk;
mod world;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DriftRule, Layout, SetHook};
use leaseward_sync::format::secret::{Key, Keys};
use leaseward_sync::member::{MemberConfig, Report, WantedVersion};
use leaseward_sync::{Facts, digest_of};

use self::world::*;

#[tokio::test(start_paused = true)]
async fn versions_arrive_one_after_the_other_and_each_step_is_reported_once() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "1"), ("d/b", "1")]));
    world.applied("app", 1).await;
    assert_eq!((world.read("app/a"), world.read("app/d/b")), ("1".into(), "1".into()));
    world.want("app", world.voter.publish(2, &[("a", "2"), ("d/b", "1")]));
    world.applied("app", 2).await;
    assert_eq!(world.read("app/a"), "2");
    // Returning to older content is an ordinary version.
    world.want("app", world.voter.publish(3, &[("a", "1"), ("d/b", "1")]));
    world.applied("app", 3).await;
    assert_eq!(world.states(), ["1 applied", "2 applied", "3 applied"], "what takes no time is not spoken of");
    assert_eq!(world.voter.given.lock().unwrap()[&digest_of(b"1")], 1, "the old file was not fetched again");
    world.stop().await;
    let blobs = leaseward_sync::BlobStore::open(&world.temp.path().join("state/sets/app/blobs")).unwrap();
    assert_eq!(blobs.digests().len(), 0, "the tree holds them now");
}

#[tokio::test]
async fn drift_just_before_a_version_is_repaired_without_a_rejection() {
    let mut world = World::new();
    let names: Vec<String> = (0..70).map(|i| format!("f{i:02}")).collect();
    let files = |first| -> Vec<(&str, &str)> {
        names.iter().map(|name| (name.as_str(), if name == "f00" { first } else { "stays" })).collect()
    };
    world.want("app", world.voter.publish(1, &files("1")));
    world.applied("app", 1).await;
    world.at_rest("app").await;
    fs::remove_file(world.path("app/f50")).unwrap();
    fs::write(world.path("app/f50"), "by hand").unwrap();
    world.want("app", world.voter.publish(2, &files("2")));
    world.applied("app", 2).await;
    assert_eq!((world.read("app/f00"), world.read("app/f50")), ("2".into(), "stays".into()));
    assert!(!world.states().iter().any(|word| word.contains("rejected")), "{:?}", world.states());
}

#[tokio::test]
async fn only_copy_edited_just_before_a_version_is_fetched_without_a_rejection() {
    let mut world = World::new();
    let names: Vec<String> = (0..70).map(|i| format!("f{i:02}")).collect();
    let files = |first| -> Vec<(&str, &str)> {
        names.iter().map(|name| (name.as_str(), if name == "f00" { first } else { name.as_str() })).collect()
    };
    world.want("app", world.voter.publish(1, &files("1")));
    world.applied("app", 1).await;
    world.at_rest("app").await;
    fs::write(world.path("app/f50"), "by hand").unwrap();
    world.want("app", world.voter.publish(2, &files("2")));
    world.applied("app", 2).await;
    assert_eq!((world.read("app/f00"), world.read("app/f50")), ("2".into(), "f50".into()));
    assert!(!world.states().iter().any(|word| word.contains("rejected")), "{:?}", world.states());
}

#[tokio::test]
async fn drift_is_not_missed_when_a_policy_change_follows() {
    let mut world = World::new();
    world.keep("app", |spec| spec.scan_each_ms = 3_600_000);
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    for round in 0..3 {
        fs::write(world.path("app/a"), "by hand").unwrap();
        // The edit is noticed at once and scanned 100 ms later. Policy changes arrive throughout that time.
        for step in 0..8 {
            tokio::time::sleep(Duration::from_millis(12)).await;
            world.keep("app", |spec| spec.drain_ms = 1_000 * (1 + round * 8 + step));
        }
        world.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
        fs::write(world.path("app/a"), "1").unwrap();
        world.applied("app", 1).await;
    }
}

#[tokio::test]
async fn unmanaged_target_is_reported_until_it_is_moved_away() {
    let mut world = World::new();
    write(&world.temp.path().join("config/app"), &[("a", "mine")]);
    world.want("app", world.voter.publish(1, &[("a", "theirs")]));
    let report = world.until(|report| matches!(report.state, SyncState::Rejected { .. })).await;
    let SyncState::Rejected { version: 1, why } = report.state else { panic!() };
    assert!(why.starts_with("LW0805") && why.contains("config/app"), "{why}");
    assert_eq!(world.read("app/a"), "mine");
    fs::remove_file(world.temp.path().join("config/app/a")).unwrap();
    world.applied("app", 1).await;
    assert_eq!(world.states(), ["0 rejected 1: LW0805", "1 applied"]);
}

#[tokio::test]
async fn a_hostile_manifest_is_rejected_and_the_next_version_is_taken() {
    let mut world = World::new();
    let text = "leaseward manifest 1\nd 755 ../out\n";
    let bytes = format!("{text}end 1 {:08x}\n", crc32c::crc32c(text.as_bytes())).into_bytes();
    let manifest = digest_of(&bytes);
    world.voter.blobs.lock().unwrap().insert(manifest, bytes);
    world.want("app", WantedVersion { number: 1, manifest });
    world.until(|report| matches!(report.state, SyncState::Rejected { version: 1, .. })).await;
    assert!(!world.temp.path().join("config/out").exists());
    world.want("app", world.voter.publish(2, &[("a", "2")]));
    world.applied("app", 2).await;
}

#[tokio::test]
async fn sets_do_not_disturb_each_other_and_an_unwanted_one_is_left_alone() {
    let mut world = World::new();
    world.stop().await;
    let config = world.config();
    let elsewhere = world.temp.path().join("elsewhere/b");
    let inside = world.temp.path().join("config/a/inside");
    let targets = BTreeMap::from([(set("b"), elsewhere.clone()), (set("c"), inside)]);
    world.start_with(MemberConfig { targets, ..config });
    let stuck = world.voter.publish(1, &[("a", "stuck")]);
    world.want("a", world.voter.publish(1, &[("a", "1")]));
    world.applied("a", 1).await;
    world.voter.stuck.lock().unwrap().insert(digest_of(b"stuck"));
    world.want("a", stuck);
    world.want("b", world.voter.publish(7, &[("b", "7")]));
    world.applied("b", 7).await;
    assert_eq!(fs::read_to_string(elsewhere.join("b")).unwrap(), "7");
    // A target inside another set's target would be swapped out with it.
    world.want("c", world.voter.publish(1, &[("c", "1")]));
    world.until(|report| report.set == set("c") && matches!(report.state, SyncState::Rejected { .. })).await;
    world.wanted.send_modify(|wanted| {
        wanted.remove(&set("b"));
    });
    world.want("d", world.voter.publish(1, &[("d", "1")]));
    world.applied("d", 1).await;
    assert_eq!(fs::read_to_string(elsewhere.join("b")).unwrap(), "7");
    world.stop().await;
}

fn hook(words: &[&str]) -> Option<SetHook> {
    Some(SetHook { command: words.iter().map(|word| (*word).to_owned()).collect(), timeout_ms: 10_000 })
}

fn script(text: &str) -> Option<SetHook> {
    hook(&["sh", "-c", text])
}

#[tokio::test]
async fn drift_is_reported_and_repaired_if_the_rule_says_so() {
    let mut world = World::new();
    let files: &[(&str, &str)] = &[("a", "1"), ("d/b", "2"), ("gone", "3")];
    world.keep("app", |spec| spec.ignore = vec!["*.pid".into(), "run".into()]);
    world.want("app", world.voter.publish(1, files));
    world.applied("app", 1).await;
    fs::write(world.path("app/app.pid"), "42").unwrap();
    fs::create_dir(world.path("app/run")).unwrap();
    fs::write(world.path("app/run/x"), "x").unwrap();
    fs::write(world.path("app/d/b"), "by hand").unwrap();
    fs::remove_file(world.path("app/gone")).unwrap();
    fs::write(world.path("app/extra"), "extra").unwrap();
    // The watch must find this, because the next scan is a minute away.
    let all = |report: &Report| matches!(&report.state, SyncState::Drifted { all: 3, .. });
    let SyncState::Drifted { paths, .. } = world.until(all).await.state else { panic!() };
    let what: Vec<_> = paths.iter().map(|drift| (drift.path.as_str(), drift.what.as_str())).collect();
    assert_eq!(what, [("d/b", "content"), ("extra", "extra"), ("gone", "missing")]);
    assert!(paths[0].owner.is_some() && paths[0].at.is_some());
    assert_eq!(world.read("app/d/b"), "by hand", "the rule is to report");
    world.keep("app", |spec| spec.drift = DriftRule::Repair);
    fs::write(world.path("app/extra"), "again").unwrap();
    world.applied("app", 1).await;
    assert_eq!((world.read("app/d/b"), world.read("app/gone")), ("2".into(), "3".into()));
    assert!(!world.path("app/extra").exists());
    assert_eq!(
        (world.read("app/app.pid"), world.read("app/run/x")),
        ("42".into(), "x".into()),
        "a program's own files"
    );
    assert_eq!(
        fs::read_to_string(world.path(".app.leaseward-prev/tree/d/b")).unwrap(),
        "by hand",
        "what was found is kept"
    );
    // The next version preserves them too.
    world.want("app", world.voter.publish(2, &[("a", "2")]));
    world.applied("app", 2).await;
    assert_eq!((world.read("app/app.pid"), world.read("app/run/x")), ("42".into(), "x".into()));
}

#[tokio::test]
async fn drift_that_the_watch_misses_is_found_by_a_scan() {
    let mut world = World::new();
    world.keep("app", |spec| spec.scan_each_ms = 100);
    world.want("app", world.voter.publish(1, &[("a", "1234")]));
    world.applied("app", 1).await;
    // Through another name of the inode, with the old size and time put back.
    let (path, other) = (world.path("app/a"), world.temp.path().join("other"));
    fs::hard_link(&path, &other).unwrap();
    let before = fs::metadata(&path).unwrap().modified().unwrap();
    fs::write(&other, "4321").unwrap();
    fs::File::options().write(true).open(&other).unwrap().set_modified(before).unwrap();
    let report = world.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    let SyncState::Drifted { paths, .. } = report.state else { panic!() };
    assert_eq!(paths[0].path, "a");
    // Undoing the edit is reported too.
    fs::write(&other, "1234").unwrap();
    world.applied("app", 1).await;
}

#[tokio::test]
async fn operator_request_repairs_all_drift() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    fs::write(world.path("app/a"), "by hand").unwrap();
    world.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    world.order("app", |wanted| wanted.attempt = 1);
    world.applied("app", 1).await;
    assert_eq!(world.read("app/a"), "1");
}

#[tokio::test]
async fn a_staged_version_waits_beside_the_live_one_until_it_is_its_turn() {
    let mut world = World::new();
    world.keep("app", |spec| spec.check = hook(&["test", "-e", "{tree}/a"]));
    let (one, two) = (world.voter.publish(1, &[("a", "1")]), world.voter.publish(2, &[("a", "2")]));
    world.want("app", one);
    world.applied("app", 1).await;
    world.order("app", |wanted| wanted.staged = Some(two));
    world.until(|report| report.applied == 1 && report.state == SyncState::OnDisk { version: 2 }).await;
    assert_eq!(world.read("app/a"), "1");
    assert_eq!(fs::read_to_string(world.path(".app.leaseward-next/a")).unwrap(), "2");
    let given = world.voter.given.lock().unwrap().clone();
    world.want("app", two);
    world.applied("app", 2).await;
    assert_eq!(world.read("app/a"), "2");
    assert_eq!(*world.voter.given.lock().unwrap(), given, "nothing was fetched for the switch");
    // One that is given up leaves nothing behind.
    let three = world.voter.publish(3, &[("a", "3")]);
    world.order("app", |wanted| wanted.staged = Some(three));
    world.until(|report| report.state == SyncState::OnDisk { version: 3 }).await;
    world.order("app", |wanted| wanted.staged = None);
    world.applied("app", 2).await;
    assert!(!world.path(".app.leaseward-next").exists());
}

#[tokio::test]
async fn live_version_is_rendered_again_when_templates_are_enabled() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a.tmpl", "{{ 1 + 1 }}")]));
    world.applied("app", 1).await;
    world.keep("app", |spec| spec.templates = true);
    world.applied("app", 1).await;
    assert_eq!((world.read("app/a"), world.path("app/a.tmpl").exists()), ("2".into(), false));
    world.keep("app", |spec| spec.templates = false);
    world.applied("app", 1).await;
    assert_eq!(world.read("app/a.tmpl"), "{{ 1 + 1 }}");
}

#[tokio::test]
async fn failed_repair_does_not_block_staging_the_next_version() {
    let mut world = World::new();
    let (one, two) = (world.voter.publish(1, &[("a", "1")]), world.voter.publish(2, &[("a", "2")]));
    world.want("app", one);
    world.applied("app", 1).await;
    world.keep("app", |spec| (spec.drift, spec.check) = (DriftRule::Repair, script("! grep -q 1 {tree}/a")));
    fs::write(world.path("app/a"), "by hand").unwrap();
    let stays = |report: &Report| match &report.state {
        SyncState::Drifted { paths, .. } => paths.iter().any(|drift| drift.what.contains("not repaired")),
        _ => false,
    };
    world.until(stays).await;
    world.order("app", |wanted| wanted.staged = Some(two));
    world.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    assert_eq!(world.read("app/a"), "by hand");
}

#[tokio::test]
async fn disabled_member_is_left_unchanged() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.order("app", |wanted| wanted.live = None);
    world.until(|report| report.state == SyncState::Disabled && report.applied == 1).await;
    fs::write(world.path("app/a"), "maintenance").unwrap();
    world.want("app", world.voter.publish(2, &[("a", "2")]));
    world.applied("app", 2).await;
    assert_eq!(world.read("app/a"), "2");
}

#[tokio::test]
async fn files_layout_installs_and_rolls_back_among_unmanaged_files() {
    let mut world = World::new();
    fs::create_dir_all(world.path("app")).unwrap();
    fs::write(world.path("app/hosts"), "not ours").unwrap();
    world.keep("app", |spec| {
        spec.layout = Layout::Files;
        spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a");
    });
    world.want("app", world.voter.publish(1, &[("a", "1"), ("b", "b")]));
    world.applied("app", 1).await;
    assert_eq!((world.read("app/a"), world.read("app/hosts")), ("1".into(), "not ours".into()));
    world.want("app", world.voter.publish(2, &[("a", "bad")]));
    world.rejected(2).await;
    assert_eq!(
        (world.read("app/a"), world.read("app/b")),
        ("1".into(), "b".into()),
        "taken back, from this disk alone"
    );
    world.want("app", world.voter.publish(3, &[("a", "3")]));
    world.applied("app", 3).await;
    assert!(!world.path("app/b").exists());
    fs::write(world.path("app/a"), "by hand").unwrap();
    world.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    assert_eq!(world.read("app/hosts"), "not ours");
    world.stop().await;
    world.start();
    world.until(|report| report.applied == 3).await;
}

#[tokio::test]
async fn files_layout_overrides_and_backs_up_drift_after_staging() {
    // As with the tree layout, the drift rule applies between versions, and a newer version wins under any rule.
    for rule in [DriftRule::Report, DriftRule::Repair, DriftRule::Adopt] {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.drift) = (Layout::Files, rule));
        let one = world.voter.publish(1, &[("a", "1"), ("gone", "1"), ("stays", "s")]);
        let two = world.voter.publish(2, &[("a", "2"), ("stays", "s")]);
        world.want("app", one);
        world.applied("app", 1).await;
        // The scan follows an edit only after a delay, so the staged version comes first.
        world.order("app", |wanted| wanted.staged = Some(two));
        world.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
        world.change_and_want("app", two, |app| {
            for path in ["a", "gone", "stays"] {
                fs::write(app.join(path), format!("{path} by hand")).unwrap();
            }
        });
        world.applied("app", 2).await;
        assert_eq!((world.read("app/a"), world.read("app/stays")), ("2".into(), "s".into()), "{rule:?}");
        assert!(!world.path("app/gone").exists(), "{rule:?}: the version has it no more");
        let found = |path: &str| fs::read_to_string(world.temp.path().join("state/sets/app/found").join(path)).unwrap();
        for path in ["a", "gone", "stays"] {
            assert_eq!(found(path), format!("{path} by hand"), "{rule:?}");
        }
        assert!(!world.states().iter().any(|word| word.contains("rejected")), "{:?}", world.states());
        world.stop().await;
    }
}

#[tokio::test]
async fn files_layout_does_not_overwrite_a_path_that_changed_after_staging() {
    let mut world = World::new();
    world.keep("app", |spec| spec.layout = Layout::Files);
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    let two = world.voter.publish(2, &[("a", "2"), ("b", "2")]);
    world.order("app", |wanted| wanted.staged = Some(two));
    world.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    world.change_and_want("app", two, |app| fs::write(app.join("b"), "somebody else's").unwrap());
    let why = world.rejected(2).await;
    assert!(why.starts_with("LW0805") && why.contains("app/b"), "{why}");
    assert_eq!((world.read("app/a"), world.read("app/b")), ("1".into(), "somebody else's".into()));
}

#[tokio::test]
async fn layers_templates_and_secrets_are_made_for_this_member_alone() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut world = World::new();
    world.stop().await;
    let key = Key::create(&world.temp.path().join("key")).unwrap();
    let facts = Facts { machine: "m1".into(), labels: BTreeMap::from([("zone".into(), "a".into())]) };
    let config = || MemberConfig { facts: facts.clone(), keys: Keys::new([key.clone()]), ..world.config() };
    let (first, again) = (config(), config());
    world.start_with(first);
    world.keep("app", |spec| (spec.overlays, spec.templates) = (true, true));
    let files: &[(&str, &str)] = &[("a.tmpl", "on {{ machine }}"), ("b", "base"), ("@zone=a/b", "zone a")];
    world.want("app", world.voter.publish(1, files));
    world.applied("app", 1).await;
    assert_eq!((world.read("app/a"), world.read("app/b")), ("on m1".into(), "zone a".into()));
    // After a restart, the member knows that it has the version.
    world.stop().await;
    let given = world.voter.given.lock().unwrap().clone();
    world.start_with(again);
    world.applied("app", 1).await;
    assert_eq!(*world.voter.given.lock().unwrap(), given, "something was fetched again");

    let sealed = String::from_utf8_lossy(&key.seal("p", b"secret".to_vec()).unwrap()).into_owned();
    assert!(sealed.starts_with("LWSEC"));
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("p"), key.seal("p", b"secret".to_vec()).unwrap()).unwrap();
    let two = world.voter.publish_dir(2, temp.path());
    world.keep("keys", |spec| spec.key = Some(key.fingerprint()));
    world.want("keys", two);
    world.applied("keys", 2).await;
    assert_eq!(world.read("keys/p"), "secret");
    assert_eq!(fs::metadata(world.path("keys/p")).unwrap().permissions().mode() & 0o777, 0o600);
    // The plaintext is in none of Leaseward's state files, and neither is that of a staged version.
    fs::write(temp.path().join("p"), key.seal("p", b"next secret".to_vec()).unwrap()).unwrap();
    let next = world.voter.publish_dir(9, temp.path());
    world.order("keys", |wanted| wanted.staged = Some(next));
    world.until(|report| report.state == SyncState::OnDisk { version: 9 }).await;
    world.stop().await;
    let state = leaseward_sync::BlobStore::open_cache(&world.temp.path().join("state/sets/keys/blobs")).unwrap();
    assert!(state.get(next.manifest).is_ok(), "what came is put down");
    for secret in ["secret", "next secret"] {
        assert!(state.get(digest_of(secret.as_bytes())).is_err(), "the plain text is in the cache");
    }
    drop(state);
    let config = MemberConfig { keys: Keys::new([key.clone()]), ..world.config() };
    world.start_with(config);
    // A version from before the set had its key can be applied again.
    world.want("keys", world.voter.publish(3, &[("p", "plain")]));
    world.applied("keys", 3).await;
    assert_eq!(world.read("keys/p"), "plain");
}

#[tokio::test]
async fn files_layout_rolls_back_a_secret_without_copying_it() {
    let mut world = World::new();
    world.stop().await;
    let key = Key::create(&world.temp.path().join("key")).unwrap();
    let config = MemberConfig { keys: Keys::new([key.clone()]), ..world.config() };
    world.start_with(config);
    world.keep("keys", |spec| {
        (spec.layout, spec.key) = (Layout::Files, Some(key.fingerprint()));
        spec.reload = script("! grep -q bad $LEASEWARD_TARGET/p");
    });
    let publish = |world: &World, number, secret: &str| {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("p"), key.seal("p", secret.as_bytes().to_vec()).unwrap()).unwrap();
        world.voter.publish_dir(number, temp.path())
    };
    world.want("keys", publish(&world, 1, "first"));
    world.applied("keys", 1).await;
    world.want("keys", publish(&world, 2, "bad"));
    world.rejected(2).await;
    assert_eq!(world.read("keys/p"), "first", "taken back, from this machine alone");
    world.want("keys", publish(&world, 3, "third"));
    world.applied("keys", 3).await;
    world.stop().await;
    let cache = leaseward_sync::BlobStore::open_cache(&world.temp.path().join("state/sets/keys/blobs")).unwrap();
    for secret in ["first", "bad", "third"] {
        assert!(cache.get(digest_of(secret.as_bytes())).is_err(), "{secret} is in the cache");
    }
}

#[tokio::test]
async fn rejection_of_a_staged_version_stays_the_status_until_it_ends() {
    let mut world = World::new();
    let tries = world.path("tries");
    let check =
        format!("echo x >>{0}; ! grep -q bad {{tree}}/a || test -e {1}", tries.display(), world.path("ok").display());
    world.keep("app", |spec| spec.check = script(&check));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    let two = world.voter.publish(2, &[("a", "bad")]);
    world.order("app", |wanted| wanted.staged = Some(two));
    world.rejected(2).await;
    let before = world.seen.len();
    let tried = async {
        while fs::read_to_string(&tries).unwrap().lines().count() < 4 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(BOUND, tried).await.expect("it is tried again");
    fs::write(world.path("ok"), "").unwrap();
    world.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    let said: Vec<_> = world.seen[before..].iter().map(|report| &report.state).collect();
    assert_eq!(said, [&SyncState::OnDisk { version: 2 }], "it is one refusal however often it is tried");
    // The version is no longer wanted, so the rejection ends.
    fs::remove_file(world.path("ok")).unwrap();
    let three = world.voter.publish(3, &[("a", "bad again")]);
    world.order("app", |wanted| wanted.staged = Some(three));
    world.rejected(3).await;
    world.order("app", |wanted| wanted.staged = None);
    world.applied("app", 1).await;
}

#[tokio::test(start_paused = true)]
async fn deferred_cleanup_does_not_delay_a_newer_version() {
    let mut world = World::new();
    let versions: Vec<_> = (1..=5).map(|number| world.voter.publish(number, &[("a", &number.to_string())])).collect();
    world.want("app", versions[0]);
    world.applied("app", 1).await;
    // The paused clock advances only while every task is idle.
    let began = tokio::time::Instant::now();
    for version in &versions[1..] {
        world.want("app", *version);
        world.applied("app", version.number).await;
    }
    assert!(began.elapsed() < leaseward_sync::limits::FINISH_AFTER, "{:?}", began.elapsed());
    world.stop().await;
    assert_eq!(world.read("app/a"), "5");
}

#[tokio::test]
async fn shared_directory_goes_to_the_set_whose_files_are_there() {
    let mut world = World::new();
    world.stop().await;
    let alias = world.temp.path().join("alias");
    std::os::unix::fs::symlink("config", &alias).unwrap();
    let targets = BTreeMap::from([(set("zz"), world.path("shared")), (set("aa"), alias.join("shared/below"))]);
    let config = |world: &World| MemberConfig { targets: targets.clone(), ..world.config() };
    world.start_with(config(&world));
    world.want("zz", world.voter.publish(1, &[("a", "1")]));
    world.applied("zz", 1).await;
    world.want("aa", world.voter.publish(1, &[("a", "2")]));
    let why = world.rejected(1).await;
    assert!(why.starts_with("LW0805") && why.contains("of set zz"), "{why}");
    // Also when both are new to the agent.
    world.stop().await;
    world.start_with(config(&world));
    world.applied("zz", 1).await;
    world.want("zz", world.voter.publish(2, &[("a", "3")]));
    world.applied("zz", 2).await;
    // Once that set is deleted, the other takes over the directory.
    world.wanted.send_modify(|wanted| drop(wanted.remove(&set("zz"))));
    world.applied("aa", 1).await;
    assert_eq!(world.read("shared/below/a"), "2");
}

#[tokio::test]
async fn disabled_set_reports_its_version_after_a_restart() {
    let mut world = World::new();
    world.want("app", world.voter.publish(3, &[("a", "1")]));
    world.applied("app", 3).await;
    world.order("app", |wanted| wanted.live = None);
    let is_known = |report: &Report| report.applied == 3 && report.state == SyncState::Disabled;
    world.until(is_known).await;
    world.stop().await;
    world.start();
    let first = world.until(|_| true).await;
    assert!(is_known(&first), "{first:?}");
}
