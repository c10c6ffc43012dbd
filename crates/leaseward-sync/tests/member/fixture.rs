//! The test fixture: a member, its reports, and an in-memory source with fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::name::SetName;
use leaseward_sync::format::frame;
use leaseward_sync::format::manifest;
use leaseward_sync::member::{
    Blob, BlobFuture, BlobsFuture, DeltaFuture, DrainFuture, FetchError, Gate, Member, MemberConfig, Report, Source,
    Supplied, Wanted, WantedSet, WantedVersion,
};
use leaseward_sync::{digest_of, scan};
use tempfile::TempDir;
use tokio::sync::{Notify, mpsc, watch};

pub(crate) const BOUND: Duration = Duration::from_secs(30);

/// A voter in memory.
#[derive(Default)]
pub(crate) struct Voter {
    pub(crate) blobs: Mutex<BTreeMap<Digest, Vec<u8>>>,
    /// How often each blob was supplied.
    pub(crate) served: Mutex<BTreeMap<Digest, usize>>,
    /// How many more times each blob's fetch fails.
    pub(crate) failing: Mutex<BTreeMap<Digest, usize>>,
    /// How many more times each blob is returned corrupt.
    pub(crate) corrupt: Mutex<BTreeMap<Digest, usize>>,
    /// Blobs whose fetch never completes.
    pub(crate) stuck: Mutex<BTreeSet<Digest>>,
    pub(crate) stuck_requested: Notify,
    /// How many more responses contain only blobs that were not requested.
    pub(crate) unrequested_responses: AtomicUsize,
    /// The blobs that the member's machine claims to hold, and what reading each returns.
    pub(crate) local: Mutex<BTreeMap<Digest, Option<Blob>>>,
    /// A local read of this blob blocks until the sender is dropped.
    pub(crate) slow_local: Mutex<Option<(Digest, std::sync::mpsc::Receiver<()>)>>,
    /// The response to every delta request.
    pub(crate) delta: Mutex<Option<Vec<u8>>>,
    /// The suppliers that the member reported, with the reasons.
    pub(crate) refused: Mutex<Vec<(String, String)>>,
}

pub(crate) fn take(times: &Mutex<BTreeMap<Digest, usize>>, digest: Digest) -> bool {
    match times.lock().unwrap().get_mut(&digest) {
        Some(remaining) if *remaining > 0 => {
            *remaining -= 1;
            true
        }
        _ => false,
    }
}

impl Source for Voter {
    fn fetch(&self, digest: Digest) -> BlobFuture<'_> {
        Box::pin(async move {
            if self.stuck.lock().unwrap().contains(&digest) {
                self.stuck_requested.notify_one();
                std::future::pending::<()>().await;
            }
            let refuse = |reason: &str, is_answered| FetchError { digest, why: reason.to_owned(), is_answered };
            if take(&self.failing, digest) {
                return Err(refuse("connection refused", false));
            }
            if take(&self.corrupt, digest) {
                return Ok(Blob::Plain(b"wrong".to_vec()));
            }
            let bytes = self.blobs.lock().unwrap().get(&digest).cloned().ok_or_else(|| refuse("not here", true))?;
            let mut served = self.served.lock().unwrap();
            let count = served.entry(digest).or_default();
            *count += 1;
            // Both forms, in turn.
            Ok(if *count % 2 == 1 { Blob::Frame(frame::pack(&bytes).unwrap().into()) } else { Blob::Plain(bytes) })
        })
    }

    fn fetch_many<'a>(&'a self, digests: &'a [Digest], _: usize) -> BlobsFuture<'a> {
        Box::pin(async move {
            let decrement = |remaining: usize| remaining.checked_sub(1);
            let given =
                if self.unrequested_responses.try_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_ok() {
                    let other = b"nobody asked for it".to_vec();
                    vec![(digest_of(&other), Blob::Plain(other))]
                } else {
                    vec![(digests[0], self.fetch(digests[0]).await?)]
                };
            Ok(Supplied { who: "voter 1".to_owned(), given })
        })
    }

    fn delta<'a>(&'a self, _: &'a SetName, _: Digest, _: Digest) -> DeltaFuture<'a> {
        let given = self.delta.lock().unwrap().clone();
        Box::pin(async move { given.map(|given| Supplied { who: "voter 2".to_owned(), given: given.into() }) })
    }

    fn is_here(&self, digest: Digest) -> bool {
        self.local.lock().unwrap().contains_key(&digest)
    }

    fn read_here(&self, digest: Digest) -> Option<Blob> {
        if let Some((_, release)) = self.slow_local.lock().unwrap().take_if(|(slow, _)| *slow == digest) {
            release.recv().ok();
        }
        self.local.lock().unwrap().get(&digest)?.clone()
    }

    fn refuse(&self, supplier: &str, reason: &str) {
        self.refused.lock().unwrap().push((supplier.to_owned(), reason.to_owned()));
    }
}

impl Voter {
    pub(crate) fn publish(&self, number: u64, files: &[(&str, &str)]) -> WantedVersion {
        let temp = tempfile::tempdir().unwrap();
        write(temp.path(), files);
        self.publish_dir(number, temp.path())
    }

    pub(crate) fn publish_dir(&self, number: u64, dir: &Path) -> WantedVersion {
        let scanned = scan(dir).unwrap();
        let bytes = manifest::encode(scanned.manifest());
        let manifest = digest_of(&bytes);
        let mut blobs = self.blobs.lock().unwrap();
        blobs.insert(manifest, bytes);
        for digest in scanned.digests() {
            blobs.insert(digest, scanned.read(digest).unwrap());
        }
        WantedVersion { number, manifest }
    }
}

pub(crate) fn write(dir: &Path, files: &[(&str, &str)]) {
    for (path, content) in files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

pub(crate) struct Fixture {
    pub(crate) temp: TempDir,
    pub(crate) voter: Arc<Voter>,
    pub(crate) gate: Arc<MockGate>,
    pub(crate) wanted: watch::Sender<Wanted>,
    pub(crate) reports: mpsc::Receiver<Report>,
    pub(crate) member: Option<Member>,
    pub(crate) seen: Vec<Report>,
}

/// A load balancer that records its calls. While the second field is set, sessions last until the drain times out.
#[derive(Default)]
pub(crate) struct MockGate(pub(crate) Mutex<Vec<&'static str>>, pub(crate) AtomicBool);

impl Gate for MockGate {
    fn lacks(&self, _: &SetName) -> bool {
        self.0.lock().unwrap().push("leave");
        false
    }

    fn leave<'a>(&'a self, _: &'a SetName, within: Duration) -> DrainFuture<'a> {
        self.0.lock().unwrap().push("leave");
        Box::pin(async move {
            if self.1.load(Ordering::Relaxed) {
                tokio::time::sleep(within).await;
            }
        })
    }

    fn come_back(&self, _: &SetName) {
        self.0.lock().unwrap().push("come back");
    }
}

impl MockGate {
    pub(crate) fn is_drained(&self) -> bool {
        self.0.lock().unwrap().last() == Some(&"leave")
    }

    pub(crate) async fn until_in_service(&self) {
        let open = async {
            while self.is_drained() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(BOUND, open).await.expect("the machine comes back");
    }
}

pub(crate) fn set(name: &str) -> SetName {
    SetName::new(name).unwrap()
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self::at(tempfile::tempdir().unwrap())
    }

    pub(crate) fn at(temp: TempDir) -> Self {
        let (wanted, _) = watch::channel(Wanted::new());
        let (_, reports) = mpsc::channel(1);
        let mut fixture =
            Self { temp, voter: Arc::default(), gate: Arc::default(), wanted, reports, member: None, seen: Vec::new() };
        fixture.start();
        fixture
    }

    pub(crate) fn config(&self) -> MemberConfig {
        let config = MemberConfig::new(self.temp.path().join("config"), self.temp.path().join("state"));
        MemberConfig { parallel_fetches: 2, reserve_bytes: 0, ..config }
    }

    pub(crate) fn start(&mut self) {
        self.start_with(self.config());
    }

    pub(crate) fn start_with(&mut self, config: MemberConfig) {
        self.start_behind(config, Arc::clone(&self.gate) as _);
    }

    /// Starts the member behind a load balancer of the test's choice.
    pub(crate) fn start_behind(&mut self, config: MemberConfig, gate: Arc<dyn Gate>) {
        let (sender, reports) = mpsc::channel(1000);
        let source: Arc<dyn Source> = Arc::clone(&self.voter) as _;
        self.member = Some(Member::spawn(config, self.wanted.subscribe(), source, gate, None, None, sender));
        self.reports = reports;
    }

    /// Changes a set's files and requests a version in one step, so that no scan falls in between.
    pub(crate) fn change_and_want(&self, name: &str, version: WantedVersion, change: impl FnOnce(&Path)) {
        change(&self.path(name));
        self.want(name, version);
    }

    pub(crate) async fn stop(&mut self) {
        tokio::time::timeout(BOUND, self.member.take().unwrap().stop()).await.expect("it stops");
    }

    pub(crate) fn want(&self, name: &str, version: WantedVersion) {
        self.wanted.send_modify(|wanted| {
            let directory = wanted.get(&set(name)).and_then(|wanted| wanted.directory.clone());
            let spec = wanted.get(&set(name)).map_or_else(Arc::default, |wanted| Arc::clone(&wanted.spec));
            wanted.insert(
                set(name),
                WantedSet {
                    live: Some(version),
                    staged: None,
                    attempt: 0,
                    restores: 0,
                    labels: None,
                    watch: leaseward_state::config::rollout::Watch::Briefly,
                    directory,
                    spec,
                },
            );
        });
    }

    /// Returns the first report that `predicate` accepts, with a timeout.
    pub(crate) async fn until(&mut self, predicate: impl Fn(&Report) -> bool) -> Report {
        let search = async {
            loop {
                let report = self.reports.recv().await.expect("the member runs");
                self.seen.push(report.clone());
                if predicate(&report) {
                    return report;
                }
            }
        };
        match tokio::time::timeout(BOUND, search).await {
            Ok(report) => report,
            Err(_) => panic!("timed out waiting for a report: {:?}", self.states()),
        }
    }

    pub(crate) async fn applied(&mut self, name: &str, version: u64) {
        self.until(|report| report.set == set(name) && report.applied == version && report.state == SyncState::Applied)
            .await;
    }

    pub(crate) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.temp.path().join("config").join(path)).unwrap_or_default()
    }

    /// Waits until a file has this content.
    pub(crate) async fn until_file(&self, path: &str, text: &str) {
        let poll = async {
            while self.read(path) != text {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let result = tokio::time::timeout(BOUND, poll).await;
        assert!(result.is_ok(), "{path} contains {:?} instead of {text:?}", self.read(path));
    }

    /// Waits until `predicate` accepts the last report, and no other has arrived for a moment.
    pub(crate) async fn ends_with(&mut self, predicate: impl Fn(&Report) -> bool) {
        loop {
            while let Ok(Some(report)) = tokio::time::timeout(Duration::from_millis(300), self.reports.recv()).await {
                self.seen.push(report);
            }
            if self.seen.last().is_some_and(&predicate) {
                return;
            }
            self.until(&predicate).await;
        }
    }

    /// Changes the set's policy, but not its wanted version.
    pub(crate) fn set_policy(&self, name: &str, change: impl FnOnce(&mut SetSpec)) {
        self.wanted.send_modify(|wanted| {
            let none = || WantedSet {
                live: None,
                staged: None,
                attempt: 0,
                restores: 0,
                labels: None,
                watch: leaseward_state::config::rollout::Watch::Briefly,
                directory: None,
                spec: Arc::default(),
            };
            let wanted = wanted.entry(set(name)).or_insert_with(none);
            change(Arc::make_mut(&mut wanted.spec));
        });
    }

    pub(crate) fn order(&self, name: &str, change: impl FnOnce(&mut WantedSet)) {
        self.wanted.send_modify(|wanted| change(wanted.get_mut(&set(name)).unwrap()));
    }

    /// Waits until the member holds `bytes` bytes of fetched blobs in memory.
    pub(crate) async fn holds(&self, bytes: usize) {
        let member = self.member.as_ref().unwrap();
        let holds = async {
            while member.held_bytes() != bytes {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let held = tokio::time::timeout(BOUND, holds).await;
        assert!(held.is_ok(), "{} bytes are held in place of {bytes}", member.held_bytes());
    }

    /// Returns whether a fetched blob is cached on disk.
    pub(crate) fn is_cached_on_disk(&self, name: &str, digest: Digest) -> bool {
        let files = self.temp.path().join("state/sets").join(name).join("blobs");
        leaseward_sync::stored(&files).unwrap().contains_key(&digest)
    }

    /// Waits for the cleanup after a switch, until the live tree's record has a stamp for its last file.
    pub(crate) async fn until_cleaned_up(&self, name: &str) {
        let state = self.temp.path().join("state/sets").join(name);
        let records = || fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().path());
        let is_verified = |path: std::path::PathBuf| {
            let is_record = path.extension().is_some_and(|ending| ending == "tree");
            // The last stamp comes just before the checksum.
            is_record && fs::read(path).is_ok_and(|bytes| bytes[bytes.len() - 52..bytes.len() - 4] != [0; 48])
        };
        let rest = async {
            while !records().any(is_verified) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(BOUND, rest).await.expect("the deferred cleanup finishes");
    }

    pub(crate) async fn rejected(&mut self, number: u64) -> String {
        let is_rejected =
            |report: &Report| matches!(report.state, SyncState::Rejected { version, .. } if version == number);
        match self.until(is_rejected).await.state {
            SyncState::Rejected { why, .. } => why.to_string(),
            _ => unreachable!(),
        }
    }

    pub(crate) fn path(&self, path: &str) -> std::path::PathBuf {
        self.temp.path().join("config").join(path)
    }

    /// Returns the states reported so far, in short.
    pub(crate) fn states(&self) -> Vec<String> {
        let summarize = |report: &Report| match &report.state {
            SyncState::Fetching { version, .. } => format!("{} fetching {version}", report.applied),
            SyncState::OnDisk { version } => format!("{} on disk {version}", report.applied),
            SyncState::Applied => format!("{} applied", report.applied),
            SyncState::Rejected { version, why } => {
                format!("{} rejected {version}: {}", report.applied, &why.to_string()[..6])
            }
            other => format!("{other:?}"),
        };
        self.seen.iter().map(summarize).collect()
    }
}
