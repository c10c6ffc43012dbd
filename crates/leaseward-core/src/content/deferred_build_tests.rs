//! Tests versions whose deltas are committed but whose content a voter has not built yet.

use leaseward_state::command::PublishSet;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::propose::Propose as _;
use leaseward_state::{Command, Revision};
use tokio::time::timeout;

use super::collect_tests::Voters;
use super::*;

/// The digests of a version's manifest, and of its files `a` and `b`.
struct VersionBlobs {
    manifest: Digest,
    a: Digest,
    b: Digest,
}

impl VersionBlobs {
    fn digests(&self) -> [Digest; 3] {
        [self.manifest, self.a, self.b]
    }
}

/// One voter with one set.
struct World {
    voters: Voters,
    head: Option<(u64, Digest)>,
}

impl World {
    async fn new() -> Self {
        Self { voters: Voters::start(1).await, head: None }
    }

    fn content(&self) -> &QuorumContent {
        &self.voters.contents[0]
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.content().replica.published().borrow().state)
    }

    /// Returns the keys of the versions up to this number, as a value for `seen`.
    fn seen(&self, last: u64) -> VersionKeys {
        let state = self.state();
        let versions = state.set(&set()).unwrap().versions.values();
        versions.filter(|v| v.number <= last).map(|v| (set(), v.number, v.manifest)).collect()
    }

    /// Publishes two files, as a delta from the newest version or without one. Returns the digests of the manifest and
    /// of both files.
    async fn publish(&mut self, files: [&str; 2], is_full: bool) -> VersionBlobs {
        let temp = tempfile::tempdir().unwrap();
        for (name, text) in ["a", "b"].iter().zip(files) {
            std::fs::write(temp.path().join(name), text).unwrap();
        }
        let scanned = leaseward_sync::scan(temp.path()).unwrap();
        let encoded = manifest::encode(scanned.manifest());
        let tree = leaseward_sync::digest_of(&encoded);
        let [a, b] = files.map(|text| leaseward_sync::digest_of(text.as_bytes()));
        let blobs = [(tree, encoded), (a, files[0].into()), (b, files[1].into())];
        self.content().store.put_many(&blobs).unwrap();
        let ready = self.content().ready((!is_full).then_some(self.head), tree).await.unwrap();
        assert_eq!(ready.delta.is_none(), is_full);
        let (files, bytes) = (ready.files, ready.bytes);
        let publish = PublishSet { set: set(), parent: None, manifest: tree, files, bytes, delta: ready.delta };
        let command = Command::Publish { sets: vec![publish], author: "ann".into(), message: String::new() };
        self.voters.replicas[0].propose(command.into()).await.unwrap();
        let number = self.head.map_or(1, |(head, _)| head + 1);
        let mut published = self.content().replica.published();
        let applied = published.wait_for(|published| published.state.set(&set()).is_some_and(|set| set.head == number));
        timeout(Duration::from_secs(30), applied).await.expect("it is applied").unwrap();
        self.head = Some((number, tree));
        // The content was stored above. Reporting it lets a set with a short history take a delta.
        self.content().replica.has_content_of(self.state().revision());
        VersionBlobs { manifest: tree, a, b }
    }

    fn remove_blobs(&self, digests: &[Digest]) {
        digests.iter().for_each(|digest| self.content().store.remove(*digest).unwrap());
    }

    /// Returns whether the voter would wait now, if it has the versions up to this number.
    async fn waits(&self, last: u64) -> bool {
        let (mut objects, seen) = (self.content().replica.objects(), self.seen(last));
        timeout(Duration::ZERO, self.content().wait_for_members(&mut objects, &seen)).await.is_err()
    }

    async fn stop(self) {
        self.voters.replicas[0].stop().await;
    }
}

fn set() -> SetName {
    SetName::new("app").unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delta_on_an_incomplete_base_completes_no_version() {
    let mut world = World::new().await;
    let VersionBlobs { manifest: v1, a: shared, b: first } = world.publish(["shared", "first"], true).await;
    let v2 = world.publish(["shared", "second"], false).await;
    let v3 = world.publish(["shared", "third"], false).await;
    let state = world.state();
    let (content, all) = (world.content(), world.seen(3));
    // This voter was offline. It lacks one blob of the first version, and has only the log entries of the others.
    world.remove_blobs(&[v2.manifest, v2.b, v3.manifest, v3.b, shared]);
    let mut seen = VersionKeys::new();
    assert!(content.complete(&state, &mut seen).await, "no voter has the blob, so it blocks none");
    assert_eq!(content.lost_versions(), [1, 2, 3].map(|number| (set(), number)));
    assert!(!content.is_durable(state.revision()).await);
    assert_eq!(seen, VersionKeys::new(), "the later versions lack the same blob");
    assert!(content.store.get(v3.b).is_ok(), "the new blob was built");
    content.store.put_many(&[(shared, b"shared".to_vec())]).unwrap();
    tokio::time::sleep_until(content.lost.next_retry().unwrap() + Duration::from_secs(1)).await;
    assert!(content.complete(&state, &mut seen).await);
    assert_eq!((&seen, content.lost_versions()), (&all, Vec::new()));

    // Lost content is rebuilt: a cached manifest does not mean that it is in the store.
    world.remove_blobs(&[v3.manifest, v3.b]);
    seen.retain(|(_, number, _)| *number < 3);
    assert!(content.complete(&state, &mut seen).await);
    assert!([v3.manifest, v3.b, first].iter().all(|digest| content.store.get(*digest).is_ok()));
    content.manifest(v1).await.unwrap();
    world.remove_blobs(&[v1]);
    content.complete(&state, &mut VersionKeys::new()).await;
    assert_eq!(content.lost_versions(), [(set(), 1)]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn complete_version_is_rebuilt_after_the_store_loses_it() {
    let mut world = World::new().await;
    let first = world.publish(["first", "shared"], false).await.digests();
    let (content, time_limit) = (world.content().clone(), Duration::from_secs(30));
    content.replica.has_content_of(Revision(0));
    let catch_up = tokio::spawn(content.clone().catch_up());
    let complete = async |revision: Revision| {
        while content.replica.status().content_complete < revision {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(time_limit, complete(world.state().revision())).await.expect("it is complete");
    let blobs = world.voters.dir.path().join("n0/blobs");
    std::fs::read_dir(&blobs).unwrap().for_each(|pack| std::fs::remove_file(pack.unwrap().path()).unwrap());
    // The pack that was read last may still be open, and then nothing is lost yet.
    let is_lost = || first.iter().any(|digest| content.store.get(*digest).is_err());
    content.store.put_many(&[(leaseward_sync::digest_of(b"other"), b"other")]).unwrap();
    content.store.get(leaseward_sync::digest_of(b"other")).unwrap();
    assert!(is_lost() && content.store.losses() > 0);
    let spec = Box::new(SetSpec { keep_versions: 6, ..SetSpec::default() });
    world.voters.replicas[0].propose(Command::PutSet { set: set(), spec, if_version: None }.into()).await.unwrap();
    timeout(time_limit, complete(world.state().revision())).await.expect("it is complete again");
    assert_eq!(content.store.missing(&first), []);
    catch_up.abort();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn build_is_deferred_only_while_its_base_is_retained() {
    let mut world = World::new().await;
    world.publish(["0", "shared"], true).await;
    assert!(!world.waits(0).await, "a full version must be fetched");
    assert!(!world.waits(1).await, "nothing is new");
    let spec = Box::new(SetSpec { keep_versions: 6, ..SetSpec::default() });
    let command = Command::PutSet { set: set(), spec, if_version: None };
    world.voters.replicas[0].propose(command.into()).await.unwrap();
    let waiting_max = 3;
    for number in 2..=waiting_max + 2 {
        world.publish([&number.to_string(), "shared"], false).await;
        assert_eq!(world.waits(1).await, number - 1 <= waiting_max, "v{number}");
        assert!(!world.waits(0).await && !world.waits(number).await);
    }
    // A version whose base was dropped before it was built cannot wait.
    let last = waiting_max * 2 + 4;
    for number in waiting_max + 3..=last {
        world.publish([&number.to_string(), "shared"], false).await;
    }
    assert!(world.state().set(&set()).unwrap().versions.keys().next().is_some_and(|first| *first > 2));
    assert!(world.waits(last - 1).await);
    let mut seen = world.seen(last);
    let first = seen.first().cloned().unwrap();
    seen.remove(&first);
    assert!(!can_wait(&world.state(), &seen));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_for_unbuilt_content_ends_the_wait() {
    let mut world = World::new().await;
    let v1 = world.publish(["1", "shared"], true).await;
    let v2 = world.publish(["2", "shared"], false).await;
    world.remove_blobs(&[v2.manifest, v2.a]);
    let (content, local, other) = (world.content(), world.content().local(), Digest([9; 32]));
    assert!(local.get(v2.a).await.is_none());
    assert!(!world.waits(1).await, "a request for a blob ends the wait");
    assert!(world.waits(1).await, "a request ends only one wait");
    assert_eq!(local.frames(&[v1.a, v2.a]).await.1, [v2.a]);
    assert!(!world.waits(1).await, "a request for several blobs ends the wait");
    assert!(local.delta(&set(), other, v2.manifest).await.is_none());
    assert!(!world.waits(1).await, "a delta from another base ends the wait");
    assert_eq!(content.get(v2.a).await.unwrap_err().code(), "LW0801");
    assert!(!world.waits(1).await, "a local read ends the wait");
    // A request for content that is present does not end the delay.
    assert!(local.get(v1.a).await.is_some() && local.frames(&v1.digests()).await.1.is_empty());
    assert!(content.get(v1.a).await.is_ok() && world.waits(1).await);

    tokio::spawn(content.clone().catch_up());
    let built = async {
        while local.get(v2.a).await.is_none() {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(30), built).await.expect("the blob is built");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_is_not_fetched_while_a_delta_is_being_applied() {
    let mut world = World::new().await;
    let VersionBlobs { a, .. } = world.publish(["a", "b"], true).await;
    world.remove_blobs(&[a]);
    let (state, content) = (world.state(), world.content());
    let building = content.deltas.permit().await;
    let mut completing = std::pin::pin!(content.version(state.set(&set()).unwrap().newest().unwrap(), None));
    assert!(
        timeout(Duration::from_millis(300), &mut completing).await.is_err(),
        "the fetch did not wait for the delta"
    );
    content.store.put(a, b"a").unwrap();
    drop(building);
    assert_eq!(completing.await.unwrap(), 0, "no blob was fetched");
    world.voters.replicas[0].stop().await;
}

/// A read waits only two seconds for a build.
mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn committed_but_unbuilt_content_is_not_reported_missing() {
        let mut world = World::new().await;
        world.publish(["1", "shared"], true).await;
        for (number, read) in [(2, "a blob"), (3, "a manifest"), (4, "all of it"), (5, "a blob of a stored manifest")] {
            // The voter that had all the content is gone, so only the log entry remains.
            let digests = world.publish([&number.to_string(), "shared"], false).await;
            if read != "a blob of a stored manifest" {
                world.remove_blobs(&[digests.manifest]);
            }
            world.remove_blobs(&[digests.a]);
            let content = world.content();
            let (builder, state) = (content.clone(), world.state());
            timeout(Duration::ZERO, builder.demand.notified()).await.ok();
            let building = tokio::spawn(async move {
                builder.demand.notified().await;
                builder.complete(&state, &mut VersionKeys::new()).await
            });
            let done = match read {
                "a blob" | "a blob of a stored manifest" => content.get(digests.a).await.map(drop),
                "a manifest" => content.manifest(digests.manifest).await.map(drop),
                // The publisher retries through another voter.
                _ => content.ready(Some(world.head), digests.manifest).await.map(drop),
            };
            assert!(done.is_ok(), "reading {read} must wait for the build: {done:?}");
            content.demand.notify_one();
            assert!(building.await.unwrap());
        }
        let unknown = Digest([9; 32]);
        let began = tokio::time::Instant::now();
        assert_eq!(world.content().get(unknown).await.unwrap_err().code(), "LW0801");
        assert!(began.elapsed() < crate::limits::DELTA_APPLY_TIMEOUT, "nothing was waited for");
        world.stop().await;
    }
}
