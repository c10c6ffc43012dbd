//! Starts test nodes with their APIs and sends requests to them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Bytes;
use leaseward_http::{Api, Base, Content, ContentError, Ready};
use leaseward_raft::{BoxedFuture, Replica, Settings, Start, StartOptions};
use leaseward_state::command::OpenMachine;
use leaseward_state::config::delta::InlineDelta;
use leaseward_state::config::{Digest, Manifest};
use leaseward_state::machine::MachineProfile;
use leaseward_state::propose::Propose;
use leaseward_state::server::FenceLevel;
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, MachineName, Reply, SessionId, SetName, Term};
use leaseward_test_support::ports::free_address;
pub(crate) use leaseward_test_support::wait::until as eventually;
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::timeout;

pub(crate) const WAIT_MAX: Duration = leaseward_test_support::wait::TIMEOUT;

/// A content store in memory that counts as a quorum.
#[derive(Default)]
pub(crate) struct MemoryContent {
    blobs: Mutex<BTreeMap<Digest, Vec<u8>>>,
    /// The newest versions to report when a set's retention is lowered. The last one repeats.
    pub(crate) newest: Mutex<Vec<u64>>,
    /// How often a version was prepared for commit on a quorum.
    pub(crate) prepared: AtomicU64,
    /// A blob that arrives just as a version is prepared.
    pub(crate) late: Mutex<Option<Vec<u8>>>,
    /// The retention counts that were checked.
    pub(crate) checked_retentions: Mutex<Vec<u32>>,
    /// The blobs that were to be forwarded to other voters.
    pub(crate) forwarded: Mutex<Vec<Digest>>,
}

impl MemoryContent {
    pub(crate) fn remove(&self, digest: Digest) {
        self.blobs.lock().unwrap().remove(&digest);
    }
}

fn content_error(code: &str, why: String) -> ContentError {
    ContentError { code: code.to_owned(), why }
}

impl Content for MemoryContent {
    fn adopt(&self, set: SetName, machine: MachineName) -> BoxedFuture<'_, Result<Digest, ContentError>> {
        // The machines of these tests have no disks, so any stored manifest serves as their content.
        let blobs = self.blobs.lock().unwrap();
        let found = blobs.iter().find(|(_, bytes)| leaseward_sync::format::manifest::decode(bytes).is_ok());
        let found =
            found.map(|(digest, _)| *digest).ok_or_else(|| content_error("LW0404", format!("{set} on {machine}")));
        Box::pin(async move { found })
    }

    fn forward(&self, digests: &[Digest]) {
        self.forwarded.lock().unwrap().extend(digests);
    }

    fn may_keep(&self, _: SetName, keep: u32) -> BoxedFuture<'_, Result<u64, ContentError>> {
        self.checked_retentions.lock().unwrap().push(keep);
        let mut newest = self.newest.lock().unwrap();
        let version = if newest.len() > 1 { newest.remove(0) } else { newest.first().copied().unwrap_or_default() };
        Box::pin(async move { Ok(version) })
    }

    fn lacking(&self, digests: Vec<Digest>) -> BoxedFuture<'_, Result<Vec<Digest>, ContentError>> {
        let blobs = self.blobs.lock().unwrap();
        let missing = digests.into_iter().filter(|digest| !blobs.contains_key(digest)).collect();
        Box::pin(async move { Ok(missing) })
    }

    fn get(&self, digest: Digest) -> BoxedFuture<'_, Result<Option<Vec<u8>>, ContentError>> {
        let found = self.blobs.lock().unwrap().get(&digest).cloned();
        Box::pin(async move { Ok(found) })
    }

    fn manifest(
        &self,
        digest: Digest,
    ) -> BoxedFuture<'_, Result<Option<Arc<leaseward_sync::EncodedManifest>>, ContentError>> {
        Box::pin(async move {
            let read = self.get(digest).await?.map(|text| leaseward_sync::EncodedManifest::read(text).map(Arc::new));
            read.transpose().map_err(|error| content_error(error.code(), error.to_string()))
        })
    }

    fn keep(&self, frames: Vec<(Digest, Bytes)>) -> BoxedFuture<'_, Result<(), ContentError>> {
        Box::pin(async move {
            for (digest, frame) in frames {
                let plain = leaseward_sync::format::frame::unpack(digest, &frame, Path::new("given frame"))
                    .map_err(|error| content_error(error.code(), error.to_string()))?;
                self.blobs.lock().unwrap().insert(digest, plain);
            }
            Ok(())
        })
    }

    fn ready(&self, base: Base, manifest: Digest) -> BoxedFuture<'_, Result<Ready, ContentError>> {
        self.prepared.fetch_add(1, Ordering::Relaxed);
        let late = self.late.lock().unwrap().take();
        self.blobs.lock().unwrap().extend(late.map(|bytes| (leaseward_sync::digest_of(&bytes), bytes)));
        Box::pin(async move {
            let blobs = self.blobs.lock().unwrap();
            let bytes =
                blobs.get(&manifest).ok_or_else(|| content_error("LW0801", format!("{manifest} is not here")))?;
            let tree =
                leaseward_sync::format::manifest::decode(bytes).map_err(|e| content_error(e.code(), e.to_string()))?;
            let fresh = leaseward_sync::format::delta::only_in(&tree, &Manifest::default());
            let missing = fresh.iter().filter(|chunk| !blobs.contains_key(&chunk.digest)).count();
            if missing > 0 {
                return Err(content_error("LW0801", format!("{missing} of {} blobs are nowhere", fresh.len())));
            }
            let (files, bytes) = tree.totals();
            let delta = match base {
                Base::Version(base, _) => Some(InlineDelta { base, bytes: vec![1].into() }),
                Base::Whole | Base::Empty => None,
            };
            Ok(Ready { files, bytes, delta })
        })
    }
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Replica>,
    pub(crate) content: Arc<MemoryContent>,
    addresses: Vec<SocketAddr>,
    pub(crate) client: reqwest::Client,
    _dir: TempDir,
}

/// A response, read to its end.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: reqwest::header::HeaderMap,
    pub(crate) text: String,
}

impl Response {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|_| panic!("no JSON: {self:?}"))
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).unwrap_or_else(|| panic!("no {name}: {self:?}")).to_str().unwrap()
    }

    /// Asserts the status, and returns the body.
    #[track_caller]
    pub(crate) fn ok(self, status: u16) -> Value {
        assert_eq!(self.status.as_u16(), status, "{self:?}");
        if self.text.is_empty() { Value::Null } else { self.json() }
    }

    /// Asserts the status and the code, and returns the problem.
    #[track_caller]
    pub(crate) fn problem(self, status: u16, code: &str) -> Value {
        assert_eq!(self.status.as_u16(), status, "{self:?}");
        assert_eq!(self.header("content-type"), "application/problem+json");
        let problem = self.json();
        assert_eq!(problem["code"], code, "{problem}");
        assert_eq!(problem["status"], status);
        assert_eq!(problem["type"], format!("https://leaseward.dev/errors/{code}"));
        assert!(problem["instance"].as_str().is_some_and(|id| id.starts_with("urn:leaseward:request:")), "{problem}");
        assert!(problem["do"].as_str().is_some_and(|hint| !hint.is_empty()), "{problem}");
        problem
    }
}

impl Cluster {
    pub(crate) async fn start(count: usize) -> Self {
        let dir = TempDir::new().unwrap();
        let peers: Vec<_> = (0..count).map(|_| free_address()).collect();
        let content = Arc::new(MemoryContent::default());
        let (mut nodes, mut addresses) = (Vec::new(), Vec::new());
        for (i, peer) in peers.iter().enumerate() {
            let settings = Settings {
                segment_bytes: 256 << 10,
                free_bytes_min: 0,
                fatal: Arc::new(|reason| panic!("{reason}")),
                ..Settings::new(format!("n{}", i + 1), dir.path().join(format!("n{i}")), *peer)
            };
            let start = match i {
                0 => Start::Bootstrap,
                _ => Start::Join { addresses: vec![peers[0].to_string()], replace: false },
            };
            let replica = Replica::start(settings, start, StartOptions::default()).await.unwrap();
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            addresses.push(listener.local_addr().unwrap());
            tokio::spawn(leaseward_http::serve(listener, Api::new(replica.clone(), Arc::clone(&content) as _)));
            nodes.push(replica);
        }
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let cluster = Self { nodes, content, addresses, client, _dir: dir };
        let voter_count = if count.is_multiple_of(2) { count - 1 } else { count };
        let has_joined = |node: &Replica| voters(node) == voter_count && node.status().membership.nodes.len() == count;
        eventually("the number of voters is odd", || cluster.nodes.iter().all(has_joined)).await;
        for node in &cluster.nodes {
            timeout(WAIT_MAX, node.ready()).await.expect("the node becomes ready");
        }
        cluster.leader().await;
        cluster
    }

    /// Returns the leader, once there is one.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader is elected", || self.nodes.iter().any(|node| node.leading().is_some())).await;
        self.nodes.iter().position(|node| node.leading().is_some()).expect("the leader is unchanged")
    }

    pub(crate) fn url(&self, node: usize, path: &str) -> String {
        format!("http://{}{path}", self.addresses[node])
    }

    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        self.addresses[node]
    }

    pub(crate) fn request(&self, method: &str, path: &str) -> RequestBuilder {
        self.request_at(0, method, path)
    }

    pub(crate) fn request_at(&self, node: usize, method: &str, path: &str) -> RequestBuilder {
        self.client.request(Method::from_bytes(method.as_bytes()).unwrap(), self.url(node, path))
    }

    pub(crate) async fn get(&self, path: &str) -> Response {
        execute(self.request("GET", path)).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Response {
        execute(self.request("DELETE", path)).await
    }

    pub(crate) async fn put(&self, path: &str, body: Value) -> Response {
        execute(self.request("PUT", path).json(&body)).await
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> Response {
        execute(self.request("POST", path).json(&body)).await
    }

    /// Opens a session that outlives any test.
    pub(crate) async fn session(&self, name: &str) -> String {
        let session = self.post("/v1/sessions", json!({ "name": name, "ttl": "1h" })).await.ok(201);
        session["id"].as_str().expect("sessions are text").to_owned()
    }

    /// Commits a command that only the leader proposes, such as an expiry, so that a test need not wait for its time.
    pub(crate) async fn as_leader(&self, command: impl FnOnce(Term) -> Command) {
        let leader = &self.nodes[self.leader().await];
        leader.propose_internal(command(leader.leading().expect("the node is the leader")).into()).await.unwrap();
    }

    /// Registers a machine's agent, with a session that outlives any test.
    pub(crate) async fn machine(&self, name: &str) -> SessionId {
        self.machine_with_ttl(name, 3_600_000).await
    }

    /// Registers a machine's agent, with a session of this TTL.
    pub(crate) async fn machine_with_ttl(&self, name: &str, ttl_ms: u64) -> SessionId {
        let open = OpenMachine {
            machine: MachineName::new(name).unwrap(),
            incarnation: Incarnation { boot_id: "b".into(), instance: 1 },
            profile: MachineProfile {
                labels: BTreeMap::from([("rack".into(), "a".into())]),
                fence: FenceLevel::F2,
                address: "10.0.0.1".into(),
                version: "1".into(),
                capacity: None,
                start_slots: 0,
                watchdog_ms: None,
            },
            swept: true,
            ttl_ms,
        };
        match self.nodes[0].propose(Command::OpenMachine(open).into()).await.unwrap().reply {
            Reply::Session(session) => session,
            other => panic!("{other:?}"),
        }
    }
}

pub(crate) async fn execute(request: RequestBuilder) -> Response {
    let response = timeout(WAIT_MAX, request.send()).await.expect("in time").expect("a response");
    let (status, headers) = (response.status(), response.headers().clone());
    assert!(headers.contains_key("leaseward-revision"), "{headers:?}");
    assert!(headers.contains_key("leaseward-leader"), "{headers:?}");
    assert!(headers.contains_key("leaseward-staleness-ms"), "{headers:?}");
    assert!(headers.contains_key("leaseward-served-by"), "{headers:?}");
    let text = timeout(WAIT_MAX, response.text()).await.expect("in time").expect("a body");
    Response { status, headers, text }
}

fn voters(node: &Replica) -> usize {
    node.status().membership.voters.first().map_or(0, std::collections::BTreeSet::len)
}
