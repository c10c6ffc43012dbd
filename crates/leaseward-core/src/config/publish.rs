//! Publishes config versions from a program, by the rules in `leaseward_sync::publication`.
//!
//! Invariant: a change to one file is committed only on the version that it was applied to, so it undoes no other. The
//! same holds for a directory that records its version.

mod transfer;

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse, SetView};
use leaseward_raft_proto::runtime::random;
use leaseward_state::command::PublishSet;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Manifest, ManifestNode};
use leaseward_state::{Code, Command, Refusal, Reply, SetName};
use leaseward_sync::format::manifest;
use leaseward_sync::format::secret::Key;
use leaseward_sync::member::template::{Source, check_syntax};
use leaseward_sync::patterns::{Excludes, Patterns};
use leaseward_sync::publication::edit::{NewContent, TreeEdit};
use leaseward_sync::publication::encrypt::{TreeEncryptor, check_key, has_other_key, refuse_sealed, sealed_once};
use leaseward_sync::publication::{Rejection, check_overlays};
use leaseward_sync::{
    Origin, ScanRules, Scanned, SourceTop, digest_of, has_syntax, narrow_scanned, resolve_source,
    skip_ignored_special_files,
};

use self::transfer::{Upload, blocking, download};
use crate::client::Client;
use crate::client::negotiate::unexpected;
use crate::error::{Error, Result};
use crate::limits::{EDIT_TRIES, PUBLISH_STEP_TIMEOUT, UPLOAD_TRIES, WRITE_WITHIN};

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Self::Config { code: rejection.code, why: rejection.what }
    }
}

impl From<leaseward_sync::Error> for Error {
    fn from(error: leaseward_sync::Error) -> Self {
        Rejection::from(error).into()
    }
}

/// The options for publishing a version, from [`Cluster::publish`](crate::Cluster::publish).
///
/// A publish returns the version number once a quorum has the content. It does not wait for members to apply it. After
/// [`Error::Unknown`], or if the future is dropped, the version may still be committed.
#[must_use = "nothing is published until `file`, `remove` or `directory` is awaited"]
#[derive(Clone)]
pub struct PublishRequest {
    client: Client,
    set: SetName,
    author: String,
    message: String,
    if_version: Option<u64>,
    key: Option<Key>,
    mode: Option<u32>,
    allows_empty: bool,
    if_changed: bool,
    keeps_modes: bool,
    follows_links: bool,
    exclude: Vec<String>,
}

impl PublishRequest {
    pub(crate) fn new(client: &Client, set: SetName, author: String) -> Self {
        // Uploads must not delay the program's renewals.
        let client = client.another();
        Self {
            client,
            set,
            author,
            message: String::new(),
            if_version: None,
            key: None,
            mode: None,
            allows_empty: false,
            if_changed: false,
            keeps_modes: false,
            follows_links: false,
            exclude: Vec::new(),
        }
    }

    /// Sets the message in `leaseward config history`.
    pub fn message(self, message: impl Into<String>) -> Self {
        Self { message: message.into(), ..self }
    }

    /// Publishes only if the newest version is `version`; 0 means that the set has none.
    pub fn if_version(self, version: u64) -> Self {
        Self { if_version: Some(version), ..self }
    }

    /// Returns the newest version's number instead of publishing an identical version.
    pub fn if_changed(self) -> Self {
        Self { if_changed: true, ..self }
    }

    /// Adds a gitignore pattern for paths that [`PublishRequest::directory`] leaves out. These patterns apply after
    /// those in the directory's `.leasewardignore`, and the last match wins.
    pub fn exclude(mut self, pattern: impl Into<String>) -> Self {
        self.exclude.push(pattern.into());
        self
    }

    /// Encrypts the files in this process. Required if, and only if, the set's policy names a key.
    pub fn key(self, key: Key) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Sets the mode for [`PublishRequest::file`], such as `0o600`. Default: the file's current mode. A new file
    /// gets `0o644`, or `0o600` if all files of the set are private.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode: Some(mode), ..self }
    }

    /// Lets [`PublishRequest::directory`] replace a version that has files with one that has none, or only ignored
    /// ones. That is refused by default, because an unmounted directory looks the same.
    pub fn allow_empty(self) -> Self {
        Self { allows_empty: true, ..self }
    }

    /// Lets [`PublishRequest::directory`] publish paths that every user may write. By default they lose the write
    /// permission of the group and of others, and a warning is logged.
    pub fn keep_modes(self) -> Self {
        Self { keeps_modes: true, ..self }
    }

    /// Lets [`PublishRequest::directory`] publish what each symbolic link leads to, even outside the directory. Such a
    /// file loses the permissions that the directories above it deny. A link that dangles or loops is an error.
    pub fn dereference(self) -> Self {
        Self { follows_links: true, ..self }
    }

    /// Adds or replaces one file and keeps the others, like `leaseward config put`. Creates the set if necessary.
    ///
    /// # Errors
    /// - [`Error::Config`] for an invalid path, mode, key or template.
    /// - [`Error::Refused`] if [`PublishRequest::if_version`] does not match, or a quota is exceeded.
    /// - `LW0403` without the role `publisher:SET`.
    /// - Otherwise as [`Client::write`].
    pub async fn file(self, path: &str, content: impl Into<Vec<u8>>) -> Result<u64> {
        self.edit(path, Some(content.into())).await
    }

    /// Removes one file or directory and keeps the others. It needs no key.
    ///
    /// # Errors
    /// As [`PublishRequest::file`], and `LW0404` if the path does not exist.
    pub async fn remove(self, path: &str) -> Result<u64> {
        self.edit(path, None).await
    }

    /// Replaces all files with those of a directory, like `leaseward config publish`. Uploads only new chunks. With a
    /// key, an encrypted copy is kept in [`std::env::temp_dir`] meanwhile.
    ///
    /// Repositories such as `.git` are left out. Each file loses the permissions that the directory denies, so the files
    /// of a directory with mode 700 are private.
    ///
    /// # Errors
    /// - As [`PublishRequest::file`].
    /// - [`Error::Config`] if the directory is unreadable, is empty, changes meanwhile, or has an entry that a set cannot
    ///   hold. Also if it is private, but other users can read the same files in the newest version.
    /// - [`Error::Refused`] if it is a member's directory or a pulled copy, and lacks the newest version.
    ///   [`PublishRequest::if_version`] overrides that.
    pub async fn directory(self, from: impl AsRef<Path>) -> Result<u64> {
        let head = self.head().await?;
        let from = from.as_ref();
        check_key(self.set.as_str(), head.spec.key.as_deref(), self.key.as_ref())?;

        let (this, dir, spec) = (self.clone(), from.to_owned(), Arc::clone(&head.spec));
        let (origin, top, mut scanned, encrypted) = blocking(move || {
            // Read this before the files, which a member may replace meanwhile.
            let origin =
                Origin::newest(Origin::all(&dir, this.set.as_str(), None), this.client.cluster_pin().lineage());
            let (scanned, encrypted) = this.scan(&dir, &spec)?;
            if spec.templates {
                check_syntax(Source::all(&scanned, this.key.as_ref()), None)?;
            }
            check_overlays(this.set.as_str(), spec.overlays, scanned.manifest())?;
            let top = SourceTop::of(&dir, origin.is_some());
            Ok((origin, top, scanned, encrypted))
        })
        .await?;

        let new = count_files(scanned.manifest(), &head.spec);
        if !self.allows_empty && new.synced == 0 {
            let old = count_files(&self.tree(&head).await?, &head.spec);
            let lost = if new.total == 0 { old.total } else { old.synced };
            if lost > 0 {
                let why = format!(
                    "{} has no files to sync, so members of config/{} would lose {lost} files: check the path, or \
                     call `allow_empty`",
                    from.display(),
                    self.set
                );
                return Err(Error::Config { code: Code::BadValue.as_str(), why });
            }
        }

        if encrypted.is_none()
            && top.keeps_private(scanned.manifest())
            && let Some(message) = top.narrow_scanned(&mut scanned, &self.tree(&head).await?)?
        {
            tracing::warn!(set = %self.set, "{message}");
        }

        let manifest = scanned.encoded_manifest().name();
        let parent = self.if_version.or(origin.as_ref().map(|origin| match head.version {
            Some(newest) if newest.manifest != manifest => origin.version,
            newest => newest.map_or(0, |newest| newest.number),
        }));
        let blobs = BTreeMap::from([(manifest, scanned.encoded_manifest().text().to_vec())]);
        let version = self.commit(&head, Upload { manifest, blobs, scanned: Some(scanned) }, parent).await?;
        if let Some(Err(error)) = origin.map(|origin| Origin { version, ..origin }.record_for_copy(from, None)) {
            tracing::debug!(set = %self.set, %error, "cannot record the published version for its directory");
        }
        Ok(version)
    }

    fn scan(&self, from: &Path, spec: &SetSpec) -> Result<(Scanned, Option<TempDir>)> {
        let from = &resolve_source(from)?;
        let excludes = Excludes::of_directory(from, &self.exclude, self.follows_links)?;
        let excludes = skip_ignored_special_files(excludes, &spec.ignore);
        let Some(key) = &self.key else {
            let rules = ScanRules::new(spec.xattrs, spec.links).following_links(self.follows_links);
            let mut scanned = rules.scan(from, None, &|path| excludes.keeps(from, path))?;
            refuse_sealed(self.set.as_str(), from, scanned.manifest())?;
            let narrowed = if self.keeps_modes { Vec::new() } else { narrow_scanned(&mut scanned) };
            if let Some(first) = narrowed.first() {
                tracing::warn!(set = %self.set, paths = narrowed.len(), first,
                    "world-writable paths are published without write permission for group and others");
            }
            return Ok((scanned, None));
        };
        let temp = TempDir::create()?;
        let tree = temp.0.join("tree");
        TreeEncryptor::new(key, spec.xattrs, spec.overlays).excluding(excludes).tree(from, &tree)?;
        Ok((ScanRules::new(spec.xattrs, spec.links).scan(&tree, None, &|_| true)?, Some(temp)))
    }

    async fn edit(&self, path: &str, content: Option<Vec<u8>>) -> Result<u64> {
        for _ in 1..EDIT_TRIES {
            match self.edit_once(path, content.clone()).await {
                Err(Error::Refused(Refusal::Version { .. })) if self.if_version.is_none() => {}
                done => return done,
            }
        }
        self.edit_once(path, content).await
    }

    async fn edit_once(&self, path: &str, content: Option<Vec<u8>>) -> Result<u64> {
        let head = self.head().await?;
        let current = head.version.map_or(0, |version| version.number);
        if let Some(expected) = self.if_version.filter(|expected| *expected != current) {
            return Err(
                Refusal::Version { kind: "config".into(), name: self.set.to_string(), expected, current }.into()
            );
        }

        let base = self.tree(&head).await?;
        if content.is_some() {
            check_key(self.set.as_str(), head.spec.key.as_deref(), self.key.as_ref())?;
            self.refuse_mixed_keys(&base, path).await?;
        }

        let (this, path, spec) = (self.clone(), path.to_owned(), Arc::clone(&head.spec));
        let upload = blocking(move || {
            if let Some(bytes) = content.as_ref().filter(|_| spec.templates && has_syntax(&path)) {
                let mode = match base.entry(&path).map(|entry| &entry.node) {
                    Some(ManifestNode::File { mode, .. }) => this.mode.or(Some(*mode)),
                    _ => this.mode,
                };
                let is_private = mode.is_some_and(|mode| mode & 0o077 == 0);
                check_syntax([Source::new(&path, bytes.clone(), is_private, this.key.as_ref())], None)?;
            }

            let mut edit = TreeEdit::new(&this.set, spec.key.as_deref(), &base);
            match (content, &this.key) {
                (None, _) => edit.remove(&path)?,
                (Some(bytes), None) => edit.put(&path, NewContent::Bytes(bytes), this.mode)?,
                (Some(bytes), Some(key)) => {
                    edit.put(&path, NewContent::Bytes(sealed_once(key, &path, bytes)?), this.mode)?;
                }
            }

            let (encoded, chunks) = edit.finish()?;
            let manifest = digest_of(&encoded);
            let blobs = chunks.into_iter().chain([encoded]).map(|blob| (digest_of(&blob), blob)).collect();
            Ok(Upload { manifest, blobs, scanned: None })
        });

        // The edit applies to `current`, so the commit must fail if another version was published meanwhile.
        self.commit(&head, upload.await?, Some(current)).await
    }

    /// All files of a version have the same key, so it is enough to check the smallest remaining file.
    async fn refuse_mixed_keys(&self, base: &Manifest, replaced: &str) -> Result<()> {
        let Some(key) = &self.key else { return Ok(()) };
        let others = base.entries.iter().filter_map(|entry| match &entry.node {
            ManifestNode::File { size, chunks, .. } if entry.path != replaced => Some((*size, &entry.path, chunks)),
            _ => None,
        });
        let Some((_, path, chunks)) = others.min_by_key(|(size, ..)| *size) else { return Ok(()) };
        let mut bytes = Vec::new();
        for chunk in chunks {
            bytes.extend(download(&self.client, chunk.digest).await?);
        }
        if has_other_key(key, path, bytes) {
            let why = format!("{path} of config/{} has another key: publish the whole directory instead", self.set);
            return Err(Error::Config { code: Code::Invalid.as_str(), why });
        }
        Ok(())
    }

    async fn head(&self) -> Result<SetView> {
        match self.client.request_any(&RpcRequest::SetHead(self.set.clone()), WRITE_WITHIN).await {
            Ok(RpcResponse::Set(view)) => Ok(view),
            Ok(other) => Err(unexpected(&other)),
            Err(Error::Failed { code, why }) => {
                Err(Error::Failed { code, why: format!("cannot publish config/{}: {why}", self.set) })
            }
            Err(error) => Err(error),
        }
    }

    async fn tree(&self, head: &SetView) -> Result<Manifest> {
        let Some(version) = head.version else { return Ok(Manifest::default()) };
        let encoded = download(&self.client, version.manifest).await?;
        blocking(move || Ok(manifest::decode(&encoded)?)).await
    }

    async fn commit(&self, head: &SetView, upload: Upload, parent: Option<u64>) -> Result<u64> {
        if let Some(newest) = head.version
            && self.if_changed
            && newest.manifest == upload.manifest
            && parent.is_none_or(|parent| parent == newest.number)
        {
            return Ok(newest.number);
        }

        // The voter validates the version, and fills in its size.
        let set =
            PublishSet { set: self.set.clone(), parent, manifest: upload.manifest, files: 0, bytes: 0, delta: None };
        let command = Command::Publish { sets: vec![set], author: self.author.clone(), message: self.message.clone() };

        let (upload, mut tries) = (Arc::new(upload), 1);
        loop {
            upload.send(&self.client).await?;
            match self.client.write_within(command.clone(), PUBLISH_STEP_TIMEOUT).await.map(|done| done.reply) {
                Ok(Reply::Versions(versions)) if versions.len() == 1 => return Ok(versions[0].1),
                Ok(other) => return Err(unexpected(&other)),
                Err(error) if error.code() == Code::ContentMissing && tries < UPLOAD_TRIES => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }
}

struct FileCount {
    total: usize,
    /// The files that do not match the policy's `ignore`.
    synced: usize,
}

fn count_files(tree: &Manifest, spec: &SetSpec) -> FileCount {
    let ignore = Patterns::new(&spec.ignore).unwrap_or_default();
    let files = tree.entries.iter().filter(|entry| !matches!(entry.node, ManifestNode::Directory { .. }));
    FileCount { total: files.clone().count(), synced: files.filter(|entry| !ignore.ignores(&entry.path)).count() }
}

/// A private directory that is removed when dropped.
struct TempDir(PathBuf);

impl TempDir {
    fn create() -> Result<Self> {
        let path = std::env::temp_dir().join(format!("leaseward-{:032x}", random::unique()));
        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => Ok(Self(path)),
            Err(error) => Err(Error::Config {
                code: Code::Io.as_str(),
                why: format!("cannot create {}: {error}", path.display()),
            }),
        }
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).ok();
    }
}
