//! Tests fetching and caching with a source that fails, is slow or returns wrong data.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_state::config::spec::Layout;
use leaseward_state::config::{Digest, SyncState};
use leaseward_sync::format::delta;
use leaseward_sync::format::frame;
use leaseward_sync::limits::GIVEN_WITHIN;
use leaseward_sync::member::{Blob, Report, WantedVersion};
use leaseward_sync::{EncodedManifest, digest_of};

use crate::small_disk::SmallDisk;
use crate::world::*;

#[tokio::test]
async fn blobs_of_an_unwanted_version_use_no_memory() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "1")]);
    world.want("app", one);
    world.applied("app", 1).await;
    for given_up in ["back", "out"] {
        let (came, stuck) = (format!("came, {given_up}"), format!("stuck, {given_up}"));
        let two = world.voter.publish(2, &[("a", &came), ("b", &stuck)]);
        world.voter.stuck.lock().unwrap().insert(digest_of(stuck.as_bytes()));
        world.want("app", two);
        tokio::time::timeout(BOUND, world.voter.asked_stuck.notified()).await.unwrap();
        match given_up {
            "back" => world.want("app", one),
            _ => world.order("app", |wanted| wanted.live = None),
        }
        // The manifest arrived before any stuck blob. A machine whose sync is disabled may need it later.
        match given_up {
            "back" => {
                world.holds(0).await;
                assert!(!world.is_in_a_file("app", two.manifest), "what nobody wants is on the disk");
            }
            _ => {
                world.holds(0).await;
                assert!(world.is_in_a_file("app", two.manifest));
            }
        }
    }
}

#[tokio::test]
async fn superseded_fetch_keeps_only_blobs_that_the_newer_version_needs() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    let (old, both) = ("o".repeat(50_000), "b".repeat(30_000));
    // This chunk is requested last, because chunks are fetched in ascending order.
    let is_last =
        |text: &String| [&old, &both].iter().all(|other| digest_of(other.as_bytes()) < digest_of(text.as_bytes()));
    let mut texts = (0..).map(|i| format!("stuck {i}")).filter(is_last);
    let stuck = [texts.next().unwrap(), texts.next().unwrap()];
    world.voter.stuck.lock().unwrap().extend(stuck.each_ref().map(|text| digest_of(text.as_bytes())));
    let two = world.voter.publish(2, &[("both", &both), ("old", &old), ("z", &stuck[0])]);
    let three = world.voter.publish(3, &[("both", &both), ("z", &stuck[1])]);
    let manifest = |version: WantedVersion| world.voter.blobs.lock().unwrap()[&version.manifest].len();
    let (second, third) = (manifest(two), manifest(three));
    world.want("app", two);
    world.holds(second + old.len() + both.len()).await;
    world.want("app", three);
    world.holds(third + both.len()).await;
    let given = world.voter.given.lock().unwrap().clone();
    assert_eq!(given[&digest_of(both.as_bytes())], 1, "what both need is fetched once");
    assert!(!world.is_in_a_file("app", two.manifest) && !world.is_in_a_file("app", digest_of(old.as_bytes())));
    // A restart leaves no unwanted blobs either.
    world.stop().await;
    assert!(world.is_in_a_file("app", three.manifest), "what came for it is put down");
    world.start();
    world.want("app", world.voter.publish(4, &[("a", "4")]));
    world.applied("app", 4).await;
    world.holds(0).await;
    assert!(!world.is_in_a_file("app", three.manifest));
}

#[tokio::test(start_paused = true)]
async fn stalled_fetch_spills_to_disk_and_is_not_repeated() {
    let mut world = World::new();
    let (came, failing) = ("c".repeat(50_000), digest_of(b"fails"));
    world.voter.failing.lock().unwrap().insert(failing, usize::MAX);
    world.want("app", world.voter.publish(1, &[("came", &came), ("z", "fails")]));
    let is_tried = || world.voter.failing.lock().unwrap()[&failing] < usize::MAX - 4;
    let tried = async {
        while !is_tried() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(BOUND, tried).await.unwrap();
    world.holds(0).await;
    world.voter.failing.lock().unwrap().clear();
    world.applied("app", 1).await;
    assert_eq!(world.voter.given.lock().unwrap()[&digest_of(came.as_bytes())], 1);
    world.holds(0).await;
}

#[tokio::test]
async fn a_newer_version_supersedes_a_fetch_under_way() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "first")]);
    world.voter.stuck.lock().unwrap().insert(digest_of(b"first"));
    world.want("app", one);
    tokio::time::timeout(BOUND, world.voter.asked_stuck.notified()).await.unwrap();
    world.until(|report| matches!(report.state, SyncState::Fetching { version: 1, done: 0, total: 5, .. })).await;
    world.want("app", world.voter.publish(2, &[("a", "second")]));
    world.applied("app", 2).await;
    assert_eq!(world.read("app/a"), "second");
    assert!(world.seen.iter().all(|report| report.applied != 1));
}

#[tokio::test(start_paused = true)]
async fn a_source_that_fails_and_then_works_is_asked_again() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "x"), ("b", "y")]);
    world.voter.failing.lock().unwrap().extend([(one.manifest, 3), (digest_of(b"x"), 2)]);
    let began = tokio::time::Instant::now();
    world.want("app", one);
    world.applied("app", 1).await;
    // Five waits, each twice the one before: 0.2 s to 3.2 s.
    assert!(began.elapsed() >= Duration::from_millis(6200), "{:?}", began.elapsed());
    assert_eq!(world.states(), ["1 applied"]);
    assert_eq!(world.voter.given.lock().unwrap()[&digest_of(b"y")], 1, "what was fetched stays");
}

#[tokio::test(start_paused = true)]
async fn unavailable_content_is_reported_and_applied_when_it_arrives() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "x")]);
    // At first no voter responds, and then none has the blob.
    world.voter.failing.lock().unwrap().insert(digest_of(b"x"), 3);
    let lost = world.voter.blobs.lock().unwrap().remove(&digest_of(b"x")).unwrap();
    let began = tokio::time::Instant::now();
    world.want("app", one);
    tokio::time::sleep(Duration::from_secs(28)).await;
    let is_refused =
        |report: &Report| matches!(&report.state, SyncState::Rejected { version: 1, why } if why.contains("not here"));
    world.until(is_refused).await;
    assert!(began.elapsed() > GIVEN_WITHIN, "after {:?} it may be on its way", began.elapsed());
    world.voter.blobs.lock().unwrap().insert(digest_of(b"x"), lost);
    tokio::time::sleep(Duration::from_secs(10)).await;
    world.applied("app", 1).await;
    let said = world.states();
    assert!(matches!(&said[..], [one, _] if one.contains("LW0801")), "{said:?}");
}

#[tokio::test(start_paused = true)]
async fn voter_that_sends_unrequested_blobs_is_refused_and_blocks_nothing() {
    let mut world = World::new();
    // Three attempts of three requests each fail. Without a limit, the first attempt would never end.
    world.voter.lies.store(9, Ordering::Relaxed);
    let began = tokio::time::Instant::now();
    world.want("app", world.voter.publish(1, &[("a", "x")]));
    world.applied("app", 1).await;
    assert!(began.elapsed() >= Duration::from_millis(1400), "it waited after each attempt: {:?}", began.elapsed());
    let refused = world.voter.refused.lock().unwrap().clone();
    assert_eq!(refused.len(), 9);
    assert!(refused.iter().all(|(who, why)| who == "voter 1" && why.contains("none of the requested blobs")));
    world.stop().await;
    let cache = leaseward_sync::BlobStore::open_cache(&world.temp.path().join("state/sets/app/blobs")).unwrap();
    assert!(cache.get(digest_of(b"nobody asked for it")).is_err(), "what nobody wants is kept");
}

#[tokio::test]
async fn invalid_delta_is_blamed_on_its_voter_and_blobs_are_fetched() {
    let mut world = World::new();
    *world.voter.delta.lock().unwrap() = Some(b"no delta".to_vec());
    world.want("app", world.voter.publish(1, &[("a", "x")]));
    world.applied("app", 1).await;
    let refused = world.voter.refused.lock().unwrap().clone();
    assert_eq!(refused.iter().map(|(who, _)| who.as_str()).collect::<Vec<_>>(), ["voter 2"], "{refused:?}");
}

/// Has the voter answer with the delta between these versions.
fn give_delta(world: &World, versions: [WantedVersion; 2]) {
    let blob = |name: Digest| world.voter.blobs.lock().unwrap()[&name].clone();
    let [base, next] = versions.map(|version| EncodedManifest::read(blob(version.manifest)).unwrap());
    let made = delta::encode(delta::Form::Parts, &base, &next, &|chunk| Ok(blob(chunk.digest)), 1 << 20).unwrap();
    *world.voter.delta.lock().unwrap() = Some(made.expect("it is small"));
}

#[tokio::test]
async fn delta_against_a_drifted_file_is_not_blamed_on_the_voter() {
    let mut world = World::new();
    let text: String = (0..200).map(|i| format!("line {i}\n")).collect();
    let (edited, changed) = (text.replace("line 7", "LINE 7"), text.replace("line 9", "line nine"));
    let [one, two] = [(1, &text), (2, &changed)].map(|(number, text)| world.voter.publish(number, &[("a", text)]));
    world.want("app", one);
    world.applied("app", 1).await;
    give_delta(&world, [one, two]);
    fs::write(world.temp.path().join("config/app/a"), edited).unwrap();
    world.want("app", two);
    world.applied("app", 2).await;
    assert_eq!(world.read("app/a"), changed);
    assert_eq!(*world.voter.refused.lock().unwrap(), []);
}

#[tokio::test]
async fn a_corrupt_chunk_is_refused_and_fetched_again() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "x")]);
    world.voter.corrupt.lock().unwrap().extend([(one.manifest, 1), (digest_of(b"x"), 4)]);
    world.want("app", one);
    world.applied("app", 1).await;
    assert_eq!(world.read("app/a"), "x");
    let refused = world.voter.refused.lock().unwrap().len();
    assert_eq!(refused, 5, "whoever gave it hears of it each time");
}

#[tokio::test]
async fn blobs_of_the_local_voter_are_not_fetched() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "x"), ("b", "y"), ("c", "z")]);
    let frame = Blob::Frame(frame::pack(b"x").unwrap().into());
    let here = [(digest_of(b"x"), Some(frame)), (digest_of(b"y"), Some(Blob::Plain(b"y".to_vec())))];
    world.voter.here.lock().unwrap().extend(here);
    world.want("app", one);
    world.applied("app", 1).await;
    assert_eq!(["app/a", "app/b", "app/c"].map(|path| world.read(path)), ["x", "y", "z"]);
    let given: Vec<_> = world.voter.given.lock().unwrap().keys().copied().collect();
    let mut fetched = vec![one.manifest, digest_of(b"z")];
    fetched.sort_unstable();
    assert_eq!(given, fetched);
}

#[tokio::test]
async fn slow_staging_reports_progress() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "abc")]));
    world.applied("app", 1).await;
    // Bytes copied from an unchanged file count too.
    let two = world.voter.publish(2, &[("a", "abc"), ("b", "abc"), ("c", "defg")]);
    world.voter.here.lock().unwrap().insert(digest_of(b"defg"), Some(Blob::Plain(b"defg".into())));
    let (slow, over) = std::sync::mpsc::channel();
    *world.voter.slow_here.lock().unwrap() = Some((digest_of(b"defg"), over));
    world.want("app", two);
    world.until(|report| matches!(report.state, SyncState::Fetching { version: 2, done: 3, total: 7, .. })).await;
    drop(slow);
    world.applied("app", 2).await;
}

#[tokio::test]
async fn missing_or_corrupt_local_blob_is_fetched_without_a_rejection() {
    let mut world = World::new();
    let wrong = Blob::Plain(b"wrong".to_vec());
    let damaged = Blob::Frame(frame::pack(b"other").unwrap().into());
    for (version, bad) in [(1, None), (2, Some(wrong)), (3, Some(damaged))] {
        let text = format!("text {version}");
        let wanted = world.voter.publish(version, &[("a", &text)]);
        world.voter.here.lock().unwrap().insert(digest_of(text.as_bytes()), bad);
        world.want("app", wanted);
        world.applied("app", version).await;
        assert_eq!(world.read("app/a"), text);
        assert_eq!(world.voter.given.lock().unwrap().get(&digest_of(text.as_bytes())), Some(&1));
    }
    let said = world.states();
    assert!(!said.iter().any(|word| word.contains("rejected")), "{said:?}");
}

#[tokio::test]
async fn drift_is_repaired_although_the_local_copy_is_gone() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "x"), ("b", "y")]);
    world.want("app", one);
    world.applied("app", 1).await;
    world.at_rest("app").await;
    world.voter.here.lock().unwrap().insert(digest_of(b"x"), None);
    std::fs::write(world.path("app/a"), "by hand").unwrap();
    // Request the same version again, with full verification.
    world.order("app", |wanted| wanted.attempt += 1);
    let right = async {
        while world.read("app/a") != "x" {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(BOUND, right).await.expect("others are asked");
}

#[tokio::test]
async fn a_restart_in_the_middle_resumes() {
    let mut world = World::new();
    let files: Vec<(String, String)> = (0..20).map(|i| (format!("f{i}"), format!("content {i}"))).collect();
    let files: Vec<(&str, &str)> = files.iter().map(|(path, text)| (path.as_str(), text.as_str())).collect();
    let one = world.voter.publish(1, &files);
    // This chunk is requested last, because chunks are fetched in ascending order.
    let last = files.iter().map(|(_, text)| digest_of(text.as_bytes())).max().unwrap();
    world.voter.stuck.lock().unwrap().insert(last);
    world.want("app", one);
    tokio::time::timeout(BOUND, world.voter.asked_stuck.notified()).await.unwrap();
    world.stop().await;
    assert_eq!(world.read("app/f0"), "");
    world.voter.stuck.lock().unwrap().clear();
    world.start();
    world.applied("app", 1).await;
    assert_eq!(world.read("app/f19"), "content 19");
    let given = world.voter.given.lock().unwrap().clone();
    let again = given.values().filter(|count| **count > 1).count();
    assert!(again <= 2, "{again} blobs were fetched twice; only those under way may be");
    // And once more: nothing is fetched, and the version is reported.
    world.stop().await;
    world.start();
    world.applied("app", 1).await;
    assert_eq!(*world.voter.given.lock().unwrap(), given);
}

/// Text that repeats nowhere.
fn noise(seed: usize, bytes: usize) -> String {
    (0..bytes / 64).map(|i| digest_of(format!("{seed} {i}").as_bytes()).to_string()).collect()
}

#[tokio::test]
async fn version_that_fits_is_applied_although_its_cache_would_not() {
    const FILES: usize = 72;
    let Some(disk) = SmallDisk::new("size=74m") else { return };
    let mut world = World::at(tempfile::tempdir_in(disk.path()).unwrap());
    let texts: Vec<String> = (0..FILES).map(|i| noise(i, 1 << 20)).collect();
    let names: Vec<String> = (0..FILES).map(|i| format!("f{i}")).collect();
    let files: Vec<(&str, &str)> =
        names.iter().zip(&texts).map(|(name, text)| (name.as_str(), text.as_str())).collect();
    world.want("app", world.voter.publish(1, &files));
    world.applied("app", 1).await;
    assert_eq!(world.read("app/f71"), texts[71]);
    let given = world.voter.given.lock().unwrap().clone();
    assert!(given.values().all(|count| *count == 1), "something was fetched twice");
}

#[tokio::test]
async fn delta_larger_than_memory_is_used_only_with_enough_cache_space() {
    // 72 MiB in each version.
    let same = "x".repeat((256 << 10) - 8);
    for (size, has_room) in [("size=200m", true), ("size=150m", false)] {
        let Some(disk) = SmallDisk::new(size) else { return };
        let mut world = World::at(tempfile::tempdir_in(disk.path()).unwrap());
        let [one, two] = [1, 2].map(|number| {
            let files: Vec<_> = (0..288).map(|i| (format!("f{i}"), format!("{number} {i} {same}"))).collect();
            world.voter.publish(number, &files.iter().map(|(name, text)| (&name[..], &text[..])).collect::<Vec<_>>())
        });
        world.want("app", one);
        world.applied("app", 1).await;
        world.at_rest("app").await;
        give_delta(&world, [one, two]);
        world.voter.given.lock().unwrap().clear();
        world.want("app", two);
        world.applied("app", 2).await;
        assert!(world.read("app/f287").starts_with("2 287 x"));
        assert_eq!(world.voter.given.lock().unwrap().is_empty(), has_room, "{size}");
    }
}

#[tokio::test]
async fn files_layout_fetches_only_changed_chunks_of_a_large_file() {
    let mut world = World::new();
    world.keep("app", |spec| spec.layout = Layout::Files);
    let old = noise(0, 3 << 20);
    world.want("app", world.voter.publish(1, &[("large", &old)]));
    world.applied("app", 1).await;
    let before = world.voter.given.lock().unwrap().len();
    let new = format!("{}changed{}", &old[..1 << 20], &old[1 << 20..]);
    world.want("app", world.voter.publish(2, &[("large", &new)]));
    world.applied("app", 2).await;
    assert_eq!(world.read("app/large"), new);
    let came = world.voter.given.lock().unwrap().len() - before;
    assert!(came <= 3, "the manifest and what is around the change: {came}");
}

#[tokio::test]
async fn files_layout_works_on_a_disk_smaller_than_the_reserve() {
    let Some(disk) = SmallDisk::new("size=20m") else { return };
    let mut world = World::at(tempfile::tempdir_in(disk.path()).unwrap());
    world.stop().await;
    world.start_with(leaseward_sync::member::MemberConfig { reserve_bytes: 64 << 20, ..world.config() });
    world.keep("app", |spec| spec.layout = Layout::Files);
    for version in [1, 2] {
        world.want("app", world.voter.publish(version, &[("a", &noise(version as usize, 1 << 20))]));
        world.applied("app", version).await;
    }
}
