//! Stops an OCF resource whose run ended without a successful `stop`. The agent starts this as a process of its own.
//!
//! Invariant: `stop` runs where `start` ran. A PID file from a namespace would name another process on the host.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use leaseward_state::server::Exit;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait};

use super::site::{Mark, Site, kill_marked};
use super::{Cleanup, NOT_RUNNING, Progress, describe, is_permanent, is_stopped, spawn};
use crate::files::{self, Files};
use crate::os::kernel;
use crate::shim::exec::Job;
use crate::shim::isolate::{self, Maps};
use crate::shim::protocol::{Order, Work};
use crate::shim::reaper::exit_of;
use crate::shim::{launch, unfenced};

/// The shim's first argument for the role of [`clean_up`].
pub(in crate::shim) const CLEANUP_ROLE: &str = "--ocf-stop";

/// The option for [`Cleanup::AfterReboot`].
const PROBE_FIRST: &str = "--probe-first";

/// The result of a cleanup, as its exit code. The agent reads it as that of a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Outcome {
    Stopped = 0,
    /// The resource's agent cannot tell whether the resource is active.
    Failed = 1,
    /// `stop` has failed, and `monitor` still finds the resource.
    Active = 5,
}

/// Returns the command line that runs [`clean_up`].
pub(crate) fn cleanup_command(shim: &launch::Program, record: &Path, cleanup: Cleanup) -> Vec<String> {
    let mut argv = vec![shim.exe.display().to_string()];
    argv.extend(shim.arguments.iter().map(|argument| argument.display().to_string()));
    argv.extend([CLEANUP_ROLE.to_owned(), record.display().to_string()]);
    argv.extend((cleanup == Cleanup::AfterReboot).then(|| PROBE_FIRST.to_owned()));
    argv.extend(shim.unfenced.then(|| unfenced::OPTION.to_owned()));
    argv
}

/// Kills what remains of the run, and runs `stop`. Success removes the record.
pub(in crate::shim) fn clean_up(record: &Path, options: &[OsString]) -> Result<ExitCode, String> {
    let [unfenced, probe_first] =
        [unfenced::OPTION, PROBE_FIRST].map(|name| options.iter().any(|option| option == name));
    let unreadable = |e| format!("read {}: {e}", record.display());
    let order: Order = files::read(record).map_err(unreadable)?;
    let progress: Progress = files::read(record).map_err(unreadable)?;
    let mut job = Job::from_order(&order, Vec::new())?.with_command(&[], [Mark::Run.variable(&order)])?;
    job.cgroup_procs = None;

    let stop = || stop(&order, &job, probe_first);
    let on_host = || {
        kill_marked(&order, progress.marks())?;
        // The agent finds the processes of a hung action through their parents.
        let _ = prctl::set_child_subreaper(true);
        stop()
    };
    let outcome = match progress.site {
        Some(Site::Host | Site::Storage) => on_host(),
        _ if unfenced => on_host(),
        // Release 0.1.2 ran every agent in namespaces, where some, such as `nfsserver`, can never stop.
        None if Site::of(&order) == Site::Storage => match in_namespaces(stop) {
            Ok(Outcome::Stopped) => Ok(Outcome::Stopped),
            _ => on_host(),
        },
        Some(Site::Fence) | None => in_namespaces(stop),
    }?;
    if outcome != Outcome::Stopped {
        return Ok(ExitCode::from(outcome as u8));
    }

    if let (Work::Server { run_dir, .. }, Some(Site::Host | Site::Storage)) = (&order.work, progress.site) {
        let _ = unfenced::clear(&Files::new(run_dir, &order.server));
    }
    std::fs::remove_file(record).map_err(|e| format!("remove {}: {e}", record.display()))?;
    Ok(ExitCode::SUCCESS)
}

fn stop(order: &Order, job: &Job, probe_first: bool) -> Result<Outcome, String> {
    let run = |action| spawn(order, job, action).map(reap_until);
    if probe_first && run("monitor") == Ok(NOT_RUNNING) {
        return Ok(Outcome::Stopped);
    }
    let exit = run("stop")?;
    if is_stopped(exit) {
        return Ok(Outcome::Stopped);
    }

    eprintln!("{}", describe("stop", exit));
    let is_active = run("monitor").is_ok_and(|exit| exit != NOT_RUNNING && !is_permanent(exit));
    Ok(if is_active { Outcome::Active } else { Outcome::Failed })
}

/// Does the work as the init of an empty PID namespace.
fn in_namespaces(work: impl FnOnce() -> Result<Outcome, String>) -> Result<Outcome, String> {
    in_process(|| {
        isolate::enter(&Maps::current()).map_err(|e| format!("make a PID namespace: {e}"))?;
        in_process(|| {
            let _ = isolate::mount_proc();
            // Keeps the action's own processes away from the low ID in the stale PID file.
            let _ = std::fs::write("/proc/sys/kernel/ns_last_pid", "30000");
            work()
        })
    })
}

/// Does the work in a child that dies with this process, and prints its error.
fn in_process(work: impl FnOnce() -> Result<Outcome, String>) -> Result<Outcome, String> {
    let child = kernel::fork(|| {
        let _ = prctl::set_pdeathsig(Some(Signal::SIGKILL));
        work().inspect_err(|reason| eprintln!("{reason}")).unwrap_or(Outcome::Failed) as i32
    });
    let exit = reap_until(Pid::from_raw(child.map_err(|e| format!("fork: {e}"))?));
    let known = [Outcome::Stopped, Outcome::Active].into_iter().find(|outcome| exit == Exit::Code(*outcome as i32));
    Ok(known.unwrap_or(Outcome::Failed))
}

fn reap_until(child: Pid) -> Exit {
    while let Ok(Some((pid, status))) = wait(WaitOptions::empty()) {
        if let Some(exit) = exit_of(status).filter(|_| pid.as_raw_nonzero().get() == child.as_raw()) {
            return exit;
        }
    }
    Exit::Unseen
}
