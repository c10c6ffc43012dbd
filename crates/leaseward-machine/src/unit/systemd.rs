//! Talks to systemd through its command line tools, which need no D-Bus daemon when they run as root.
//!
//! Invariant: every call blocks, but only until its timeout, because systemd may be stuck.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use leaseward_os::exits_within;
use leaseward_state::server::Exit;
use leaseward_state::unit::UnitTimeouts;
use rustix::fs::{MemfdFlags, memfd_create};

use super::names::GUARD_FILE;
use crate::os::output::with_output;

/// How long systemd may take to respond. A `daemon-reload` on a busy machine delays it by seconds.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

const PROPERTIES: &str = "Id,LoadState,ActiveState,Result,Job,Type,RemainAfterExit,ExecStart,Slice,ControlGroup,MainPID,\
                          ExecMainCode,ExecMainStatus,DropInPaths,ConsistsOf,RefuseManualStart,RefuseManualStop,\
                          Requires,Wants,BindsTo,RequiredBy,RequisiteOf,WantedBy,BoundBy,TriggeredBy,After,Conflicts,\
                          ConflictedBy,PropagatesStopTo,TimeoutStartUSec,TimeoutStopUSec,What,Where,Names";

/// The mode of a stop that waits for the units that are ordered after its own, and stops those that need it.
pub(crate) const STOP_IN_ORDER: &str = "--job-mode=replace";

/// The mode of a stop that waits for no other job.
pub(crate) const STOP_AT_ONCE: &str = "--job-mode=ignore-dependencies";

/// Returns whether systemd is this machine's init.
pub(crate) fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns the absolute path of one of systemd's tools. A server's own `PATH` must not choose it.
pub(crate) fn tool(name: &str) -> String {
    let paths = ["/usr/bin", "/bin", "/run/current-system/sw/bin"].map(|directory| format!("{directory}/{name}"));
    paths.iter().find(|path| Path::new(path).exists()).unwrap_or(&paths[0]).clone()
}

/// Runs one of systemd's tools, and returns its standard output.
pub(crate) fn call(name: &str, arguments: &[&str], timeout: Duration) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("run {name}: {error}");
    let file = || Ok::<_, std::io::Error>(File::from(memfd_create(name, MemfdFlags::CLOEXEC)?));
    let (stdout, stderr) = (file().map_err(failed)?, file().map_err(failed)?);
    let mut command = Command::new(tool(name));
    command.args(arguments).env_clear().stdin(Stdio::null());
    command.stdout(stdout.try_clone().map_err(failed)?).stderr(stderr.try_clone().map_err(failed)?);
    let mut child = command.spawn().map_err(failed)?;

    let has_exited = exits_within(&mut child, timeout).map_err(failed)?;
    if !has_exited {
        let _ = child.kill();
    }
    let status = child.wait().map_err(failed)?;

    let read = |mut file: File| {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).map(|_| bytes).map_err(failed)
    };
    match (has_exited, status.success()) {
        (false, _) => Err(format!("systemd did not respond to {name} within {} s", timeout.as_secs())),
        (true, true) => Ok(String::from_utf8_lossy(&read(stdout)?).into_owned()),
        (true, false) => Err(format!("{name} failed: {}", with_output(status.to_string(), &read(stderr)?))),
    }
}

/// Runs `systemctl`.
pub(crate) fn systemctl(arguments: &[&str]) -> Result<String, String> {
    call("systemctl", arguments, RESPONSE_TIMEOUT)
}

/// Returns the properties of a unit, also of one that does not exist.
pub(crate) fn show(unit: &str) -> Result<Properties, String> {
    systemctl(&["show", "--property", PROPERTIES, "--", unit]).map(Properties)
}

/// As [`show`], for several units in one call.
pub(crate) fn show_all(units: &[String]) -> Result<Vec<Properties>, String> {
    if units.is_empty() {
        return Ok(Vec::new());
    }
    let command = ["show", "--property", PROPERTIES, "--"].into_iter().chain(units.iter().map(String::as_str));
    Ok(systemctl(&command.collect::<Vec<_>>())?.split("\n\n").map(|text| Properties(text.to_owned())).collect())
}

/// Returns whether systemd is stopping the unit that runs the hand-over.
pub(crate) fn is_handing_over() -> bool {
    show("leaseward-shutdown.service").is_ok_and(|properties| properties.has_job())
}

/// Reads a time such as `1min 30s`. Anything else, such as `infinity`, is no limit.
fn millis(text: &str) -> u64 {
    const DAY: f64 = 86_400_000.0;
    let units = [
        ("us", 0.001),
        ("ms", 1.0),
        ("s", 1e3),
        ("min", 6e4),
        ("h", 3.6e6),
        ("d", DAY),
        ("w", 7.0 * DAY),
        ("month", 30.44 * DAY),
        ("y", 365.25 * DAY),
    ];
    let part =
        |word: &str| units.iter().find_map(|(unit, size)| Some(word.strip_suffix(unit)?.parse::<f64>().ok()? * size));
    let total = text.split(' ').map(part).sum::<Option<f64>>();
    total.filter(|total| *total > 0.0).map_or(UnitTimeouts::INFINITY, |total| total.ceil() as u64)
}

/// The output of `systemctl show`.
#[derive(Debug, Clone)]
pub(crate) struct Properties(pub(super) String);

impl Properties {
    fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns a property, or nothing if systemd omitted it.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.values(name).next().unwrap_or_default()
    }

    /// Returns the units in a property. systemctl quotes a name that has a backslash.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let unquote = |word: &str| match word.strip_circumfix('"', '"') {
            Some(quoted) => quoted.replace(r"\\", r"\"),
            None => word.to_owned(),
        };
        self.get(name).split_whitespace().map(unquote).collect()
    }

    /// Returns the units that systemd starts together with this one.
    pub(crate) fn pulls_in(&self) -> Vec<String> {
        ["Requires", "Wants", "BindsTo"].map(|name| self.list(name)).concat()
    }

    pub(crate) fn pulled_in_by(&self) -> Vec<String> {
        ["RequiredBy", "WantedBy", "BoundBy"].map(|name| self.list(name)).concat()
    }

    /// Returns whether the unit has the guard of a server.
    pub(crate) fn is_server(&self) -> bool {
        self.has_drop_in(GUARD_FILE)
    }

    pub(crate) fn has_drop_in(&self, file: &str) -> bool {
        self.list("DropInPaths").iter().any(|path| path.rsplit('/').next() == Some(file))
    }

    /// Returns whether this is the target that a boot starts.
    pub(crate) fn is_default(&self) -> bool {
        self.list("Names").iter().any(|name| name == "default.target")
    }

    pub(crate) fn timeouts(&self) -> UnitTimeouts {
        UnitTimeouts { start_ms: millis(self.get("TimeoutStartUSec")), stop_ms: millis(self.get("TimeoutStopUSec")) }
    }

    /// Returns the words of each `ExecStart=` line. systemd does not show their quoting.
    pub(crate) fn commands(&self) -> Vec<Vec<String>> {
        let lines =
            self.values("ExecStart").filter_map(|line| line.split_once("argv[]=")?.1.split(" ; ignore_errors=").next());
        lines.map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
    }

    /// Returns whether the unit has finished starting, and is not stopping.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.get("ActiveState"), "active" | "reloading" | "refreshing")
    }

    /// Returns whether the unit has stopped, and no job is about to start it.
    pub(crate) fn is_down(&self) -> bool {
        matches!(self.get("ActiveState"), "inactive" | "failed") && !self.has_job()
    }

    pub(crate) fn has_job(&self) -> bool {
        !matches!(self.get("Job"), "" | "0")
    }

    pub(crate) fn main_pid(&self) -> Option<u32> {
        self.get("MainPID").parse().ok().filter(|pid| *pid > 0)
    }

    /// Returns how the last main process ended.
    pub(crate) fn exit(&self) -> Exit {
        match (self.get("ExecMainCode").parse(), self.get("ExecMainStatus").parse()) {
            (Ok(libc::CLD_EXITED), Ok(code)) => Exit::Code(code),
            (Ok(libc::CLD_KILLED | libc::CLD_DUMPED), Ok(signal)) => Exit::Signal(signal),
            _ => Exit::Code(i32::from(self.get("ActiveState") == "failed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_read_in_each_unit_of_time() {
        let read = ["1min 30s", "500ms", "1.500000s", "1h", "1d 2h", "infinity", "0", ""].map(millis);
        let none = UnitTimeouts::INFINITY;
        assert_eq!(read, [90_000, 500, 1_500, 3_600_000, 93_600_000, none, none, none]);
    }
}
