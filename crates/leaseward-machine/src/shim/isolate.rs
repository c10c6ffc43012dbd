//! Creates the server's PID namespace: directly as root, otherwise inside a new user namespace.
//!
//! Invariant: [`enter`] does not allocate, so it can run in a child forked from a multi-threaded process.

use std::ffi::CStr;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::fs::{Mode, OFlags, open};

use crate::limits::PIDS_SKIPPED_MAX;
use crate::os::kernel;

/// How the PID namespace was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// Directly, with `CAP_SYS_ADMIN`.
    Privileged,
    /// Inside a new user namespace.
    User,
}

/// The UID and GID maps that [`enter`] writes. They are formatted in advance, because it must not allocate.
pub(crate) struct Maps {
    uid: String,
    gid: String,
}

impl Maps {
    /// Returns maps that contain only the caller's own IDs, unchanged.
    pub(crate) fn current() -> Self {
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        Self { uid: format!("{uid} {uid} 1\n"), gid: format!("{gid} {gid} 1\n") }
    }
}

/// Makes the caller's next child the init of a new PID namespace, with mounts of its own.
pub(crate) fn enter(maps: &Maps) -> Result<Isolation, Errno> {
    let namespaces = CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS;
    match unshare(namespaces) {
        Ok(()) => return Ok(Isolation::Privileged),
        Err(Errno::EPERM) => {}
        Err(other) => return Err(other),
    }
    unshare(namespaces | CloneFlags::CLONE_NEWUSER)?;
    write_file(c"/proc/self/setgroups", b"deny")?;
    write_file(c"/proc/self/uid_map", maps.uid.as_bytes())?;
    write_file(c"/proc/self/gid_map", maps.gid.as_bytes())?;
    Ok(Isolation::User)
}

fn write_file(path: &CStr, text: &[u8]) -> Result<(), Errno> {
    let errno = |error: rustix::io::Errno| Errno::from_raw(error.raw_os_error());
    let file = open(path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty()).map_err(errno)?;
    rustix::io::write(&file, text).map_err(errno)?;
    Ok(())
}

/// Mounts a `/proc` that shows only the namespace's processes. Called by init. Later mounts of the host still propagate
/// into the namespace, but none propagates out.
///
/// Best effort: a container may forbid it, and no proof of death depends on it.
pub(super) fn mount_proc() -> Result<(), Errno> {
    let none = None::<&str>;
    // Unless this succeeds, mounting would change the machine's own /proc.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, none)
}

/// Gives init's next child the ID that init has on the host. Otherwise every run would be process 2, and would take
/// a stale PID file for a live one. On the host, the file then names a process that lives as long as the run.
pub(super) fn set_next_pid(host_id: u32) {
    if write_file(c"/proc/sys/kernel/ns_last_pid", host_id.saturating_sub(1).to_string().as_bytes()).is_ok() {
        return;
    }
    // A container may forbid the write. Skipping some IDs still makes most runs differ.
    for _ in 0..host_id % PIDS_SKIPPED_MAX {
        let _ = kernel::fork(|| 0).map(|child| waitpid(Pid::from_raw(child), None));
    }
}
