//! The shim's main loop: serves requests until the namespace is empty, then reports the exit.
//!
//! Invariants:
//! - A deadline is armed before it is acknowledged.
//! - A request for another token or boot changes nothing.
//! - The exit record is written only after the kernel reports that init has exited.
//! - No file is touched before then. SIGKILL does not end a wait for a stalled disk, so the server would outlive its
//!   deadline.

use std::io::{ErrorKind, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use leaseward_state::server::Exit;
use leaseward_state::token::FencingToken;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, UnixCredentials, getsockopt, recvmsg, send, sockopt};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;

use super::init::Report;
use super::log_writer::LogWriter;
use super::timer::KillTimer;
use super::unit::fence::UnitFence;
use super::{Channel, unfenced};
use crate::address;
use crate::files::{self, CauseRecord, ExitRecord, Files};
use crate::limits::{CLIENTS_MAX, CRASH_GRACE_MAX, DEADLINE_AHEAD_MAX, LINE_BYTES_MAX};
use crate::os::clock::BootInstant;
use crate::os::kernel;
use crate::os::process::Pidfd;
use crate::shim::protocol::{Order, Reply, Request, STOP, StartFailure, Status, Work};

/// A client's connection. The first client is the process that started the shim.
struct Client {
    stream: UnixStream,
    pending: Vec<u8>,
    starter: bool,
}

/// Which of the shim's descriptors are ready.
#[derive(Default)]
struct Readiness {
    signal: bool,
    init_report: bool,
    init_exit: bool,
    connection: bool,
    /// One flag for each client, in order. Empty if the poll failed.
    clients: Vec<bool>,
}

/// The state of a shim that has released its init.
pub(super) struct Shim {
    pub(super) order: Order,
    pub(super) status: Status,
    pub(super) files: Option<Files>,
    pub(super) stop_grace: Duration,
    pub(super) timer: KillTimer,
    pub(super) signals: SignalFd,
    pub(super) listener: Option<UnixListener>,
    pub(super) init_link: OwnedFd,
    /// Whether init's end of the link is open. It closes before the server's last process has exited.
    pub(super) init_link_is_open: bool,
    pub(super) init_fd: Pidfd,
    /// Whether the server runs without a PID namespace.
    pub(super) unfenced: bool,
    /// Whether the server's program was executed.
    pub(super) started: bool,
    /// Why the server's program could not be executed.
    pub(super) failed: Option<StartFailure>,
    /// The exit status of the server's main process, as init reported it.
    pub(super) exit: Option<Exit>,
    /// Describes the background processes that init stopped after the main process had exited by itself.
    pub(super) leftovers: Option<String>,
    /// When the grace period of a stop ends, and how long it is.
    pub(super) kill_at: Option<(BootInstant, Duration)>,
    /// Whether the main process was asked to stop before it had exited.
    pub(super) was_stopped: bool,
    /// The grace period that has run out, if one has.
    pub(super) exceeded_grace: Option<Duration>,
    /// When to ask the server to stop, unless its deadline is extended first.
    pub(super) stop_at: Option<BootInstant>,
    /// The server's lock. It is released before the exit is reported, so the next shim need not wait for this one.
    pub(super) lock: Option<OwnedFd>,
    pub(super) log_writer: Option<LogWriter>,
    pub(super) unit_fence: Option<UnitFence>,
}

impl Shim {
    /// Serves until every process of the server is gone.
    pub(super) fn serve(mut self, channel: Channel) -> Result<(), String> {
        self.plan_stop();
        let mut clients = Vec::new();
        let mut is_unrenewed = false;
        if let Some(stream) = channel.stream {
            set_nonblocking(&stream)?;
            clients.push(Client { stream, pending: Vec::new(), starter: true });
        }
        loop {
            let ready = self.wait(&clients);

            // Read init's reports before handling its exit, because the last ones carry the exit status or the start
            // failure.
            if ready.init_report || ready.init_exit {
                self.read_init_reports(&clients);
            }
            if ready.init_exit {
                return self.finish(&clients, is_unrenewed);
            }
            if ready.signal && matches!(self.signals.read_signal(), Ok(Some(_))) && self.outlives_starter() {
                self.stop(self.stop_grace);
            }

            let mut readable = ready.clients.into_iter();
            clients.retain_mut(|client| !readable.next().unwrap_or(false) || self.serve_client(client));
            if ready.connection {
                self.accept(&mut clients)?;
            }

            // Check the times after the requests, so that an extension that has just arrived cancels the planned stop.
            let now = BootInstant::now();
            if self.stop_at.take_if(|at| *at <= now).is_some() && self.kill_at.is_none() {
                self.stop(self.stop_grace);
                is_unrenewed = true;
            }
            if let Some((_, grace)) = self.kill_at.take_if(|(at, _)| *at <= now) {
                self.init_fd.kill();
                self.exceeded_grace = Some(grace);
            }
            if self.timer.unarmed_deadline().is_some_and(|at| at <= now) {
                return Err("the deadline has passed".to_owned());
            }
        }
    }

    /// Waits for input or the next timeout.
    fn wait(&self, clients: &[Client]) -> Readiness {
        let read = |fd| PollFd::new(fd, PollFlags::POLLIN);
        // A closed link would always be ready, and the loop would spin at real-time priority. So the signalfd takes the
        // place of a missing descriptor.
        let nothing = self.signals.as_fd();
        let listener = self.listener.as_ref().map_or(nothing, AsFd::as_fd);
        let init_link = if self.init_link_is_open { self.init_link.as_fd() } else { nothing };
        let mut poll_fds =
            vec![read(self.signals.as_fd()), read(init_link), read(self.init_fd.as_fd()), read(listener)];
        poll_fds.extend(clients.iter().map(|client| read(client.stream.as_fd())));
        let kill_at = self.kill_at.map(|(at, _)| at);
        let until = kill_at.into_iter().chain(self.stop_at).chain(self.timer.unarmed_deadline()).min();
        let timeout = until.map_or(PollTimeout::NONE, |at| {
            let millis = at.saturating_since(BootInstant::now()).as_millis() + 1;
            PollTimeout::try_from(millis).unwrap_or(PollTimeout::MAX)
        });

        if poll(&mut poll_fds, timeout).is_err() {
            return Readiness::default();
        }
        let is_ready = |fd: &PollFd<'_>| fd.any().unwrap_or(true);
        let [signals, init_link, init_fd, listener, clients @ ..] = poll_fds.as_slice() else {
            unreachable!("four descriptors precede those of the clients");
        };
        Readiness {
            signal: is_ready(signals),
            init_report: is_ready(init_link) && self.init_link_is_open,
            init_exit: is_ready(init_fd),
            connection: is_ready(listener) && self.listener.is_some(),
            clients: clients.iter().map(is_ready).collect(),
        }
    }

    /// Reads all pending reports from init.
    fn read_init_reports(&mut self, clients: &[Client]) {
        let mut packet = [0; LINE_BYTES_MAX];
        loop {
            let (length, sender) = match receive(&self.init_link, &mut packet) {
                Some((0, _)) => {
                    self.init_link_is_open = false;
                    return;
                }
                None => return,
                Some(received) => received,
            };
            match serde_json::from_slice(&packet[..length]) {
                Ok(Report::Here) => self.status.server_pid = sender,
                Ok(Report::Started) => {
                    self.started = true;
                    reply_to_starter(clients, &Reply::Started(self.status()));
                }
                Ok(Report::Failed(reason)) => self.failed = Some(reason),
                Ok(Report::Exited(exit)) => self.exit = Some(exit),
                Ok(Report::Leftovers(leftovers)) => self.leftovers = Some(leftovers),
                Err(_) => {}
            }
        }
    }

    fn accept(&self, clients: &mut Vec<Client>) -> Result<(), String> {
        let Some(Ok((stream, _))) = self.listener.as_ref().map(UnixListener::accept) else {
            return Ok(());
        };
        let peer: Result<UnixCredentials, _> = getsockopt(&stream, sockopt::PeerCredentials);
        let ours = rustix::process::geteuid().as_raw();
        if !peer.is_ok_and(|peer| peer.uid() == ours || peer.uid() == 0) {
            return Ok(());
        }
        set_nonblocking(&stream)?;
        if clients.len() >= CLIENTS_MAX {
            // Drop the oldest connection, even the starter's, so that idle clients cannot lock out a new agent.
            clients.remove(0);
        }
        clients.push(Client { stream, pending: Vec::new(), starter: false });
        Ok(())
    }

    /// Reads a client's requests and responds to them. Returns whether to keep the connection.
    fn serve_client(&mut self, client: &mut Client) -> bool {
        let mut buffer = [0; LINE_BYTES_MAX];
        let mut is_open = match client.stream.read(&mut buffer) {
            Ok(0) => false,
            Ok(n) => {
                client.pending.extend_from_slice(&buffer[..n]);
                true
            }
            Err(error) => matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted),
        };

        while let Some(end) = client.pending.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = client.pending.drain(..=end).collect();
            let reply = match serde_json::from_slice(&line) {
                Ok(request) => self.handle_request(request),
                Err(error) => Reply::Refused { why: format!("cannot parse the request: {error}") },
            };
            if !send_reply(&client.stream, &reply) {
                is_open = false;
                break;
            }
        }

        is_open &= client.pending.len() <= LINE_BYTES_MAX;
        if !is_open && client.starter && !self.outlives_starter() {
            // Only its starter can extend a command's deadline or receive its exit status.
            self.stop(self.stop_grace);
        }
        is_open
    }

    fn handle_request(&mut self, request: Request) -> Reply {
        let refuse = |why: String| Reply::Refused { why };
        let wrong_token = |token: FencingToken| {
            (token != self.status.token)
                .then(|| format!("the server runs under token {}, not {token}", self.status.token))
        };
        match request {
            Request::Extend { token, deadline, boot_id } => {
                if let Some(why) = wrong_token(token) {
                    return refuse(why);
                }
                if boot_id != self.status.boot_id {
                    return refuse(format!("the deadline belongs to another boot, {boot_id}"));
                }
                if deadline > BootInstant::now() + DEADLINE_AHEAD_MAX {
                    return refuse(format!("the deadline {deadline} is more than a day ahead"));
                }

                let extended = self.timer.extend(deadline);
                self.plan_stop();
                self.unit_fence.iter_mut().for_each(UnitFence::repair);
                match extended {
                    Ok(deadline) => Reply::Extended { deadline },
                    Err(error) => refuse(format!("cannot arm the kill timer: {error}")),
                }
            }
            Request::Stop { token, grace_ms } => wrong_token(token).map_or_else(
                || {
                    self.stop(Duration::from_millis(grace_ms));
                    Reply::Done
                },
                refuse,
            ),
            Request::Kill { token } => wrong_token(token).map_or_else(
                || {
                    self.init_fd.kill();
                    Reply::Done
                },
                refuse,
            ),
            Request::Status => Reply::Status(self.status()),
        }
    }

    /// Plans a graceful stop before the deadline, in case the agent is dead or hangs.
    fn plan_stop(&mut self) {
        let lead = match self.order.work {
            Work::Server { stop_lead_ms, .. } => stop_lead_ms,
            _ => self.order.job.as_ref().map_or(0, |job| job.stop_lead_ms),
        };
        if lead > 0 {
            let at = BootInstant(self.timer.deadline().0.saturating_sub(lead.saturating_mul(1_000_000)));
            let now = BootInstant::now();
            let half = now + self.timer.deadline().saturating_since(now) / 2;

            // If the time has passed, the agent was alive a moment ago and stops the server itself. Otherwise never
            // stop before half of the remaining time, in case the TTL was shortened since the server's start.
            self.stop_at = Some(at).filter(|at| *at > now).map(|at| at.max(half));
        }
    }

    /// Returns whether this shim runs a server or a timer's job, rather than a guarded command.
    fn outlives_starter(&self) -> bool {
        self.files.is_some()
    }

    fn status(&self) -> Status {
        Status { deadline: self.timer.deadline(), has_exited: self.exit.is_some(), ..self.status.clone() }
    }

    /// Asks the server to stop. A second call can only shorten the grace period.
    fn stop(&mut self, grace: Duration) {
        self.was_stopped |= self.exit.is_none();
        let end = (BootInstant::now() + grace, grace);
        self.kill_at = Some(self.kill_at.map_or(end, |earlier| earlier.min(end)));
        let request = [&[STOP][..], &end.0.0.to_ne_bytes()].concat();
        let _ = send(self.init_link.as_raw_fd(), &request, MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT);
    }

    /// Returns the line that tells the user why processes were killed, if any were.
    fn kill_notice(&self) -> Option<String> {
        let text = match (&self.leftovers, self.exceeded_grace.filter(|grace| !grace.is_zero())) {
            (Some(leftovers), _) if matches!(self.order.work, Work::Server { .. }) => {
                format!("the main process exited, so {leftovers} got SIGTERM, and SIGKILL within {CRASH_GRACE_MAX:?}")
            }
            (Some(leftovers), _) => format!("killed {leftovers}; make the command wait for its work"),
            (None, grace) => {
                let setting = if matches!(self.order.work, Work::Command) { "--grace" } else { "stop_grace" };
                format!("sent SIGKILL, because the grace period of {:?} ({setting}) is over", grace?)
            }
        };
        Some(format!("\nleaseward: {text}\n"))
    }

    /// Records the exit and reports it to every client. Call it after init has exited: the kernel lets a namespace's
    /// init exit only after all its other processes.
    fn finish(self, clients: &[Client], is_unrenewed: bool) -> Result<(), String> {
        let kill_notice = self.kill_notice();

        // First make sure that no process is left. The time of death is taken only after that.
        drop(self.unit_fence);
        let status = self.status;
        let init = waitpid(Pid::from_raw(i32::try_from(status.init.pid).unwrap_or(0)), None);
        if let Some(writer) = self.log_writer
            && (!self.unfenced || matches!(init, Ok(WaitStatus::Exited(..))))
        {
            writer.finish(kill_notice.as_deref());
        }
        if self.unfenced {
            // If init was killed, its descendants are now ours.
            unfenced::kill_descendants(self.files.as_ref());
        }

        let at = BootInstant::now();
        let exit = match (self.exit, init) {
            (Some(exit), _) => exit,
            (None, Ok(WaitStatus::Signaled(_, signal, _))) => Exit::Signal(signal as i32),
            (None, Ok(WaitStatus::Exited(_, code))) => Exit::Code(code),
            (None, _) => Exit::Unseen,
        };

        // A slow disk must not cost a job its result. After a stop, the exit status says too little without the record.
        if self.order.job.is_some() && self.started && !self.was_stopped {
            report_exit(clients, exit);
        }

        // The kernel cannot expire an IPv4 route, and the agent may be dead.
        if let Work::Server { run_dir, .. } = &self.order.work
            && (is_unrenewed || at >= self.timer.deadline())
            && let Ok(server) = self.order.server.parse()
            && let Err(error) = address::remove_routes(run_dir.join(files::ADDRESSES_DIR), &server)
        {
            eprintln!("remove the routes of {server}: {error}");
        }

        // Write the records while the lock is held, so that they cannot overwrite those of the next run.
        if let Some(files) = &self.files {
            if is_unrenewed {
                let _ = files::write(&files.cause(), &CauseRecord::unrenewed());
            }
            let record = ExitRecord { order: self.order, init: status.init, at, exit, was_stopped: self.was_stopped };
            match files::write(&files.exit(), &record) {
                Ok(()) => files.remove_live(),
                Err(error) => eprintln!("write {}: {error}", files.exit().display()),
            }
        }

        if let Some(line) = kill_notice.filter(|_| self.files.is_none()) {
            // Only now, so that this is the last line, and a full pipe delays no kill.
            let _ = std::io::stderr().write_all(line.as_bytes());
        }
        if let (false, Some(why)) = (self.started, self.failed) {
            reply_to_starter(clients, &Reply::Failed(why));
        }

        // Release the lock before the report, because the agent may respond to it with the next start.
        drop(self.lock);
        // Releasing locked memory takes a while, and no deadline depends on this process any more.
        let _ = kernel::schedule_ordinary();
        report_exit(clients, exit);
        Ok(())
    }
}

fn report_exit(clients: &[Client], exit: Exit) {
    for client in clients {
        send_reply(&client.stream, &Reply::Over { exit });
    }
}

fn set_nonblocking(stream: &UnixStream) -> Result<(), String> {
    stream.set_nonblocking(true).map_err(|e| format!("cannot make the client socket non-blocking: {e}"))
}

/// Sends one line without blocking. Returns false unless all of it was sent.
pub(super) fn send_reply(stream: &UnixStream, reply: &Reply) -> bool {
    let Ok(mut line) = serde_json::to_vec(reply) else {
        return false;
    };
    line.push(b'\n');
    let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
    send(stream.as_raw_fd(), &line, flags).is_ok_and(|sent| sent == line.len())
}

fn reply_to_starter(clients: &[Client], reply: &Reply) {
    for client in clients.iter().filter(|client| client.starter) {
        send_reply(&client.stream, reply);
    }
}

/// Receives one packet. Returns its length and the sender's PID in the shim's namespace.
fn receive(link: &OwnedFd, packet: &mut [u8]) -> Option<(usize, u32)> {
    let mut space = nix::cmsg_space!(UnixCredentials);
    let mut parts = [IoSliceMut::new(packet)];
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(link.as_raw_fd(), &mut parts, Some(&mut space), flags).ok()?;
    let sender = message.cmsgs().ok()?.find_map(|part| match part {
        ControlMessageOwned::ScmCredentials(credentials) => u32::try_from(credentials.pid()).ok(),
        _ => None,
    });
    Some((message.bytes, sender.unwrap_or(0)))
}
