//! How init runs a systemd unit: it starts the lease unit and then the unit, follows the unit's main process, and stops
//! it.
//!
//! Init has no PID namespace here, because systemd's tools and the unit's PID file work only in the host's. It moves
//! into a cgroup of the lease unit instead, so that the fence also kills the commands in the server's context.
//!
//! Invariants:
//! - The unit starts only after both parts of [`fence`] are armed.
//! - Init exits when the unit has stopped, or cannot be fenced. The fence then kills whatever is left.
//! - A restart or reload that systemd completes is no failure. Nor is a stop for which [`wait`] waits.

pub(super) mod fence;
mod stop;
mod wait;

use std::fmt::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, SystemTime};

use leaseward_state::server::{Exit, ServerSpec};
use nix::unistd::Pid;

use self::wait::DownUnit;
use super::exec::lease_variables;
use super::reaper::{Event, Killed, Reaper};
use crate::os::clock::BootInstant;
use crate::os::kernel;
use crate::os::process::{Pidfd, ProcessId};
use crate::unit::dependents::{self, Dependent};
use crate::unit::downtime::Downtime;
use crate::unit::run::UnitRun;
use crate::unit::systemd::{self, Properties, RESPONSE_TIMEOUT};

/// How often a unit is polled while it changes its state, and how long its last output may take to reach the log.
const CHANGE_POLL: Duration = Duration::from_millis(100);

/// How often init checks a unit that has no main process, and the process that copies the journal.
const IDLE_POLL: Duration = Duration::from_secs(2);

/// Why init stops following the unit.
enum End {
    /// The shim has asked for the stop.
    Stop,
    /// The unit has stopped.
    Down(DownUnit),
    /// The unit has failed to start, or cannot be followed.
    Failed {
        why: String,
        exit: Exit,
    },
    /// A restart on this machine would not help.
    Unfit(String),
    Killed,
}

impl From<Killed> for End {
    fn from(Killed: Killed) -> Self {
        Self::Killed
    }
}

impl From<String> for End {
    fn from(why: String) -> Self {
        Self::Failed { why, exit: Exit::Code(1) }
    }
}

struct Unit<'a, 'b> {
    reaper: &'a mut Reaper<'b>,
    run: &'b UnitRun,
    spec: &'b ServerSpec,
    /// The `journalctl` that copies the unit's output to the server's log.
    journal: Option<Pid>,
    downtime: Downtime,
}

/// Runs the unit until it ends or the shim asks for its stop. The supervisor and the shim enforce the timeouts.
pub(super) fn supervise<'b>(reaper: &mut Reaper<'b>, run: &'b UnitRun) -> Result<Exit, Killed> {
    let spec = reaper.server.spec().ok_or(Killed)?;
    let _ = kernel::schedule_ordinary();
    let mut unit = Unit { reaper, run, spec, journal: None, downtime: Downtime::default() };
    let end = unit.start().err().unwrap_or_else(|| unit.follow());

    // From here on, neither a socket nor an operator can start it again.
    let _ = std::fs::remove_file(run.lease().marker());
    unit.reaper.watched = None;
    let (why, is_permanent, exit) = match end {
        End::Killed => return Err(Killed),
        End::Stop => return unit.stop(),
        End::Down(DownUnit { properties, .. }) => match properties.get("Result") {
            "success" => (
                format!("{} has stopped: it exited, or was stopped outside Leaseward", run.unit),
                false,
                properties.exit(),
            ),
            result => (format!("{} failed ({result})", run.unit), false, properties.exit()),
        },
        End::Failed { why, exit } => (why, false, exit),
        End::Unfit(why) => (why, true, Exit::Code(1)),
    };
    std::thread::sleep(CHANGE_POLL);
    unit.reaper.explain(why, is_permanent);
    if is_permanent {
        // Only the unit's own stop can reach what has left its cgroup.
        unit.stop()?;
    } else {
        unit.stop_dependents()?;
    }
    Ok(exit)
}

#[expect(clippy::disallowed_methods, reason = "the journal is searched by wall-clock time")]
fn journal_time() -> SystemTime {
    SystemTime::now()
}

impl Unit<'_, '_> {
    fn start(&mut self) -> Result<(), End> {
        let started_at = journal_time();
        self.start_lease_unit()?;
        self.run.context.enter()?;
        self.write_variables()?;
        self.downtime.write(&self.run.lease())?;
        self.copy_journal(started_at);
        self.start_unit()
    }

    /// Starts the unit with its sockets and its enabled dependents, as a boot would.
    fn start_unit(&mut self) -> Result<(), End> {
        // A connection on a standby leaves a socket failed.
        let (sockets, others): (Vec<_>, Vec<_>) =
            dependents::recorded(&self.run.lease()).into_iter().partition(Dependent::is_socket);
        let has_failed = |dependent: &Dependent| {
            systemd::show(&dependent.unit).is_ok_and(|properties| properties.get("ActiveState") == "failed")
        };
        let sockets: Vec<_> =
            sockets.iter().filter(|dependent| dependent.is_enabled || has_failed(dependent)).collect();
        dependents::systemctl_all(&["reset-failed"], sockets.iter().copied());
        dependents::systemctl_all(&["start"], sockets);

        // This does nothing to a unit that already runs, which is thereby adopted.
        let start = self.spawn("systemctl", &["start", "--", &self.run.unit])?;
        let exit = loop {
            match self.next(None)? {
                Event::Exited(pid, exit) if pid == start => break exit,
                Event::Stop => return Err(End::Stop),
                Event::Exited(..) | Event::Idle => {}
            }
        };

        let unit = &self.run.unit;
        let properties = systemd::show(&self.run.unit)?;
        if exit != Exit::Code(0) || properties.is_down() {
            let why = match properties.get("Result") {
                "success" => format!("{unit} did not start, or ended at once: see `systemctl status {unit}`"),
                result => format!("{unit} failed to start ({result})"),
            };
            return Err(End::Failed { why, exit: properties.exit() });
        }
        self.track(properties)?;
        dependents::systemctl_all(&["start", "--no-block"], others.iter().filter(|dependent| dependent.is_enabled));
        self.reaper.is_started = true;
        Ok(())
    }

    /// Starts the lease unit, and waits until its main process is tied to the shim.
    fn start_lease_unit(&self) -> Result<(), String> {
        let (lease, systemctl) = (self.run.lease(), systemd::tool("systemctl"));
        let dependents = self.run.dependents_to_stop();
        let units = [&self.run.unit].into_iter().chain(dependents.iter().map(|dependent| &dependent.unit));
        let units = units.map(|unit| unit.replace('\\', "\\\\")).collect::<Vec<_>>().join(" ");
        let properties = [
            format!("Description=Leaseward lease of server {}", self.reaper.server.order.server),
            format!("RuntimeDirectory={}", lease.stem),
            // The stop comes first, so that a start in progress cannot go on with its next command after the kill.
            format!("ExecStopPost=-{systemctl} stop --no-block {} -- {units}", systemd::STOP_AT_ONCE),
            format!("ExecStopPost=-{systemctl} kill --signal=SIGKILL -- {units}"),
        ];
        // Only the shim's end may end it: not a shutdown, `systemctl isolate`, needrestart or the lack of memory.
        let fixed = "Type=exec Slice=system.slice DefaultDependencies=no IgnoreOnIsolate=yes RefuseManualStop=yes \
                     OOMScoreAdjust=-1000 OOMPolicy=continue TasksMax=infinity KillSignal=SIGKILL \
                     SuccessExitStatus=SIGKILL StandardError=null";
        let name = lease.unit();
        let mut arguments = vec!["--quiet", "--collect", "--unit", &name];
        let properties = properties.iter().map(String::as_str).chain(fixed.split_whitespace());
        arguments.extend(properties.flat_map(|property| ["--property", property]));

        // After an upgrade, the path names the new release.
        let exe = std::fs::read_link("/proc/self/exe").map_err(|e| format!("find the shim's executable: {e}"))?;
        let exe = exe.to_string_lossy();
        arguments.extend(["--", exe.trim_suffix(" (deleted)")]);
        arguments.extend(self.run.shim_arguments.iter().map(String::as_str));
        arguments.extend([fence::LEASE_HOLDER_ROLE, &lease.stem]);
        systemd::call("systemd-run", &arguments, RESPONSE_TIMEOUT)?;

        let until = BootInstant::now() + RESPONSE_TIMEOUT;
        while !lease.marker().exists() {
            if !lease.directory().exists() || until < BootInstant::now() {
                return Err(format!("{name} did not start: see `journalctl --unit {name}`"));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Writes the file that the guard names as `EnvironmentFile=`.
    fn write_variables(&self) -> Result<(), String> {
        let from_lease = lease_variables(self.reaper.server.order).map(|(name, value)| (name.to_owned(), value));
        let path = self.run.lease().variables();
        let text = environment_file(self.spec.environment.clone().into_iter().chain(from_lease));
        let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path);
        let written = file.and_then(|mut file| std::io::Write::write_all(&mut file, text.as_bytes()));
        written.map_err(|e| format!("write {}: {e}", path.display()))
    }

    fn copy_journal(&mut self, since: SystemTime) {
        let since = since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let since = format!("--since=@{}.{:06}", since.as_secs(), since.subsec_micros());
        let unit = format!("--unit={}", self.run.unit);
        self.journal =
            self.spawn("journalctl", &["--follow", "--no-tail", "--quiet", "--output=cat", &since, &unit]).ok();
    }

    /// Follows the unit through its restarts and reloads, until it ends.
    fn follow(&mut self) -> End {
        loop {
            let followed = match self.wait_for_change().and_then(|()| self.track(systemd::show(&self.run.unit)?)) {
                Err(End::Down(down)) => self.wait_for_start(down),
                followed => followed,
            };
            if let Err(end) = followed {
                return end;
            }
        }
    }

    /// Waits until the main process has exited, or the unit's state must be read for another reason. It does not ask
    /// systemd meanwhile, so that a stuck systemd does not stop a healthy unit.
    fn wait_for_change(&mut self) -> Result<(), End> {
        loop {
            let started_at = BootInstant::now();
            if let Event::Stop = self.next(Some(IDLE_POLL))? {
                return Err(End::Stop);
            }
            if self.journal.is_none() && started_at + IDLE_POLL / 2 < BootInstant::now() {
                self.copy_journal(journal_time() - IDLE_POLL);
            }
            if self.reaper.watched.as_ref().map_or_else(|| self.run.cgroup.is_empty(), Pidfd::has_exited) {
                return Ok(());
            }
        }
    }

    /// Waits until the unit is active, checks that the fence reaches it, and begins to watch its main process.
    fn track(&mut self, mut properties: Properties) -> Result<(), End> {
        let (unit, started_at) = (&self.run.unit, BootInstant::now());
        (self.reaper.main, self.reaper.watched) = (None, None);
        let mut had_job = false;
        loop {
            had_job |= properties.has_job();
            if properties.is_down() {
                return Err(End::Down(DownUnit { properties, had_job }));
            }
            // systemd may not have noticed the exit of the main process yet.
            let has_waited = started_at + IDLE_POLL < BootInstant::now();
            if properties.is_active() && self.watch_main(&properties, has_waited)? {
                return Ok(());
            }

            let is_starting = properties.has_job() || properties.get("ActiveState") != "deactivating";
            let limit =
                self.spec.stop_grace_ms.saturating_add(if is_starting { self.spec.start_timeout_ms } else { 0 });
            let is_timed_by_unit = self.run.inherits_start_timeout && properties.get("ActiveState") != "deactivating";
            if !is_timed_by_unit && started_at + Duration::from_millis(limit) < BootInstant::now() {
                return Err(format!("{unit} is still {} after {limit} ms", properties.get("ActiveState")).into());
            }
            if let Event::Stop = self.next(Some(CHANGE_POLL))? {
                return Err(End::Stop);
            }
            properties = systemd::show(unit)?;
        }
    }

    /// Returns whether an active unit has a process to watch, or needs none.
    fn watch_main(&mut self, properties: &Properties, has_waited: bool) -> Result<bool, End> {
        let UnitRun { unit, cgroup, delegates, .. } = self.run;
        let actual_cgroup = properties.get("ControlGroup");
        if !actual_cgroup.is_empty() && actual_cgroup != cgroup.name {
            return Err(
                format!("{unit} runs in the cgroup {actual_cgroup}, but its fence is on {}", cgroup.name).into()
            );
        }
        let Some(pid) = properties.main_pid() else {
            return match cgroup.is_empty() && !delegates {
                true if has_waited && !properties.has_job() && !self.reaper.is_started => {
                    Err(End::Unfit(format!("{unit} is active, but has no process that the fence could kill")))
                }
                true if has_waited && !properties.has_job() => {
                    Err(format!("the last process of {unit} has exited").into())
                }
                is_empty => Ok(!is_empty),
            };
        };
        if cgroup.contains(pid) == Some(false) && !delegates {
            let fix = "remove PAMName=, or start it with User= instead of su";
            return Err(End::Unfit(format!("the main process of {unit} has left its cgroup, and so the fence: {fix}")));
        }
        let main = ProcessId::from_pid(pid).and_then(ProcessId::open).ok().flatten().filter(|main| !main.has_exited());
        self.reaper.main = main.is_some().then(|| Pid::from_raw(pid.cast_signed()));
        self.reaper.watched = main;
        Ok(self.reaper.watched.is_some())
    }

    fn next(&mut self, timeout: Option<Duration>) -> Result<Event, Killed> {
        let event = self.reaper.next(timeout)?;
        self.journal.take_if(|journal| matches!(event, Event::Exited(pid, _) if pid == *journal));
        Ok(event)
    }

    /// Starts one of systemd's tools, with its output in the server's log.
    fn spawn(&self, tool: &str, arguments: &[&str]) -> Result<Pid, String> {
        let argv: Vec<_> =
            [systemd::tool(tool)].into_iter().chain(arguments.iter().map(|&argument| argument.to_owned())).collect();
        Ok(self.reaper.server.job.without_variables().with_command(&argv, [])?.start(|| ())?)
    }
}

/// Quotes variables for `EnvironmentFile=`. A name that systemd would reject is left out, because it could hide
/// another.
fn environment_file(variables: impl Iterator<Item = (String, String)>) -> String {
    let mut text = String::new();
    for (name, value) in variables.filter(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')) {
        let value =
            ['\\', '"', '$', '`'].iter().fold(value, |value, special| value.replace(*special, &format!("\\{special}")));
        let _ = writeln!(text, "{name}=\"{value}\"");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_cannot_set_another_variable() {
        let variables = [("A", "x\"\nLEASEWARD_TOKEN=9 $B `c` \\"), ("B\nLEASEWARD_TOKEN", "9"), ("C", "")];
        let text = environment_file(variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())));
        assert_eq!(text, "A=\"x\\\"\nLEASEWARD_TOKEN=9 \\$B \\`c\\` \\\\\"\nC=\"\"\n");
    }
}
