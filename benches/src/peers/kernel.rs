//! The system calls of the comparison that rustix does not wrap.

#![expect(unsafe_code, reason = "seccomp and the CPU clock of another process have no safe wrapper")]

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;
use std::{io, mem};

/// Makes each `fsync` and `fdatasync` of this thread and its future children wait for [`resume`].
///
/// Returns the listener that receives those calls. It needs Linux 5.19 and no privileges, and cannot be undone.
pub(super) fn intercept_syncs() -> io::Result<OwnedFd> {
    let instruction = |code: u32, jt: u8, k: u32| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    let mut filter = [
        // Loads the call's number, and jumps to the last instruction for a sync.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 2, libc::SYS_fsync as u32),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_fdatasync as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_USER_NOTIF),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // Without the second flag, Go's preemption signal would restart the wait.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    rustix::thread::set_no_new_privs(true)?;
    // SAFETY: the kernel only reads the program, which outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) };
    let fd = checked(fd as RawFd)?;
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns the ID of the next waiting sync. Fails with `NotFound` if a signal has interrupted that sync.
pub(super) fn receive(listener: &OwnedFd) -> io::Result<u64> {
    // SAFETY: the struct holds only integers.
    let mut call: libc::seccomp_notif = unsafe { mem::zeroed() };
    // SAFETY: this request writes one `seccomp_notif`.
    checked(unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) })?;
    Ok(call.id)
}

/// Lets the kernel run a waiting sync. Fails with `NotFound` if its process was killed.
pub(super) fn resume(listener: &OwnedFd, id: u64) -> io::Result<()> {
    let reply = libc::seccomp_notif_resp { id, val: 0, error: 0, flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 };
    // SAFETY: this request reads one `seccomp_notif_resp`.
    checked(unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const reply) }).map(drop)
}

/// Returns the user and system time of a process, including its exited threads.
pub(super) fn cpu_time(pid: u32) -> io::Result<Duration> {
    let mut clock: libc::clockid_t = 0;
    // SAFETY: the call writes one `clockid_t`.
    let errno = unsafe { libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) };
    if errno != 0 {
        return Err(io::Error::from_raw_os_error(errno));
    }
    // SAFETY: the struct holds only integers.
    let mut time: libc::timespec = unsafe { mem::zeroed() };
    // SAFETY: the call writes one `timespec`.
    checked(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
