//! Publishes a tree repeatedly, retrying each publish under its own idempotency key until it is confirmed. Readers open
//! the tree on each member's disk as an application would.
//!
//! Every file has its version on the first line and the version's file count on the second. A reader opens the tree
//! once and every file relative to it. Some versions have few files, because members sync those individually and larger
//! versions with one file system sync.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use leaseward_sync::format::manifest::encode;
use leaseward_sync::{digest_of, scan};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::ClientContext;
use super::clients::Response;
use crate::history::{History, Record, op};
use crate::hosts::Hosts;
use crate::stamps::boot_ns;

/// The set.
pub(super) const SET: &str = "app";

/// Its files; the first few of them in small versions.
const FILES: [&str; 6] = ["a", "b", "dir/c", "dir/d", "e", "f"];

/// So often a publish is tried under one key.
const TRIES: usize = 40;

/// Files of a small version.
const SMALL_VERSION_FILES: usize = 2;

/// Publishes until the run is over.
pub(super) async fn publish(context: ClientContext, host: &'static str, first: usize) {
    let client = context.next_client();
    let mut random = SmallRng::seed_from_u64(context.seed ^ (u64::from(client) << 32));
    let mut api = context.api(first);
    let mut count = 0;
    while !context.should_stop() {
        count += 1;
        let value = format!("p{client}-{count}");
        let dir = tree(&value, &mut random);
        let scanned = scan(dir.path()).expect("our own files");
        let manifest = encode(scanned.manifest());
        let name = digest_of(&manifest).to_string();
        let record = Record::begin(op::ONCE, client, host, SET, boot_ns());
        let record = record.with_input(json!({ "sets": [{ "set": SET }], "value": value }));
        // Alone, or as a transaction: both must honour their idempotency keys.
        let publish = json!({ "manifest": name, "author": host, "message": value });
        let (path, body) = match random.random_bool(0.5) {
            true => (format!("/v1/configs/{SET}/publish"), publish),
            false => ("/v1/transaction".to_owned(), as_transaction(publish)),
        };
        let mut ended = None;
        let mut maybe_done = false;
        for _ in 0..TRIES {
            match api.call(Method::POST, &path, Some(&body), Some(&value)).await {
                Response::Ok { body, revision } => {
                    let version = body.get("version").unwrap_or(&body["outcomes"][0]["version"]);
                    let done = json!({ "versions": [version] });
                    ended = Some(record.clone().done(boot_ns(), done).at(revision));
                    break;
                }
                Response::Refused { code, .. } if code == "LW0801" => {
                    api.put_blob(&name, manifest.clone()).await;
                    for digest in scanned.digests() {
                        let bytes = scanned.read(digest).expect("our own files");
                        api.put_blob(&digest.to_string(), bytes).await;
                    }
                }
                Response::Refused { .. } => {}
                Response::Unknown { .. } => maybe_done = true,
            }
            if context.should_stop() {
                break;
            }
            sleep(Duration::from_millis(100)).await;
        }
        // Given up. The publish has certainly failed only if no attempt had an unknown outcome.
        let abandoned = if maybe_done { record } else { record.failed(boot_ns(), json!({ "given_up": true })) };
        context.history.add(ended.unwrap_or(abandoned));
        sleep(Duration::from_millis(random.random_range(300..1_500))).await;
    }
}

fn as_transaction(mut publish: Value) -> Value {
    publish["do"] = "publish".into();
    publish["set"] = SET.into();
    json!({ "operations": [publish] })
}

/// Writes a tree in which every file contains this version's value.
fn tree(value: &str, random: &mut SmallRng) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let count = if random.random_bool(0.5) { SMALL_VERSION_FILES } else { FILES.len() };
    for file in &FILES[..count] {
        let path = dir.path().join(file);
        fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
        let padding: String =
            (0..random.random_range(0..8_000)).map(|_| char::from(random.random_range(b'a'..=b'z'))).collect();
        fs::write(path, format!("{value}\n{count}\n{padding}\n")).expect("written");
    }
    dir
}

/// Reads the members' disks until it is stopped.
pub(super) struct Readers {
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Starts to read.
pub(super) fn readers(context: &ClientContext, hosts: &Hosts) -> Readers {
    let should_stop = Arc::<AtomicBool>::default();
    let (stop_flag, history) = (Arc::clone(&should_stop), context.history.clone());
    let trees: Vec<(&'static str, PathBuf)> =
        hosts.names().iter().map(|name| (*name, hosts.dir().join(name).join("sets").join(SET))).collect();
    let thread = std::thread::spawn(move || {
        let mut last: Vec<Option<Record>> = vec![None; trees.len()];
        while !stop_flag.load(Ordering::Relaxed) {
            for ((member, tree), last) in trees.iter().zip(&mut last) {
                observe_tree(member, tree, last, &history);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        // The last observation holds until now.
        for ((member, tree), last) in trees.iter().zip(&mut last) {
            *last = None;
            observe_tree(member, tree, last, &history);
        }
    });
    Readers { should_stop, thread: Some(thread) }
}

/// Reads a member's tree, and records it if it differs from the last observation.
fn observe_tree(member: &str, tree: &Path, last: &mut Option<Record>, history: &History) {
    let at = boot_ns();
    let Some(values) = read(tree) else { return };
    let observation = Record::begin(op::DISK, 0, member, SET, at).done(boot_ns(), json!({ "values": values }));
    if last.as_ref().is_none_or(|last| last.output != observation.output) {
        history.add(observation.clone());
        *last = Some(observation);
    }
}

/// Returns the distinct version values in the files, or `None` if there is no tree yet.
fn read(tree: &Path) -> Option<Vec<String>> {
    let dir = File::open(tree).ok()?;
    let (mut values, mut count): (Vec<String>, _) = (Vec::new(), FILES.len());
    for (i, file) in FILES.into_iter().enumerate() {
        let opened = openat(dir.as_fd(), file, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
        let mut text = String::new();
        let value = match opened.map(File::from) {
            Ok(mut file) => {
                file.read_to_string(&mut text).ok()?;
                let mut lines = text.lines();
                let value = lines.next().unwrap_or("nothing").to_owned();
                count = lines.next().and_then(|count| count.parse().ok()).unwrap_or(count);
                value
            }
            Err(Errno::NOENT) if i >= count => continue,
            // An empty tree is there before the first version.
            Err(_) if i == 0 => return None,
            Err(error) => format!("no file {file}: {error}"),
        };
        if !values.contains(&value) {
            values.push(value);
        }
    }
    Some(values)
}

impl Readers {
    /// Reads once more, and then no more.
    pub(super) fn stop(mut self) {
        self.end();
    }

    fn end(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.end();
    }
}
