//! The feeder's main loop: serves one agent at a time, and tends the watchdog in between.
//!
//! Invariant: the loop never waits for the agent.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::socket::{getsockopt, sockopt};

use super::protocol::Request;
use super::state::Feeder;
use crate::os::kernel;

/// The connection of an agent.
struct Agent {
    stream: UnixStream,
    pending: Vec<u8>,
    is_new: bool,
}

/// Runs the feeder until it has no agent and nothing to guard. Standard input is its listening socket.
pub(crate) fn serve(run_dir: &Path) -> Result<(), String> {
    let _ = (rustix::thread::set_name(c"leaseward-feed"), rustix::process::setsid());
    let listener = io::stdin().as_fd().try_clone_to_owned().map(UnixListener::from);
    let listener = listener
        .and_then(|listener| listener.local_addr().and(listener.set_nonblocking(true)).map(|()| listener))
        .map_err(|error| format!("must be started by an agent: standard input is not a socket ({error})"))?;

    let (mut feeder, mut agent) = (Feeder::new(run_dir), None::<Agent>);
    loop {
        // The run directory's lock admits one agent, so a new connection replaces the old one.
        agent = accept(&listener).or(agent);
        agent.take_if(|agent| agent.serve(&mut feeder).is_err());
        if agent.is_none() {
            feeder.forget_released();
        }
        feeder.tend();
        if agent.is_none() && feeder.is_done() {
            return Ok(());
        }

        let sources = [listener.as_fd()].into_iter().chain(agent.as_ref().map(|agent| agent.stream.as_fd()));
        let mut poll_fds: Vec<_> = sources.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let pause = feeder.pause().and_then(|pause| PollTimeout::try_from(pause.as_millis() + 1).ok());
        let _ = poll(&mut poll_fds, pause.unwrap_or(PollTimeout::NONE));
    }
}

fn accept(listener: &UnixListener) -> Option<Agent> {
    let (stream, _) = listener.accept().ok()?;
    let peer = getsockopt(&stream, sockopt::PeerCredentials).ok()?.uid();
    stream.set_nonblocking(true).ok()?;
    let is_trusted = peer == 0 || peer == rustix::process::geteuid().as_raw();
    is_trusted.then_some(Agent { stream, pending: Vec::new(), is_new: true })
}

impl Agent {
    /// Answers the requests that have arrived. An error ends the connection.
    fn serve(&mut self, feeder: &mut Feeder) -> io::Result<()> {
        let read = self.stream.read_to_end(&mut self.pending);
        while let Some(end) = self.pending.iter().position(|byte| *byte == b'\n') {
            let request: Request = serde_json::from_slice(&self.pending[..end])?;
            self.pending.drain(..=end);
            let is_first = std::mem::take(&mut self.is_new);
            let real_time = request.setting.as_ref().is_some_and(|setting| setting.real_time);
            let mut reply = serde_json::to_vec(&feeder.update(request, is_first))?;
            reply.push(b'\n');
            self.stream.write_all(&reply)?;

            // Load or a shortage of memory must not delay a keepalive.
            if is_first && real_time && kernel::schedule_real_time().is_ok() {
                let _ = mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT));
            }
        }
        match read {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            _ => Err(ErrorKind::UnexpectedEof.into()),
        }
    }
}
