//! Long-polls for new versions of a config set, and fetches the watched file.
//!
//! Invariants:
//! - All content is verified against its digest. Memory use is bounded, whatever a voter sends.
//! - An idle watch sends one request every 10 s. It leaves an unresponsive voter for the one that serves its renewals.
//!
//! Overlays are not applied, and symlinks are not followed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse, SetView, VersionOrder};
use leaseward_state::config::{Chunk, Digest, EarlierVersionPoll, Manifest, ManifestNode};
use leaseward_state::poll::Respond;
use leaseward_state::{Code, Revision, SetName};
use leaseward_sync::digest_of;
use leaseward_sync::format::{frame, manifest};
use leaseward_sync::limits::{BLOB_BYTES_MAX, CORRUPT_TRIES, FRAMES_PER_REQUEST_MAX};
use leaseward_sync::member::{Blob, Source, Supplied};
use tokio::time::{interval, sleep};
use tracing::debug;

use crate::client::Client;
use crate::client::negotiate::unexpected;
use crate::error::{Error, Result};
use crate::fetch::VoterSource;
use crate::limits::{CONFIG_FILE_BYTES_MAX, CONFIG_RETRY, VIEW_WITHIN, WRITE_WITHIN};

/// How often the follower checks whether renewals have moved to another node. The check sends no request.
const NODE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The result of looking up the watched path in a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FileLookup {
    /// The file.
    File(FileAt),
    /// The path is unusable, with the error code and the reason.
    Unusable(&'static str, String),
}

/// A file in a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileAt {
    pub(crate) digest: Digest,
    size: u64,
    chunks: Vec<Chunk>,
}

/// Follows one file.
pub(crate) struct FileFollower {
    client: Client,
    source: VoterSource,
    set: SetName,
    path: String,
    processed: Revision,
    /// The highest revision seen. A deleted set has no revision, and a lagging voter may still return the set.
    newest: Revision,
    /// The last manifest and its lookup result. A set changes more often than its content.
    last_lookup: Option<(Digest, FileLookup)>,
    /// The file that was fetched last.
    fetched: Option<(Digest, Arc<Vec<u8>>)>,
}

impl FileFollower {
    pub(crate) fn new(client: Client, set: SetName, path: String) -> Self {
        let source = VoterSource::new(&client);
        Self {
            client,
            source,
            set,
            path,
            processed: Revision(0),
            newest: Revision(0),
            last_lookup: None,
            fetched: None,
        }
    }

    pub(crate) fn set(&self) -> &SetName {
        &self.set
    }

    /// Returns the current view of the set.
    ///
    /// # Errors
    /// [`Error`] if no node returns it.
    pub(crate) async fn now(&self) -> Result<SetView> {
        let request = RpcRequest::Set { set: self.set.clone(), known: None };
        match self.client.ask(&request, WRITE_WITHIN).await? {
            RpcResponse::Set(view) => Ok(view),
            other => Err(Error::Failed {
                code: Code::MalformedMessage.into(),
                why: format!("unexpected response: {other:?}"),
            }),
        }
    }

    /// Returns the newest retained version below `number`, if the program may read it.
    pub(super) async fn version_before(&self, number: u64) -> Result<Option<VersionOrder>> {
        let request = RpcRequest::Poll(EarlierVersionPoll(self.set.clone(), number).into());
        match self.client.request_any(&request, WRITE_WITHIN).await {
            Ok(RpcResponse::Polled(bytes)) => Ok(EarlierVersionPoll::decode(bytes.as_slice()).flatten()),
            Ok(other) => Err(unexpected(&other)),
            Err(error) if error.code() == Code::PermissionDenied => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits until the set differs from the view last passed to [`FileFollower::done`]. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Failed`] if the cluster rejects this client.
    pub(crate) async fn next_view(&self) -> Result<SetView> {
        let request = RpcRequest::Set { set: self.set.clone(), known: Some(self.processed) };
        let mut backoff = Backoff::new(CONFIG_RETRY.0, CONFIG_RETRY.1);
        loop {
            let turn = self.client.turn();
            let response = tokio::select! {
                response = self.client.ask_once(&request, VIEW_WITHIN) => response,
                () = self.switched_nodes(turn) => continue,
            };

            match response {
                Ok(RpcResponse::Set(view)) => {
                    // Ignores the older view of a lagging voter. A deleted set has no revision.
                    if is_newer(view.revision, self.processed, self.newest) {
                        return Ok(view);
                    }
                    if view.revision <= self.processed {
                        backoff.reset();
                        continue;
                    }
                    debug!(set = %self.set, "voter is behind and still has the deleted set");
                    self.client.rotate(turn).await;
                }
                // A protocol mismatch is permanent. Other refusals come from a node that is stopping.
                Err(CallError::Refused { code, why }) if code == Code::ProtocolVersion => {
                    return Err(Error::Failed { code, why });
                }
                Ok(RpcResponse::Failed { code, why }) | Err(CallError::Refused { code, why })
                    if code == Code::Unauthenticated || code == Code::PermissionDenied =>
                {
                    return Err(Error::Failed { code, why });
                }
                Ok(other) => {
                    debug!(set = %self.set, ?other, "unexpected response to a poll for config versions");
                    self.client.rotate(turn).await;
                }
                Err(error) => debug!(set = %self.set, %error, "failed to poll for config versions"),
            }

            sleep(backoff.fail()).await;
        }
    }

    /// Marks a view as handled, so that the next poll waits for a later one.
    pub(crate) fn done(&mut self, view: &SetView) {
        self.processed = view.revision;
        self.newest = self.newest.max(view.revision);
    }

    /// Waits until the client has moved to another node.
    async fn switched_nodes(&self, turn: usize) {
        let mut checks = interval(NODE_CHECK_INTERVAL);
        while self.client.turn() == turn {
            checks.tick().await;
        }
    }

    /// Looks up the watched path in a version. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Failed`] if no voter supplies the manifest.
    pub(crate) async fn find(&mut self, view: &SetView, version: Digest) -> Result<FileLookup> {
        if view.spec.templates || view.spec.key.is_some() {
            let feature = if view.spec.key.is_some() { "is encrypted" } else { "uses templates" };
            let reason =
                format!("config/{} {feature}, so programs cannot watch it; move the file to a plain set", self.set);
            return Ok(FileLookup::Unusable(Code::SetNotWatchable.as_str(), reason));
        }

        if let Some((digest, result)) = &self.last_lookup
            && *digest == version
        {
            return Ok(result.clone());
        }

        let result = match manifest::decode(&self.blob(version).await?) {
            Ok(tree) => lookup(&tree, &self.path),
            Err(error) => FileLookup::Unusable(error.code(), error.to_string()),
        };
        self.last_lookup = Some((version, result.clone()));
        Ok(result)
    }

    /// Fetches a file and verifies it. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Failed`] if no voter supplies the content.
    pub(crate) async fn fetch(&mut self, file: &FileAt) -> Result<Arc<Vec<u8>>> {
        if let Some((_, bytes)) = self.fetched.as_ref().filter(|(digest, _)| *digest == file.digest) {
            return Ok(Arc::clone(bytes));
        }
        let fetched_chunks =
            self.blobs(file.chunks.iter().map(|chunk| chunk.digest).collect(), CONFIG_FILE_BYTES_MAX).await?;
        let bytes = assemble(file, &fetched_chunks).map(Arc::new).ok_or_else(|| {
            let why = format!("the chunks of `{}` in config/{} do not match the manifest", self.path, self.set);
            Error::Failed { code: Code::DigestMismatch.into(), why }
        })?;
        self.fetched = Some((file.digest, Arc::clone(&bytes)));
        Ok(bytes)
    }

    async fn blob(&self, digest: Digest) -> Result<Vec<u8>> {
        let mut verified = self.blobs(BTreeSet::from([digest]), BLOB_BYTES_MAX as u64).await?;
        Ok(verified.remove(&digest).unwrap_or_default())
    }

    /// Fetches and verifies blobs whose total size is at most `bytes_max`.
    async fn blobs(&self, digests: BTreeSet<Digest>, bytes_max: u64) -> Result<BTreeMap<Digest, Vec<u8>>> {
        let failed = |code: &str, why: String| Error::Failed { code: code.into(), why };
        let mut left: Vec<Digest> = digests.into_iter().collect();
        let mut verified = BTreeMap::new();
        let (mut turn, mut total_bytes) = (0, 0);

        while !left.is_empty() {
            let batch = &left[..left.len().min(FRAMES_PER_REQUEST_MAX)];
            let response = self.source.fetch_many(batch, turn).await;
            let Supplied { who: voter, given: blobs } =
                response.map_err(|error| failed(Code::ContentMissing.as_str(), error.to_string()))?;
            if blobs.is_empty() {
                return Err(failed(
                    Code::ContentMissing.as_str(),
                    format!("{voter} returned none of the requested blobs"),
                ));
            }

            for (digest, blob) in blobs {
                match decode_verified(digest, blob) {
                    Ok(bytes) => {
                        total_bytes += bytes.len() as u64;
                        if total_bytes > bytes_max {
                            return Err(failed(
                                Code::SetTooLarge.as_str(),
                                format!("the content exceeds the limit of {bytes_max} bytes"),
                            ));
                        }
                        verified.insert(digest, bytes);
                    }
                    Err(error) => {
                        // Another voter may have a good copy.
                        debug!(set = %self.set, %error, "rejected a corrupt blob from a voter");
                        self.source.refuse(&voter, &error.to_string());
                        turn += 1;
                        if turn > CORRUPT_TRIES {
                            return Err(failed(error.code(), error.to_string()));
                        }
                    }
                }
            }

            left.retain(|digest| !verified.contains_key(digest));
        }
        Ok(verified)
    }
}

/// Assembles a file from its chunks. Returns `None` if they do not match the manifest.
fn assemble(file: &FileAt, fetched_chunks: &BTreeMap<Digest, Vec<u8>>) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(file.size as usize);
    for chunk in &file.chunks {
        // A chunk can occur many times, so its length is checked to bound memory use.
        let data = fetched_chunks.get(&chunk.digest).filter(|data| data.len() as u64 == u64::from(chunk.size))?;
        bytes.extend_from_slice(data);
    }
    (digest_of(&bytes) == file.digest).then_some(bytes)
}

/// Decodes a blob and verifies its digest.
fn decode_verified(digest: Digest, blob: Blob) -> leaseward_sync::Result<Vec<u8>> {
    let origin = Path::new("a voter");
    match blob {
        Blob::Frame(bytes) => frame::unpack(digest, bytes.as_slice(), origin),
        Blob::Plain(bytes) if digest_of(&bytes) == digest => Ok(bytes),
        Blob::Plain(_) => {
            let why = "digest mismatch";
            Err(leaseward_sync::Error::BlobCorrupt { path: origin.to_owned(), digest, why })
        }
    }
}

/// Looks up a path in a manifest.
fn lookup(tree: &Manifest, path: &str) -> FileLookup {
    match tree.entries.iter().find(|entry| entry.path == path).map(|entry| &entry.node) {
        Some(ManifestNode::File { size, .. }) if *size > CONFIG_FILE_BYTES_MAX => FileLookup::Unusable(
            Code::SetTooLarge.as_str(),
            format!("`{path}` has {size} bytes; the limit for a watched file is {CONFIG_FILE_BYTES_MAX}"),
        ),
        Some(ManifestNode::File { size, digest, chunks, .. }) => {
            FileLookup::File(FileAt { digest: *digest, size: *size, chunks: chunks.clone() })
        }
        Some(ManifestNode::Directory { .. }) => {
            FileLookup::Unusable(Code::UnreadableConfig.as_str(), format!("`{path}` is a directory"))
        }
        Some(ManifestNode::Symlink { target }) => FileLookup::Unusable(
            Code::UnreadableConfig.as_str(),
            format!("`{path}` is a symlink to `{target}`: watch that file instead"),
        ),
        None => FileLookup::Unusable(Code::NotFound.as_str(), format!("the version has no file `{path}`")),
    }
}

/// Returns whether a view at `revision` is newer than `processed`. A deleted set has revision 0.
fn is_newer(revision: Revision, processed: Revision, newest: Revision) -> bool {
    let is_deleted = revision == Revision(0) && processed > Revision(0);
    is_deleted || revision > newest
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use leaseward_state::config::ManifestEntry;

    use super::*;

    #[test]
    fn only_regular_files_of_bounded_size_can_be_watched() {
        let digest = Digest([1; 32]);
        let file = |size: u64| ManifestNode::File { mode: 0o644, size, digest, chunks: Vec::new() };
        let at = |path: &str, node: ManifestNode| ManifestEntry { path: path.into(), node };
        let tree = Manifest {
            xattrs: None,
            entries: vec![
                at("d", ManifestNode::Directory { mode: 0o755 }),
                at("d/a.toml", file(CONFIG_FILE_BYTES_MAX)),
                at("large.toml", file(CONFIG_FILE_BYTES_MAX + 1)),
                at("link.toml", ManifestNode::Symlink { target: "d/a.toml".into() }),
            ],
        };
        assert_matches!(lookup(&tree, "d/a.toml"), FileLookup::File(found) if found.digest == digest);
        for (path, code) in [("d", "LW0815"), ("link.toml", "LW0815"), ("large.toml", "LW0808"), ("a.toml", "LW0404")] {
            assert_matches!(lookup(&tree, path), FileLookup::Unusable(found, _) if found == code, "{path}");
        }
    }

    #[test]
    fn file_is_assembled_only_from_matching_chunks() {
        let chunk = |text: &str, size: u32| Chunk { digest: digest_of(text.as_bytes()), size };
        let file = |chunks: Vec<Chunk>| FileAt { digest: digest_of(b"abab"), size: 4, chunks };
        let fetched_chunks = |texts: &[&str]| {
            texts.iter().map(|text| (digest_of(text.as_bytes()), text.as_bytes().to_vec())).collect::<BTreeMap<_, _>>()
        };
        let ab = fetched_chunks(&["ab"]);
        assert_eq!(assemble(&file(vec![chunk("ab", 2), chunk("ab", 2)]), &ab).unwrap(), b"abab");
        assert_eq!(assemble(&file(vec![chunk("ab", 2)]), &ab), None, "the file is incomplete");
        assert_eq!(assemble(&file(vec![chunk("ab", 2), chunk("x", 2)]), &ab), None, "a chunk is missing");
        assert_eq!(
            assemble(&file(vec![chunk("abab", 1)]), &fetched_chunks(&["abab"])),
            None,
            "a chunk exceeds its declared size"
        );
    }

    #[test]
    fn blob_with_a_wrong_digest_is_rejected() {
        let (right, wrong) = (digest_of(b"right"), Digest([9; 32]));
        let frame = || Blob::Frame(frame::pack(b"right").unwrap().into());
        assert_eq!(decode_verified(right, frame()).unwrap(), b"right");
        assert_eq!(decode_verified(right, Blob::Plain(b"right".to_vec())).unwrap(), b"right");
        for blob in [frame(), Blob::Plain(b"right".to_vec()), Blob::Frame(vec![1, 2, 3].into())] {
            assert_eq!(decode_verified(wrong, blob).unwrap_err().code(), "LW0802");
        }
    }

    #[test]
    fn lagging_voter_does_not_revive_a_deleted_set() {
        let [none, five, six] = [0, 5, 6].map(Revision);
        assert!(is_newer(five, none, none) && is_newer(six, five, five) && !is_newer(five, five, five));
        assert!(is_newer(none, five, five), "the set was deleted");
        assert!(!is_newer(none, none, five) && !is_newer(five, none, five), "a stale view revived the deleted set");
        assert!(is_newer(six, none, five), "the set was recreated");
    }
}
