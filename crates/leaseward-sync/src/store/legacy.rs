//! Migrates a legacy store with one file per blob (`ab/cdef…`) to packs when it is opened.
//!
//! Invariants:
//! - A file is removed only if its blob is durable in a pack, or corrupt.
//! - A full disk does not prevent startup. Migration resumes at the next start.

use leaseward_state::config::Digest;
use tracing::warn;

use super::{BlobStore, is_damage};
use crate::error::{Error, Result, at};
use crate::fs::dir::{Dir, Kind, kind};
use crate::limits::FRAMES_BYTES_MAX;

/// Migrates any blobs in the legacy format.
pub(super) fn migrate(store: &BlobStore) -> Result<()> {
    store.root.remove_tree("tmp")?;
    for shard in store.root.names()? {
        let is_shard = shard.len() == 2 && store.root.stat(&shard)?.is_some_and(|stat| kind(&stat) == Kind::Directory);
        if is_shard {
            match migrate_shard(store, &store.root.child(&shard)?, &shard.to_string_lossy()) {
                Ok(()) => store.root.remove_tree(&shard)?,
                // A voter must start even without its content.
                Err(error @ Error::DiskFull { .. }) => {
                    warn!(%error,
                        "no space to migrate legacy blobs to packs; free space and restart to make them available");
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

fn migrate_shard(store: &BlobStore, shard: &Dir, name: &str) -> Result<()> {
    let (mut frames, mut bytes) = (Vec::new(), 0);
    for file in shard.names()? {
        let Some(digest) = file.to_str().and_then(|rest| Digest::parse(&format!("{name}{rest}"))) else { continue };
        let path = shard.path().join(&file);
        let frame = std::fs::read(&path).map_err(at("read", &path));
        let frame = match frame.and_then(|frame| crate::format::frame::unpack(digest, &frame, &path).map(|_| frame)) {
            Ok(frame) => frame,
            Err(error) if is_damage(&error) => {
                warn!(%error, "skipping a corrupt blob during migration");
                continue;
            }
            Err(error) => return Err(error),
        };
        bytes += frame.len();
        frames.push((digest, frame));
        if bytes > FRAMES_BYTES_MAX {
            put(store, &frames)?;
            (frames, bytes) = (Vec::new(), 0);
        }
    }
    put(store, &frames)?;
    store.settle()
}

fn put(store: &BlobStore, frames: &[(Digest, Vec<u8>)]) -> Result<()> {
    // Migration may use half of the reserve, because it frees as much as it writes.
    store.write(frames.iter().map(|(digest, frame)| Ok((*digest, frame.into()))), store.floor / 2)
}
