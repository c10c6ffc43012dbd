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

use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse, SetView};
use leaseward_state::config::{Chunk, Digest, Manifest, ManifestNode};
use leaseward_state::{Code, Revision, SetName};
use leaseward_sync::digest_of;
use leaseward_sync::format::{frame, manifest};
use leaseward_sync::limits::{BLOB_BYTES_MAX, CORRUPT_TRIES, FRAMES_ASKED_MAX};
use leaseward_sync::member::{Blob, GivenBy, Source};
use tokio::time::{interval, sleep};
use tracing::debug;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::fetch::FromVoters;
use crate::limits::{CONFIG_FILE_BYTES_MAX, CONFIG_RETRY, VIEW_WITHIN, WRITE_WITHIN};

/// How often it is looked whether renewals go to another node by now. Nothing is asked for it.
const LOOK_EACH: Duration = Duration::from_millis(250);

/// The result of looking up the watched path in a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FileLookup {
    /// The file.
    File(FileAt),
    /// Nothing that it could use, with code and reason.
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
    source: FromVoters,
    set: SetName,
    path: String,
    known: Revision,
    /// The newest that was ever known: of a set that is gone nothing is, and a voter that is behind still has it.
    newest: Revision,
    /// The manifest that was looked at last, and what it has: a set changes more often than its content.
    looked_at: Option<(Digest, FileLookup)>,
    /// The file that was fetched last.
    fetched: Option<(Digest, Arc<Vec<u8>>)>,
}

impl FileFollower {
    pub(crate) fn new(client: Client, set: SetName, path: String) -> Self {
        let source = FromVoters::of(&client);
        Self { client, source, set, path, known: Revision(0), newest: Revision(0), looked_at: None, fetched: None }
    }

    pub(crate) fn set(&self) -> &SetName {
        &self.set
    }

    /// Returns the set as it is now.
    ///
    /// # Errors
    /// [`Error`], if nobody can say it.
    pub(crate) async fn now(&self) -> Result<SetView> {
        let ask = RpcRequest::Set { set: self.set.clone(), known: None };
        match self.client.ask(&ask, WRITE_WITHIN).await? {
            RpcResponse::Set(view) => Ok(view),
            other => Err(Error::Failed {
                code: Code::MalformedMessage.into(),
                why: format!("unexpected response: {other:?}"),
            }),
        }
    }

    /// Waits until the set is another one than what was [`FileFollower::done`] with. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Failed`] if the cluster refuses to speak with this program.
    pub(crate) async fn news(&self) -> Result<SetView> {
        let ask = RpcRequest::Set { set: self.set.clone(), known: Some(self.known) };
        let mut pause = CONFIG_RETRY.0;
        loop {
            let turn = self.client.turn();
            let answer = tokio::select! {
                answer = self.client.ask_once(&ask, VIEW_WITHIN) => answer,
                () = self.moved_on(turn) => continue,
            };
            match answer {
                Ok(RpcResponse::Set(view)) => {
                    // A voter that is behind must not take us back; a set that is gone has no revision.
                    if is_news(view.revision, self.known, self.newest) {
                        return Ok(view);
                    }
                    if view.revision <= self.known {
                        pause = CONFIG_RETRY.0;
                        continue;
                    }
                    debug!(set = %self.set, "voter is behind and still has the deleted set");
                    self.client.rotate(turn).await;
                }
                // It speaks another protocol, and will tomorrow. Other refusals are those of a node that stops.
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
            sleep(pause).await;
            pause = (pause * 2).min(CONFIG_RETRY.1);
        }
    }

    /// Says that a view has been dealt with: the next news are later ones.
    pub(crate) fn done(&mut self, view: &SetView) {
        self.known = view.revision;
        self.newest = self.newest.max(view.revision);
    }

    /// Waits until the client speaks with another node than it did.
    async fn moved_on(&self, turn: usize) {
        let mut look = interval(LOOK_EACH);
        while self.client.turn() == turn {
            look.tick().await;
        }
    }

    /// Returns what a version has for this program. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Failed`] if nobody gives its manifest now.
    pub(crate) async fn find(&mut self, view: &SetView, version: Digest) -> Result<FileLookup> {
        if view.spec.templates || view.spec.key.is_some() {
            let what = if view.spec.key.is_some() { "is encrypted" } else { "uses templates" };
            let why = format!("config/{} {what}, so programs cannot watch it; move the file to a plain set", self.set);
            return Ok(FileLookup::Unusable(Code::SetNotWatchable.as_str(), why));
        }
        if let Some((digest, found)) = &self.looked_at
            && *digest == version
        {
            return Ok(found.clone());
        }
        let found = match manifest::decode(&self.blob(version).await?) {
            Ok(tree) => look(&tree, &self.path),
            Err(error) => FileLookup::Unusable(error.code(), error.to_string()),
        };
        self.looked_at = Some((version, found.clone()));
        Ok(found)
    }

    /// Fetches a file and verifies it. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Failed`] if nobody gives it now.
    pub(crate) async fn fetch(&mut self, file: &FileAt) -> Result<Arc<Vec<u8>>> {
        if let Some((_, bytes)) = self.fetched.as_ref().filter(|(digest, _)| *digest == file.digest) {
            return Ok(Arc::clone(bytes));
        }
        let pieces = self.blobs(file.chunks.iter().map(|chunk| chunk.digest).collect(), CONFIG_FILE_BYTES_MAX).await?;
        let bytes = joined(file, &pieces).map(Arc::new).ok_or_else(|| {
            let why = format!("the chunks of `{}` in config/{} do not match the manifest", self.path, self.set);
            Error::Failed { code: Code::DigestMismatch.into(), why }
        })?;
        self.fetched = Some((file.digest, Arc::clone(&bytes)));
        Ok(bytes)
    }

    async fn blob(&self, digest: Digest) -> Result<Vec<u8>> {
        let mut got = self.blobs(BTreeSet::from([digest]), BLOB_BYTES_MAX as u64).await?;
        Ok(got.remove(&digest).unwrap_or_default())
    }

    /// Fetches blobs and verifies them. All of them together have at most so many bytes.
    async fn blobs(&self, wanted: BTreeSet<Digest>, bytes_max: u64) -> Result<BTreeMap<Digest, Vec<u8>>> {
        let failed = |code: &str, why: String| Error::Failed { code: code.into(), why };
        let mut left: Vec<Digest> = wanted.into_iter().collect();
        let mut got = BTreeMap::new();
        let (mut turn, mut all) = (0, 0);
        while !left.is_empty() {
            let some = &left[..left.len().min(FRAMES_ASKED_MAX)];
            let asked = self.source.fetch_many(some, turn).await;
            let GivenBy { who, given } =
                asked.map_err(|error| failed(Code::ContentMissing.as_str(), error.to_string()))?;
            if given.is_empty() {
                return Err(failed(
                    Code::ContentMissing.as_str(),
                    format!("{who} returned none of the requested blobs"),
                ));
            }
            for (digest, blob) in given {
                match opened(digest, blob) {
                    Ok(bytes) => {
                        all += bytes.len() as u64;
                        if all > bytes_max {
                            return Err(failed(
                                Code::SetTooLarge.as_str(),
                                format!("the content exceeds the limit of {bytes_max} bytes"),
                            ));
                        }
                        got.insert(digest, bytes);
                    }
                    Err(error) => {
                        // Another voter may have a good copy.
                        debug!(set = %self.set, %error, "rejected a corrupt blob from a voter");
                        self.source.refuse(&who, &error.to_string());
                        turn += 1;
                        if turn > CORRUPT_TRIES {
                            return Err(failed(error.code(), error.to_string()));
                        }
                    }
                }
            }
            left.retain(|digest| !got.contains_key(digest));
        }
        Ok(got)
    }
}

/// Returns a file from its pieces, if they make it.
fn joined(file: &FileAt, pieces: &BTreeMap<Digest, Vec<u8>>) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(file.size as usize);
    for chunk in &file.chunks {
        // A piece may stand in a file many times: only as long as it says it cannot fill the memory.
        let piece = pieces.get(&chunk.digest).filter(|piece| piece.len() as u64 == u64::from(chunk.size))?;
        bytes.extend_from_slice(piece);
    }
    (digest_of(&bytes) == file.digest).then_some(bytes)
}

/// Returns the plain bytes of a blob, if they are what its name says.
fn opened(digest: Digest, blob: Blob) -> leaseward_sync::Result<Vec<u8>> {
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

/// Returns what a tree has at a path for a program.
fn look(tree: &Manifest, path: &str) -> FileLookup {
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

/// Returns whether a view of this revision says something later than what is `known`: zero of a set that is gone.
fn is_news(revision: Revision, known: Revision, newest: Revision) -> bool {
    let is_gone = revision == Revision(0) && known > Revision(0);
    is_gone || revision > newest
}

#[cfg(test)]
mod tests {
    use leaseward_state::config::ManifestEntry;

    use super::*;

    #[test]
    fn only_a_plain_file_of_a_bounded_size_is_for_a_program() {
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
        assert!(matches!(look(&tree, "d/a.toml"), FileLookup::File(found) if found.digest == digest));
        for (path, code) in [("d", "LW0815"), ("link.toml", "LW0815"), ("large.toml", "LW0808"), ("a.toml", "LW0404")] {
            assert!(matches!(look(&tree, path), FileLookup::Unusable(found, _) if found == code), "{path}");
        }
    }

    #[test]
    fn only_the_right_pieces_make_a_file() {
        let chunk = |text: &str, size: u32| Chunk { digest: digest_of(text.as_bytes()), size };
        let file = |chunks: Vec<Chunk>| FileAt { digest: digest_of(b"abab"), size: 4, chunks };
        let pieces = |all: &[&str]| {
            all.iter().map(|text| (digest_of(text.as_bytes()), text.as_bytes().to_vec())).collect::<BTreeMap<_, _>>()
        };
        let ab = pieces(&["ab"]);
        assert_eq!(joined(&file(vec![chunk("ab", 2), chunk("ab", 2)]), &ab).unwrap(), b"abab");
        assert_eq!(joined(&file(vec![chunk("ab", 2)]), &ab), None, "half of it");
        assert_eq!(joined(&file(vec![chunk("ab", 2), chunk("x", 2)]), &ab), None, "one is not there");
        assert_eq!(joined(&file(vec![chunk("abab", 1)]), &pieces(&["abab"])), None, "longer than it says");
    }

    #[test]
    fn bytes_with_another_name_are_refused() {
        let (right, wrong) = (digest_of(b"right"), Digest([9; 32]));
        let frame = || Blob::Frame(frame::pack(b"right").unwrap().into());
        assert_eq!(opened(right, frame()).unwrap(), b"right");
        assert_eq!(opened(right, Blob::Plain(b"right".to_vec())).unwrap(), b"right");
        for blob in [frame(), Blob::Plain(b"right".to_vec()), Blob::Frame(vec![1, 2, 3].into())] {
            assert_eq!(opened(wrong, blob).unwrap_err().code(), "LW0802");
        }
    }

    #[test]
    fn after_a_removal_a_voter_that_is_behind_takes_nobody_back() {
        let [none, five, six] = [0, 5, 6].map(Revision);
        assert!(is_news(five, none, none) && is_news(six, five, five) && !is_news(five, five, five));
        assert!(is_news(none, five, five), "it is gone");
        assert!(!is_news(none, none, five) && !is_news(five, none, five), "what was removed is heard of again");
        assert!(is_news(six, none, five), "it was made anew");
    }
}
