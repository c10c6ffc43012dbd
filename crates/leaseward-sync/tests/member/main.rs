//! Tests the member loop with real directories and a source with fault injection.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod drain_slots;
mod drift;
mod fetching;
mod fixture;
mod hooks;
mod ignored;
mod inputs;
#[path = "../../src/small_disk.rs"]
#[expect(dead_code, reason = "others fill it")]
mod small_disk;
mod target;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DriftRule, Layout};
use leaseward_state::server::Hook;
use leaseward_sync::digest_of;
use leaseward_sync::format::secret::{Key, Keys};
use leaseward_sync::member::template::Facts;
use leaseward_sync::member::{MemberConfig, Report, WantedVersion};

use self::fixture::*;

#[tokio::test(start_paused = true)]
async fn each_step_of_successive_versions_is_reported_once() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("d/b", "1")]));
    fixture.applied("app", 1).await;
    assert_eq!((fixture.read("app/a"), fixture.read("app/d/b")), ("1".into(), "1".into()));
    fixture.want("app", fixture.voter.publish(2, &[("a", "2"), ("d/b", "1")]));
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/a"), "2");
    // Returning to older content is an ordinary version.
    fixture.want("app", fixture.voter.publish(3, &[("a", "1"), ("d/b", "1")]));
    fixture.applied("app", 3).await;
    assert_eq!(fixture.states(), ["1 applied", "2 applied", "3 applied"], "fast steps are not reported");
    assert_eq!(fixture.voter.served.lock().unwrap()[&digest_of(b"1")], 1, "the old file was not fetched again");
    fixture.stop().await;
    let blobs = leaseward_sync::BlobStore::open(&fixture.temp.path().join("state/sets/app/blobs")).unwrap();
    assert_eq!(blobs.digests().len(), 0, "the tree holds them now");
}

#[tokio::test]
async fn drift_just_before_a_version_is_repaired_without_a_rejection() {
    let mut fixture = Fixture::new();
    let names: Vec<String> = (0..70).map(|i| format!("f{i:02}")).collect();
    let files = |first| -> Vec<(&str, &str)> {
        names.iter().map(|name| (name.as_str(), if name == "f00" { first } else { "stays" })).collect()
    };
    fixture.want("app", fixture.voter.publish(1, &files("1")));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    fs::remove_file(fixture.path("app/f50")).unwrap();
    fs::write(fixture.path("app/f50"), "by hand").unwrap();
    fixture.want("app", fixture.voter.publish(2, &files("2")));
    fixture.applied("app", 2).await;
    assert_eq!((fixture.read("app/f00"), fixture.read("app/f50")), ("2".into(), "stays".into()));
    assert!(!fixture.states().iter().any(|state| state.contains("rejected")), "{:?}", fixture.states());
}

#[tokio::test]
async fn only_copy_edited_just_before_a_version_is_fetched_without_a_rejection() {
    let mut fixture = Fixture::new();
    let names: Vec<String> = (0..70).map(|i| format!("f{i:02}")).collect();
    let files = |first| -> Vec<(&str, &str)> {
        names.iter().map(|name| (name.as_str(), if name == "f00" { first } else { name.as_str() })).collect()
    };
    fixture.want("app", fixture.voter.publish(1, &files("1")));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    fs::write(fixture.path("app/f50"), "by hand").unwrap();
    fixture.want("app", fixture.voter.publish(2, &files("2")));
    fixture.applied("app", 2).await;
    assert_eq!((fixture.read("app/f00"), fixture.read("app/f50")), ("2".into(), "f50".into()));
    assert!(!fixture.states().iter().any(|state| state.contains("rejected")), "{:?}", fixture.states());
}

#[tokio::test]
async fn drift_is_not_missed_when_a_policy_change_follows() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.scan_each_ms = 3_600_000);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    for round in 0..3 {
        fs::write(fixture.path("app/a"), "by hand").unwrap();
        // The edit is noticed at once and scanned 100 ms later. Policy changes arrive throughout that time.
        for step in 0..8 {
            tokio::time::sleep(Duration::from_millis(12)).await;
            fixture.set_policy("app", |spec| spec.drain_ms = 1_000 * (1 + round * 8 + step));
        }
        fixture.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
        fs::write(fixture.path("app/a"), "1").unwrap();
        fixture.applied("app", 1).await;
    }
}

#[tokio::test]
async fn unmanaged_target_is_reported_until_it_is_moved_away() {
    let mut fixture = Fixture::new();
    write(&fixture.temp.path().join("config/app"), &[("a", "mine")]);
    fixture.want("app", fixture.voter.publish(1, &[("a", "theirs")]));
    let report = fixture.until(|report| matches!(report.state, SyncState::Rejected { .. })).await;
    let SyncState::Rejected { version: 1, why } = report.state else { panic!() };
    assert!(why.to_string().starts_with("LW0805") && why.to_string().contains("config/app"), "{why}");
    assert_eq!(fixture.read("app/a"), "mine");
    fs::remove_file(fixture.temp.path().join("config/app/a")).unwrap();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.states(), ["0 rejected 1: LW0805", "1 applied"]);
}

#[tokio::test]
async fn a_hostile_manifest_is_rejected_and_the_next_version_is_taken() {
    let mut fixture = Fixture::new();
    let text = "leaseward manifest 1\nd 755 ../out\n";
    let bytes = format!("{text}end 1 {:08x}\n", crc32c::crc32c(text.as_bytes())).into_bytes();
    let manifest = digest_of(&bytes);
    fixture.voter.blobs.lock().unwrap().insert(manifest, bytes);
    fixture.want("app", WantedVersion { number: 1, manifest });
    fixture.until(|report| matches!(report.state, SyncState::Rejected { version: 1, .. })).await;
    assert!(!fixture.temp.path().join("config/out").exists());
    fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
    fixture.applied("app", 2).await;
}

#[tokio::test]
async fn sets_are_independent_and_unwanted_sets_are_untouched() {
    let mut fixture = Fixture::new();
    fixture.stop().await;
    let config = fixture.config();
    let elsewhere = fixture.temp.path().join("elsewhere/b");
    let inside = fixture.temp.path().join("config/a/inside");
    let targets = BTreeMap::from([(set("b"), elsewhere.clone()), (set("c"), inside)]);
    fixture.start_with(MemberConfig { targets, ..config });
    let stuck = fixture.voter.publish(1, &[("a", "stuck")]);
    fixture.want("a", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("a", 1).await;
    fixture.voter.stuck.lock().unwrap().insert(digest_of(b"stuck"));
    fixture.want("a", stuck);
    fixture.want("b", fixture.voter.publish(7, &[("b", "7")]));
    fixture.applied("b", 7).await;
    assert_eq!(fs::read_to_string(elsewhere.join("b")).unwrap(), "7");
    // A target inside another set's target would be swapped out with it.
    fixture.want("c", fixture.voter.publish(1, &[("c", "1")]));
    fixture.until(|report| report.set == set("c") && matches!(report.state, SyncState::Rejected { .. })).await;
    fixture.wanted.send_modify(|wanted| {
        wanted.remove(&set("b"));
    });
    fixture.want("d", fixture.voter.publish(1, &[("d", "1")]));
    fixture.applied("d", 1).await;
    assert_eq!(fs::read_to_string(elsewhere.join("b")).unwrap(), "7");
    fixture.stop().await;
}

fn hook(argv: &[&str]) -> Option<Hook> {
    Some(Hook::new(argv.iter().map(|argument| (*argument).to_owned()).collect(), 10_000))
}

fn script(text: &str) -> Option<Hook> {
    hook(&["sh", "-c", text])
}

#[tokio::test]
async fn drift_is_reported_or_repaired_according_to_the_rule() {
    let mut fixture = Fixture::new();
    let files: &[(&str, &str)] = &[("a", "1"), ("d/b", "2"), ("gone", "3")];
    fixture.set_policy("app", |spec| spec.ignore = vec!["*.pid".into(), "run".into()]);
    fixture.want("app", fixture.voter.publish(1, files));
    fixture.applied("app", 1).await;
    fs::write(fixture.path("app/app.pid"), "42").unwrap();
    fs::create_dir(fixture.path("app/run")).unwrap();
    fs::write(fixture.path("app/run/x"), "x").unwrap();
    fs::write(fixture.path("app/d/b"), "by hand").unwrap();
    fs::remove_file(fixture.path("app/gone")).unwrap();
    fs::write(fixture.path("app/extra"), "extra").unwrap();
    // The watch must find this, because the next scan is a minute away.
    let all = |report: &Report| matches!(&report.state, SyncState::Drifted { all: 3, .. });
    let SyncState::Drifted { paths, .. } = fixture.until(all).await.state else { panic!() };
    let drifts: Vec<_> = paths.iter().map(|drift| (drift.path.as_str(), drift.what.as_str())).collect();
    assert_eq!(drifts, [("d/b", "content"), ("extra", "extra"), ("gone", "missing")]);
    assert!(paths[0].owner.is_some() && paths[0].at.is_some());
    assert_eq!(fixture.read("app/d/b"), "by hand", "the rule is to report");
    fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
    fs::write(fixture.path("app/extra"), "again").unwrap();
    fixture.applied("app", 1).await;
    assert_eq!((fixture.read("app/d/b"), fixture.read("app/gone")), ("2".into(), "3".into()));
    assert!(!fixture.path("app/extra").exists());
    assert_eq!(
        (fixture.read("app/app.pid"), fixture.read("app/run/x")),
        ("42".into(), "x".into()),
        "a program's own files"
    );
    assert_eq!(
        fs::read_to_string(fixture.path(".app.leaseward-prev/tree/d/b")).unwrap(),
        "by hand",
        "the drifted file is backed up"
    );
    // The next version preserves them too.
    fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
    fixture.applied("app", 2).await;
    assert_eq!((fixture.read("app/app.pid"), fixture.read("app/run/x")), ("42".into(), "x".into()));
}

#[tokio::test]
async fn drift_that_the_watch_misses_is_found_by_a_scan() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.scan_each_ms = 100);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1234")]));
    fixture.applied("app", 1).await;
    // Through another name of the inode, with the old size and time put back.
    let (path, other) = (fixture.path("app/a"), fixture.temp.path().join("other"));
    fs::hard_link(&path, &other).unwrap();
    let before = fs::metadata(&path).unwrap().modified().unwrap();
    fs::write(&other, "4321").unwrap();
    fs::File::options().write(true).open(&other).unwrap().set_modified(before).unwrap();
    let report = fixture.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    let SyncState::Drifted { paths, .. } = report.state else { panic!() };
    assert_eq!(paths[0].path, "a");
    // Undoing the edit is reported too.
    fs::write(&other, "1234").unwrap();
    fixture.applied("app", 1).await;
}

#[tokio::test]
async fn operator_request_repairs_all_drift() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    fixture.order("app", |wanted| wanted.attempt = 1);
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/a"), "1");
}

#[tokio::test]
async fn staged_version_is_not_live_until_released() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.check = hook(&["test", "-e", "{tree}/a"]));
    let (v1, v2) = (fixture.voter.publish(1, &[("a", "1")]), fixture.voter.publish(2, &[("a", "2")]));
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    fixture.order("app", |wanted| wanted.staged = Some(v2));
    fixture.until(|report| report.applied == 1 && report.state == SyncState::OnDisk { version: 2 }).await;
    assert_eq!(fixture.read("app/a"), "1");
    assert_eq!(fs::read_to_string(fixture.path(".app.leaseward-next/a")).unwrap(), "2");
    let served = fixture.voter.served.lock().unwrap().clone();
    fixture.want("app", v2);
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/a"), "2");
    assert_eq!(*fixture.voter.served.lock().unwrap(), served, "nothing was fetched for the switch");
    // One that is given up leaves nothing behind.
    let v3 = fixture.voter.publish(3, &[("a", "3")]);
    fixture.order("app", |wanted| wanted.staged = Some(v3));
    fixture.until(|report| report.state == SyncState::OnDisk { version: 3 }).await;
    fixture.order("app", |wanted| wanted.staged = None);
    fixture.applied("app", 2).await;
    assert!(!fixture.path(".app.leaseward-next").exists());
}

#[tokio::test]
async fn live_version_is_rendered_again_when_templates_are_enabled() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a.tmpl", "{{ 1 + 1 }}")]));
    fixture.applied("app", 1).await;
    fixture.set_policy("app", |spec| spec.templates = true);
    fixture.applied("app", 1).await;
    assert_eq!((fixture.read("app/a"), fixture.path("app/a.tmpl").exists()), ("2".into(), false));
    fixture.set_policy("app", |spec| spec.templates = false);
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/a.tmpl"), "{{ 1 + 1 }}");
}

#[tokio::test]
async fn documented_templates_give_the_documented_results() {
    let rows = include_str!("../../../../docs/reference/config-templates.md").lines().filter_map(|line| {
        let (template, result) = line.split_once(" | `")?.1.strip_suffix("` |")?.split_once("` | `")?;
        Some((template.replace("\\|", "|"), result))
    });
    let (templates, results): (Vec<_>, Vec<_>) = rows.unzip();
    assert!(templates.len() > 10);

    let mut fixture = Fixture::new();
    fixture.stop().await;
    let facts = Facts { machine: "m1".into(), labels: BTreeMap::from([("zone".into(), "east".into())]) };
    fixture.start_with(MemberConfig { facts, ..fixture.config() });
    fixture.set_policy("app", |spec| spec.templates = true);
    fixture.want("app", fixture.voter.publish(1, &[("a.tmpl", &templates.join("\n"))]));
    let report = fixture.until(|report| matches!(report.state, SyncState::Applied | SyncState::Rejected { .. })).await;
    assert_eq!(fixture.read("app/a"), results.join("\n"), "{report:?}");
}

#[tokio::test]
async fn failed_repair_does_not_block_staging_the_next_version() {
    let mut fixture = Fixture::new();
    let (v1, v2) = (fixture.voter.publish(1, &[("a", "1")]), fixture.voter.publish(2, &[("a", "2")]));
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    fixture.set_policy("app", |spec| (spec.drift, spec.check) = (DriftRule::Repair, script("! grep -q 1 {tree}/a")));
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    let reports_live_drift = |report: &Report| match &report.state {
        SyncState::Drifted { paths, .. } => paths.iter().any(|drift| drift.what.contains("not repaired")),
        _ => false,
    };
    fixture.until(reports_live_drift).await;
    fixture.order("app", |wanted| wanted.staged = Some(v2));
    fixture.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    assert_eq!(fixture.read("app/a"), "by hand");
}

#[tokio::test]
async fn disabled_member_is_left_unchanged() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fixture.order("app", |wanted| wanted.live = None);
    fixture.until(|report| report.state == SyncState::Disabled && report.applied == 1).await;
    fs::write(fixture.path("app/a"), "maintenance").unwrap();
    fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/a"), "2");
}

#[tokio::test]
async fn files_layout_installs_and_rolls_back_among_unmanaged_files() {
    let mut fixture = Fixture::new();
    fs::create_dir_all(fixture.path("app")).unwrap();
    fs::write(fixture.path("app/hosts"), "not ours").unwrap();
    fixture.set_policy("app", |spec| {
        spec.layout = Layout::Files;
        spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a");
    });
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("b", "b")]));
    fixture.applied("app", 1).await;
    assert_eq!((fixture.read("app/a"), fixture.read("app/hosts")), ("1".into(), "not ours".into()));
    fixture.want("app", fixture.voter.publish(2, &[("a", "bad")]));
    fixture.rejected(2).await;
    assert_eq!((fixture.read("app/a"), fixture.read("app/b")), ("1".into(), "b".into()), "rolled back from local data");
    fixture.want("app", fixture.voter.publish(3, &[("a", "3")]));
    fixture.applied("app", 3).await;
    assert!(!fixture.path("app/b").exists());
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    assert_eq!(fixture.read("app/hosts"), "not ours");
    fixture.stop().await;
    fixture.start();
    fixture.until(|report| report.applied == 3).await;
}

#[tokio::test]
async fn files_layout_overrides_and_backs_up_drift_after_staging() {
    // As with the tree layout, the drift rule applies between versions, and a newer version wins under any rule.
    for rule in [DriftRule::Report, DriftRule::Repair, DriftRule::Adopt] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.drift) = (Layout::Files, rule));
        let v1 = fixture.voter.publish(1, &[("a", "1"), ("gone", "1"), ("stays", "s")]);
        let v2 = fixture.voter.publish(2, &[("a", "2"), ("stays", "s")]);
        fixture.want("app", v1);
        fixture.applied("app", 1).await;
        // The scan follows an edit only after a delay, so the staged version comes first.
        fixture.order("app", |wanted| wanted.staged = Some(v2));
        fixture.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
        fixture.change_and_want("app", v2, |app| {
            for path in ["a", "gone", "stays"] {
                fs::write(app.join(path), format!("{path} by hand")).unwrap();
            }
        });
        fixture.applied("app", 2).await;
        assert_eq!((fixture.read("app/a"), fixture.read("app/stays")), ("2".into(), "s".into()), "{rule:?}");
        assert!(!fixture.path("app/gone").exists(), "{rule:?}: the version removes the file");
        let found =
            |path: &str| fs::read_to_string(fixture.temp.path().join("state/sets/app/found").join(path)).unwrap();
        for path in ["a", "gone", "stays"] {
            assert_eq!(found(path), format!("{path} by hand"), "{rule:?}");
        }
        assert!(!fixture.states().iter().any(|state| state.contains("rejected")), "{:?}", fixture.states());
        fixture.stop().await;
    }
}

#[tokio::test]
async fn files_layout_does_not_overwrite_a_path_that_changed_after_staging() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.layout = Layout::Files);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    let v2 = fixture.voter.publish(2, &[("a", "2"), ("b", "2")]);
    fixture.order("app", |wanted| wanted.staged = Some(v2));
    fixture.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    fixture.change_and_want("app", v2, |app| fs::write(app.join("b"), "somebody else's").unwrap());
    let reason = fixture.rejected(2).await;
    assert!(reason.starts_with("LW0805") && reason.contains("app/b"), "{reason}");
    assert_eq!((fixture.read("app/a"), fixture.read("app/b")), ("1".into(), "somebody else's".into()));
}

#[tokio::test]
async fn overlays_templates_and_secrets_are_rendered_per_member() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut fixture = Fixture::new();
    fixture.stop().await;
    let key = Key::create(&fixture.temp.path().join("key")).unwrap();
    let facts = Facts { machine: "m1".into(), labels: BTreeMap::from([("zone".into(), "a".into())]) };
    let config = || MemberConfig { facts: facts.clone(), keys: Keys::new([key.clone()]), ..fixture.config() };
    let (first, again) = (config(), config());
    fixture.start_with(first);
    fixture.set_policy("app", |spec| (spec.overlays, spec.templates) = (true, true));
    let files: &[(&str, &str)] = &[("a.tmpl", "on {{ machine }}"), ("b", "base"), ("@zone=a/b", "zone a")];
    fixture.want("app", fixture.voter.publish(1, files));
    fixture.applied("app", 1).await;
    assert_eq!((fixture.read("app/a"), fixture.read("app/b")), ("on m1".into(), "zone a".into()));
    // After a restart, the member knows that it has the version.
    fixture.stop().await;
    let served = fixture.voter.served.lock().unwrap().clone();
    fixture.start_with(again);
    fixture.applied("app", 1).await;
    assert_eq!(*fixture.voter.served.lock().unwrap(), served, "something was fetched again");

    let sealed = String::from_utf8_lossy(&key.seal("p", b"secret".to_vec()).unwrap()).into_owned();
    assert!(sealed.starts_with("LWSEC"));
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("p"), key.seal("p", b"secret".to_vec()).unwrap()).unwrap();
    let v2 = fixture.voter.publish_dir(2, temp.path());
    fixture.set_policy("keys", |spec| spec.key = Some(key.fingerprint()));
    fixture.want("keys", v2);
    fixture.applied("keys", 2).await;
    assert_eq!(fixture.read("keys/p"), "secret");
    assert_eq!(fs::metadata(fixture.path("keys/p")).unwrap().permissions().mode() & 0o777, 0o600);
    // The plaintext is in none of Leaseward's state files, and neither is that of a staged version.
    fs::write(temp.path().join("p"), key.seal("p", b"next secret".to_vec()).unwrap()).unwrap();
    let next = fixture.voter.publish_dir(9, temp.path());
    fixture.order("keys", |wanted| wanted.staged = Some(next));
    fixture.until(|report| report.state == SyncState::OnDisk { version: 9 }).await;
    fixture.stop().await;
    let state = leaseward_sync::BlobStore::open_cache(&fixture.temp.path().join("state/sets/keys/blobs")).unwrap();
    assert!(state.get(next.manifest).is_ok(), "fetched blobs are spilled");
    for secret in ["secret", "next secret"] {
        assert!(state.get(digest_of(secret.as_bytes())).is_err(), "the plain text is in the cache");
    }
    drop(state);
    let config = MemberConfig { keys: Keys::new([key.clone()]), ..fixture.config() };
    fixture.start_with(config);
    // A version from before the set had its key can be applied again.
    fixture.want("keys", fixture.voter.publish(3, &[("p", "plain")]));
    fixture.applied("keys", 3).await;
    assert_eq!(fixture.read("keys/p"), "plain");
}

#[tokio::test]
async fn files_layout_rolls_back_a_secret_without_copying_it() {
    let mut fixture = Fixture::new();
    fixture.stop().await;
    let key = Key::create(&fixture.temp.path().join("key")).unwrap();
    let config = MemberConfig { keys: Keys::new([key.clone()]), ..fixture.config() };
    fixture.start_with(config);
    fixture.set_policy("keys", |spec| {
        (spec.layout, spec.key) = (Layout::Files, Some(key.fingerprint()));
        spec.reload = script("! grep -q bad $LEASEWARD_TARGET/p");
    });
    let publish = |fixture: &Fixture, number, secret: &str| {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("p"), key.seal("p", secret.as_bytes().to_vec()).unwrap()).unwrap();
        fixture.voter.publish_dir(number, temp.path())
    };
    fixture.want("keys", publish(&fixture, 1, "first"));
    fixture.applied("keys", 1).await;
    fixture.want("keys", publish(&fixture, 2, "bad"));
    fixture.rejected(2).await;
    assert_eq!(fixture.read("keys/p"), "first", "rolled back from local data");
    fixture.want("keys", publish(&fixture, 3, "third"));
    fixture.applied("keys", 3).await;
    fixture.stop().await;
    let cache = leaseward_sync::BlobStore::open_cache(&fixture.temp.path().join("state/sets/keys/blobs")).unwrap();
    for secret in ["first", "bad", "third"] {
        assert!(cache.get(digest_of(secret.as_bytes())).is_err(), "{secret} is in the cache");
    }
}

#[tokio::test]
async fn rejection_of_a_staged_version_stays_the_status_until_it_ends() {
    let mut fixture = Fixture::new();
    let tries = fixture.path("tries");
    let check =
        format!("echo x >>{0}; ! grep -q bad {{tree}}/a || test -e {1}", tries.display(), fixture.path("ok").display());
    fixture.set_policy("app", |spec| spec.check = script(&check));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    let v2 = fixture.voter.publish(2, &[("a", "bad")]);
    fixture.order("app", |wanted| wanted.staged = Some(v2));
    fixture.rejected(2).await;
    let before = fixture.seen.len();
    let tried = async {
        while fs::read_to_string(&tries).unwrap().lines().count() < 4 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(BOUND, tried).await.expect("it is tried again");
    fs::write(fixture.path("ok"), "").unwrap();
    fixture.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    let states: Vec<_> = fixture.seen[before..].iter().map(|report| &report.state).collect();
    assert_eq!(states, [&SyncState::OnDisk { version: 2 }], "retries do not repeat the rejection");
    // The version is no longer wanted, so the rejection ends.
    fs::remove_file(fixture.path("ok")).unwrap();
    let v3 = fixture.voter.publish(3, &[("a", "bad again")]);
    fixture.order("app", |wanted| wanted.staged = Some(v3));
    fixture.rejected(3).await;
    fixture.order("app", |wanted| wanted.staged = None);
    fixture.applied("app", 1).await;
}

#[tokio::test(start_paused = true)]
async fn deferred_cleanup_does_not_delay_a_newer_version() {
    let mut fixture = Fixture::new();
    let versions: Vec<_> = (1..=5).map(|number| fixture.voter.publish(number, &[("a", &number.to_string())])).collect();
    fixture.want("app", versions[0]);
    fixture.applied("app", 1).await;
    // The paused clock advances only while every task is idle.
    let started = tokio::time::Instant::now();
    for version in &versions[1..] {
        fixture.want("app", *version);
        fixture.applied("app", version.number).await;
    }
    assert!(started.elapsed() < leaseward_sync::limits::FINISH_AFTER, "{:?}", started.elapsed());
    fixture.stop().await;
    assert_eq!(fixture.read("app/a"), "5");
}

#[tokio::test]
async fn shared_directory_goes_to_the_set_whose_files_are_there() {
    let mut fixture = Fixture::new();
    fixture.stop().await;
    let alias = fixture.temp.path().join("alias");
    std::os::unix::fs::symlink("config", &alias).unwrap();
    let targets = BTreeMap::from([(set("zz"), fixture.path("shared")), (set("aa"), alias.join("shared/below"))]);
    let config = |fixture: &Fixture| MemberConfig { targets: targets.clone(), ..fixture.config() };
    fixture.start_with(config(&fixture));
    fixture.want("zz", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("zz", 1).await;
    fixture.want("aa", fixture.voter.publish(1, &[("a", "2")]));
    let reason = fixture.rejected(1).await;
    assert!(reason.starts_with("LW0805") && reason.contains("of set zz"), "{reason}");
    // Also when both are new to the agent.
    fixture.stop().await;
    fixture.start_with(config(&fixture));
    fixture.applied("zz", 1).await;
    fixture.want("zz", fixture.voter.publish(2, &[("a", "3")]));
    fixture.applied("zz", 2).await;
    // Once that set is deleted, the other takes over the directory.
    fixture.wanted.send_modify(|wanted| drop(wanted.remove(&set("zz"))));
    fixture.applied("aa", 1).await;
    assert_eq!(fixture.read("shared/below/a"), "2");
}

#[tokio::test]
async fn disabled_set_reports_its_version_after_a_restart() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(3, &[("a", "1")]));
    fixture.applied("app", 3).await;
    fixture.order("app", |wanted| wanted.live = None);
    let is_known = |report: &Report| report.applied == 3 && report.state == SyncState::Disabled;
    fixture.until(is_known).await;
    fixture.stop().await;
    fixture.start();
    let first = fixture.until(|_| true).await;
    assert!(is_known(&first), "{first:?}");
}
