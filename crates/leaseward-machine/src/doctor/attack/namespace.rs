//! Lists the processes in a server's PID namespace.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;

/// A PID namespace. While it is open, its inode number cannot be reused.
#[derive(Debug)]
pub(super) struct Namespace {
    identity: (u64, u64),
    _open: File,
}

impl Namespace {
    /// Returns the namespace of a process.
    pub(super) fn from_pid(pid: u32) -> io::Result<Self> {
        let open = File::open(format!("/proc/{pid}/ns/pid"))?;
        let metadata = open.metadata()?;
        Ok(Self { identity: (metadata.dev(), metadata.ino()), _open: open })
    }

    /// Returns the live processes of the namespace, by their IDs in this process's namespace.
    pub(super) fn processes(&self) -> Vec<u32> {
        let inside = |pid: &u32| {
            let metadata = fs::metadata(format!("/proc/{pid}/ns/pid"));
            metadata.is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == self.identity)
        };
        pids().filter(inside).filter(|pid| stat(*pid).is_some_and(|stat| stat.is_alive)).collect()
    }
}

/// The relevant fields of `/proc/<pid>/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(super) parent: u32,
    /// Whether it is neither a zombie nor dead.
    pub(super) is_alive: bool,
}

/// Returns the IDs of all processes.
pub(super) fn pids() -> impl Iterator<Item = u32> {
    fs::read_dir("/proc").into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Returns the status of a process, if it exists.
pub(super) fn stat(pid: u32) -> Option<Stat> {
    parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

pub(crate) fn parse(stat: &str) -> Option<Stat> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?;
    Some(Stat { parent: fields.next()?.parse().ok()?, is_alive: !matches!(state, "Z" | "X") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_lists_its_process_and_zombie_is_not_alive() {
        let own_pid = std::process::id();
        assert!(Namespace::from_pid(own_pid).unwrap().processes().contains(&own_pid));
        assert_eq!(parse("7 (a) b (c)) Z 3 7"), Some(Stat { parent: 3, is_alive: false }));
        assert_eq!(parse("7 (x) S 1 7"), Some(Stat { parent: 1, is_alive: true }));
        assert_eq!(parse("nonsense"), None);
    }
}
