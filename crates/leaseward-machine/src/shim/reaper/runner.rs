//! The runner: a child of init that serves one [context call](crate::shim::context), so that init never waits for one.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::rc::Rc;

use leaseward_os::Account;
use leaseward_state::server::Exit;
use leaseward_state::token::FencingToken;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{PidfdFlags, WaitOptions, pidfd_open, waitpid};
use serde::Serialize;

use super::pid_file::current_main;
use super::{Reaper, exit_of};
use crate::limits::{EXEC_OUTPUT_BYTES_MAX, ORDER_BYTES_MAX};
use crate::os::clock::BootInstant;
use crate::os::kernel;
use crate::shim::context::{Call, Exec, ExecOutput};
use crate::shim::exec::main_variables;
use crate::shim::systemctl::Relay;

/// Returns whether a child of init, by its ID in `/proc`, is a runner. A new one still has init's name.
pub(super) fn is_runner(id: u32) -> bool {
    let name = std::fs::read(format!("/proc/{id}/comm")).unwrap_or_default();
    matches!(&name[..], b"leaseward-exec\n" | b"leaseward-init\n")
}

fn begin() {
    let _ = (rustix::thread::set_name(c"leaseward-exec"), kernel::schedule_ordinary());
    // Without a namespace, a runner would otherwise outlive init, and keep the server's lock.
    let _ = nix::sys::prctl::set_pdeathsig(Some(Signal::SIGKILL));
}

/// Relays one connection to systemd, and returns the runner's exit code.
pub(super) fn relay(relay: &Relay, client: &UnixStream) -> i32 {
    begin();
    relay.serve(client);
    0
}

/// Serves one call, and returns the runner's exit code.
pub(super) fn serve(init: &Reaper<'_>, caller: &UnixStream) -> i32 {
    begin();
    let mut streams = Streams::default();
    match receive(caller, init.server.order.token) {
        Err(reason) => respond::<()>(caller, &Err(reason)),
        Ok(Call::MainProcesses) => {
            respond(caller, &Ok(current_main(init).into_iter().map(Pid::as_raw).collect::<Vec<_>>()));
        }
        Ok(Call::Exec(command)) => respond(caller, &exec(init, command, caller, &mut streams)),
        Ok(Call::Signal(name)) => respond(caller, &signal(init, &name.to_string())),
        Ok(Call::SetSuspended(suspended)) => respond(caller, &init.set_suspended(suspended)),
    }
    // A daemon that the command started would get SIGPIPE if its output were closed.
    while let Some([log, _]) = &init.server.job.output
        && streams.0.iter().any(Option::is_some)
    {
        streams.pump(&[], PollTimeout::NONE, |_, bytes| drop(log.as_ref().write_all(bytes)));
    }
    0
}

fn receive(caller: &UnixStream, server_token: FencingToken) -> Result<Call, String> {
    let mut line = Vec::new();
    let _ = BufReader::new(caller.take(ORDER_BYTES_MAX as u64)).read_until(b'\n', &mut line);
    let (token, call): (FencingToken, Call) =
        serde_json::from_slice(&line).map_err(|e| format!("read the request: {e}"))?;
    // A caller that gave up while the server was starting has already reported a failure.
    if poll(&mut [PollFd::new(caller.as_fd(), PollFlags::empty())], PollTimeout::ZERO) != Ok(0) {
        return Err("the call was cancelled".to_owned());
    }
    if token == server_token {
        Ok(call)
    } else {
        Err(format!("the server runs under token {server_token}, not {token}"))
    }
}

fn respond<T: Serialize>(mut caller: &UnixStream, response: &Result<T, String>) {
    let mut line = serde_json::to_vec(response).unwrap_or_default();
    line.push(b'\n');
    let _ = caller.write_all(&line);
}

fn signal(init: &Reaper<'_>, name: &str) -> Result<(), String> {
    let main = current_main(init);
    if main.is_empty() {
        return Err("the server has no process to signal".to_owned());
    }
    main.into_iter().try_for_each(|pid| kill(pid, name.parse::<Signal>()?)).map_err(|e| format!("send {name}: {e}"))
}

fn start(init: &Reaper<'_>, command: Exec, streams: &mut Streams) -> Result<Pid, String> {
    let account = command.user.as_deref().map(|name| Account::lookup(Some(name))).transpose()?;
    let other = account.map(|account| init.server.job.for_user(account));
    let variables = command.variables.into_iter().chain(main_variables(&current_main(init)));
    let mut job = other.as_ref().unwrap_or(init.server.job).with_command(&command.argv, variables)?;
    job.cgroup_procs.take_if(|_| command.is_check);

    let pipe = || pipe_with(PipeFlags::CLOEXEC).map_err(|e| format!("pipe: {e}"));
    let (stdout_reader, stdout_writer) = pipe()?;
    let (stderr_reader, stderr_writer) = pipe()?;
    streams.0 = [stdout_reader, stderr_reader].map(|end| Some(end.into()));
    job.output = Some([stdout_writer, stderr_writer].map(|end| Rc::new(end.into())));
    Ok(job.start(|| ())?)
}

fn exec(init: &Reaper<'_>, command: Exec, caller: &UnixStream, streams: &mut Streams) -> Result<ExecOutput, String> {
    let (until, is_check) = (BootInstant::now() + command.timeout, command.is_check);
    let group = start(init, command, streams)?;
    // An error would tell the caller that nothing was executed.
    Ok(collect(group, until, is_check, caller, streams).unwrap_or_else(|reason| {
        let _ = killpg(group, Signal::SIGKILL);
        ExecOutput { exit: Some(Exit::Unseen), stderr: reason.into_bytes(), ..ExecOutput::default() }
    }))
}

/// Waits for a command's exit, and collects its output.
fn collect(
    group: Pid,
    until: BootInstant,
    is_check: bool,
    caller: &UnixStream,
    streams: &mut Streams,
) -> Result<ExecOutput, String> {
    let pid = rustix::process::Pid::from_raw(group.as_raw()).ok_or("fork returned no process ID")?;
    let process = pidfd_open(pid, PidfdFlags::empty()).map_err(|e| format!("pidfd_open: {e}"))?;
    let mut output = ExecOutput::default();
    let mut keep = |stream: usize, bytes: &[u8]| {
        let captured = if stream == 0 { &mut output.stdout } else { &mut output.stderr };
        captured.extend_from_slice(bytes);
        output.truncated |= captured.len() > EXEC_OUTPUT_BYTES_MAX;
        captured.drain(..captured.len().saturating_sub(EXEC_OUTPUT_BYTES_MAX));
    };

    let has_exited = loop {
        let remaining = until.saturating_since(BootInstant::now());
        let timeout = PollTimeout::try_from(remaining.as_millis() + 1).unwrap_or(PollTimeout::MAX);
        let ready = streams.pump(&[process.as_fd(), caller.as_fd()], timeout, &mut keep);
        if ready.is_some() || remaining.is_zero() {
            break ready == Some(0);
        }
    };

    // The leader is not reaped yet, so the group's ID is still its own.
    if is_check || !has_exited {
        let _ = killpg(group, Signal::SIGKILL);
    }
    streams.pump(&[], PollTimeout::ZERO, &mut keep);
    if is_check {
        *streams = Streams::default();
    }

    let status = waitpid(Some(pid), WaitOptions::empty()).map_err(|e| format!("wait for the command: {e}"))?;
    output.exit = status.and_then(|(_, status)| exit_of(status)).filter(|_| has_exited);
    Ok(output)
}

/// The read ends of a command's standard output and error, until each is closed.
#[derive(Default)]
struct Streams([Option<File>; 2]);

impl Streams {
    /// Waits for output or for one of `others`, and empties the pipes. Returns the first of `others` that is readable.
    fn pump(
        &mut self,
        others: &[BorrowedFd<'_>],
        timeout: PollTimeout,
        mut sink: impl FnMut(usize, &[u8]),
    ) -> Option<usize> {
        let sources = self.0.iter().flatten().map(AsFd::as_fd).chain(others.iter().copied());
        let mut sources: Vec<_> = sources.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let _ = poll(&mut sources, timeout);
        let ready: Vec<_> = sources.iter().map(|source| source.any().unwrap_or(true)).collect();
        let mut ready = ready.into_iter();
        for (index, stream) in self.0.iter_mut().enumerate() {
            if let Some(pipe) = stream
                && ready.next() == Some(true)
            {
                let mut bytes = vec![0; rustix::io::ioctl_fionread(&*pipe).map_or(1, |length| length.max(1) as usize)];
                match pipe.read(&mut bytes) {
                    Ok(0) | Err(_) => *stream = None,
                    Ok(length) => sink(index, &bytes[..length]),
                }
            }
        }
        ready.position(|is_ready| is_ready)
    }
}
