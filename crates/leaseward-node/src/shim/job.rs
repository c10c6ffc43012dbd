//! How init follows a timer's command. Unlike a server, it is often a shell that passes no signal on to its children.
//!
//! Invariant: init sends SIGTERM once, so the programs that a job starts in order to clean up are not signalled.

use std::time::Duration;

use leaseward_state::server::Exit;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use super::reaper::{Event, Killed, Reaper};
use crate::limits::{BACKGROUND_NAMED_MAX, BACKGROUND_TIMEOUT};
use crate::os::clock::BootInstant;

/// Waits for the main process. After a stop request it waits for all processes, until the shim ends the grace period.
pub(super) fn wait(reaper: &mut Reaper<'_>, main: Pid) -> Result<Exit, Killed> {
    let mut ended = None;
    loop {
        let was_stopping = reaper.is_stopping;
        match reaper.next(None)? {
            Event::Exited(pid, exit) if pid == main => ended = ended.or(Some(exit)),
            Event::Stop if !was_stopping => terminate(reaper),
            Event::Exited(..) | Event::Stop | Event::Idle => {}
        }
        if let Some(exit) = ended.filter(|_| !reaper.is_stopping || !has_children()) {
            return Ok(exit);
        }
    }
}

/// Lets the processes that outlive the main one finish briefly. Reports the rest, and gives them SIGTERM and `grace`.
pub(super) fn end_background(
    reaper: &mut Reaper<'_>,
    grace: Duration,
    report: impl FnOnce(String),
) -> Result<(), Killed> {
    reap(reaper, BACKGROUND_TIMEOUT.min(grace), |reaper| reaper.is_stopping)?;
    if !has_children() {
        return Ok(());
    }
    let name = |id: u32| std::fs::read(format!("/proc/{id}/comm")).ok();
    let names = reaper.processes().filter_map(|process| name(process.listed));
    let mut names: Vec<_> = names.map(|name| String::from_utf8_lossy(name.trim_ascii()).into_owned()).collect();
    let count = names.len();
    names.truncate(BACKGROUND_NAMED_MAX);
    if count > 0 {
        report(format!("{count} background process{} ({})", if count == 1 { "" } else { "es" }, names.join(", ")));
    }
    terminate(reaper);
    reap(reaper, grace, |_| false)
}

/// Reaps children until none is left, the time is over, or `should_stop` returns true.
fn reap(reaper: &mut Reaper<'_>, timeout: Duration, should_stop: impl Fn(&Reaper<'_>) -> bool) -> Result<(), Killed> {
    let until = BootInstant::now() + timeout;
    while has_children() && !should_stop(reaper) && BootInstant::now() < until {
        // `poll` rounds down to milliseconds.
        reaper.next(Some(until.saturating_since(BootInstant::now()) + Duration::from_millis(1)))?;
    }
    Ok(())
}

/// Init adopts orphans, so it has a child for as long as the job has a process. A scan of `/proc` could miss one.
fn has_children() -> bool {
    waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
}

fn terminate(reaper: &Reaper<'_>) {
    let targets = match std::process::id() {
        // Every other process of init's own PID namespace, in one step.
        1 => vec![Pid::from_raw(-1)],
        _ => reaper.processes().map(|process| process.pid).collect(),
    };
    for pid in targets {
        // A stopped process would not act on the request.
        let _ = (kill(pid, Signal::SIGTERM), kill(pid, Signal::SIGCONT));
    }
}
