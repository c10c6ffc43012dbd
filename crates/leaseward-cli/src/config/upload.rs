//! Publishes a directory: uploads the chunks that the node lacks, then commits one small entry that refers to them.
//!
//! Invariant: only a few batches are in memory at a time, regardless of the directory's size.

mod patching;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_http::model::{ConfigSet, ConfigVersion, MissingBlobs, Publish, PublishSize};
use leaseward_os::{TaskSet, spawn_blocking};
use leaseward_state::Code;
use leaseward_state::config::{Chunk, Digest, Manifest};
use leaseward_state::text::counted;
use leaseward_sync::format::patch::Part;
use leaseward_sync::format::{frame, secret};
use leaseward_sync::limits::FRAMES_BYTES_MAX;
use leaseward_sync::member::template::{Filler, Source, check_syntax};
use leaseward_sync::patterns::Excludes;
use leaseward_sync::{DigestSet, ScanRules, Scanned, digest_of};
use reqwest::Method;

use crate::api::route::Route;
use crate::api::{Api, Key};
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::shell_quoted;

/// The number of digests in one request for missing blobs.
const DIGESTS_AT_ONCE: usize = 50_000;

/// Batches that are compressed and sent at the same time.
const BATCHES_AT_ONCE: usize = 4;

/// The minimum uncompressed size of a full batch. Each batch costs a request, a thread and a connection.
const BATCH_BYTES_MIN: usize = 1 << 20;

/// The largest upload that goes uncompressed to a local node. The node holds at most this much in memory, and
/// compresses it soon afterwards.
const PLAIN_BYTES_MAX: usize = 8 << 20;

/// How often the upload is repeated when the commit reaches another node than the content did.
pub(crate) const TRIES: usize = 3;

/// A scanned directory.
pub(crate) struct Tree {
    pub(crate) scanned: Scanned,
    /// The scan cache for the next publish.
    scan_cache: Option<PathBuf>,
}

impl Tree {
    /// Reads a directory, with the extended attributes of its files if the set keeps them.
    pub(crate) async fn scan(from: &Path, rules: ScanRules, excludes: Excludes) -> Result<Self, Diagnostic> {
        let (dir, scan_cache) = (from.to_owned(), scan_cache_path(from));
        let (cache_path, rules) = (scan_cache.clone(), rules.following_links(excludes.follows_links()));
        let scanned = blocking(move || rules.scan(&dir, cache_path.as_deref(), &|path| excludes.keeps(&dir, path)));
        Ok(Self { scanned: scanned.await?, scan_cache })
    }
}

/// A scanned directory and the chunks of it that the cluster lacks.
pub(crate) struct PreparedPublish {
    set: String,
    scanned: Arc<Scanned>,
    /// The number of chunks that the cluster lacked.
    new: usize,
    /// The blobs that remain to be sent whole.
    missing: Vec<Digest>,
    /// The blobs that remain to be sent as patches.
    edited: Vec<Part>,
    /// The scan cache for the next publish.
    scan_cache: Option<PathBuf>,
}

/// Returns the path of a directory's scan cache, or `None` if the user has no home directory.
fn scan_cache_path(dir: &Path) -> Option<PathBuf> {
    let cache = crate::value::user_directory("XDG_CACHE_HOME", ".cache")?;
    let absolute = std::fs::canonicalize(dir).ok()?;
    // Caches without the suffix may hold an ACL's mask as a mode.
    Some(cache.join(format!("leaseward/published/{}.2", digest_of(absolute.as_os_str().as_encoded_bytes()))))
}

fn failed(error: &leaseward_sync::Error) -> Diagnostic {
    Diagnostic::new(error.code(), error.to_string())
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> leaseward_sync::Result<T> + Send + 'static,
) -> Result<T, Diagnostic> {
    spawn_blocking(work)
        .await
        .map_err(|error| Diagnostic::new(Code::Io, error.to_string()))?
        .map_err(|error| failed(&error))
}

impl PreparedPublish {
    /// Finds the content that the cluster lacks. This may upload the manifest to a remote node.
    pub(crate) async fn new(api: &Api, set: &str, tree: Tree) -> Result<Self, Diagnostic> {
        let mut prepared = Self::unchecked(set, tree);
        let patches = !api.is_dry_run() && !api.is_local_node() && patching::is_worthwhile(&prepared.scanned);
        if !(patches && prepared.offer(api).await) {
            // Cached files were published before. If the cluster lacks them anyway, the commit reports that.
            let read = prepared.scanned.read_now().collect();
            prepared.find_missing(api, read).await?;
        }
        Ok(prepared)
    }

    fn unchecked(set: &str, Tree { scanned, scan_cache }: Tree) -> Self {
        Self {
            set: set.to_owned(),
            scanned: Arc::new(scanned),
            new: 0,
            missing: Vec::new(),
            edited: Vec::new(),
            scan_cache,
        }
    }

    /// Requests the missing blobs and the blobs that they replace. Returns whether the node provided them.
    async fn offer(&mut self, api: &Api) -> bool {
        let offered = patching::offer(api, &self.set, &self.scanned).await;
        let offered =
            offered.inspect_err(|error| tracing::debug!(?error, "patch negotiation failed; sending full blobs"));
        let Ok(Some((parts, is_new))) = offered else { return false };
        self.new = usize::from(is_new) + parts.iter().map(|part| part.new.len()).sum::<usize>();
        let (new_parts, edited): (Vec<Part>, _) = parts.into_iter().partition(|part| part.old.is_empty());
        (self.missing, self.edited) = (new_parts.into_iter().flat_map(|part| part.new).collect(), edited);
        true
    }

    /// Checks which of these blobs the cluster lacks, and whether it has the manifest.
    async fn find_missing(&mut self, api: &Api, mut digests: Vec<Digest>) -> Result<(), Diagnostic> {
        digests.push(self.manifest());
        digests.sort_unstable();
        digests.dedup();
        (self.missing, self.edited) = (Vec::new(), Vec::new());
        for batch in digests.chunks(DIGESTS_AT_ONCE) {
            let request = MissingBlobs { digests: batch.iter().map(ToString::to_string).collect() };
            // This request only reads, despite its method, so a dry run sends it too.
            let real_api = api.clone().dry_run(None);
            let response: MissingBlobs = real_api.call(Method::POST, "/v1/blobs/missing", Some(&request)).await?;
            self.missing.extend(response.digests.iter().filter_map(|text| Digest::parse(text)));
        }
        self.new = self.missing.len();
        Ok(())
    }

    /// Returns the directory's manifest.
    pub(crate) fn tree(&self) -> &Manifest {
        self.scanned.manifest()
    }

    /// Refuses templates with syntax errors.
    pub(crate) async fn check_templates(&self, key: Option<secret::Key>) -> Result<(), Diagnostic> {
        let scanned = Arc::clone(&self.scanned);
        blocking(move || check_syntax(Source::all(&scanned, key.as_ref()), Some(&Filler::this_program()))).await
    }

    /// Warns if members will give the files other owners than they have here.
    pub(crate) fn warn_about_owners(&self, original: Option<&Path>, policy: Option<&str>) {
        if let Some(suggested_owner) = self.scanned.lost_owners(original, policy) {
            let (set, owner) = (&self.set, shell_quoted(&format!("owner={suggested_owner}")));
            crate::output::printer::note!(
                "{set}: the files' owners are not kept; to keep them: leaseward config policy {set} {owner}"
            );
        }
    }

    /// Summarizes the upload.
    pub(crate) fn summary(&self) -> String {
        let (files, bytes) = self.scanned.manifest().totals();
        let owners_note = match self.scanned.owners() {
            0 | 1 => String::new(),
            users => {
                format!("; the files have {users} different owners here, but on members the policy's `owner` applies")
            }
        };
        let (files, bytes) = (counted(files, "file"), counted(bytes, "byte"));
        format!("{files}, {bytes}; {} of {} chunks are new{owners_note}", self.new, self.scanned.pieces() + 1)
    }

    /// Uploads the missing content.
    pub(crate) async fn send(&self, api: &Api) -> Result<(), Diagnostic> {
        let mut unpatched = patching::send_all(api, &self.scanned, &self.edited).await;
        unpatched.extend(&self.missing);
        let mut sending = TaskSet::new();
        let (batches, bytes) = self.batches(unpatched);
        // A small upload does not justify the extra request, and may fit in the log entry.
        let is_first = bytes > PLAIN_BYTES_MAX && matches!(newest(api, &self.set).await, Ok(None));
        let preference = is_first.then(|| format!("forward={}", self.set));
        let pack = choose_packing(bytes, || api.is_local_node());
        for batch in batches {
            if sending.len() >= BATCHES_AT_ONCE {
                flatten_join(sending.join_next().await)?;
            }
            sending.spawn(send(api.clone(), Arc::clone(&self.scanned), batch, pack, preference.clone()));
        }
        while let Some(sent) = sending.join_next().await {
            flatten_join(Some(sent))?;
        }
        Ok(())
    }

    /// Splits the missing blobs into batches in path order, small enough to keep every compression thread busy. Returns
    /// the batches and their uncompressed size.
    fn batches(&self, mut missing: DigestSet) -> (Vec<Vec<Digest>>, usize) {
        let manifest = self.scanned.encoded_manifest();
        let files = manifest.chunks();
        let manifest_chunk = Chunk { digest: manifest.name(), size: size(&self.scanned, manifest.name()) };
        let total_bytes: usize =
            files.clone().filter(|chunk| missing.contains(&chunk.digest)).map(|chunk| chunk.size as usize).sum();
        let bytes_max = (total_bytes / (2 * BATCHES_AT_ONCE)).clamp(BATCH_BYTES_MIN, FRAMES_BYTES_MAX);
        let mut batches: Vec<Vec<Digest>> = Vec::new();
        let mut left = 0;
        for chunk in files.chain([manifest_chunk]) {
            if !missing.remove(&chunk.digest) {
                continue;
            }
            match batches.last_mut() {
                Some(last) if left >= chunk.size as usize => last.push(chunk.digest),
                _ => {
                    left = bytes_max;
                    batches.push(vec![chunk.digest]);
                }
            }
            left = left.saturating_sub(chunk.size as usize);
        }
        (batches, total_bytes)
    }

    /// Saves the scan cache. Without it, the next publish reads every file again.
    pub(crate) async fn save_scan_cache(&self) {
        let Some(scan_cache) = self.scan_cache.clone() else { return };
        let scanned = Arc::clone(&self.scanned);
        if let Err(error) = blocking(move || scanned.save_stat_cache(&scan_cache)).await {
            tracing::debug!(?error, "cannot save the scan cache");
        }
    }

    /// Returns the manifest's digest.
    pub(crate) fn manifest(&self) -> Digest {
        self.scanned.encoded_manifest().name()
    }

    /// Uploads the content that the committing node lacks, after the node that first received it failed.
    pub(crate) async fn resend_missing(&mut self, api: &Api) -> Result<(), Diagnostic> {
        self.find_missing(api, self.scanned.digests().collect()).await?;
        self.send(api).await
    }

    /// Commits the version, and uploads again any content that the committing node lacks.
    pub(crate) async fn commit(
        &mut self,
        api: &Api,
        parent: Option<u64>,
        author: String,
        message: String,
    ) -> Result<ConfigVersion, Diagnostic> {
        let size = api.is_dry_run().then(|| {
            let (files, bytes) = self.scanned.manifest().totals();
            PublishSize { files, bytes }
        });
        let request = Publish { parent, manifest: self.manifest().to_string(), author, message, size };
        let route = Route::set(&self.set)?.then("publish");
        // A failed node may have committed the request before the next node reported missing content.
        let key = Key::new();
        for _ in 1..TRIES {
            match api.call_with_key(&key, Method::POST, &route, Some(&request)).await {
                Err(diagnostic) if diagnostic.code == Code::ContentMissing && !api.is_dry_run() => {
                    self.resend_missing(api).await?;
                }
                done => return done,
            }
        }
        api.call_with_key(&key, Method::POST, &route, Some(&request)).await
    }
}

/// Returns the manifest of the set's newest version on the responding node, if any.
async fn newest(api: &Api, set: &str) -> Result<Option<Digest>, Diagnostic> {
    match api.clone().consistency("stale").get::<ConfigSet>(Route::set(set)?).await {
        Err(error) if error.code == Code::NotFound => Ok(None),
        cache_path => Ok(cache_path?.newest.and_then(|newest| Digest::parse(&newest.manifest))),
    }
}

/// Uploads whole blobs.
async fn send(
    api: Api,
    scanned: Arc<Scanned>,
    batch: Vec<Digest>,
    pack: Pack,
    preference: Option<String>,
) -> Result<(), Diagnostic> {
    let packed = move || {
        let bytes_max = batch.iter().map(|digest| size(&scanned, *digest) as usize + frame::JOINED_BYTES_MORE);
        let mut frames = Vec::with_capacity(bytes_max.sum());
        for digest in batch {
            frame::append(&mut frames, digest, &pack(&blob(&scanned, digest)?)?);
        }
        Ok(frames.into())
    };
    api.post_preferring(preference.as_deref(), "/v1/blobs", blocking(packed).await?).await.map(drop)
}

/// Returns the uncompressed bytes of a chunk or of the manifest.
fn blob(scanned: &Scanned, digest: Digest) -> leaseward_sync::Result<Cow<'_, [u8]>> {
    let manifest = scanned.encoded_manifest();
    if digest == manifest.name() { Ok(manifest.text().into()) } else { scanned.read(digest).map(Cow::Owned) }
}

/// Returns the length of the result of [`blob`].
fn size(scanned: &Scanned, digest: Digest) -> u32 {
    let manifest = scanned.encoded_manifest();
    match digest == manifest.name() {
        true => u32::try_from(manifest.text().len()).unwrap_or(u32::MAX),
        false => scanned.size_of(digest).unwrap_or_default(),
    }
}

/// A function that encodes a frame.
type Pack = fn(&[u8]) -> leaseward_sync::Result<Vec<u8>>;

/// Chooses the encoding for an upload of this size. A local node compresses blobs later, in the background.
fn choose_packing(bytes: usize, is_local_node: impl FnOnce() -> bool) -> Pack {
    if bytes <= PLAIN_BYTES_MAX && is_local_node() { frame::pack_later } else { frame::pack }
}

fn flatten_join(done: Option<Result<Result<(), Diagnostic>, tokio::task::JoinError>>) -> Result<(), Diagnostic> {
    match done {
        Some(Ok(done)) => done,
        Some(Err(error)) => Err(Diagnostic::new(Code::Io, error.to_string())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::post;
    use axum::{Json, Router};
    use serde_json::{Value, json};

    use super::*;
    use crate::api::target::Target;

    /// The first response is that of a second node, after the first node committed and died.
    async fn commit(keys: &Mutex<Vec<String>>, headers: &HeaderMap) -> (StatusCode, Json<Value>) {
        let mut keys = keys.lock().expect("no panic");
        keys.push(headers["idempotency-key"].to_str().expect("text").to_owned());
        if keys.len() == 1 {
            let missing_content = json!({ "type": "", "code": "LW0801", "title": "content is missing", "detail": "x", "status": 422,
                                "retryable": true, "hint": "" });
            return (StatusCode::UNPROCESSABLE_ENTITY, Json(missing_content));
        }
        let version = json!({ "set": "web", "version": 1, "parent": 0, "manifest": "", "files": 1, "bytes": 1,
                              "author": "", "message": "", "at": "2026-01-01T00:00:00Z", "revision": "9" });
        (StatusCode::CREATED, Json(version))
    }

    #[test]
    fn only_small_local_uploads_are_uncompressed() {
        let text = b"timeout = 30\n".repeat(1000);
        let sent = |bytes, near| choose_packing(bytes, || near)(&text).expect("a frame").len();
        assert!(sent(PLAIN_BYTES_MAX, true) > text.len());
        assert!(sent(PLAIN_BYTES_MAX, false) < text.len() / 4, "a link would carry it");
        assert!(sent(PLAIN_BYTES_MAX + 1, true) < text.len() / 4, "the node would hold it");
    }

    #[tokio::test]
    async fn retried_publish_keeps_its_idempotency_key() {
        let keys: Arc<Mutex<Vec<String>>> = Arc::default();
        let received_keys = Arc::clone(&keys);
        let router = Router::new().route("/v1/blobs/missing", post(async || Json(json!({ "digests": [] })))).route(
            "/v1/configs/web/publish",
            post(async move |headers: HeaderMap| commit(&received_keys, &headers).await),
        );
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let server = tokio::spawn(axum::serve(listener, router).into_future());
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("a"), "a").expect("written");

        let api = Api::new(&Target { api: vec![address], timeout: Duration::from_secs(10), ..Target::default() });
        let tree = Tree::scan(dir.path(), ScanRules::default(), Excludes::default()).await.expect("it is read");
        let mut prepared = PreparedPublish::new(&api, "web", tree).await.expect("the missing blobs are listed");
        let version = prepared.commit(&api, None, String::new(), String::new()).await.expect("it is published");
        server.abort();

        assert_eq!(version.version, 1);
        let keys = keys.lock().expect("no panic");
        assert_eq!((keys.len(), &keys[0]), (2, &keys[1]), "the second would be another version");
    }

    /// A mock node that stores blobs. At the first publish request it either fails or commits.
    async fn node(fails: bool, names: Arc<Mutex<Vec<(bool, String)>>>) -> String {
        let (blobs, shutdown) = (Arc::new(Mutex::new(Vec::<String>::new())), Arc::new(tokio::sync::Notify::new()));
        let (missing, upload_blobs, publish_blobs) = (Arc::clone(&blobs), Arc::clone(&blobs), Arc::clone(&blobs));
        let trigger_shutdown = Arc::clone(&shutdown);
        let find_missing = move |names: &Value, blobs: &[String]| -> Vec<Value> {
            let is_stored = |name: &Value| blobs.iter().any(|stored| name == stored.as_str());
            names["digests"].as_array().expect("names").iter().filter(|name| !is_stored(name)).cloned().collect()
        };
        let router = Router::new()
            .route(
                "/v1/blobs/missing",
                post(async move |Json(request): Json<Value>| {
                    let blobs = missing.lock().expect("no panic");
                    Json(json!({ "digests": find_missing(&request, &blobs) }))
                }),
            )
            .route(
                "/v1/blobs",
                post(async move |body: axum::body::Bytes| {
                    let frames = frame::split(&body).expect("frames");
                    upload_blobs.lock().expect("no panic").extend(frames.iter().map(|(digest, _)| digest.to_string()));
                    StatusCode::NO_CONTENT
                }),
            )
            .route(
                "/v1/configs/web/publish",
                post(async move |headers: HeaderMap, Json(request): Json<Value>| {
                    let key = headers["idempotency-key"].to_str().expect("text").to_owned();
                    names.lock().expect("no panic").push((fails, key));
                    if fails {
                        trigger_shutdown.notify_one();
                        std::future::pending::<()>().await;
                    }
                    let blobs = publish_blobs.lock().expect("no panic");
                    let version = json!({ "set": "web", "version": 1, "parent": 0, "manifest": "", "files": 1, "bytes": 1,
                                          "author": "", "message": "", "at": "2026-01-01T00:00:00Z", "revision": "9" });
                    let missing_content = json!({ "type": "", "code": "LW0801", "title": "content is missing", "detail": "x",
                                        "status": 422, "retryable": true, "hint": "" });
                    let (manifest, has_content) = (request["manifest"].as_str().expect("a name"), blobs.len() > 1);
                    match has_content && blobs.iter().any(|stored| stored == manifest) {
                        true => (StatusCode::CREATED, Json(version)),
                        false => (StatusCode::UNPROCESSABLE_ENTITY, Json(missing_content)),
                    }
                }),
            );
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        tokio::spawn(async move {
            tokio::select! {
                served = axum::serve(listener, router).into_future() => served.expect("it serves"),
                () = shutdown.notified() => {}
            }
        });
        address
    }

    #[tokio::test]
    async fn publish_survives_node_failure_between_upload_and_commit() {
        let received = Arc::default();
        let nodes = vec![node(true, Arc::clone(&received)).await, node(false, Arc::clone(&received)).await];
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("a"), "a").expect("written");
        let api = Api::new(&Target { api: nodes, timeout: Duration::from_secs(10), ..Target::default() });
        let tree = Tree::scan(dir.path(), ScanRules::default(), Excludes::default()).await.expect("it is read");
        let mut prepared = PreparedPublish::new(&api, "web", tree).await.expect("the missing blobs are listed");
        prepared.send(&api).await.expect("it is sent to the first one");
        let version = prepared.commit(&api, None, String::new(), String::new()).await.expect("it is published");
        assert_eq!(version.version, 1);
        let received = received.lock().expect("no panic");
        let attempts: Vec<bool> = received.iter().map(|(fails, _)| *fails).collect();
        assert_eq!(attempts, [true, false, false], "the second one lacks it at first");
        assert!(received.iter().all(|(_, key)| *key == received[0].1), "it would be another version");
    }

    #[tokio::test]
    async fn node_without_patch_support_gets_full_blobs() {
        let received = Arc::default();
        let nodes = vec![node(false, Arc::clone(&received)).await];
        let api = Api::new(&Target { api: nodes, timeout: Duration::from_secs(10), ..Target::default() });
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("a"), "edited").expect("written");
        let mut prepared = PreparedPublish::unchecked(
            "web",
            Tree::scan(dir.path(), ScanRules::default(), Excludes::default()).await.expect("it is read"),
        );
        assert!(!prepared.offer(&api).await);
        // Simulates a node that requested the patches and then failed.
        let new = vec![digest_of(b"edited"), prepared.manifest()];
        prepared.edited = vec![Part { old: vec![digest_of(b"before")], new }];
        prepared.send(&api).await.expect("it is sent");
        prepared.commit(&api, None, String::new(), String::new()).await.expect("it is published");
        assert_eq!(received.lock().expect("no panic").len(), 1, "it had everything at once");
    }
}
