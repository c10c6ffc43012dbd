//! How init follows the main process, in the foreground or as a daemon.
//!
//! Invariant: a PID file counts only if it names a child of init. A stale or forged one cannot direct a signal
//! elsewhere.

use leaseward_state::server::Exit;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;

use super::exec::main_variables;
use super::protocol::Work;
use super::reaper::pid_file::{current_main, read_pid_file};
use super::reaper::{Event, Killed, Notice, Reaper, in_child};
use crate::limits::{PID_FILE_HANDOVER, PID_FILE_POLL};
use crate::os::clock::BootInstant;

/// Waits for a command that stays in the foreground.
pub(super) fn foreground(reaper: &mut Reaper<'_>, main: Pid) -> Result<Exit, Killed> {
    reaper.is_started = true;
    let exit = wait_for(reaper, main)?;
    if exit == Exit::Code(0) && reaper.server.spec().is_some() && !reaper.is_stopping && !reaper.children().is_empty() {
        let reason = "the command exited and left processes in the background; for a daemon, set `type = \"forking\"` or \
                   keep it in the foreground";
        reaper.explain(reason.to_owned(), false);
    }
    Ok(exit)
}

/// Waits for a command that starts a daemon, and then for the daemon.
pub(super) fn forking(reaper: &mut Reaper<'_>, launcher: Pid, pid_file: Option<String>) -> Result<Exit, Killed> {
    let mut exit = wait_for(reaper, launcher)?;
    reaper.main = None;
    if reaper.is_stopping {
        // The daemon may already be running, and only its launcher has received the stop request.
        request_stop(reaper);
    } else if exit != Exit::Code(0) {
        reaper.explain(format!("the command that starts the daemon failed with {exit}"), false);
        return Ok(exit);
    }

    let mut handover_until = None;
    while has_children(reaper) || exit == Exit::Code(0) && successor_appears(reaper)? {
        match pid_file.as_deref().map(|path| read_pid_file(reaper, path)) {
            Some(Some(main)) => {
                reaper.is_started = true;
                exit = wait_for(reaper, main)?;
                reaper.main = None;
                // A reload may have replaced the main process, as in HAProxy. A crash does not.
                if exit != Exit::Code(0) && pid_file.as_deref().and_then(|path| read_pid_file(reaper, path)).is_none() {
                    break;
                }
                handover_until = Some(BootInstant::now() + PID_FILE_HANDOVER);
                continue;
            }
            Some(None) if handover_until.is_some_and(|until| until < BootInstant::now()) => break,
            Some(None) => {}
            None => reaper.is_started = true,
        }
        match reaper.next(pid_file.as_ref().map(|_| PID_FILE_POLL))? {
            Event::Exited(_, last) if handover_until.is_none() => exit = last,
            Event::Stop => request_stop(reaper),
            Event::Exited(..) | Event::Idle => {}
        }
    }

    if !reaper.is_started {
        let reason = "the command left no daemon running; the daemon failed, or runs outside the fence";
        reaper.explain(reason.to_owned(), false);
    }
    Ok(exit)
}

/// A scan misses a daemon that forks and exits during it, so an empty result is confirmed.
fn has_children(reaper: &Reaper<'_>) -> bool {
    (0..3).any(|_| !reaper.children().is_empty())
}

/// Waits briefly for the daemon's successor. The old daemon can exit while its successor is still a descendant of the
/// reload command, and not yet a child of init.
fn successor_appears(reaper: &mut Reaper<'_>) -> Result<bool, Killed> {
    let until = BootInstant::now() + PID_FILE_HANDOVER;
    while reaper.has_runners() && !reaper.is_stopping && BootInstant::now() < until && !has_children(reaper) {
        reaper.next(Some(PID_FILE_POLL))?;
    }
    Ok(!reaper.is_stopping && has_children(reaper))
}

fn wait_for(reaper: &mut Reaper<'_>, main: Pid) -> Result<Exit, Killed> {
    reaper.main = Some(main);
    loop {
        match reaper.next(None)? {
            Event::Exited(pid, exit) if pid == main => return Ok(exit),
            Event::Stop => request_stop(reaper),
            Event::Exited(..) | Event::Idle => {}
        }
    }
}

/// Begins a stop, with the server's stop command or signal.
pub(super) fn request_stop(reaper: &mut Reaper<'_>) {
    let (mut main, spec) = (current_main(reaper), reaper.server.spec());
    let named = spec.and_then(|spec| spec.stop_signal.as_ref()?.to_string().parse().ok());
    let is_from_keyboard = matches!(reaper.server.order.work, Work::Command) && take_keyboard_signal();
    let mut notice = if is_from_keyboard { Notice::Keyboard } else { Notice::Signal };
    let stop_command = spec.map(|spec| &spec.stop_command).filter(|command| !command.is_empty());
    let stop_command = stop_command.map(|command| reaper.server.job.with_command(command, main_variables(&main)));
    main.extend(reaper.main.filter(|old| !main.contains(old)));

    // Listed before the stop command starts, which is then not stopped with the server's processes.
    let processes: Vec<_> = reaper.processes().collect();
    match stop_command.map(|job| job.and_then(|job| Ok(job.start(|| ())?))) {
        Some(Ok(_)) => notice = Notice::Command,
        Some(Err(reason)) => in_child(|| eprintln!("stop command: {reason}; sending the stop signal")),
        None => {}
    }
    reaper.begin_stop(&processes, main, named.unwrap_or(Signal::SIGTERM), notice);
}

/// Returns whether Ctrl-C or Ctrl-\ was pressed since the last call. Init is in the process group of the caller and its
/// command, and blocks these signals, so its own copy is still pending.
fn take_keyboard_signal() -> bool {
    let keyboard: SigSet = Signal::SIGINT | Signal::SIGQUIT;
    SignalFd::with_flags(&keyboard, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .is_ok_and(|pending| pending.count() > 0)
}
