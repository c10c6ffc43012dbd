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
const BROUGHT_WITHIN: Duration = Duration::from_mins(15);

/// The file that says which version this is. Put last.
pub(crate) const MARK: &str = "VERSION";

/// Who makes files of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writer {
    /// One watch of all keys, which writes exactly what it receives.
    Watcher,
    Confd,
}

impl Writer {
    /// Returns what its figures are called.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Watcher => "etcd",
            Self::Confd => "confd",
        }
    }

    /// Returns a program that it needs and this machine lacks.
    pub(crate) fn lacks(self) -> Option<&'static str> {
        ["etcd", self.name()].into_iter().find(|program| !is_installed(program))
    }
}

/// Three etcd nodes beside the agents.
pub(crate) struct Etcd {
    servers: Vec<Child>,
    dir: PathBuf,
    /// What was put, by path.
    known: HashMap<String, Digest>,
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
        let all: Vec<String> =
            HOSTS.iter().enumerate().map(|(i, host)| format!("{host}={}", url(hosts, i, PEERS))).collect();
        let mut etcd = Self { servers: Vec::new(), dir, known: HashMap::new() };
        for (i, host) in HOSTS.iter().enumerate() {
            fs::create_dir_all(etcd.dir.join(host)).expect("a directory");
            let (clients, peers) = (url(hosts, i, CLIENTS), url(hosts, i, PEERS));
            let mut command = hosts.network().command(host, Path::new("etcd"));
            command.args(["--name", host, "--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
            command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
            command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
            command.arg("--data-dir").arg(etcd.dir.join(format!("{host}.etcd")));
            etcd.servers.push(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("etcd starts"));
        }
        for (i, host) in HOSTS.iter().enumerate() {
            let (own, to) = (url(hosts, i, CLIENTS), etcd.dir.join(host));
            hosts.network().within(host, || runtime().block_on(until_healthy(&own)));
            match writer {
                Writer::Watcher => drop(hosts.network().spawn(host, move || runtime().block_on(watch(&own, &to)))),
                Writer::Confd => {
                    let paths = files_below(source);
                    etcd.servers.push(confd::start(hosts, host, &own, &to, &paths));
                    until_written(&to, paths.iter().map(|path| (path.as_str(), &[][..])));
                }
            }
        }
        etcd
    }

    /// Puts the files that are not as they were put last, and waits until every member has written them. Returns how
    /// long it took, and how many files etcd does not take.
    pub(crate) fn publish(&mut self, hosts: &Hosts, from: &str, source: &Path, mark: &str) -> (Instant, usize) {
        let mut changed = Vec::new();
        let mut refused = 0;
        for path in files_below(source) {
            let bytes = fs::read(source.join(&path)).expect("readable");
            let digest = digest_of(&bytes);
            if bytes.len() > BYTES_AT_ONCE {
                refused += 1;
            } else if path != MARK && self.known.insert(path.clone(), digest) != Some(digest) {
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
            assert!(began.elapsed() < BROUGHT_WITHIN, "etcd does not bring {path}");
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
    let begun = Instant::now();
    loop {
        if let Ok(answer) = client().get(format!("{url}/health")).send().await
            && answer.text().await.is_ok_and(|text| text.contains("\"true\""))
        {
            return;
        }
        assert!(begun.elapsed() < WAIT_MAX, "etcd does not come up");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn put(url: &str, requests: &[String]) {
    let client = client();
    for body in requests {
        let answer = client.post(format!("{url}/v3/kv/txn")).body(body.clone()).send().await.expect("etcd answers");
        let status = answer.status();
        let said = answer.text().await.unwrap_or_default();
        assert!(status.is_success() && said.contains("\"succeeded\":true"), "etcd refuses: {said}");
    }
}

/// Writes what is put, until etcd is gone.
async fn watch(url: &str, to: &Path) {
    // Every key: from the least one, without an end.
    let ask = json!({ "create_request": { "key": STANDARD.encode([0]), "range_end": STANDARD.encode([0]) } });
    let answer = client().post(format!("{url}/v3/watch")).body(ask.to_string()).send().await;
    let Ok(mut answer) = answer else { return };
    let mut pending = Vec::new();
    while let Ok(Some(piece)) = answer.chunk().await {
        pending.extend_from_slice(&piece);
        while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = pending.drain(..=end).collect();
            let said: Value = serde_json::from_slice(&line).expect("etcd speaks JSON");
            for event in said["result"]["events"].as_array().into_iter().flatten() {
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
