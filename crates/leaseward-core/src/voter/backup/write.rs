//! Writes a state and its content as a backup.
//!
//! Invariant: every version in the backup has all of its content. A version whose content is lost is omitted and
//! recorded as such, so that it does not cost the backup of everything else.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;

use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::config::{Digest, Version};
use leaseward_state::{Code, State, UnixMillis};
use leaseward_sync::DigestSet;
use leaseward_sync::format::{frame, manifest};
use tracing::warn;

use super::format::{Head, Writer};

/// Takes a blob in its stored form.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Digest, &[u8]) -> io::Result<()>;

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    /// The content does not exist or is invalid: another attempt would fail too.
    #[error("{0}")]
    Lost(String),
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// The outcome of building or fetching a version.
#[derive(PartialEq, Eq)]
pub(super) enum Completion {
    Complete,
    /// Only reading it shows whether content is lost.
    Unverified,
    /// This node's disk is full or failing, so missing content does not count as lost.
    DiskFailed,
}

impl Completion {
    /// Returns what an error with this code means.
    pub(super) fn after(code: &str) -> Self {
        if matches!(Code::parse(code), Some(Code::Io | Code::DiskFull | Code::NoSpaceForVersion)) {
            Self::DiskFailed
        } else {
            Self::Unverified
        }
    }
}

/// Where the content comes from. The methods block.
pub(super) trait Source {
    /// Builds or fetches the content of a version.
    fn complete(&self, version: &Version) -> Completion;

    /// Passes each of these blobs to `sink`.
    fn read(&self, digests: Vec<Digest>, sink: Sink<'_>) -> Result<(), ReadError>;
}

/// Returns `state` without the versions whose content is lost.
fn restorable(state: &State, source: &impl Source) -> io::Result<State> {
    let mut lost = BTreeSet::new();
    for version in distinct_versions(state).filter(|version| source.complete(version) == Completion::Unverified) {
        match read_version(source, version, &mut DigestSet::default(), &mut |_, _| Ok(())) {
            Ok(()) => {}
            Err(ReadError::Lost(why)) => {
                warn!(
                    version = version.number, manifest = %version.manifest, why,
                    "{}: the backup omits a config version", Code::ContentMissing
                );
                lost.insert(version.manifest);
            }
            Err(ReadError::Failed(error)) => return Err(error),
        }
    }
    Ok(state.without_manifests(&lost))
}

pub(super) fn write<W: Write>(out: W, cluster: u128, state: &State, source: &impl Source) -> io::Result<W> {
    let state = restorable(state, source)?;
    let head = Head {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster,
        generation: state.generation(),
        revision: state.revision(),
        feature_level: state.feature_level(),
        at: UnixMillis(wall_millis()),
    };

    let mut writer = Writer::new(out, &head)?;
    for record in state.records() {
        writer.record(&record)?;
    }

    let mut written = DigestSet::default();
    for version in distinct_versions(&state) {
        read_version(source, version, &mut written, &mut |digest, stored| writer.blob(digest, stored))
            .map_err(io::Error::other)?;
    }
    writer.finish()
}

/// Returns one version for each manifest. Within a set they ascend, so the base of a delta comes first.
fn distinct_versions(state: &State) -> impl Iterator<Item = &Version> {
    let mut seen = DigestSet::default();
    state
        .sets()
        .flat_map(|(_, set)| set.versions.values())
        .map(AsRef::as_ref)
        .filter(move |version: &&Version| seen.insert(version.manifest))
}

/// Passes the blobs of a version that are not `done` yet to `sink`.
fn read_version(
    source: &impl Source,
    version: &Version,
    done: &mut DigestSet,
    sink: Sink<'_>,
) -> Result<(), ReadError> {
    let mut chunks = Ok(BTreeSet::new());
    // Read even if done: a file may hold the very bytes of a manifest.
    source.read(vec![version.manifest], &mut |name, stored| {
        let plain = frame::unpack(name, stored, Path::new("a manifest")).map_err(io::Error::other)?;
        chunks = manifest::decode(&plain).map(|tree| tree.chunk_names());
        if done.insert(name) { sink(name, stored) } else { Ok(()) }
    })?;
    let chunks = chunks.map_err(|error| ReadError::Lost(error.to_string()))?;
    source.read(chunks.into_iter().filter(|digest| done.insert(*digest)).collect(), sink)
}
