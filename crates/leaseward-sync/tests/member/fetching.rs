//! Tests fetching and caching with a source that fails, is slow or returns wrong data.

use std::assert_matches;
use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_state::config::spec::Layout;
use leaseward_state::config::{Digest, SyncState};
use leaseward_sync::format::delta;
use leaseward_sync::format::frame;
use leaseward_sync::limits::FETCH_FAILURE_REPORTED_AFTER;
use leaseward_sync::member::{Blob, Report, WantedVersion};
use leaseward_sync::{EncodedManifest, digest_of};

use crate::fixture::*;
use crate::small_disk::SmallDisk;

#[tokio::test]
async fn blobs_of_an_unwanted_version_use_no_memory() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "1")]);
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    for cancellation in ["back", "out"] {
        let (arrived, stuck) = (format!("came, {cancellation}"), format!("stuck, {cancellation}"));
        let v2 = fixture.voter.publish(2, &[("a", &arrived), ("b", &stuck)]);
        fixture.voter.stuck.lock().unwrap().insert(digest_of(stuck.as_bytes()));
        fixture.want("app", v2);
        tokio::time::timeout(BOUND, fixture.voter.stuck_requested.notified()).await.unwrap();
        match cancellation {
            "back" => fixture.want("app", v1),
            _ => fixture.order("app", |wanted| wanted.live = None),
        }
        // The manifest arrived before any stuck blob. A machine whose sync is disabled may need it later.
        match cancellation {
            "back" => {
                fixture.holds(0).await;
                assert!(!fixture.is_cached_on_disk("app", v2.manifest), "an unneeded blob is on the disk");
            }
            _ => {
                fixture.holds(0).await;
                assert!(fixture.is_cached_on_disk("app", v2.manifest));
            }
        }
    }
}

#[tokio::test]
async fn superseded_fetch_keeps_only_blobs_that_the_newer_version_needs() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    let (old, both) = ("o".repeat(50_000), "b".repeat(30_000));
    // This chunk is requested last, because chunks are fetched in ascending order.
    let is_last =
        |text: &String| [&old, &both].iter().all(|other| digest_of(other.as_bytes()) < digest_of(text.as_bytes()));
    let mut texts = (0..).map(|i| format!("stuck {i}")).filter(is_last);
    let stuck = [texts.next().unwrap(), texts.next().unwrap()];
    fixture.voter.stuck.lock().unwrap().extend(stuck.each_ref().map(|text| digest_of(text.as_bytes())));
    let v2 = fixture.voter.publish(2, &[("both", &both), ("old", &old), ("z", &stuck[0])]);
    let v3 = fixture.voter.publish(3, &[("both", &both), ("z", &stuck[1])]);
    let manifest = |version: WantedVersion| fixture.voter.blobs.lock().unwrap()[&version.manifest].len();
    let (second, third) = (manifest(v2), manifest(v3));
    fixture.want("app", v2);
    fixture.holds(second + old.len() + both.len()).await;
    fixture.want("app", v3);
    fixture.holds(third + both.len()).await;
    let served = fixture.voter.served.lock().unwrap().clone();
    assert_eq!(served[&digest_of(both.as_bytes())], 1, "shared blobs are fetched once");
    assert!(
        !fixture.is_cached_on_disk("app", v2.manifest) && !fixture.is_cached_on_disk("app", digest_of(old.as_bytes()))
    );
    // A restart leaves no unwanted blobs either.
    fixture.stop().await;
    assert!(fixture.is_cached_on_disk("app", v3.manifest), "its fetched blobs are spilled");
    fixture.start();
    fixture.want("app", fixture.voter.publish(4, &[("a", "4")]));
    fixture.applied("app", 4).await;
    fixture.holds(0).await;
    assert!(!fixture.is_cached_on_disk("app", v3.manifest));
}

#[tokio::test(start_paused = true)]
async fn stalled_fetch_spills_to_disk_and_is_not_repeated() {
    let mut fixture = Fixture::new();
    let (arrived, failing) = ("c".repeat(50_000), digest_of(b"fails"));
    fixture.voter.failing.lock().unwrap().insert(failing, usize::MAX);
    fixture.want("app", fixture.voter.publish(1, &[("came", &arrived), ("z", "fails")]));
    let is_tried = || fixture.voter.failing.lock().unwrap()[&failing] < usize::MAX - 4;
    let tried = async {
        while !is_tried() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(BOUND, tried).await.unwrap();
    fixture.holds(0).await;
    fixture.voter.failing.lock().unwrap().clear();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.voter.served.lock().unwrap()[&digest_of(arrived.as_bytes())], 1);
    fixture.holds(0).await;
}

#[tokio::test]
async fn newer_version_supersedes_a_running_fetch() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "first")]);
    fixture.voter.stuck.lock().unwrap().insert(digest_of(b"first"));
    fixture.want("app", v1);
    tokio::time::timeout(BOUND, fixture.voter.stuck_requested.notified()).await.unwrap();
    fixture.until(|report| matches!(report.state, SyncState::Fetching { version: 1, done: 0, total: 5, .. })).await;
    fixture.want("app", fixture.voter.publish(2, &[("a", "second")]));
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/a"), "second");
    assert!(fixture.seen.iter().all(|report| report.applied != 1));
}

#[tokio::test(start_paused = true)]
async fn failed_fetch_is_retried() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "x"), ("b", "y")]);
    fixture.voter.failing.lock().unwrap().extend([(v1.manifest, 3), (digest_of(b"x"), 2)]);
    let started = tokio::time::Instant::now();
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    // Five waits, each twice the one before: 0.2 s to 3.2 s.
    assert!(started.elapsed() >= Duration::from_millis(6200), "{:?}", started.elapsed());
    assert_eq!(fixture.states(), ["1 applied"]);
    assert_eq!(fixture.voter.served.lock().unwrap()[&digest_of(b"y")], 1, "fetched blobs stay cached");
}

#[tokio::test(start_paused = true)]
async fn unavailable_content_is_reported_and_applied_when_it_arrives() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "x")]);
    // At first no voter responds, and then none has the blob.
    fixture.voter.failing.lock().unwrap().insert(digest_of(b"x"), 3);
    let lost = fixture.voter.blobs.lock().unwrap().remove(&digest_of(b"x")).unwrap();
    let started = tokio::time::Instant::now();
    fixture.want("app", v1);
    tokio::time::sleep(Duration::from_secs(28)).await;
    let is_refused = |report: &Report| matches!(&report.state, SyncState::Rejected { version: 1, why } if why.to_string().contains("not here"));
    fixture.until(is_refused).await;
    assert!(
        started.elapsed() > FETCH_FAILURE_REPORTED_AFTER,
        "after {:?} the content may still be in transit",
        started.elapsed()
    );
    fixture.voter.blobs.lock().unwrap().insert(digest_of(b"x"), lost);
    tokio::time::sleep(Duration::from_secs(10)).await;
    fixture.applied("app", 1).await;
    let states = fixture.states();
    assert_matches!(&states[..], [v1, _] if v1.contains("LW0801"), "{states:?}");
}

#[tokio::test(start_paused = true)]
async fn voter_that_sends_unrequested_blobs_is_refused_and_blocks_nothing() {
    let mut fixture = Fixture::new();
    // Three attempts of three requests each fail. Without a limit, the first attempt would never end.
    fixture.voter.unrequested_responses.store(9, Ordering::Relaxed);
    let started = tokio::time::Instant::now();
    fixture.want("app", fixture.voter.publish(1, &[("a", "x")]));
    fixture.applied("app", 1).await;
    assert!(started.elapsed() >= Duration::from_millis(1400), "it waited after each attempt: {:?}", started.elapsed());
    let refused = fixture.voter.refused.lock().unwrap().clone();
    assert_eq!(refused.len(), 9);
    assert!(
        refused
            .iter()
            .all(|(supplier, reason)| supplier == "voter 1" && reason.contains("none of the requested blobs"))
    );
    fixture.stop().await;
    let cache = leaseward_sync::BlobStore::open_cache(&fixture.temp.path().join("state/sets/app/blobs")).unwrap();
    assert!(cache.get(digest_of(b"nobody asked for it")).is_err(), "an unrequested blob is cached");
}

#[tokio::test]
async fn invalid_delta_is_blamed_on_its_voter_and_blobs_are_fetched() {
    let mut fixture = Fixture::new();
    *fixture.voter.delta.lock().unwrap() = Some(b"no delta".to_vec());
    fixture.want("app", fixture.voter.publish(1, &[("a", "x")]));
    fixture.applied("app", 1).await;
    let refused = fixture.voter.refused.lock().unwrap().clone();
    assert_eq!(refused.iter().map(|(supplier, _)| supplier.as_str()).collect::<Vec<_>>(), ["voter 2"], "{refused:?}");
}

/// Has the voter respond with the delta between these versions.
fn serve_delta(fixture: &Fixture, versions: [WantedVersion; 2]) {
    let blob = |name: Digest| fixture.voter.blobs.lock().unwrap()[&name].clone();
    let [base, next] = versions.map(|version| EncodedManifest::read(blob(version.manifest)).unwrap());
    let encoded = delta::encode(delta::Form::Parts, &base, &next, &|chunk| Ok(blob(chunk.digest)), 1 << 20).unwrap();
    *fixture.voter.delta.lock().unwrap() = Some(encoded.expect("it is small"));
}

#[tokio::test]
async fn delta_against_a_drifted_file_is_not_blamed_on_the_voter() {
    let mut fixture = Fixture::new();
    let text: String = (0..200).map(|i| format!("line {i}\n")).collect();
    let (edited, changed) = (text.replace("line 7", "LINE 7"), text.replace("line 9", "line nine"));
    let [v1, v2] = [(1, &text), (2, &changed)].map(|(number, text)| fixture.voter.publish(number, &[("a", text)]));
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    serve_delta(&fixture, [v1, v2]);
    fs::write(fixture.temp.path().join("config/app/a"), edited).unwrap();
    fixture.want("app", v2);
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/a"), changed);
    assert_eq!(*fixture.voter.refused.lock().unwrap(), []);
}

#[tokio::test]
async fn a_corrupt_chunk_is_refused_and_fetched_again() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "x")]);
    fixture.voter.corrupt.lock().unwrap().extend([(v1.manifest, 1), (digest_of(b"x"), 4)]);
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/a"), "x");
    let refused = fixture.voter.refused.lock().unwrap().len();
    assert_eq!(refused, 5, "the supplier is reported each time");
}

#[tokio::test]
async fn blobs_of_the_local_voter_are_not_fetched() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "x"), ("b", "y"), ("c", "z")]);
    let frame = Blob::Frame(frame::pack(b"x").unwrap().into());
    let local = [(digest_of(b"x"), Some(frame)), (digest_of(b"y"), Some(Blob::Plain(b"y".to_vec())))];
    fixture.voter.local.lock().unwrap().extend(local);
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    assert_eq!(["app/a", "app/b", "app/c"].map(|path| fixture.read(path)), ["x", "y", "z"]);
    let served: Vec<_> = fixture.voter.served.lock().unwrap().keys().copied().collect();
    let mut fetched = vec![v1.manifest, digest_of(b"z")];
    fetched.sort_unstable();
    assert_eq!(served, fetched);
}

#[tokio::test]
async fn slow_staging_reports_progress() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "abc")]));
    fixture.applied("app", 1).await;
    // Bytes copied from an unchanged file count too.
    let v2 = fixture.voter.publish(2, &[("a", "abc"), ("b", "abc"), ("c", "defg")]);
    fixture.voter.local.lock().unwrap().insert(digest_of(b"defg"), Some(Blob::Plain(b"defg".into())));
    let (slow, release) = std::sync::mpsc::channel();
    *fixture.voter.slow_local.lock().unwrap() = Some((digest_of(b"defg"), release));
    fixture.want("app", v2);
    fixture.until(|report| matches!(report.state, SyncState::Fetching { version: 2, done: 6, total: 10, .. })).await;
    drop(slow);
    fixture.applied("app", 2).await;
}

#[tokio::test]
async fn missing_or_corrupt_local_blob_is_fetched_without_a_rejection() {
    let mut fixture = Fixture::new();
    let wrong = Blob::Plain(b"wrong".to_vec());
    let damaged = Blob::Frame(frame::pack(b"other").unwrap().into());
    for (version, bad) in [(1, None), (2, Some(wrong)), (3, Some(damaged))] {
        let text = format!("text {version}");
        let wanted = fixture.voter.publish(version, &[("a", &text)]);
        fixture.voter.local.lock().unwrap().insert(digest_of(text.as_bytes()), bad);
        fixture.want("app", wanted);
        fixture.applied("app", version).await;
        assert_eq!(fixture.read("app/a"), text);
        assert_eq!(fixture.voter.served.lock().unwrap().get(&digest_of(text.as_bytes())), Some(&1));
    }
    let states = fixture.states();
    assert!(!states.iter().any(|state| state.contains("rejected")), "{states:?}");
}

#[tokio::test]
async fn drift_is_repaired_although_the_local_copy_is_gone() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "x"), ("b", "y")]);
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    fixture.voter.local.lock().unwrap().insert(digest_of(b"x"), None);
    std::fs::write(fixture.path("app/a"), "by hand").unwrap();
    // Request the same version again, with full verification.
    fixture.order("app", |wanted| wanted.attempt += 1);
    let right = async {
        while fixture.read("app/a") != "x" {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(BOUND, right).await.expect("the fetch is retried");
}

#[tokio::test]
async fn fetch_resumes_after_a_restart() {
    let mut fixture = Fixture::new();
    let files: Vec<(String, String)> = (0..20).map(|i| (format!("f{i}"), format!("content {i}"))).collect();
    let files: Vec<(&str, &str)> = files.iter().map(|(path, text)| (path.as_str(), text.as_str())).collect();
    let v1 = fixture.voter.publish(1, &files);
    // This chunk is requested last, because chunks are fetched in ascending order.
    let last = files.iter().map(|(_, text)| digest_of(text.as_bytes())).max().unwrap();
    fixture.voter.stuck.lock().unwrap().insert(last);
    fixture.want("app", v1);
    tokio::time::timeout(BOUND, fixture.voter.stuck_requested.notified()).await.unwrap();
    fixture.stop().await;
    assert_eq!(fixture.read("app/f0"), "");
    fixture.voter.stuck.lock().unwrap().clear();
    fixture.start();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/f19"), "content 19");
    let served = fixture.voter.served.lock().unwrap().clone();
    let again = served.values().filter(|count| **count > 1).count();
    assert!(again <= 2, "{again} blobs were fetched twice; only those in flight may be");
    // And once more: nothing is fetched, and the version is reported.
    fixture.stop().await;
    fixture.start();
    fixture.applied("app", 1).await;
    assert_eq!(*fixture.voter.served.lock().unwrap(), served);
}

/// Text that repeats nowhere.
fn noise(seed: usize, bytes: usize) -> String {
    (0..bytes / 64).map(|i| digest_of(format!("{seed} {i}").as_bytes()).to_string()).collect()
}

#[tokio::test]
async fn version_that_fits_is_applied_although_its_cache_would_not() {
    const FILES: usize = 72;
    let Some(disk) = SmallDisk::new("size=74m") else { return };
    let mut fixture = Fixture::at(tempfile::tempdir_in(disk.path()).unwrap());
    let texts: Vec<String> = (0..FILES).map(|i| noise(i, 1 << 20)).collect();
    let names: Vec<String> = (0..FILES).map(|i| format!("f{i}")).collect();
    let files: Vec<(&str, &str)> =
        names.iter().zip(&texts).map(|(name, text)| (name.as_str(), text.as_str())).collect();
    fixture.want("app", fixture.voter.publish(1, &files));
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/f71"), texts[71]);
    let served = fixture.voter.served.lock().unwrap().clone();
    assert!(served.values().all(|count| *count == 1), "something was fetched twice");
}

#[tokio::test]
async fn delta_larger_than_memory_is_used_only_with_enough_cache_space() {
    // 72 MiB in each version.
    let same = "x".repeat((256 << 10) - 8);
    for (size, has_space) in [("size=200m", true), ("size=150m", false)] {
        let Some(disk) = SmallDisk::new(size) else { return };
        let mut fixture = Fixture::at(tempfile::tempdir_in(disk.path()).unwrap());
        let [v1, v2] = [1, 2].map(|number| {
            let files: Vec<_> = (0..288).map(|i| (format!("f{i}"), format!("{number} {i} {same}"))).collect();
            fixture.voter.publish(number, &files.iter().map(|(name, text)| (&name[..], &text[..])).collect::<Vec<_>>())
        });
        fixture.want("app", v1);
        fixture.applied("app", 1).await;
        fixture.until_cleaned_up("app").await;
        serve_delta(&fixture, [v1, v2]);
        fixture.voter.served.lock().unwrap().clear();
        fixture.want("app", v2);
        fixture.applied("app", 2).await;
        assert!(fixture.read("app/f287").starts_with("2 287 x"));
        assert_eq!(fixture.voter.served.lock().unwrap().is_empty(), has_space, "{size}");
    }
}

#[tokio::test]
async fn files_layout_fetches_only_changed_chunks_of_a_large_file() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.layout = Layout::Files);
    let old = noise(0, 3 << 20);
    fixture.want("app", fixture.voter.publish(1, &[("large", &old)]));
    fixture.applied("app", 1).await;
    let before = fixture.voter.served.lock().unwrap().len();
    let new = format!("{}changed{}", &old[..1 << 20], &old[1 << 20..]);
    fixture.want("app", fixture.voter.publish(2, &[("large", &new)]));
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/large"), new);
    let arrived = fixture.voter.served.lock().unwrap().len() - before;
    assert!(arrived <= 3, "the manifest and what is around the change: {arrived}");
}

#[tokio::test]
async fn files_layout_works_on_a_disk_smaller_than_the_reserve() {
    let Some(disk) = SmallDisk::new("size=20m") else { return };
    let mut fixture = Fixture::at(tempfile::tempdir_in(disk.path()).unwrap());
    fixture.stop().await;
    fixture.start_with(leaseward_sync::member::MemberConfig { reserve_bytes: 64 << 20, ..fixture.config() });
    fixture.set_policy("app", |spec| spec.layout = Layout::Files);
    for version in [1, 2] {
        fixture.want("app", fixture.voter.publish(version, &[("a", &noise(version as usize, 1 << 20))]));
        fixture.applied("app", version).await;
    }
}
