//! Talks to systemd through its command line tools, which need no D-Bus daemon when they run as root.
//!
//! Invariant: every call blocks, but only until its timeout, because systemd may be stuck.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use leaseward_os::internal::exits_within;
use leaseward_state::server::Exit;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::os::output::with_output;

/// How long systemd may take to respond. A `daemon-reload` on a busy machine delays it by seconds.
pub(crate) const RESPONDS_WITHIN: Duration = Duration::from_secs(20);

const PROPERTIES: &str = "Id,LoadState,ActiveState,Result,Job,Type,RemainAfterExit,ExecStart,Slice,ControlGroup,MainPID,\
                          ExecMainCode,ExecMainStatus,DropInPaths,ConsistsOf,RefuseManualStart,RefuseManualStop";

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
    call("systemctl", arguments, RESPONDS_WITHIN)
}

/// Returns the properties of a unit, also of one that does not exist.
pub(crate) fn show(unit: &str) -> Result<Properties, String> {
    systemctl(&["show", "--property", PROPERTIES, "--", unit]).map(Properties)
}

/// The output of `systemctl show`.
#[derive(Debug, Clone)]
pub(crate) struct Properties(pub(super) String);

impl Properties {
    fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns a property, or nothing if systemd omitted it.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or_default()
    }

    /// Returns the words of each `ExecStart=` line. systemd does not show their quoting.
    pub(crate) fn commands(&self) -> Vec<Vec<String>> {
        let lines =
            self.all("ExecStart").filter_map(|line| line.split_once("argv[]=")?.1.split(" ; ignore_errors=").next());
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
