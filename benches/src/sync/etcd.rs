//! Runs etcd, with confd or a minimal watcher writing the files on each member.
//!
//! The setup favours etcd: no file is synced, and the publisher knows which files changed and spawns no process. Files
//! above etcd's request limit (1.5 MB) are skipped and reported.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use leaseward_state::config::Digest;
use leaseward_sync::digest_of;
use leaseward_tests::WAIT_MAX;
use leaseward_tests::hosts::{HOSTS, Hosts};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{POLL_INTERVAL, confd, is_installed};

const CLIENTS: u16 = 2379;
const PEERS: u16 = 2380;

/// Bytes of files in one transaction: etcd takes 1.5 MB with everything around them.
const BYTES_AT_ONCE: usize = 1 << 20;

/// Files in one transaction: etcd takes 128 operations.
const FILES_AT_ONCE: usize = 100;

/// How long etcd may take: for 500 MB it needs minutes.
const DELIVERY_TIMEOUT: Duration = Duration::from_mins(15);

/// The file that identifies the version. It is put last.
pub(crate) const MARK: &str = "VERSION";

/// The program that writes keys to files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writer {
    /// One watch of all keys, which writes exactly what it receives.
    Watcher,
    Confd,
}

impl Writer {
    /// Returns the writer's name in the results.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Watcher => "etcd",
            Self::Confd => "confd",
        }
    }

    /// Returns a required program that is not installed.
    pub(crate) fn missing_program(self) -> Option<&'static str> {
        ["etcd", self.name()].into_iter().find(|program| !is_installed(program))
    }
}

/// Three etcd nodes on the agents' hosts.
pub(crate) struct Etcd {
    servers: Vec<Child>,
    dir: PathBuf,
    /// The digest of each file that was put, by path.
    digests: HashMap<String, Digest>,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for server in self.servers.iter_mut().rev() {
            server.kill().ok();
            server.wait().ok();
        }
    }
}

fn url(hosts: &Hosts, host: usize, port: u16) -> String {
    format!("http://{}:{port}", hosts.network().v4(1 + host as u8))
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

impl Etcd {
    /// Starts the nodes, and on each host a writer for the files of `source`.
    pub(crate) fn start(hosts: &Hosts, writer: Writer, source: &Path) -> Self {
        let dir = hosts.dir().join(writer.name());
        let initial_cluster: Vec<String> =
            HOSTS.iter().enumerate().map(|(i, host)| format!("{host}={}", url(hosts, i, PEERS))).collect();
        let mut etcd = Self { servers: Vec::new(), dir, digests: HashMap::new() };
        for (i, host) in HOSTS.iter().enumerate() {
            fs::create_dir_all(etcd.dir.join(host)).expect("a directory");
            let (clients, peers) = (url(hosts, i, CLIENTS), url(hosts, i, PEERS));
            let mut command = hosts.network().command(host, Path::new("etcd"));
            command.args([
                "--name",
                host,
                "--initial-cluster",
                &initial_cluster.join(","),
                "--initial-cluster-state",
                "new",
            ]);
            command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
            command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
            command.arg("--data-dir").arg(etcd.dir.join(format!("{host}.etcd")));
            etcd.servers.push(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("etcd starts"));
        }
        for (i, host) in HOSTS.iter().enumerate() {
            let (client_url, to) = (url(hosts, i, CLIENTS), etcd.dir.join(host));
            hosts.network().within(host, || runtime().block_on(until_healthy(&client_url)));
            match writer {
                Writer::Watcher => {
                    drop(hosts.network().spawn(host, move || runtime().block_on(watch(&client_url, &to))));
                }
                Writer::Confd => {
                    let paths = files_below(source);
                    etcd.servers.push(confd::start(hosts, host, &client_url, &to, &paths));
                    until_written(&to, paths.iter().map(|path| (path.as_str(), &[][..])));
                }
            }
        }
        etcd
    }

    /// Puts the files that changed since the last call, and waits until every member has written them. Returns how
    /// long it took, and how many files etcd does not take.
    pub(crate) fn publish(&mut self, hosts: &Hosts, from: &str, source: &Path, mark: &str) -> (Instant, usize) {
        let mut changed = Vec::new();
        let mut refused = 0;
        for path in files_below(source) {
            let bytes = fs::read(source.join(&path)).expect("readable");
            let digest = digest_of(&bytes);
            if bytes.len() > BYTES_AT_ONCE {
                refused += 1;
            } else if path != MARK && self.digests.insert(path.clone(), digest) != Some(digest) {
                changed.push((path, bytes));
            }
        }
        changed.push((MARK.to_owned(), mark.as_bytes().to_vec()));
        let requests = requests(&changed);
        let began = Instant::now();
        let to = url(hosts, 0, CLIENTS);
        hosts.network().within(from, || runtime().block_on(put(&to, &requests)));
        for host in HOSTS {
            // confd writes them in no order.
            until_written(&self.dir.join(host), changed.iter().map(|(path, bytes)| (path.as_str(), bytes.as_slice())));
        }
        (began, refused)
    }
}

/// Waits until each of these files holds these bytes.
fn until_written<'a>(dir: &Path, files: impl Iterator<Item = (&'a str, &'a [u8])>) {
    let began = Instant::now();
    for (path, bytes) in files {
        while !fs::read(dir.join(path)).is_ok_and(|found| found == bytes) {
            assert!(began.elapsed() < DELIVERY_TIMEOUT, "etcd does not deliver {path}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn files_below(root: &Path) -> Vec<String> {
    let scanned = leaseward_sync::scan(root).expect("it can be read");
    let entries = scanned.manifest().entries.iter();
    let files = entries.filter(|entry| matches!(entry.node, leaseward_state::config::ManifestNode::File { .. }));
    files.map(|entry| entry.path.clone()).collect()
}

/// Returns the bodies of the transactions.
fn requests(files: &[(String, Vec<u8>)]) -> Vec<String> {
    let mut requests = Vec::new();
    let (mut operations, mut bytes) = (Vec::new(), 0);
    let body = |operations: &[Value]| json!({ "success": operations }).to_string();
    for (path, content) in files {
        if !operations.is_empty() && (bytes + content.len() > BYTES_AT_ONCE || operations.len() >= FILES_AT_ONCE) {
            requests.push(body(&operations));
            (operations, bytes) = (Vec::new(), 0);
        }
        bytes += content.len();
        let key = STANDARD.encode(format!("/{path}"));
        operations.push(json!({ "requestPut": { "key": key, "value": STANDARD.encode(content) } }));
    }
    requests.push(body(&operations));
    requests
}

fn client() -> reqwest::Client {
    reqwest::Client::builder().no_proxy().build().expect("a client")
}

async fn until_healthy(url: &str) {
    let started = Instant::now();
    loop {
        if let Ok(response) = client().get(format!("{url}/health")).send().await
            && response.text().await.is_ok_and(|text| text.contains("\"true\""))
        {
            return;
        }
        assert!(started.elapsed() < WAIT_MAX, "etcd does not come up");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn put(url: &str, requests: &[String]) {
    let client = client();
    for body in requests {
        let response = client.post(format!("{url}/v3/kv/txn")).body(body.clone()).send().await.expect("etcd responds");
        let status = response.status();
        let reply = response.text().await.unwrap_or_default();
        assert!(status.is_success() && reply.contains("\"succeeded\":true"), "etcd refuses: {reply}");
    }
}

/// Writes each put to a file, until etcd exits.
async fn watch(url: &str, to: &Path) {
    // Every key: from the least one, without an end.
    let request = json!({ "create_request": { "key": STANDARD.encode([0]), "range_end": STANDARD.encode([0]) } });
    let response = client().post(format!("{url}/v3/watch")).body(request.to_string()).send().await;
    let Ok(mut response) = response else { return };
    let mut pending = Vec::new();
    while let Ok(Some(chunk)) = response.chunk().await {
        pending.extend_from_slice(&chunk);
        while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = pending.drain(..=end).collect();
            let reply: Value = serde_json::from_slice(&line).expect("etcd speaks JSON");
            for event in reply["result"]["events"].as_array().into_iter().flatten() {
                write(to, &event["kv"]);
            }
        }
    }
}

fn write(to: &Path, kv: &Value) {
    let text = |name: &str| STANDARD.decode(kv[name].as_str().unwrap_or_default()).expect("base64");
    let path = to.join(String::from_utf8(text("key")).expect("a path").trim_start_matches('/'));
    fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
    let new = path.with_added_extension("new");
    fs::write(&new, text("value")).expect("written");
    fs::rename(&new, &path).expect("renamed");
}
