//! What init does with the processes that outlive the main one: it stops them, and waits for them.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::daemon::request_stop;
use super::reaper::{Event, Killed, Notice, Reaper};
use crate::limits::{BACKGROUND_NAMED_MAX, BACKGROUND_TIMEOUT, CRASH_GRACE_MAX};
use crate::os::clock::BootInstant;
use crate::os::family::Descendant;

/// Returns when no process is left, or when their grace period is over. If the main process has exited without a stop
/// request, `report` gets a description of the processes that must be stopped.
pub(super) fn end(reaper: &mut Reaper<'_>, report: impl FnOnce(String)) -> Result<(), Killed> {
    reaper.main = None;
    // Context calls wait, because the server can no longer answer them.
    reaper.is_started = false;
    let (is_server, grace) = (reaper.server.spec().is_some(), reaper.server.order.stop_grace());
    if !is_server {
        let until = BootInstant::now() + BACKGROUND_TIMEOUT.min(grace);
        wait(reaper, until, |reaper| reaper.is_stopping)?;
    }
    if reaper.is_stopping {
        // An OCF agent's `stop` action signals only the processes that it knows.
        if !reaper.has_begun_stop() && reaper.has_processes() {
            request_stop(reaper);
        }
        // The shim ends this grace period, and says so.
        return wait(reaper, BootInstant(u64::MAX), |_| false);
    }

    if !reaper.has_processes() {
        return Ok(());
    }

    let processes: Vec<_> = reaper.processes().collect();
    if !processes.is_empty() {
        report(describe(&processes));
    }

    // A crashed server is down until these have exited. Its own stop signal may ask them to finish their work first.
    reaper.kill_at = BootInstant::now() + if is_server { grace.min(CRASH_GRACE_MAX) } else { grace };
    reaper.begin_stop(&processes, Vec::new(), Signal::SIGTERM, Notice::Signal);
    // From here on, a stop request has nothing to add.
    reaper.is_stopping = true;
    wait(reaper, reaper.kill_at, |_| false)
}

fn describe(processes: &[Descendant]) -> String {
    let names = processes.iter().filter_map(|process| std::fs::read(format!("/proc/{}/comm", process.listed)).ok());
    let names = names.take(BACKGROUND_NAMED_MAX).map(|name| String::from_utf8_lossy(name.trim_ascii()).into_owned());
    let (count, names) = (processes.len(), names.collect::<Vec<_>>().join(", "));
    format!("{count} background process{} ({names})", if count == 1 { "" } else { "es" })
}

/// Reaps children until none is left, the time is over, or `is_done` returns true.
fn wait(reaper: &mut Reaper<'_>, until: BootInstant, is_done: impl Fn(&Reaper<'_>) -> bool) -> Result<(), Killed> {
    while reaper.has_processes() && !is_done(reaper) && BootInstant::now() < until {
        // `poll` rounds down to milliseconds.
        let timeout = until.saturating_since(BootInstant::now()) + Duration::from_millis(1);
        if let Event::Stop = reaper.next(Some(timeout))? {
            request_stop(reaper);
        }
    }
    Ok(())
}
