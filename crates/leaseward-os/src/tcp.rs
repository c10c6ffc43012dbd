//! Reads how a TCP socket's sending goes. This module holds all of the crate's `unsafe` code.
//!
//! Invariant: every function is safe to call with any descriptor.

#![expect(unsafe_code, reason = "TCP_INFO, SIOCOUTQ and TCP_NOTSENT_LOWAT have no safe wrapper")]

use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::time::Duration;

/// The positions of the fields in the kernel's `tcp_info`, in words of 32 bits. libc's definition ends before the last.
const SEND_MSS: usize = 4;
const RTT: usize = 17;
const SEND_CWND: usize = 20;
const MIN_RTT: usize = 37;

/// The sending side of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendState {
    /// The bytes that were written, and that the peer has not acknowledged.
    pub queued: usize,
    /// The congestion window, in bytes.
    pub window: usize,
    /// The smoothed round trip.
    pub round_trip: Duration,
    /// The shortest recent round trip, which is that of the path without queues.
    pub round_trip_min: Duration,
}

impl SendState {
    /// Returns the state of a socket, or `None` if the kernel does not report it.
    #[must_use]
    pub fn of(socket: BorrowedFd<'_>) -> Option<Self> {
        let (mut info, mut queued) = ([0_u32; MIN_RTT + 1], 0 as libc::c_int);
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes to `info`, and one `int` to `queued`.
        let has_failed = unsafe {
            let (fd, info) = (socket.as_raw_fd(), info.as_mut_ptr().cast());
            libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, info, &raw mut length) != 0
                || libc::ioctl(fd, libc::TIOCOUTQ, &raw mut queued) != 0
        };
        (!has_failed && length as usize == size_of_val(&info)).then(|| Self {
            queued: queued as usize,
            window: (info[SEND_CWND] as usize).saturating_mul(info[SEND_MSS] as usize),
            round_trip: Duration::from_micros(info[RTT].into()),
            round_trip_min: Duration::from_micros(info[MIN_RTT].min(info[RTT]).into()),
        })
    }
}

/// Makes writes wait while this many bytes have not left the machine. Without it, a socket accepts megabytes.
pub fn limit_unsent(socket: BorrowedFd<'_>, bytes: u32) {
    let (fd, length) = (socket.as_raw_fd(), size_of_val(&bytes) as libc::socklen_t);
    // SAFETY: the kernel reads `length` bytes from `bytes`.
    unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, (&raw const bytes).cast(), length) };
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn state_shows_the_bytes_that_a_full_receiver_has_not_taken() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let idle = SendState::of(stream.as_fd()).unwrap();
        assert!(idle.queued == 0 && idle.window >= 5_000 && !idle.round_trip_min.is_zero(), "{idle:?}");

        limit_unsent(stream.as_fd(), 16 << 10);
        stream.set_nonblocking(true).unwrap();
        while stream.write(&[0; 4 << 10]).is_ok() {}
        let full = SendState::of(stream.as_fd()).unwrap();
        assert!((1..256 << 10).contains(&full.queued), "{full:?}");
        assert_eq!(SendState::of(tempfile::tempfile().unwrap().as_fd()), None);
    }
}
