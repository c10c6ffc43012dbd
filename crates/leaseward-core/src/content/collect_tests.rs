//! Tests garbage collection with three voters: it needs a quorum, spares blobs that a new version may reference, and
//! leaves enough to rebuild the newest version when few are retained.

use std::path::Path;

use leaseward_raft::{BlobSender, Blobs, BoxedFuture, Frames, Replica, Settings, Start, StartOptions, Timing};
use leaseward_state::Command;
use leaseward_state::command::PublishSet;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::propose::Propose as _;
use leaseward_test_support::ports::free_address;
use tempfile::TempDir;
use tokio::time::timeout;

use super::tests::{has, put};
use super::*;

const WAIT_MAX: Duration = Duration::from_secs(30);

/// Three voters that run no background work on their content.
pub(super) struct Voters {
    pub(super) replicas: Vec<Replica>,
    pub(super) contents: Vec<QuorumContent>,
    pub(super) dir: TempDir,
    /// The address through which other nodes join.
    first: String,
}

impl Voters {
    async fn three() -> Self {
        Self::start(3).await
    }

    pub(super) async fn start(count: usize) -> Self {
        Self::serving(count, |_, content| Arc::new(content.local())).await
    }

    /// Starts `count` voters, each with the blob handler that `blobs` returns.
    async fn serving(count: usize, blobs: impl Fn(usize, &QuorumContent) -> Arc<dyn Blobs>) -> Self {
        let (dir, replicas, contents) = (tempfile::tempdir().unwrap(), Vec::new(), Vec::new());
        let mut voters = Self { replicas, contents, dir, first: String::new() };
        for _ in 0..count {
            voters.join(&blobs).await;
        }
        timeout(WAIT_MAX, voters.all_vote()).await.expect("all of them vote");
        voters
    }

    /// Starts one more voter.
    async fn join(&mut self, blobs: impl Fn(usize, &QuorumContent) -> Arc<dyn Blobs>) {
        let (i, peer) = (self.replicas.len(), free_address());
        let data = self.dir.path().join(format!("n{i}"));
        let settings = Settings {
            timing: Timing::fast(),
            propose_within: WAIT_MAX / 3,
            segment_bytes: 256 << 10,
            free_bytes_min: 0,
            ..Settings::new(format!("n{i}"), data.clone(), peer)
        };
        let start = match i {
            0 => Start::Bootstrap,
            _ => Start::Join { addresses: vec![self.first.clone()], replace: false },
        };
        if i == 0 {
            self.first = peer.to_string();
        }
        let replica = Replica::start(settings, start, StartOptions::default()).await.unwrap();
        let store = Arc::new(BlobStore::open(&data.join("blobs")).unwrap());
        let content = QuorumContent::new(replica.clone(), store);
        replica.serve_blobs(blobs(i, &content));
        self.replicas.push(replica);
        self.contents.push(content);
    }

    async fn stop(&self) {
        for replica in &self.replicas {
            replica.stop().await;
        }
    }

    async fn all_vote(&self) {
        let voting =
            |replica: &Replica| replica.status().membership.voters.iter().flatten().count() == self.replicas.len();
        while !self.replicas.iter().all(voting) {
            sleep(Duration::from_millis(10)).await;
        }
        for replica in &self.replicas {
            replica.ready().await;
        }
    }
}

/// Commits a version whose content was uploaded to one voter.
async fn commit(voters: &Voters, set: &str, manifest: Digest) {
    let set = PublishSet { set: SetName::new(set).unwrap(), parent: None, manifest, files: 1, bytes: 15, delta: None };
    let command = Command::Publish { sets: vec![set], author: "ann".into(), message: String::new() };
    voters.replicas[0].propose(command.into()).await.unwrap();
}

/// Takes and verifies a backup, and returns its number of blobs.
async fn blobs_of_backup(voters: &Voters, content: &QuorumContent) -> u64 {
    let (mut backup, mut bytes) = (content.backup().await.unwrap(), Vec::new());
    while let Some(chunk) = backup.pieces.recv().await {
        bytes.extend(chunk.unwrap());
    }
    let file = voters.dir.path().join("backup");
    std::fs::write(&file, bytes).unwrap();
    crate::voter::backup::verify(&file).unwrap().blobs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_follows_a_manifest_that_is_also_a_file() {
    let voters = Voters::start(1).await;
    let content = &voters.contents[0];
    let [referenced, _] = put(&content.store, "only the second set has it");
    let text = String::from_utf8(content.store.get(referenced).unwrap()).unwrap();
    commit(&voters, "a", put(&content.store, &text)[0]).await;
    commit(&voters, "b", referenced).await;
    assert_eq!(blobs_of_backup(&voters, content).await, 3);
    voters.stop().await;
}

/// A voter that returns unrequested blobs and stores nothing. It claims to have these blobs.
struct FaultyBlobs(Vec<Digest>);

impl Blobs for FaultyBlobs {
    fn missing<'a>(&'a self, _: Option<BlobSender>, digests: &'a [Digest]) -> BoxedFuture<'a, Vec<Digest>> {
        Box::pin(async { digests.iter().copied().filter(|digest| !self.0.contains(digest)).collect() })
    }

    fn get(&self, _: Digest) -> BoxedFuture<'_, Option<Vec<u8>>> {
        Box::pin(async { None })
    }

    fn put(&self, _: Vec<(Digest, Vec<u8>)>) -> BoxedFuture<'_, Result<(), (String, String)>> {
        Box::pin(async { Ok(()) })
    }

    fn frames<'a>(&'a self, _: &'a [Digest]) -> BoxedFuture<'a, (Frames, Vec<Digest>)> {
        let plain = b"unrequested";
        let frame = leaseward_sync::format::frame::pack(plain).expect("it is short");
        Box::pin(async { (vec![(leaseward_sync::digest_of(plain), frame.into())], Vec::new()) })
    }

    fn put_frames(&self, _: Option<BlobSender>, _: Frames) -> BoxedFuture<'_, Result<(), (String, String)>> {
        Box::pin(async { Ok(()) })
    }

    fn put_delta(&self, _: Option<BlobSender>, _: SharedBytes) -> BoxedFuture<'_, Result<(), (String, String)>> {
        Box::pin(async { Ok(()) })
    }

    fn delta<'a>(&'a self, _: &'a SetName, _: Digest, _: Digest) -> BoxedFuture<'a, Option<SharedBytes>> {
        Box::pin(async { None })
    }
}

fn random_bytes(seed: u32, bytes: usize) -> Vec<u8> {
    (0..bytes / 32).flat_map(|i| leaseward_sync::digest_of(format!("{seed} {i}").as_bytes()).0).collect()
}

/// Stores a tree of random data whose delta is too large for a log entry. Returns the digests of its manifest and
/// chunks.
fn put_random_tree(store: &BlobStore, seed: u32) -> Vec<Digest> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("noise"), random_bytes(seed, 640_000)).unwrap();
    put_tree(store, dir.path())
}

/// As [`put_random_tree`], for any directory.
fn put_tree(store: &BlobStore, dir: &Path) -> Vec<Digest> {
    let scanned = leaseward_sync::scan(dir).unwrap();
    let mut blobs = vec![(scanned.encoded_manifest().name(), scanned.encoded_manifest().text().to_vec())];
    blobs.extend(scanned.digests().map(|digest| (digest, scanned.read(digest).unwrap())));
    store.put_many(&blobs).unwrap();
    blobs.into_iter().map(|(digest, _)| digest).collect()
}

const FILE_BYTES: usize = 250_000;

/// Checks that the second of two versions is on a quorum once it is prepared. Each of the `files` is edited and
/// compresses very well, and `new_bytes` of random data are added.
async fn assert_sent_out_of_band(files: usize, new_bytes: usize) {
    let (voters, dir) = (Voters::three().await, tempfile::tempdir().unwrap());
    let (content, same) = (&voters.contents[0], "x".repeat(FILE_BYTES));
    let [base, next] = [0, 1].map(|number| {
        std::fs::write(dir.path().join("noise"), random_bytes(1, number * new_bytes)).unwrap();
        (0..files)
            .for_each(|i| std::fs::write(dir.path().join(i.to_string()), format!("{number} {i} {same}")).unwrap());
        put_tree(&content.store, dir.path())
    });
    content.make_quorum(&base).await.unwrap();
    assert!(content.ready(Some(Some((1, base[0]))), next[0]).await.unwrap().delta.is_none());
    assert!(voters.contents[1..].iter().any(|content| content.store.missing(&next).is_empty()));
    voters.stop().await;
}

/// Publishes a text as the next version of a set through the first voter. Returns whether it is a delta in its entry.
async fn publish(voters: &Voters, text: &str) -> bool {
    let (replica, content) = (&voters.replicas[0], &voters.contents[0]);
    let set = SetName::new("app").unwrap();
    let manifest = put(&content.store, text)[0];
    let state = replica.read().await.unwrap().state;
    let base = state.set(&set).and_then(|set| set.newest()).map(|newest| (newest.number, newest.manifest));
    let ready = content.ready(Some(base), manifest).await.unwrap();
    let is_delta = ready.delta.is_some();
    let set = PublishSet { set, parent: None, manifest, files: ready.files, bytes: ready.bytes, delta: ready.delta };
    let command = Command::Publish { sets: vec![set], author: "ann".into(), message: String::new() };
    replica.propose(command.into()).await.unwrap();
    is_delta
}

/// These tests have several voters, among which a short stall starts an election.
mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nothing_is_removed_without_a_quorum() {
        let voters = Voters::three().await;
        let content = &voters.contents[0];
        let first = put(&content.store, "unreferenced");
        assert_eq!(content.collect().await.unwrap(), 2, "with a quorum, the blobs are removed");
        assert_eq!(has(&content.store, first), [false; 2]);

        let second = put(&content.store, "a newer version may reference it");
        for replica in &voters.replicas[1..] {
            replica.stop().await;
        }
        assert!(content.collect().await.is_err(), "the collection used a stale state");
        assert_eq!(has(&content.store, second), [true; 2]);
        voters.replicas[0].stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn blobs_of_a_version_committed_during_a_sweep_stay_on_a_quorum() {
        let voters = Voters::three().await;
        let put_on_all =
            |text: &str| voters.contents.iter().fold([Digest([0; 32]); 2], |_, content| put(&content.store, text));
        let (published, left) = (put_on_all("left over, and named again"), put_on_all("left over"));
        // Each voter has read the state, and sweeps only after the version is committed.
        let before = BTreeSet::new();
        let ready = voters.contents[0].ready(None, published[0]).await.unwrap();
        let set = SetName::new("app").unwrap();
        let (files, bytes) = (ready.files, ready.bytes);
        let set = PublishSet { set, parent: None, manifest: published[0], files, bytes, delta: ready.delta };
        let command = Command::Publish { sets: vec![set], author: "ann".into(), message: String::new() };
        voters.replicas[0].propose(command.into()).await.unwrap();
        let mut holders = 0;
        for content in &voters.contents {
            sweep(&content.store, &before, HashSet::new(), &content.pins).unwrap();
            holders += usize::from(has(&content.store, published) == [true; 2]);
            assert_eq!(has(&content.store, left), [false; 2]);
        }
        assert!(holders >= 2, "{holders} of three voters have the retained version");
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn voter_with_a_full_disk_refetches_only_when_space_grows() {
        let voters = Voters::three().await;
        let (source, with_space) = (&voters.contents[0], &voters.contents[2]);
        let names = put(&source.store, "it does not fit");
        commit(&voters, "app", names[0]).await;
        let state = with_space.replica.read().await.unwrap().state;
        let store = Arc::new(BlobStore::open(&voters.dir.path().join("full")).unwrap().with_floor(u64::MAX));
        let full = QuorumContent { store, ..with_space.clone() };
        let was_requested = async || timeout(Duration::ZERO, source.demand.notified()).await.is_ok();
        assert!(!full.complete(&state, &mut VersionKeys::new()).await);
        // The voter notices a request for a blob that it lacks.
        source.store.remove(names[0]).unwrap();
        was_requested().await;
        assert!(!full.complete(&state, &mut VersionKeys::new()).await);
        assert!(!was_requested().await, "the voter fetched blobs that it cannot store");
        put(&source.store, "it does not fit");
        assert!(with_space.complete(&state, &mut VersionKeys::new()).await, "the same voter, with free space");
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn voter_with_a_full_disk_makes_a_complete_backup() {
        let voters = Voters::three().await;
        for (set, source) in ["one", "other"].into_iter().zip(&voters.contents) {
            commit(&voters, set, put(&source.store, set)[0]).await;
        }
        let store = Arc::new(BlobStore::open(&voters.dir.path().join("full")).unwrap().with_floor(u64::MAX));
        let full = QuorumContent { store, ..voters.contents[2].clone() };
        assert_eq!(blobs_of_backup(&voters, &full).await, 4);
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn voter_that_returns_unrequested_blobs_blocks_no_fetch() {
        let serving = |i: usize, content: &QuorumContent| -> Arc<dyn Blobs> {
            if i == 1 { Arc::new(FaultyBlobs(Vec::new())) } else { Arc::new(content.local()) }
        };
        let voters = Voters::serving(3, serving).await;
        let digests = put(&voters.contents[2].store, "only the third one has it");
        let content = &voters.contents[0];
        // Each of the other voters is tried first once.
        let left = timeout(WAIT_MAX, content.fetch(digests.to_vec())).await.expect("the fetch ends").unwrap();
        assert_eq!(left, []);
        let unknown = Digest([9; 32]);
        let left = timeout(WAIT_MAX, content.fetch(vec![unknown])).await.expect("the fetch ends").unwrap();
        assert_eq!(left, [unknown]);
        let other = leaseward_sync::digest_of(b"unrequested");
        assert_eq!(content.lacking(&[other]).await, [other], "an unrequested blob was stored");
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn voters_that_cannot_apply_a_delta_are_sent_the_blobs() {
        let voters = Voters::three().await;
        let base = put_random_tree(&voters.contents[0].store, 1);
        for content in &voters.contents[1..] {
            put_random_tree(&content.store, 1);
            content.store.remove(base[1]).unwrap();
        }
        let next = put_random_tree(&voters.contents[0].store, 2);
        assert!(voters.contents[0].ready(Some(Some((1, base[0]))), next[0]).await.unwrap().delta.is_none());
        assert!(voters.contents[1..].iter().any(|content| content.store.missing(&next).is_empty()));
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn accepted_delta_is_no_proof_that_a_voter_holds_the_version() {
        let serving = |_, content: &QuorumContent| -> Arc<dyn Blobs> {
            Arc::new(FaultyBlobs(put_random_tree(&content.store, 1)))
        };
        let voters = Voters::serving(3, serving).await;
        let [base, next] = [1, 2].map(|seed| put_random_tree(&voters.contents[0].store, seed)[0]);
        let refused = voters.contents[0].ready(Some(Some((1, base))), next).await.unwrap_err();
        assert!(refused.to_string().contains("failed to store the content on a majority of voters"), "{refused}");
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn small_delta_with_large_output_is_applied_by_a_quorum_before_its_commit() {
        let files = crate::limits::INLINE_DELTA_BYTES_MAX as usize / 2 / FILE_BYTES + 1;
        assert_sent_out_of_band(files, 0).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn incomplete_delta_is_not_put_in_a_log_entry() {
        assert_sent_out_of_band(20, 5 << 20).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn forwarded_blobs_arrive_before_the_commit_while_a_voter_is_down() {
        let voters = Voters::three().await;
        voters.replicas[1].stop().await;
        for seed in [1, 2] {
            let blobs = put_random_tree(&voters.contents[0].store, seed);
            voters.contents[0].forward(&blobs);
            let arrived = async {
                while !voters.contents[2].store.lacking(&blobs).is_empty() {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            timeout(WAIT_MAX, arrived).await.expect("it is forwarded");
            voters.contents[0].make_quorum(&blobs).await.unwrap();
            assert_eq!(voters.contents[2].store.missing(&blobs), [], "durable by the commit");
        }
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn short_history_never_builds_on_a_version_that_a_quorum_cannot_rebuild() {
        let voters = Voters::three().await;
        let set = SetName::new("app").unwrap();
        let spec = Box::new(SetSpec { keep_versions: 2, ..SetSpec::default() });
        voters.replicas[0].propose(Command::PutSet { set: set.clone(), spec, if_version: None }.into()).await.unwrap();
        // No voter applies the deltas. The first version is complete in the log, and the second builds on it.
        let mut deltas = Vec::new();
        for text in ["1", "2", "3", "4"] {
            deltas.push(publish(&voters, text).await);
        }
        // The third version drops the first from the state, so it goes to a quorum. The fourth can build on it.
        assert_eq!(deltas, [true, true, false, true]);
        let third = put(&voters.contents[0].store, "3");
        let holders = voters.contents.iter().filter(|content| has(&content.store, third) == [true; 2]).count();
        assert!(holders >= 2, "{holders} of three voters hold the base of the newest version");
        // Once a quorum reports that it has built and synced everything, deltas can follow one another again.
        let catch_up_tasks: Vec<_> =
            voters.contents[..2].iter().map(|content| tokio::spawn(content.clone().catch_up())).collect();
        for text in ["5", "6"] {
            let newest = voters.replicas[0].read().await.unwrap().state.set(&set).unwrap().newest().unwrap().revision;
            let held = async {
                while voters.replicas[..2].iter().any(|replica| replica.status().content_complete < newest) {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            timeout(WAIT_MAX, held).await.expect("two of three hold everything");
            assert!(publish(&voters, text).await, "v{text}");
        }
        catch_up_tasks.iter().for_each(tokio::task::JoinHandle::abort);
        voters.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn shortening_the_history_first_puts_a_retained_version_on_a_quorum() {
        let voters = Voters::three().await;
        let (set, content) = (SetName::new("app").unwrap(), &voters.contents[0]);
        for text in ["1", "2", "3", "4"] {
            assert!(publish(&voters, text).await, "v{text} is a delta from the previous version");
        }
        let holders = || {
            let newest = put(&content.store, "4");
            voters.contents.iter().filter(|content| has(&content.store, newest) == [true; 2]).count()
        };
        // No voter applies the deltas. Every version follows from the first, which is complete in the log.
        assert_eq!(content.may_keep(&set, 5).await.unwrap(), 4);
        assert_eq!(holders(), 1, "the first version is still retained");
        assert_eq!(content.may_keep(&set, 2).await.unwrap(), 4);
        assert!(holders() >= 2, "the retained deltas would have no base");
        voters.stop().await;
    }

    /// Under constant publishing, a learner always lacks the newest content.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn learners_are_promoted_during_constant_publishing() {
        let mut voters = Voters::start(1).await;
        let serving = |_, content: &QuorumContent| -> Arc<dyn Blobs> { Arc::new(content.local()) };
        let (set, keep) = (SetName::new("app").unwrap(), 20);
        let spec = Box::new(SetSpec { keep_versions: keep, ..SetSpec::default() });
        voters.replicas[0].propose(Command::PutSet { set, spec, if_version: None }.into()).await.unwrap();
        // The first version is complete in the log, and is later dropped from it.
        let mut number = 0;
        while number <= keep {
            number += 1;
            publish(&voters, &format!("version {number}")).await;
        }
        for _ in 0..2 {
            voters.join(serving).await;
        }
        let catch_up_tasks: Vec<_> =
            voters.contents.iter().map(|content| tokio::spawn(content.clone().catch_up())).collect();
        let publishing = async {
            loop {
                number += 1;
                publish(&voters, &format!("version {number}")).await;
            }
        };
        tokio::select! {
            () = publishing => {}
            // A node that was briefly unresponsive must wait ten seconds for its promotion.
            voted = timeout(WAIT_MAX * 2, voters.all_vote()) => voted.expect("all of them vote"),
        }
        println!("they vote after {number} versions");
        catch_up_tasks.iter().for_each(tokio::task::JoinHandle::abort);
        voters.stop().await;
    }
}
