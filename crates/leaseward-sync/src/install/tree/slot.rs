//! The state file, which identifies a set's trees and can be updated on a full disk.
//!
//! Invariants:
//! - The file is allocated once and has two checksummed slots. A write changes only the older slot, so a torn write
//!   leaves the previous state.
//! - Golden tests pin the format.
//!
//! Manifests and stamps are stored separately, in tree records.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use leaseward_state::config::Digest;

use crate::error::{Error, Result, at};
use crate::fs::dir::Dir;

const NAME: &str = "state";
const MAGIC: [u8; 4] = *b"LWST";
const VERSION: u8 = 1;
/// Distance of the two slots, in bytes: a block, so that no device writes both at once.
const SLOT: usize = 4096;
/// Bytes of a slot that are used. Less than a sector, which disks write whole.
const USED: usize = 4 + 4 + 8 + 1 + 1 + 3 * TREE;
const TREE: usize = 1 + 8 + 32 + 8 + 16;

/// Identifies a root directory among all that may appear at its path. A rename does not change it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RootId {
    pub(crate) inode: u64,
    /// Birth time in seconds and nanoseconds; 0 where the file system keeps none.
    pub(crate) birth_time: (i64, i64),
}

/// The identity of a tree that is on disk or being built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TreeId {
    pub(crate) version: u64,
    pub(crate) manifest: Digest,
    pub(crate) root: RootId,
}

/// The progress of an apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No apply is in progress.
    Idle,
    /// The next tree is at the staging path or already at the live path. It is complete and durable before it reaches
    /// the live path; anywhere else, recovery discards it.
    Staged,
}

/// The state of one set on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) phase: Phase,
    pub(crate) live: Option<TreeId>,
    pub(crate) previous: Option<TreeId>,
    pub(crate) next: Option<TreeId>,
}

impl State {
    pub(crate) const EMPTY: Self = Self { phase: Phase::Idle, live: None, previous: None, next: None };
}

/// The open state file.
#[derive(Debug)]
pub(crate) struct Slots {
    file: File,
    path: PathBuf,
    generation: u64,
    state: State,
    /// The state in the file, if known. `state` may be newer, when recovery can derive it from the directories.
    written: Option<State>,
}

impl Slots {
    /// Opens the state file in `dir`, creating it if necessary. A file without a valid slot counts as the empty state.
    pub(crate) fn open(dir: &Dir) -> Result<Self> {
        let path = dir.path().join(NAME);
        if dir.stat(NAME)?.is_none() {
            preallocate(dir)?;
        } else {
            // The process that created the file may have crashed before syncing the directory.
            dir.sync()?;
        }

        let file = File::options().read(true).write(true).open(&path).map_err(at("open", &path))?;
        let read = |slot: u64| {
            let mut bytes = [0; USED];
            file.read_exact_at(&mut bytes, slot * SLOT as u64).ok()?;
            decode(&bytes)
        };
        let newest = [read(0), read(1)].into_iter().flatten().max_by_key(|(generation, _)| *generation);
        if newest.is_none() {
            tracing::warn!(path = %path.display(), "no slot of the state file is valid: starting without state");
        }
        let (generation, state) = newest.unwrap_or((0, State::EMPTY));
        Ok(Self { file, path, generation, state, written: Some(state) })
    }

    /// Returns whether there is a state file.
    pub(crate) fn exist_in(dir: &Path) -> bool {
        dir.join(NAME).exists()
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Makes `state` durable. Writes nothing if it is the state already.
    pub(crate) fn write(&mut self, state: State) -> Result<()> {
        if self.put(state)? {
            self.file.sync_data().map_err(at("sync", &self.path))?;
        }
        self.settle(state);
        Ok(())
    }

    /// Writes `state` without syncing. The caller syncs the file and then calls [`Slots::settle`]. Until then
    /// [`Slots::state`] is unchanged, and a crash leaves either state. Returns `false` if the file already has `state`.
    pub(crate) fn put(&mut self, state: State) -> Result<bool> {
        if self.written == Some(state) {
            return Ok(false);
        }
        // The generation advances only after a sync, so a retry reuses this slot and spares the last durable one.
        let generation = self.generation + 1;
        let offset = (generation % 2) * SLOT as u64;
        self.written = None;
        self.file.write_all_at(&encode(generation, &state), offset).map_err(at("write", &self.path))?;
        Ok(true)
    }

    /// Records that `state`, written by [`Slots::put`], is now durable.
    pub(crate) fn settle(&mut self, state: State) {
        if self.written != Some(state) {
            self.generation += 1;
            self.written = Some(state);
        }
        self.state = state;
    }

    /// Returns the file, to be synced.
    pub(crate) fn file(&self) -> Result<(OwnedFd, PathBuf)> {
        let file = self.file.try_clone().map_err(at("duplicate the descriptor of", &self.path))?;
        Ok((file.into(), self.path.clone()))
    }

    /// Changes the state in memory only. A later [`Slots::write`] makes it durable.
    pub(crate) fn set_in_memory(&mut self, state: State) {
        debug_assert!(
            self.written.is_some_and(|written| written.phase == Phase::Staged && written.next == state.live),
            "recovery can derive the live tree only if the file names it as staged"
        );
        self.state = state;
    }
}

fn preallocate(dir: &Dir) -> Result<()> {
    let temporary = "state.tmp";
    dir.unlink(temporary)?;
    let path = dir.path().join(temporary);
    let mut file = dir.create(temporary)?;
    let mut bytes = vec![0; 2 * SLOT];
    bytes[..USED].copy_from_slice(&encode(0, &State::EMPTY));
    file.write_all(&bytes).map_err(at("write", &path))?;
    file.sync_all().map_err(at("sync", &path))?;
    dir.rename(temporary, NAME)?;
    dir.sync().inspect_err(|_| {
        // Remove the file so that it is created again: retrying a failed sync does not prove durability.
        let _ = dir.unlink(NAME);
    })
}

fn encode(generation: u64, state: &State) -> [u8; USED] {
    let mut bytes = Vec::with_capacity(USED);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&generation.to_le_bytes());
    let phase = match state.phase {
        Phase::Idle => 0,
        Phase::Staged => 2,
    };
    bytes.extend_from_slice(&[VERSION, phase]);

    for tree in [&state.live, &state.previous, &state.next] {
        let Some(tree) = tree else {
            bytes.extend_from_slice(&[0; TREE]);
            continue;
        };
        bytes.push(1);
        bytes.extend_from_slice(&tree.version.to_le_bytes());
        bytes.extend_from_slice(&tree.manifest.0);
        bytes.extend_from_slice(&tree.root.inode.to_le_bytes());
        bytes.extend_from_slice(&tree.root.birth_time.0.to_le_bytes());
        bytes.extend_from_slice(&tree.root.birth_time.1.to_le_bytes());
    }

    // The checksum covers everything after its own field.
    let crc = crc32c::crc32c(&bytes[8..]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    bytes.try_into().expect("the sizes above add up")
}

fn decode(bytes: &[u8; USED]) -> Option<(u64, State)> {
    let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    if bytes[..4] != MAGIC || bytes[4..8] != crc32c::crc32c(&bytes[8..]).to_le_bytes() || bytes[16] != VERSION {
        return None;
    }
    let phase = match bytes[17] {
        0 => Phase::Idle,
        2 => Phase::Staged,
        _ => return None,
    };

    let tree = |i: usize| {
        let at = 18 + i * TREE;
        (bytes[at] == 1).then(|| TreeId {
            version: u64_at(at + 1),
            manifest: Digest(bytes[at + 9..at + 41].try_into().expect("32 bytes")),
            root: RootId { inode: u64_at(at + 41), birth_time: (u64_at(at + 49) as i64, u64_at(at + 57) as i64) },
        })
    };
    Some((u64_at(8), State { phase, live: tree(0), previous: tree(1), next: tree(2) }))
}

/// Returns the identity of the directory `name`, or `None` if it is missing. Fails if the entry is not a directory.
pub(crate) fn root_id(dir: &Dir, name: &str) -> Result<Option<RootId>> {
    use rustix::fs::{AtFlags, StatxFlags, statx};
    let flags = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::BTIME;
    let stat = match statx(dir, Path::new(name), AtFlags::SYMLINK_NOFOLLOW, flags) {
        Ok(stat) => stat,
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        Err(error) => return Err(Error::io("stat", dir.path().join(name), error)),
    };
    if rustix::fs::FileType::from_raw_mode(stat.stx_mode.into()) != rustix::fs::FileType::Directory {
        return Err(Error::TargetNotOurs { path: dir.path().join(name) });
    }
    let birth_time = if stat.stx_mask & StatxFlags::BTIME.bits() == 0 {
        (0, 0)
    } else {
        (stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec.into())
    };
    Ok(Some(RootId { inode: stat.stx_ino, birth_time }))
}

/// Returns whether the bytes begin with a slot, ignoring its checksum. Panics if it does not round-trip.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(bytes: &[u8]) -> bool {
    let Some(mut bytes) = bytes.first_chunk::<USED>().copied() else { return false };
    let crc = crc32c::crc32c(&bytes[8..]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    let Some((generation, state)) = decode(&bytes) else { return false };
    assert_eq!(decode(&encode(generation, &state)), Some((generation, state)));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(n: u8) -> TreeId {
        let root = RootId { inode: n.into(), birth_time: (7, n.into()) };
        TreeId { version: n.into(), manifest: Digest([n; 32]), root }
    }

    fn state(n: u8) -> State {
        State { phase: Phase::Staged, live: Some(tree(n)), previous: None, next: Some(tree(n + 1)) }
    }

    #[test]
    fn torn_write_leaves_the_newest_valid_slot() {
        let temp = tempfile::tempdir().unwrap();
        let dir = Dir::open(temp.path()).unwrap();
        let mut slots = Slots::open(&dir).unwrap();
        assert_eq!(*slots.state(), State::EMPTY);
        slots.write(state(1)).unwrap();
        let before = std::fs::read(temp.path().join(NAME)).unwrap();
        slots.write(state(2)).unwrap();
        let after = std::fs::read(temp.path().join(NAME)).unwrap();
        assert_eq!(before.len(), after.len(), "the file never grows");
        for cut in 0..=USED {
            // Generation 2 is in the first slot.
            let mut torn = before.clone();
            torn[..cut].copy_from_slice(&after[..cut]);
            std::fs::write(temp.path().join(NAME), &torn).unwrap();
            let found = *Slots::open(&dir).unwrap().state();
            assert!(found == state(1) || (cut >= USED - TREE && found == state(2)), "cut at {cut}: {found:?}");
        }
        assert_eq!(*Slots::open(&dir).unwrap().state(), state(2));
    }

    #[test]
    fn unsynced_state_is_not_trusted() {
        let temp = tempfile::tempdir().unwrap();
        let dir = Dir::open(temp.path()).unwrap();
        let mut slots = Slots::open(&dir).unwrap();
        slots.write(state(1)).unwrap();
        // Simulate a failure of the sync that should have followed.
        assert!(slots.put(state(2)).unwrap());
        assert_eq!(*slots.state(), state(1));
        slots.write(state(1)).unwrap();
        assert!(!slots.put(state(1)).unwrap(), "the state is now written");
        assert_eq!(*Slots::open(&dir).unwrap().state(), state(1));
    }

    #[test]
    fn stored_format_is_stable() {
        let hex: String = encode(3, &state(1)).iter().map(|byte| format!("{byte:02x}")).collect();
        expect_test::expect!["4c5753546648800803000000000000000102010100000000000000010101010101010101010101010101010101010101010101010101010101010101000000000000000700000000000000010000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000102000000000000000202020202020202020202020202020202020202020202020202020202020202020000000000000007000000000000000200000000000000"].assert_eq(&hex);
    }
}
