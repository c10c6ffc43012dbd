//! Runs an OCF resource agent, by version 1.1 of the OCF resource agent API.
//!
//! Init runs `start` and `stop`. The supervisor runs `monitor` as the health check. [`site`] says where they run.
//!
//! Invariants:
//! - `<server>.ocf` exists from before `start` until `stop` succeeds. A resource can be more than processes, so the
//!   server is not reported as stopped while the file exists.
//! - All actions of a run take place at one [`Site`].

pub(super) mod cleanup;
pub(super) mod site;

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::server::{Exit, OcfResource, ServerKind, ServerSpec};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

pub(crate) use self::cleanup::cleanup_command;
use self::site::{Mark, Site, kill_marked};
use super::context::Exec;
use super::exec::Job;
use super::neighbours::Neighbours;
use super::protocol::{Order, Work};
use super::reaper::{Event, Killed, Reaper, in_child};
use super::{leftovers, unfenced};
use crate::files;

/// The content of `<server>.ocf`. Either part can be read from it alone.
#[derive(Serialize)]
struct Record<'a> {
    #[serde(flatten)]
    order: &'a Order,
    #[serde(flatten)]
    progress: Progress,
}

/// What the [`cleanup`] must know about a run.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    /// `None` in a record of release 0.1.2.
    site: Option<Site>,
    /// Whether the processes that `start` has left must stay.
    keeps_daemons: bool,
}

impl Progress {
    /// Returns the marks of the processes that a kill must end.
    fn marks(self) -> &'static [Mark] {
        if self.keeps_daemons { &[Mark::Run] } else { &[Mark::Run, Mark::Start] }
    }
}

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
    let ServerKind::Ocf(resource) = &spec.kind else { return None };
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
    Some(Exec::new(vec![program(spec, resource), name.to_owned()], timeout).env(variables))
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
    command.variables.extend((name == "start").then(|| Mark::Start.variable(order)));
    Ok(job.with_command(&command.argv, command.variables)?.start(|| ())?)
}

/// Runs `start`, waits for the stop request, and runs `stop`. The supervisor and the shim enforce the timeouts.
pub(super) fn supervise(reaper: &mut Reaper<'_>) -> Result<Exit, Killed> {
    let order = reaper.server.order;
    let mut progress = Progress { site: Some(Site::of(order)), keeps_daemons: false };
    let ended = start_and_stop(reaper, &mut progress);
    if ended.is_err() && progress.site == Some(Site::Storage) {
        // The agent may be dead, and an action must not outlive the lease.
        let _ = kill_marked(order, progress.marks());
    }
    ended
}

fn start_and_stop(reaper: &mut Reaper<'_>, progress: &mut Progress) -> Result<Exit, Killed> {
    let (order, record) = (reaper.server.order, reaper.server.files.ok_or(Killed)?.ocf());
    let site = Site::of(order);

    // A resource can survive a power cut, so its record must too.
    if let Err(error) = files::write_durably(&record, &Record { order, progress: *progress }) {
        reaper.explain(format!("write {}: {error}", record.display()), false);
        return Ok(Exit::Code(1));
    }
    let remove_record = || in_child(|| _ = std::fs::remove_file(&record));
    let Some(started) = run(reaper, "start")? else {
        remove_record();
        return Ok(NOT_INSTALLED);
    };

    if matches!(started, Exit::Signal(_)) {
        // If a process remains, so does the record, and the cleanup tries again.
        if site != Site::Fence && kill_marked(order, &[Mark::Start]).is_err() {
            return Ok(started);
        }
    } else if site == Site::Storage {
        progress.keeps_daemons = true;
        // The new file is synced before it replaces the record, which a power cut could otherwise empty.
        let new = record.with_added_extension("started");
        let replace = || {
            files::write_durably(&new, &Record { order, progress: *progress })?;
            std::fs::rename(&new, &record)
        };
        in_child(|| _ = replace());
    }
    if is_running(started) {
        reaper.serve_until_stopped()?;
    }

    // A failed start may have done part of its work. A volume under another server's mount is left to the teardown.
    let is_in_use = reaper.server.files.is_some_and(|files| Neighbours::of(files).is_volume_in_use());
    let stopped = if is_in_use { Some(Exit::Code(1)) } else { run(reaper, "stop")? };
    // An agent that rejects its parameters in every action has done nothing, and could never succeed in stopping.
    let is_rejected = is_permanent(started)
        && stopped.is_some_and(is_permanent)
        && run(reaper, "monitor")?.is_some_and(|exit| exit == NOT_RUNNING || exit == started);
    if site == Site::Host {
        // No namespace ends these processes, so the record must outlive them.
        leftovers::end(reaper, drop)?;
        unfenced::kill_descendants(None);
    }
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
