//! Lists the processes in a server's PID namespace.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;

use leaseward_os::proc::ProcessStat;

use crate::os::process::processes;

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
        processes()
            .into_iter()
            .flatten()
            .filter(inside)
            .filter(|pid| ProcessStat::read(pid).is_ok_and(|stat| stat.is_alive))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_lists_its_process() {
        let own_pid = std::process::id();
        assert!(Namespace::from_pid(own_pid).unwrap().processes().contains(&own_pid));
    }
}
