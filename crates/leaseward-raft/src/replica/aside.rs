//! Moves a node's old files into a subdirectory of its data directory, such as `generation-0`.
//!
//! Invariants:
//! - Nothing is deleted or overwritten, and the files of two occasions are never mixed.
//! - An interrupted move continues in the same subdirectory, which gets its name last.
//! - The agent's files, the certificates, the backups and the audit log stay.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::database::mark;
use crate::replica::health::marker::{MARKER, SUPERSEDED};
use crate::runtime::disk::sync_names;

/// The subdirectory of a move that has not finished.
const PARTIAL: &str = "generation-partial";

/// The files that are valid only in one generation.
const STATE: [&str; 8] = ["wal", "state", "snapshots", "recall", mark::FILE, mark::WAIT_FILE, MARKER, SUPERSEDED];

/// Moves the node's state, and then the files `more`. Returns their directory, unless there was nothing to move.
pub(crate) fn set_aside(data: &Path, generation: Option<u16>, more: &[&str]) -> io::Result<Option<PathBuf>> {
    let partial = data.join(PARTIAL);
    for part in STATE.iter().chain(more) {
        if data.join(part).try_exists()? {
            fs::create_dir_all(&partial)?;
            // A node that started after an interruption has created some of them again.
            fs::rename(data.join(part), unused(&partial, part))?;
        }
    }
    if !partial.try_exists()? {
        return Ok(None);
    }

    let number = generation.map_or("unknown".to_owned(), |number| number.to_string());
    let aside = unused(data, &format!("generation-{number}"));
    sync_names(&partial)?;
    fs::rename(partial, &aside)?;
    sync_names(data).map(|()| Some(aside))
}

/// Returns the first free path of `name`, `name.2`, `name.3` and so on.
fn unused(dir: &Path, name: &str) -> PathBuf {
    let names = std::iter::once(name.to_owned()).chain((2_u64..).map(|number| format!("{name}.{number}")));
    names.map(|name| dir.join(name)).find(|path| path.symlink_metadata().is_err()).expect("the names never end")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_and_interrupted_moves_lose_and_mix_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| fs::write(dir.path().join(path), text).unwrap();
        let read = |path: &str| fs::read_to_string(dir.path().join(path)).unwrap();
        write("agent", "stays");
        write("wal", "first");
        set_aside(dir.path(), Some(0), &[]).unwrap();

        fs::create_dir(dir.path().join(PARTIAL)).unwrap();
        write("generation-partial/wal", "second");
        write("wal", "created again");
        write("identity", "second");
        set_aside(dir.path(), Some(0), &["identity"]).unwrap();

        let paths =
            ["agent", "generation-0/wal", "generation-0.2/wal", "generation-0.2/wal.2", "generation-0.2/identity"];
        assert_eq!(paths.map(read), ["stays", "first", "second", "created again", "second"]);
        assert_eq!(set_aside(dir.path(), Some(0), &[]).unwrap(), None);
    }
}
