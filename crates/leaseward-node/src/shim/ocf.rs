//! Runs an OCF resource agent inside the fence, by version 1.1 of the OCF resource agent API.
//!
//! Init runs `start` and `stop`. The supervisor runs `monitor` as the health check.
//!
//! Invariants:
//! - `<server>.ocf` exists from before `start` until `stop` succeeds. A resource can be more than processes, so the
//!   server is not reported as stopped while the file exists.
//! - Above fence level F0, no action runs in the host's PID namespace, where the PID file would name another process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use leaseward_state::server::{Exit, OcfResource, ServerKind, ServerSpec};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait};

use super::context::Exec;
use super::exec::Job;
use super::isolate::{self, Maps};
use super::protocol::{Order, Work};
use super::reaper::{Event, Killed, Reaper, exit_of, in_child};
use super::{launch, unfenced};
use crate::files;
use crate::os::kernel;

/// The shim's first argument for the role of [`clean_up`].
pub(super) const CLEANUP_ROLE: &str = "--ocf-stop";

/// The option for [`Cleanup::AfterReboot`].
const PROBE_FIRST: &str = "--probe-first";

/// Why a resource was not stopped by its own run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cleanup {
    /// Its processes were killed, or its `stop` action failed.
    AfterKill,
    /// The machine crashed. Most resources are gone, so `stop` is skipped if `monitor` reports this one as not running.
    AfterReboot,
}

const NOT_INSTALLED: Exit = Exit::Code(5);

/// The only result of `monitor` that proves a resource stopped.
const NOT_RUNNING: Exit = Exit::Code(7);

fn root(spec: &ServerSpec) -> &str {
    spec.environment.get("OCF_ROOT").map_or("/usr/lib/ocf", String::as_str)
}

/// Returns the path of a resource's agent.
pub(crate) fn program(spec: &ServerSpec, resource: &OcfResource) -> String {
    format!("{}/resource.d/{}", root(spec), resource.agent.replacen(':', "/", 1))
}

/// Returns the command of an action, or `None` if the server is not an OCF resource.
pub(crate) fn action(server: &str, spec: &ServerSpec, name: &str, timeout: Duration) -> Option<Exec> {
    let ServerKind::Ocf(resource) = spec.options().kind else { return None };
    let (provider, kind) = resource.agent.split_once(':').unwrap_or_default();
    // Agents treat a monitor with interval 0 as a probe.
    let interval = if name == "monitor" { resource.monitor_interval_ms } else { 0 };
    let params = resource.params.iter().map(|(name, value)| (format!("OCF_RESKEY_{name}"), value.clone()));
    let mut variables: BTreeMap<_, _> = params.collect();
    variables.extend(
        [
            ("OCF_ROOT", root(spec)),
            ("OCF_RA_VERSION_MAJOR", "1"),
            ("OCF_RA_VERSION_MINOR", "1"),
            ("OCF_RESOURCE_INSTANCE", server),
            ("OCF_RESOURCE_PROVIDER", provider),
            ("OCF_RESOURCE_TYPE", kind),
            ("OCF_RESKEY_CRM_meta_name", name),
            ("OCF_RESKEY_CRM_meta_timeout", &timeout.as_millis().to_string()),
            ("OCF_RESKEY_CRM_meta_interval", &interval.to_string()),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    Some(Exec::new(vec![program(spec, &resource), name.to_owned()], timeout).env(variables))
}

/// Returns whether `start` or `monitor` found the resource running. 190 means running but degraded.
pub(crate) fn is_running(exit: Exit) -> bool {
    matches!(exit, Exit::Code(0 | 190))
}

fn is_stopped(exit: Exit) -> bool {
    matches!(exit, Exit::Code(0 | 7))
}

/// Returns whether the action cannot succeed on this machine.
pub(crate) fn is_permanent(exit: Exit) -> bool {
    matches!(exit, Exit::Code(2..=6))
}

/// Describes a failed action.
pub(crate) fn describe(action: &str, exit: Exit) -> String {
    let meaning = match exit {
        Exit::Code(2) => " (invalid parameter on this machine)",
        Exit::Code(3) => " (not implemented)",
        Exit::Code(4) => " (insufficient privileges)",
        Exit::Code(5) => " (not installed)",
        Exit::Code(6) => " (not configured)",
        Exit::Code(7) => " (not running)",
        Exit::Code(8 | 9 | 191) => " (promoted, which is not supported)",
        _ => "",
    };
    format!("OCF {action} failed with {exit}{meaning}")
}

/// Starts an action other than the recurring `monitor`.
fn spawn(order: &Order, job: &Job, name: &str) -> Result<Pid, String> {
    let Work::Server { spec, .. } = &order.work else { return Err("not a server".to_owned()) };
    let timeout = Duration::from_millis(if name == "start" { spec.start_timeout_ms } else { spec.stop_grace_ms });
    let mut command = action(&order.server, spec, name, timeout).ok_or("not an OCF resource")?;
    command.variables.insert("OCF_RESKEY_CRM_meta_interval".to_owned(), "0".to_owned());
    Ok(job.with_command(&command.argv, command.variables)?.start(|| ())?)
}

/// Runs `start`, waits for the stop request, and runs `stop`. The supervisor and the shim enforce the timeouts.
pub(super) fn supervise(reaper: &mut Reaper<'_>) -> Result<Exit, Killed> {
    let record = reaper.server.files.ok_or(Killed)?.ocf();

    // A resource can survive a power cut, so its record must too.
    if let Err(error) = files::write_durably(&record, reaper.server.order) {
        reaper.explain(format!("write {}: {error}", record.display()), false);
        return Ok(Exit::Code(1));
    }
    let remove_record = || in_child(|| _ = std::fs::remove_file(&record));
    let Some(started) = run(reaper, "start")? else {
        remove_record();
        return Ok(NOT_INSTALLED);
    };

    if is_running(started) {
        reaper.serve_until_stopped()?;
    }

    // A failed start may have done part of its work.
    let stopped = run(reaper, "stop")?;
    // An agent that rejects its parameters in every action has done nothing, and could never succeed in stopping.
    let is_rejected = is_permanent(started)
        && stopped.is_some_and(is_permanent)
        && run(reaper, "monitor")?.is_some_and(|exit| exit == NOT_RUNNING || exit == started);
    if stopped.is_some_and(is_stopped) || is_rejected {
        remove_record();
    }
    Ok(if is_running(started) { stopped.unwrap_or(NOT_INSTALLED) } else { started })
}

/// Runs an action. Returns `None` if the agent cannot be executed.
fn run(reaper: &mut Reaper<'_>, name: &str) -> Result<Option<Exit>, Killed> {
    let is_start = name == "start";
    let action = match spawn(reaper.server.order, reaper.server.job, name) {
        Ok(pid) => pid,
        Err(reason) => {
            reaper.explain(format!("cannot run the OCF agent: {reason}"), true);
            return Ok(None);
        }
    };
    loop {
        match reaper.next(None)? {
            Event::Exited(pid, exit) if pid == action => {
                if is_start && !is_running(exit) {
                    reaper.explain(describe(name, exit), is_permanent(exit));
                }
                return Ok(Some(exit));
            }
            Event::Stop if is_start => drop(killpg(action, Signal::SIGKILL)),
            _ => {}
        }
    }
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

/// Runs `stop` in an empty PID namespace, after the resource's processes were killed. Success removes the record.
pub(super) fn clean_up(record: &Path, options: &[OsString]) -> Result<(), String> {
    let [unfenced, probe_first] =
        [unfenced::OPTION, PROBE_FIRST].map(|name| options.iter().any(|option| option == name));
    let order: Order = files::read(record).map_err(|e| format!("read {}: {e}", record.display()))?;
    let mut job = Job::from_order(&order, Vec::new())?;
    job.cgroup_procs = None;
    if !unfenced {
        isolate::enter(&Maps::current()).map_err(|e| format!("make a PID namespace: {e}"))?;
    }

    let init = kernel::fork(|| {
        let _ = nix::sys::prctl::set_pdeathsig(Some(Signal::SIGKILL));
        if !unfenced {
            let _ = isolate::mount_proc();
            // Keeps the action's own processes away from the low ID in the stale PID file.
            let _ = std::fs::write("/proc/sys/kernel/ns_last_pid", "30000");
        }
        if probe_first && spawn(&order, &job, "monitor").map(reap_until) == Ok(NOT_RUNNING) {
            return 0;
        }
        match spawn(&order, &job, "stop").map(reap_until) {
            Ok(exit) if is_stopped(exit) => return 0,
            Ok(exit) => eprintln!("{}", describe("stop", exit)),
            Err(reason) => eprintln!("{reason}"),
        }
        1
    });

    match reap_until(Pid::from_raw(init.map_err(|e| format!("fork: {e}"))?)) {
        Exit::Code(0) => std::fs::remove_file(record).map_err(|e| format!("remove {}: {e}", record.display())),
        _ => Err("the resource may still be active".to_owned()),
    }
}

fn reap_until(child: Pid) -> Exit {
    while let Ok(Some((pid, status))) = wait(WaitOptions::empty()) {
        if let Some(exit) = exit_of(status).filter(|_| pid.as_raw_nonzero().get() == child.as_raw()) {
            return exit;
        }
    }
    Exit::Unseen
}
