//! Kernel and libc calls that have no safe wrapper. This module holds all of the crate's `unsafe` code.
//!
//! Invariant: every function is safe to call with any arguments.

#![expect(unsafe_code, reason = "file handles, pre_exec, the allocator and tokio's descriptors have no safe wrapper")]

use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use leaseward_os::Credentials;
use nix::libc;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a descriptor with the runtime for read readiness.
pub(crate) fn register(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: `OwnedFd` stays open until it is dropped, and always returns the same descriptor.
    Ok(unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?)
}

/// Returns the file handle of a directory, in the format that fanotify events use.
pub(crate) fn handle_of(directory: &Path) -> io::Result<Vec<u8>> {
    #[repr(C)]
    struct HandleBuffer {
        length: u32,
        kind: i32,
        bytes: [u8; libc::MAX_HANDLE_SZ as usize],
    }
    let path = CString::new(directory.as_os_str().as_bytes())?;
    let mut buffer =
        HandleBuffer { length: libc::MAX_HANDLE_SZ as u32, kind: 0, bytes: [0; libc::MAX_HANDLE_SZ as usize] };
    let mut mount = 0;
    // SAFETY: `file_handle` is the head of `HandleBuffer`, which has as many bytes after it as `length` says.
    let status =
        unsafe { libc::name_to_handle_at(libc::AT_FDCWD, path.as_ptr(), (&raw mut buffer).cast(), &raw mut mount, 0) };
    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    let bytes = &buffer.bytes[..buffer.length as usize];
    Ok([&buffer.length.to_ne_bytes(), &buffer.kind.to_ne_bytes(), bytes].concat())
}

/// Returns freed memory to the kernel. glibc otherwise keeps it in the allocating thread's arena, and the next apply on
/// another thread allocates as much again. Takes milliseconds.
pub(crate) fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` touches only free memory, under the allocator's own locks.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes a command run with these IDs. The standard library cannot set supplementary groups.
pub(crate) fn run_as(command: &mut Command, credentials: Credentials) {
    let switch = move || Ok(credentials.assume()?);
    // SAFETY: the closure only makes system calls, and does not allocate.
    unsafe { command.pre_exec(switch) };
}

/// Sets a command's soft `RLIMIT_LOCKS`, if the hard limit allows it.
pub(crate) fn limit_locks(command: &mut Command, soft: u32) {
    let limit = Rlimit { current: Some(soft.into()), ..getrlimit(Resource::Locks) };
    let set = move || setrlimit(Resource::Locks, limit).or(Ok(()));
    // SAFETY: the closure only makes a system call, and does not allocate.
    unsafe { command.pre_exec(set) };
}
