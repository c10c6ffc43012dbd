//! The shim: the process between the agent and one server, whose timer kills the server at its deadline.
//!
//! Invariants:
//! - The shim has one thread and no async runtime.
//! - The timer is armed before the first fork and only moves forward.
//! - The shim outlives the agent and does not depend on it.
//! - The kernel kills the server, so the shim may be stopped, starved or killed at any instruction. The
//!   exceptions are fence level F0, systemd units and OCF agents on the host: see `unfenced`, `unit` and `ocf`.
//!
//! Keep the shim minimal: restarts, health checks and policy belong to the supervisor.

pub(crate) mod context;
mod daemon;
pub(crate) mod entry;
mod exec;
mod init;
pub(crate) mod isolate;
pub(crate) mod label;
pub(crate) mod launch;
mod leftovers;
pub(crate) mod link;
mod log_writer;
pub(crate) mod neighbours;
pub(crate) mod ocf;
pub(crate) mod protocol;
mod reaper;
mod serve;
mod start;
mod systemctl;
mod timer;
pub(crate) mod unfenced;
mod unit;

use std::io::{
    IoSliceMut, Read, {self},
};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

use crate::limits::ORDER_BYTES_MAX;
use crate::os::kernel;
use crate::shim::protocol::{Order, PassedFd, Reply};

pub use entry::main;

pub(crate) use exec::{environment, lease_variables};
pub(crate) use leaseward_os::DEFAULT_PATH;

/// The connection to the process that started the shim, with the standard input that it passed, if any.
pub(super) struct Channel {
    /// `None` in init, whose copy would keep the connection open after the shim's death.
    stream: Option<UnixStream>,
    stdin: Option<OwnedFd>,
}

impl Channel {
    /// Moves the socket off standard input, and replaces it with the passed descriptor or `/dev/null`.
    fn open() -> Result<Self, String> {
        let not_a_socket = |e| format!("must be started by an agent: standard input is not a socket ({e})");
        let socket = io::stdin().as_fd().try_clone_to_owned().map_err(|e| e.to_string())?;
        let mut first = [0];
        let mut space = nix::cmsg_space!([std::os::fd::RawFd; 1]);
        let mut parts = [IoSliceMut::new(&mut first)];
        let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)
            .map_err(not_a_socket)?;

        let mut stdin = None;
        for part in message.cmsgs().map_err(|e| e.to_string())? {
            if let ControlMessageOwned::ScmRights(received) = part {
                stdin = received.into_iter().map(kernel::adopt_fd).next_back();
            }
        }

        if first[0] == PassedFd::Log as u8 {
            let log = stdin.take().ok_or("the agent sent no log file descriptor")?;
            nix::unistd::dup2_stderr(log).map_err(|e| e.to_string())?;
        }
        match &stdin {
            Some(passed_fd) => nix::unistd::dup2_stdin(passed_fd).map_err(|e| e.to_string())?,
            None => exec::silence_stdin().map_err(|e| e.to_string())?,
        }
        Ok(Self { stream: Some(UnixStream::from(socket)), stdin })
    }

    /// Reads the order, which is one line. It may block, because no server runs yet.
    fn order(&mut self) -> Result<Order, String> {
        let stream = self.stream.as_mut().ok_or("not connected to an agent")?;
        let mut line = Vec::new();
        let mut buffer = [0; 4096];
        while line.last() != Some(&b'\n') {
            match stream.read(&mut buffer) {
                Ok(0) => return Err("the start request is truncated".to_owned()),
                Ok(n) => line.extend_from_slice(&buffer[..n]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(format!("read the start request: {error}")),
            }
            if line.len() > ORDER_BYTES_MAX {
                return Err("the start request is too long".to_owned());
            }
        }
        serde_json::from_slice(&line).map_err(|e| format!("parse the start request: {e}"))
    }

    /// Returns whether the process that started the shim has closed the connection.
    fn is_disconnected(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| {
            let mut poll_fds = [PollFd::new(stream.as_fd(), PollFlags::empty())];
            poll(&mut poll_fds, PollTimeout::ZERO) != Ok(0)
        })
    }

    /// Sends one reply without blocking. A peer that is gone or does not read is ignored.
    fn send(&self, reply: &Reply) {
        if let Some(stream) = &self.stream {
            serve::send_reply(stream, reply);
        }
    }
}

/// Locks this process's pages in memory as they are used, as far as that is permitted. Locking the whole binary would
/// cost milliseconds before the start, and again before the kernel signals the shim's death to init.
fn lock_memory(future: bool) -> bool {
    let flags =
        if future { MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE } else { MlockAllFlags::MCL_CURRENT };
    let used = flags | MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);
    mlockall(used).is_ok() || mlockall(flags).is_ok()
}
