//! Limits the disk usage of server and hook logs while they are being written.
//!
//! Invariant: the oldest lines are dropped without disturbing the writer or losing new output. Where the file system
//! can, the start of the file is cut out. Otherwise a hole frees its blocks, and the file keeps its length.

use std::fs::{
    File, {self},
};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use leaseward_os::spawn_blocking;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::time::sleep;
use tracing::warn;

use crate::limits::{LOG_BYTES_MAX, LOG_CHECK_INTERVAL};

/// Disk space is freed in multiples of this size.
const BLOCK: u64 = 4096;

/// Trims every log in a directory periodically, until it is cancelled.
pub(crate) async fn run(dir: PathBuf) {
    loop {
        sleep(LOG_CHECK_INTERVAL).await;
        let dir = dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || trim_all(&dir)).await {
            warn!(%error, "failed to trim the server logs");
        }
    }
}

/// Returns the first error, but goes on after it: one log that cannot be trimmed must not let the others grow.
fn trim_all(dir: &Path) -> io::Result<()> {
    let mut result = Ok(());
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            result = result.and(trim(&path));
        }
    }
    result
}

fn trim(path: &Path) -> io::Result<()> {
    let meta = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_file() => meta,
        Ok(_) => return Ok(()),
        // The log has just been rotated.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };

    // Count the allocated 512-byte blocks, because a file with a hole keeps its length.
    if meta.blocks() * 512 <= LOG_BYTES_MAX {
        return Ok(());
    }

    let log = File::options().write(true).open(path)?;
    let keep_from = (meta.len().saturating_sub(LOG_BYTES_MAX / 2)) / BLOCK * BLOCK;
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let cut = fallocate(&log, FallocateFlags::COLLAPSE_RANGE, 0, keep_from);
    match cut.or_else(|_| fallocate(&log, punch, 0, keep_from)) {
        Ok(()) => Ok(()),
        // The file system supports neither, so the whole log is dropped. That is safe because writers append.
        Err(rustix::io::Errno::OPNOTSUPP) => log.set_len(0),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, SeekFrom, Write};

    use super::*;

    #[test]
    fn trim_drops_the_oldest_lines() {
        let dir = tempfile::tempdir().unwrap();
        let (long, short) = (dir.path().join("long.log"), dir.path().join("short.log"));
        let mut log = File::create(&long).unwrap();
        let line = [b'x'; 1 << 20];
        for _ in 0..(LOG_BYTES_MAX >> 20) + 4 {
            log.write_all(&line).unwrap();
        }
        log.write_all(b"the last line\n").unwrap();
        fs::write(&short, "short\n").unwrap();
        trim_all(dir.path()).unwrap();
        let meta = fs::metadata(&long).unwrap();
        assert!(meta.blocks() * 512 <= LOG_BYTES_MAX / 2 + (2 << 20), "{} blocks", meta.blocks());
        assert_eq!(fs::read(&short).unwrap(), b"short\n");
        if meta.len() > 0 {
            log.seek(SeekFrom::End(0)).unwrap();
            log.write_all(b"and on\n").unwrap();
            let text = fs::read(&long).unwrap();
            assert!(text.ends_with(b"x\x74he last line\nand on\n".as_slice()));
        }
    }
}
