//! The formats of the in-place journal and the live version record.
//!
//! Invariants:
//! - Later releases can read both.
//! - A torn or unparsable file is treated as absent.

use std::collections::BTreeSet;

use leaseward_state::config::Manifest;

use crate::error::Result;
use crate::format::manifest::{decode, encode};
use crate::fs::dir::Dir;

/// One step of a switch. Each is idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Op {
    /// Ensures that the directory exists with this mode.
    Directory(String, u32),
    /// Moves the staged file with this number to the path.
    Put(u64, String),
    /// Removes the file or link.
    Remove(String),
    /// Removes the directory, if it is empty.
    RemoveDirectory(String),
}

impl Op {
    /// Returns the path that the step affects.
    pub(super) fn path(&self) -> &str {
        match self {
            Self::Directory(path, _) | Self::Put(_, path) | Self::Remove(path) | Self::RemoveDirectory(path) => path,
        }
    }
}

pub(super) fn encode_version(version: u64, manifest: &Manifest) -> Vec<u8> {
    let mut bytes = version.to_le_bytes().to_vec();
    bytes.extend(encode(manifest));
    bytes
}

/// Encodes paths with NUL terminators; a path cannot contain NUL.
pub(super) fn encode_paths(paths: &BTreeSet<String>) -> Vec<u8> {
    paths.iter().flat_map(|path| path.bytes().chain([0])).collect()
}

/// Reads what [`encode_paths`] wrote. Returns an empty set if the file is missing or corrupt.
pub(super) fn read_paths(dir: &Dir, name: &str) -> BTreeSet<String> {
    decode_paths(&read(dir, name).unwrap_or_default())
}

fn decode_paths(bytes: &[u8]) -> BTreeSet<String> {
    let paths = bytes.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    paths.filter_map(|path| String::from_utf8(path.to_vec()).ok()).collect()
}

pub(super) fn journal(switch: &SwitchJournal) -> Vec<u8> {
    let tree = encode(&switch.manifest);
    let mut bytes = switch.version.to_le_bytes().to_vec();
    bytes.extend((tree.len() as u64).to_le_bytes());
    bytes.extend(tree);
    for op in &switch.ops {
        // A path cannot contain NUL.
        let text = match op {
            Op::Directory(path, mode) => format!("d{mode} {path}\0"),
            Op::Put(number, path) => format!("p{number} {path}\0"),
            Op::Remove(path) => format!("r {path}\0"),
            Op::RemoveDirectory(path) => format!("x {path}\0"),
        };
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes
}

/// The plan of a switch, recorded before its first step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SwitchJournal {
    pub(super) version: u64,
    pub(super) manifest: Manifest,
    pub(super) ops: Vec<Op>,
}

/// Reads a journal.
pub(super) fn read_journal(dir: &Dir, name: &str) -> Option<SwitchJournal> {
    decode_journal(&read(dir, name)?)
}

fn decode_journal(bytes: &[u8]) -> Option<SwitchJournal> {
    let (head, rest) = bytes.split_at_checked(16)?;
    let version = u64::from_le_bytes(head[..8].try_into().ok()?);
    let length = usize::try_from(u64::from_le_bytes(head[8..].try_into().ok()?)).ok()?;
    let (manifest, ops) = rest.split_at_checked(length)?;
    let mut ops = ops.split(|byte| *byte == 0).filter(|op| !op.is_empty());
    let ops = ops.try_fold(Vec::new(), |mut decoded, op| {
        decoded.push(decode_op(std::str::from_utf8(op).ok()?)?);
        Some(decoded)
    })?;
    Some(SwitchJournal { version, manifest: decode(manifest).ok()?, ops })
}

fn decode_op(text: &str) -> Option<Op> {
    let (head, path) = text.split_once(' ')?;
    let path = path.to_owned();
    Some(match head.split_at_checked(1)? {
        ("d", mode) => Op::Directory(path, mode.parse().ok()?),
        ("p", number) => Op::Put(number.parse().ok()?, path),
        ("r", "") => Op::Remove(path),
        ("x", "") => Op::RemoveDirectory(path),
        _ => return None,
    })
}

pub(super) fn write_durably(dir: &Dir, name: &str, body: &[u8]) -> Result<()> {
    dir.write_durably(name, &[body, &crc32c::crc32c(body).to_le_bytes()])
}

fn read(dir: &Dir, name: &str) -> Option<Vec<u8>> {
    let mut bytes = std::fs::read(dir.path().join(name)).ok()?;
    let body = bytes.len().checked_sub(4)?;
    let crc = bytes.split_off(body);
    (crc == crc32c::crc32c(&bytes).to_le_bytes()).then_some(bytes)
}

pub(super) fn read_version(dir: &Dir, name: &str) -> Option<(u64, Manifest)> {
    decode_version(&read(dir, name)?)
}

fn decode_version(bytes: &[u8]) -> Option<(u64, Manifest)> {
    let (version, manifest) = bytes.split_at_checked(8)?;
    Some((u64::from_le_bytes(version.try_into().ok()?), decode(manifest).ok()?))
}

/// Returns whether the bytes are a journal or a version, without its checksum. Panics if a round trip fails.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(bytes: &[u8]) -> bool {
    let paths = decode_paths(bytes);
    assert_eq!(decode_paths(&encode_paths(&paths)), paths);
    let Some(switch) = decode_journal(bytes) else { return decode_version(bytes).is_some() };
    assert_eq!(decode_journal(&journal(&switch)).as_ref(), Some(&switch));
    true
}
