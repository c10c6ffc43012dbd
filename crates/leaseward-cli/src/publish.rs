//! Publishes a directory: uploads the chunks that the node lacks, then commits one small entry that refers to them.
//!
//! Invariant: only a few batches are in memory at a time, regardless of the directory's size.

mod patching;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_http::model::{ConfigSet, ConfigVersion, MissingBlobs, Publish, PublishSize};
use leaseward_state::Code;
use leaseward_state::config::{Chunk, Digest, Manifest};
use leaseward_state::text::counted;
use leaseward_sync::format::frame;
use leaseward_sync::format::patch::Part;
use leaseward_sync::format::secret;
use leaseward_sync::limits::FRAMES_BYTES_MAX;
use leaseward_sync::member::template::{Filler, Source, check_syntax};
use leaseward_sync::patterns::Excludes;
use leaseward_sync::{DigestSet, ScanRules, Scanned, digest_of};
use reqwest::Method;
use tokio::task::JoinSet;

use crate::api::route::Route;
use crate::api::{Api, Key};
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::shell_quoted;

/// Digests in one question about what is missing.
const DIGESTS_AT_ONCE: usize = 50_000;

/// Batches that are compressed and sent at the same time.
const BATCHES_AT_ONCE: usize = 4;

/// Plain bytes of a batch at least, if there are so many: each is a request, and takes a thread and a connection of its own.
const BATCH_BYTES_MIN: usize = 1 << 20;

/// Plain bytes that are sent uncompressed to a node on this machine: it holds no more of them in memory at one time, and
/// soon compresses what it keeps.
const PLAIN_BYTES_MAX: usize = 8 << 20;

/// How often it is sent again when the node that had it is not the one that commits it.
pub(crate) const TRIES: usize = 3;

/// A directory that was read.
pub(crate) struct Tree {
    pub(crate) scanned: Scanned,
    /// Where is noted what was read, for the next time.
    seen: Option<PathBuf>,
}

impl Tree {
    /// Reads a directory, with the extended attributes of its files if the set keeps them.
    pub(crate) async fn of(from: &Path, rules: ScanRules, excludes: Excludes) -> Result<Self, Diagnostic> {
        let (dir, seen) = (from.to_owned(), seen_file(from));
        let known = seen.clone();
        let scanned = blocking(move || rules.scan(&dir, known.as_deref(), &|path| excludes.keeps(&dir, path)));
        Ok(Self { scanned: scanned.await?, seen })
    }
}

/// A scanned directory and the chunks of it that the cluster lacks.
pub(crate) struct PreparedPublish {
    set: String,
    scanned: Arc<Scanned>,
    /// How many pieces the cluster lacked.
    new: usize,
    /// What is yet to be sent whole.
    missing: Vec<Digest>,
    /// What is yet to be sent as patches.
    edited: Vec<Part>,
    /// Where is noted what was read, for the next time.
    seen: Option<PathBuf>,
}

/// Returns where is noted what was read of a directory; none for whoever has no home.
fn seen_file(dir: &Path) -> Option<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache")))?;
    let whole = std::fs::canonicalize(dir).ok()?;
    Some(cache.join("leaseward/published").join(digest_of(whole.as_os_str().as_encoded_bytes()).to_string()))
}

fn failed(error: &leaseward_sync::Error) -> Diagnostic {
    Diagnostic::new(error.code(), error.to_string())
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> leaseward_sync::Result<T> + Send + 'static,
) -> Result<T, Diagnostic> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Diagnostic::new(Code::Io, error.to_string()))?
        .map_err(|error| failed(&error))
}

impl PreparedPublish {
    /// Asks what of a directory the cluster lacks. A node on another machine may be given the manifest for that.
    pub(crate) async fn of(api: &Api, set: &str, tree: Tree) -> Result<Self, Diagnostic> {
        let mut prepared = Self::unasked(set, tree);
        let patches = !api.is_dry_run() && !api.is_near() && patching::pays(&prepared.scanned);
        if !(patches && prepared.offer(api).await) {
            // What was known was published before; if the cluster lacks it after all, the commit says so.
            let read = prepared.scanned.read_now().collect();
            prepared.look(api, read).await?;
        }
        Ok(prepared)
    }

    fn unasked(set: &str, Tree { scanned, seen }: Tree) -> Self {
        Self { set: set.to_owned(), scanned: Arc::new(scanned), new: 0, missing: Vec::new(), edited: Vec::new(), seen }
    }

    /// Asks what the cluster lacks, and what that replaces in the set. Returns whether it was told.
    async fn offer(&mut self, api: &Api) -> bool {
        let offered = patching::offer(api, &self.set, &self.scanned).await;
        let offered =
            offered.inspect_err(|error| tracing::debug!(?error, "patch negotiation failed; sending full blobs"));
        let Ok(Some((parts, is_new))) = offered else { return false };
        self.new = usize::from(is_new) + parts.iter().map(|part| part.new.len()).sum::<usize>();
        let (whole, edited): (Vec<Part>, _) = parts.into_iter().partition(|part| part.old.is_empty());
        (self.missing, self.edited) = (whole.into_iter().flat_map(|part| part.new).collect(), edited);
        true
    }

    /// Asks which of these the cluster lacks, and whether it has the manifest.
    async fn look(&mut self, api: &Api, mut digests: Vec<Digest>) -> Result<(), Diagnostic> {
        digests.push(self.manifest());
        digests.sort_unstable();
        digests.dedup();
        (self.missing, self.edited) = (Vec::new(), Vec::new());
        for some in digests.chunks(DIGESTS_AT_ONCE) {
            let ask = MissingBlobs { digests: some.iter().map(ToString::to_string).collect() };
            // A question, whatever its verb: it is asked also when nothing is to be done.
            let asking = api.clone().dry_run(None);
            let answer: MissingBlobs = asking.call(Method::POST, "/v1/blobs/missing", Some(&ask)).await?;
            self.missing.extend(answer.digests.iter().filter_map(|text| Digest::parse(text)));
        }
        self.new = self.missing.len();
        Ok(())
    }

    /// Returns what the directory holds.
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
        if let Some(keeping) = self.scanned.lost_owners(original, policy) {
            let (set, owner) = (&self.set, shell_quoted(&format!("owner={keeping}")));
            crate::output::printer::note!(
                "{set}: the files' owners are not kept; to keep them: leaseward config policy {set} {owner}"
            );
        }
    }

    /// Says what there is to send.
    pub(crate) fn summary(&self) -> String {
        let (files, bytes) = self.scanned.manifest().totals();
        let whose = match self.scanned.owners() {
            0 | 1 => String::new(),
            users => {
                format!("; the files have {users} different owners here, but on members the policy's `owner` applies")
            }
        };
        let (files, bytes) = (counted(files, "file"), counted(bytes, "byte"));
        format!("{files}, {bytes}; {} of {} chunks are new{whose}", self.new, self.scanned.pieces() + 1)
    }

    /// Sends what the cluster lacks.
    pub(crate) async fn send(&self, api: &Api) -> Result<(), Diagnostic> {
        let mut whole = patching::send_all(api, &self.scanned, &self.edited).await;
        whole.extend(&self.missing);
        let mut sending = JoinSet::new();
        let (batches, bytes) = self.batches(whole);
        // A small upload is not worth the question, and may travel in its entry.
        let is_first = bytes > PLAIN_BYTES_MAX && matches!(newest(api, &self.set).await, Ok(None));
        let wish = is_first.then(|| format!("forward={}", self.set));
        let pack = form(bytes, || api.is_near());
        for batch in batches {
            if sending.len() >= BATCHES_AT_ONCE {
                joined(sending.join_next().await)?;
            }
            sending.spawn(send(api.clone(), Arc::clone(&self.scanned), batch, pack, wish.clone()));
        }
        while let Some(sent) = sending.join_next().await {
            joined(Some(sent))?;
        }
        Ok(())
    }

    /// Cuts what is missing into batches, in the order of the paths: small enough that each thread has some to compress.
    /// Returns them and their plain bytes.
    fn batches(&self, mut missing: DigestSet) -> (Vec<Vec<Digest>>, usize) {
        let manifest = self.scanned.spelled();
        let files = manifest.chunks();
        let whole = Chunk { digest: manifest.name(), size: size(&self.scanned, manifest.name()) };
        let all: usize =
            files.clone().filter(|chunk| missing.contains(&chunk.digest)).map(|chunk| chunk.size as usize).sum();
        let most = (all / (2 * BATCHES_AT_ONCE)).clamp(BATCH_BYTES_MIN, FRAMES_BYTES_MAX);
        let mut batches: Vec<Vec<Digest>> = Vec::new();
        let mut left = 0;
        for chunk in files.chain([whole]) {
            if !missing.remove(&chunk.digest) {
                continue;
            }
            match batches.last_mut() {
                Some(last) if left >= chunk.size as usize => last.push(chunk.digest),
                _ => {
                    left = most;
                    batches.push(vec![chunk.digest]);
                }
            }
            left = left.saturating_sub(chunk.size as usize);
        }
        (batches, all)
    }

    /// Notes what was read, for the next time. Without it everything is read again.
    pub(crate) async fn remember(&self) {
        let Some(seen) = self.seen.clone() else { return };
        let scanned = Arc::clone(&self.scanned);
        if let Err(error) = blocking(move || scanned.remember(&seen)).await {
            tracing::debug!(?error, "cannot save the scan cache");
        }
    }

    /// Returns the name of its manifest.
    pub(crate) fn manifest(&self) -> Digest {
        self.scanned.spelled().name()
    }

    /// Sends what the node that commits it lacks: the one that took it is gone.
    pub(crate) async fn send_again(&mut self, api: &Api) -> Result<(), Diagnostic> {
        self.look(api, self.scanned.digests().collect()).await?;
        self.send(api).await
    }

    /// Commits the version; sends again what the node that commits it does not find.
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
        let ask = Publish { parent, manifest: self.manifest().to_string(), author, message, size };
        let route = Route::set(&self.set)?.then("publish");
        // A node that is gone may have committed it before the next one said that it lacks the content.
        let key = Key::new();
        for _ in 1..TRIES {
            match api.call_again(&key, Method::POST, &route, Some(&ask)).await {
                Err(diagnostic) if diagnostic.code == Code::ContentMissing && !api.is_dry_run() => {
                    self.send_again(api).await?;
                }
                done => return done,
            }
        }
        api.call_again(&key, Method::POST, &route, Some(&ask)).await
    }
}

/// Returns the manifest of the newest version of a set that the asked node knows, if it knows any.
async fn newest(api: &Api, set: &str) -> Result<Option<Digest>, Diagnostic> {
    match api.clone().consistency("stale").get::<ConfigSet>(Route::set(set)?).await {
        Err(error) if error.code == Code::NotFound => Ok(None),
        known => Ok(known?.newest.and_then(|newest| Digest::parse(&newest.manifest))),
    }
}

/// Sends some blobs, whole.
async fn send(
    api: Api,
    scanned: Arc<Scanned>,
    batch: Vec<Digest>,
    pack: Pack,
    wish: Option<String>,
) -> Result<(), Diagnostic> {
    let packed = move || {
        let most = batch.iter().map(|digest| size(&scanned, *digest) as usize + frame::JOINED_BYTES_MORE);
        let mut frames = Vec::with_capacity(most.sum());
        for digest in batch {
            frame::append(&mut frames, digest, &pack(&blob(&scanned, digest)?)?);
        }
        Ok(frames.into())
    };
    api.post_preferring(wish.as_deref(), "/v1/blobs", blocking(packed).await?).await.map(drop)
}

/// Returns the plain bytes of a chunk, or of the manifest.
fn blob(scanned: &Scanned, digest: Digest) -> leaseward_sync::Result<Cow<'_, [u8]>> {
    let manifest = scanned.spelled();
    if digest == manifest.name() { Ok(manifest.text().into()) } else { scanned.read(digest).map(Cow::Owned) }
}

/// Returns how many bytes [`blob`] gives.
fn size(scanned: &Scanned, digest: Digest) -> u32 {
    let manifest = scanned.spelled();
    match digest == manifest.name() {
        true => u32::try_from(manifest.text().len()).unwrap_or(u32::MAX),
        false => scanned.size_of(digest).unwrap_or_default(),
    }
}

/// Makes a frame.
type Pack = fn(&[u8]) -> leaseward_sync::Result<Vec<u8>>;

/// Returns in which form so many bytes are sent. A node on this machine compresses what it keeps when nobody waits for it.
fn form(bytes: usize, is_near: impl FnOnce() -> bool) -> Pack {
    if bytes <= PLAIN_BYTES_MAX && is_near() { frame::pack_later } else { frame::pack }
}

fn joined(done: Option<Result<Result<(), Diagnostic>, tokio::task::JoinError>>) -> Result<(), Diagnostic> {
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

    /// The first answer is what a second node says after the first one committed and died.
    async fn commit(keys: &Mutex<Vec<String>>, headers: &HeaderMap) -> (StatusCode, Json<Value>) {
        let mut keys = keys.lock().expect("no panic");
        keys.push(headers["idempotency-key"].to_str().expect("text").to_owned());
        if keys.len() == 1 {
            let lacks = json!({ "type": "", "code": "LW0801", "title": "content is missing", "detail": "x", "status": 422,
                                "retryable": true, "hint": "" });
            return (StatusCode::UNPROCESSABLE_ENTITY, Json(lacks));
        }
        let version = json!({ "set": "web", "version": 1, "parent": 0, "manifest": "", "files": 1, "bytes": 1,
                              "author": "", "message": "", "at": "2026-01-01T00:00:00Z", "revision": "9" });
        (StatusCode::CREATED, Json(version))
    }

    #[test]
    fn only_what_is_little_and_stays_on_this_machine_is_sent_uncompressed() {
        let text = b"timeout = 30\n".repeat(1000);
        let sent = |bytes, near| form(bytes, || near)(&text).expect("a frame").len();
        assert!(sent(PLAIN_BYTES_MAX, true) > text.len());
        assert!(sent(PLAIN_BYTES_MAX, false) < text.len() / 4, "a link would carry it");
        assert!(sent(PLAIN_BYTES_MAX + 1, true) < text.len() / 4, "the node would hold it");
    }

    #[tokio::test]
    async fn a_version_that_is_sent_again_is_the_same_request() {
        let keys: Arc<Mutex<Vec<String>>> = Arc::default();
        let asked = Arc::clone(&keys);
        let router = Router::new()
            .route("/v1/blobs/missing", post(async || Json(json!({ "digests": [] }))))
            .route("/v1/configs/web/publish", post(async move |headers: HeaderMap| commit(&asked, &headers).await));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let server = tokio::spawn(axum::serve(listener, router).into_future());
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("a"), "a").expect("written");

        let api = Api::new(&Target { api: vec![address], timeout: Duration::from_secs(10), ..Target::default() });
        let tree = Tree::of(dir.path(), ScanRules::default(), Excludes::default()).await.expect("it is read");
        let mut prepared = PreparedPublish::of(&api, "web", tree).await.expect("it is asked about");
        let version = prepared.commit(&api, None, String::new(), String::new()).await.expect("it is published");
        server.abort();

        assert_eq!(version.version, 1);
        let keys = keys.lock().expect("no panic");
        assert_eq!((keys.len(), &keys[0]), (2, &keys[1]), "the second would be another version");
    }

    /// A node that keeps blobs until it is gone, at the first word of a version, or commits what it has.
    async fn node(goes: bool, names: Arc<Mutex<Vec<(bool, String)>>>) -> String {
        let (has, gone) = (Arc::new(Mutex::new(Vec::<String>::new())), Arc::new(tokio::sync::Notify::new()));
        let (missing, kept, looked) = (Arc::clone(&has), Arc::clone(&has), Arc::clone(&has));
        let leaves = Arc::clone(&gone);
        let lack = move |names: &Value, has: &[String]| -> Vec<Value> {
            let is_here = |name: &Value| has.iter().any(|had| name == had.as_str());
            names["digests"].as_array().expect("names").iter().filter(|name| !is_here(name)).cloned().collect()
        };
        let router = Router::new()
            .route(
                "/v1/blobs/missing",
                post(async move |Json(ask): Json<Value>| {
                    let has = missing.lock().expect("no panic");
                    Json(json!({ "digests": lack(&ask, &has) }))
                }),
            )
            .route(
                "/v1/blobs",
                post(async move |body: axum::body::Bytes| {
                    let frames = frame::split(&body).expect("frames");
                    kept.lock().expect("no panic").extend(frames.iter().map(|(digest, _)| digest.to_string()));
                    StatusCode::NO_CONTENT
                }),
            )
            .route(
                "/v1/configs/web/publish",
                post(async move |headers: HeaderMap, Json(ask): Json<Value>| {
                    let key = headers["idempotency-key"].to_str().expect("text").to_owned();
                    names.lock().expect("no panic").push((goes, key));
                    if goes {
                        leaves.notify_one();
                        std::future::pending::<()>().await;
                    }
                    let has = looked.lock().expect("no panic");
                    let version = json!({ "set": "web", "version": 1, "parent": 0, "manifest": "", "files": 1, "bytes": 1,
                                          "author": "", "message": "", "at": "2026-01-01T00:00:00Z", "revision": "9" });
                    let lacks = json!({ "type": "", "code": "LW0801", "title": "content is missing", "detail": "x",
                                        "status": 422, "retryable": true, "hint": "" });
                    let (manifest, whole) = (ask["manifest"].as_str().expect("a name"), has.len() > 1);
                    match whole && has.iter().any(|had| had == manifest) {
                        true => (StatusCode::CREATED, Json(version)),
                        false => (StatusCode::UNPROCESSABLE_ENTITY, Json(lacks)),
                    }
                }),
            );
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        tokio::spawn(async move {
            tokio::select! {
                served = axum::serve(listener, router).into_future() => served.expect("it serves"),
                () = gone.notified() => {}
            }
        });
        address
    }

    #[tokio::test]
    async fn a_node_that_goes_away_between_the_blobs_and_the_commit_is_nothing_that_a_user_hears_of() {
        let said = Arc::default();
        let nodes = vec![node(true, Arc::clone(&said)).await, node(false, Arc::clone(&said)).await];
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("a"), "a").expect("written");
        let api = Api::new(&Target { api: nodes, timeout: Duration::from_secs(10), ..Target::default() });
        let tree = Tree::of(dir.path(), ScanRules::default(), Excludes::default()).await.expect("it is read");
        let mut prepared = PreparedPublish::of(&api, "web", tree).await.expect("it is asked about");
        prepared.send(&api).await.expect("it is sent to the first one");
        let version = prepared.commit(&api, None, String::new(), String::new()).await.expect("it is published");
        assert_eq!(version.version, 1);
        let said = said.lock().expect("no panic");
        let asked: Vec<bool> = said.iter().map(|(goes, _)| *goes).collect();
        assert_eq!(asked, [true, false, false], "the second one lacks it at first");
        assert!(said.iter().all(|(_, key)| *key == said[0].1), "it would be another version");
    }

    #[tokio::test]
    async fn a_node_that_takes_no_patches_is_sent_whole_blobs() {
        let said = Arc::default();
        let nodes = vec![node(false, Arc::clone(&said)).await];
        let api = Api::new(&Target { api: nodes, timeout: Duration::from_secs(10), ..Target::default() });
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("a"), "edited").expect("written");
        let mut prepared = PreparedPublish::unasked(
            "web",
            Tree::of(dir.path(), ScanRules::default(), Excludes::default()).await.expect("it is read"),
        );
        assert!(!prepared.offer(&api).await);
        // As if another node had asked for them, and was gone.
        let new = vec![digest_of(b"edited"), prepared.manifest()];
        prepared.edited = vec![Part { old: vec![digest_of(b"before")], new }];
        prepared.send(&api).await.expect("it is sent");
        prepared.commit(&api, None, String::new(), String::new()).await.expect("it is published");
        assert_eq!(said.lock().expect("no panic").len(), 1, "it had everything at once");
    }
}
