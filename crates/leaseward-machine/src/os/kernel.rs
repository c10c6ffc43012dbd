//! System calls that have no safe wrapper. This is the only module that may use `unsafe`.
//!
//! Invariants:
//! - [`fork`] is called only in a single-threaded process, or when the child only makes system calls on data prepared
//!   beforehand.
//! - A child never returns into its parent's code.
#![expect(unsafe_code, reason = "fork, signal dispositions and scheduling have no safe wrapper")]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use leaseward_os::Credentials;
use nix::sys::signal::Signal;
use nix::sys::socket::{LinkAddr, SockaddrLike};
use nix::unistd::ForkResult;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::limits::REAL_TIME_PRIORITY;
use crate::os::clock::BootInstant;

/// The exit code of a child whose code panicked.
const PANICKED: i32 = 125;

/// Forks; the child runs `child` and ends with its code. Returns the child's process id.
pub(crate) fn fork(child: impl FnOnce() -> i32) -> io::Result<i32> {
    // SAFETY: by the module's invariant, the process has one thread, or the child only makes system calls.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Ok(child.as_raw()),
        ForkResult::Child => {
            let code = catch_unwind(AssertUnwindSafe(child)).unwrap_or(PANICKED);
            // SAFETY: ends this process without running its parent's destructors.
            unsafe { libc::_exit(code) }
        }
    }
}

/// Resets every signal to its default action. Ignored signals are inherited across exec, including those that Rust's
/// runtime ignores.
pub(crate) fn default_signals() {
    // An all-zero `sigaction` means the default action, no flags and no mask. The C library is bypassed, because it
    // reserves two signals and would leave them as an ancestor set them.
    const SIGNALS: i32 = 64;
    let default = [0_u64; 4];
    for signal in 1..=SIGNALS {
        // SAFETY: installs no handler; reads `default` only. SIGKILL and SIGSTOP are refused, which is right.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), 0, SIGNALS / 8) };
    }
}

/// Closes every descriptor above standard error.
pub(crate) fn close_inherited() {
    // SAFETY: called first thing in a process that has opened nothing of its own yet, or in a child that
    // never uses or drops its parent's descriptors.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
}

/// Fails if `close_range` is unavailable.
pub(crate) fn probe_close_range() -> io::Result<()> {
    // SAFETY: no descriptor can have this number, so nothing is closed.
    nix::errno::Errno::result(unsafe { libc::syscall(libc::SYS_close_range, u32::MAX, u32::MAX, 0) })?;
    Ok(())
}

/// Returns the kernel's upper bound on the error of the wall clock.
pub(crate) fn clock_error() -> io::Result<std::time::Duration> {
    // SAFETY: `timex` consists of integers.
    let mut state = unsafe { std::mem::zeroed::<libc::timex>() };
    // SAFETY: the kernel writes to `state` only. With `modes` zero, it adjusts nothing.
    nix::errno::Errno::result(unsafe { libc::adjtimex(&raw mut state) })?;
    Ok(std::time::Duration::from_micros(u64::try_from(state.maxerror).unwrap_or(u64::MAX)))
}

/// Sets `PATH`. The process must have only one thread.
pub(crate) fn set_search_path(path: &str) {
    // SAFETY: there is no other thread that could read the environment meanwhile.
    unsafe { std::env::set_var("PATH", path) }
}

/// Puts the calling thread under SCHED_FIFO. Children inherit it, until [`schedule_ordinary`].
pub(crate) fn schedule_real_time() -> io::Result<()> {
    schedule(libc::SCHED_FIFO, REAL_TIME_PRIORITY)
}

/// Puts the calling thread back under the ordinary scheduler.
pub(crate) fn schedule_ordinary() -> io::Result<()> {
    schedule(libc::SCHED_OTHER, 0)
}

fn schedule(policy: i32, priority: i32) -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: priority };
    // SAFETY: reads `parameters` only.
    match unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Has the kernel send this process a signal when the last writer of a FIFO closes it. Makes reads of it block.
pub(crate) fn signal_at_hangup(reader: BorrowedFd<'_>, signal: Signal) -> io::Result<()> {
    /// The same on every architecture that is supported; `libc` lacks it.
    const F_SETSIG: i32 = 10;
    let pid = std::process::id().cast_signed();
    for (command, value) in [(libc::F_SETOWN, pid), (F_SETSIG, signal as i32), (libc::F_SETFL, libc::O_ASYNC)] {
        // SAFETY: each of these commands takes an integer.
        nix::errno::Errno::result(unsafe { libc::fcntl(reader.as_raw_fd(), command, value) })?;
    }
    Ok(())
}

/// Takes ownership of a descriptor that was just received over a socket.
pub(crate) fn adopt_fd(received: RawFd) -> OwnedFd {
    // SAFETY: `recvmsg` has just created the descriptor, so it has no other owner.
    unsafe { OwnedFd::from_raw_fd(received) }
}

/// Lets the runtime watch a descriptor for being readable.
pub(crate) fn watch(owned: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the descriptor is owned by what is returned, which never replaces or closes it.
    Ok(unsafe { AsyncFd::register_with_interest(owned, Interest::READABLE) }?)
}

/// Makes a command start as the leader of a new session, in the cgroup that `procs` opens, as `user`, and in
/// `directory`.
///
/// The directory comes last, because it may hang. The child can then be killed through its cgroup, and holds no socket
/// or lock that the next agent needs.
pub(crate) fn set_session_leader(
    command: &mut tokio::process::Command,
    procs: Option<OwnedFd>,
    user: Option<Credentials>,
    directory: &str,
) -> io::Result<()> {
    let directory = CString::new(directory)?;
    let last_fd = last_descriptor()?;
    let before_exec = move || {
        rustix::process::setsid()?;
        if let Some(procs) = &procs {
            // Writing `0` names the writer. If that fails, the process is found by its session or mark.
            let _ = rustix::io::write(procs, b"0");
        }
        for descriptor in 3..=last_fd {
            close_if_held(descriptor);
        }
        if let Some(user) = &user {
            user.assume()?;
        }
        rustix::process::chdir(directory.as_c_str())?;
        Ok(())
    };
    // SAFETY: system calls only, on what was prepared before.
    unsafe { command.pre_exec(before_exec) };
    Ok(())
}

/// Has a command fail instead of starting later than `until`.
pub(crate) fn set_start_deadline(command: &mut tokio::process::Command, until: BootInstant) {
    let is_in_time = move || match BootInstant::now() < until {
        true => Ok(()),
        false => Err(io::Error::from_raw_os_error(libc::ETIME)),
    };
    // SAFETY: reads a clock.
    unsafe { command.pre_exec(is_in_time) };
}

/// Simulates a hung directory: blocks a command after the steps of [`set_session_leader`], until `until` is readable,
/// for at most twenty seconds.
#[cfg(test)]
pub(crate) fn block_before_exec(command: &mut tokio::process::Command, until: std::io::PipeReader) {
    let wait = move || {
        let mut poll_fd =
            libc::pollfd { fd: std::os::fd::AsRawFd::as_raw_fd(&until), events: libc::POLLIN, revents: 0 };
        // SAFETY: one system call, on a local variable.
        let _ = unsafe { libc::poll(&raw mut poll_fd, 1, 20_000) };
        Ok(())
    };
    // SAFETY: as above.
    unsafe { command.pre_exec(wait) };
}

fn last_descriptor() -> io::Result<RawFd> {
    let open = std::fs::read_dir("/proc/self/fd")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(open.max().unwrap_or(2))
}

/// Closes an inherited descriptor if it is a file, a device or a listening socket. Otherwise the child would hold it
/// until exec, which could keep a lock taken or a watchdog from being disarmed. Other sockets stay open, because one of
/// them reports the result of exec to the parent.
fn close_if_held(descriptor: RawFd) {
    // SAFETY: the system calls write only to local variables. The child never uses the descriptor, and runs no
    // destructor for it.
    unsafe {
        let mut stat = std::mem::zeroed::<libc::stat>();
        let has_stat = libc::fstat(descriptor, &raw mut stat) == 0;
        let is_file = has_stat && matches!(stat.st_mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFCHR);
        let (mut listens, mut length) = (0_i32, size_of::<i32>() as libc::socklen_t);
        let value_ptr = (&raw mut listens).cast();
        libc::getsockopt(descriptor, libc::SOL_SOCKET, libc::SO_ACCEPTCONN, value_ptr, &raw mut length);
        if is_file || listens != 0 {
            libc::close(descriptor);
        }
    }
}

/// Returns the address of an interface for a packet socket. `protocol` is an EtherType, or 0 for none.
pub(crate) fn link_address(interface: u32, protocol: u16) -> LinkAddr {
    let raw = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol.to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: the pointer is to a complete `sockaddr_ll`, which is copied.
    unsafe { LinkAddr::from_raw((&raw const raw).cast(), None) }.expect("the family is AF_PACKET")
}

mod loop_call {
    // `struct loop_info64`, which begins with the device and the inode of the backing file.
    nix::ioctl_read_bad!(get_status, 0x4C05, [u64; 29]);
}

/// Returns the inode number of the file behind a loop device.
pub(crate) fn loop_inode(device: &std::fs::File) -> nix::Result<u64> {
    let mut status = [0; 29];
    // SAFETY: the descriptor is open, and the kernel writes one `loop_info64`, which has the size of `status`.
    unsafe { loop_call::get_status(device.as_raw_fd(), &raw mut status) }.map(|_| status[1])
}

mod watchdog_call {
    nix::ioctl_readwrite!(set_timeout, b'W', 6, libc::c_int);
    nix::ioctl_read!(get_timeout, b'W', 7, libc::c_int);
    // `struct watchdog_info`: the options, the firmware version, and a name of 32 bytes.
    nix::ioctl_read!(get_support, b'W', 0, [u32; 10]);
}

/// Sets the timeout of a watchdog device, and overwrites `seconds` with the value that the driver accepted.
pub(crate) fn set_watchdog_timeout(device: &std::fs::File, seconds: &mut libc::c_int) -> nix::Result<()> {
    // SAFETY: the descriptor is open, and the kernel writes one integer to the place that it is given.
    unsafe { watchdog_call::set_timeout(std::os::fd::AsRawFd::as_raw_fd(device), seconds) }.map(drop)
}

/// Returns the timeout of a watchdog device, in seconds.
pub(crate) fn watchdog_timeout(device: &std::fs::File) -> nix::Result<libc::c_int> {
    let mut seconds = 0;
    // SAFETY: the descriptor is open, and the kernel writes one integer.
    unsafe { watchdog_call::get_timeout(std::os::fd::AsRawFd::as_raw_fd(device), &raw mut seconds) }?;
    Ok(seconds)
}

/// Returns the `WDIOF_*` options of a watchdog device.
pub(crate) fn watchdog_options(device: &std::fs::File) -> nix::Result<u32> {
    let mut info = [0; 10];
    // SAFETY: the descriptor is open, and `info` has the size and alignment of what the kernel writes.
    unsafe { watchdog_call::get_support(std::os::fd::AsRawFd::as_raw_fd(device), &raw mut info) }?;
    Ok(info[0])
}
