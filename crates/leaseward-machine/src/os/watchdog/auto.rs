//! Chooses a watchdog for `machine.watchdog = "auto"`, and loads `softdog` if the hardware offers none.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use leaseward_os::DEFAULT_PATH;

use super::{AUTO, WatchdogInfo, attribute, inspect_device};

/// The name that `softdog` gives its device.
const SOFTDOG: &str = "Software Watchdog";

/// The kinds of device, in the order in which they are tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// A feeder that died may have left it armed. If a program holds it, the attempt fails.
    Armed,
    /// Hardware also resets a machine whose kernel hangs.
    Hardware,
    Software,
    /// Hardware that would reset an idle machine if its feeder were killed.
    Unstoppable,
}

fn kind(read: impl Fn(&str) -> Option<String>) -> Kind {
    let is = |name, value| read(name).is_some_and(|text| text == value);
    match () {
        () if is("state", "active") => Kind::Armed,
        () if is("identity", SOFTDOG) => Kind::Software,
        () if is("nowayout", "0") => Kind::Hardware,
        () => Kind::Unstoppable,
    }
}

/// Returns the kernel's watchdogs, best first.
fn list() -> Vec<(Kind, PathBuf)> {
    let entries = std::fs::read_dir("/sys/class/watchdog").into_iter().flatten().flatten();
    let paths = entries.map(|entry| Path::new("/dev").join(entry.file_name()));
    let mut devices: Vec<_> = paths.map(|path| (kind(|name| attribute(&path, name)), path)).collect();
    devices.sort();
    devices
}

fn modprobe(options: &[&str]) -> io::Result<()> {
    let mut command = Command::new("modprobe");
    command.env("PATH", DEFAULT_PATH).args(options).args(["softdog", "nowayout=0", "soft_noboot=0"]);
    let failed = |why: &str| io::Error::other(format!("cannot load softdog with modprobe: {why}"));
    let output = command.stdin(Stdio::null()).output().map_err(|error| failed(&error.to_string()))?;
    if output.status.success() { Ok(()) } else { Err(failed(String::from_utf8_lossy(&output.stderr).trim())) }
}

/// Calls `attempt` for each device that a setting allows, until it succeeds.
///
/// # Errors
/// Why each device failed.
pub(crate) fn choose<T>(setting: &Path, mut attempt: impl FnMut(&Path) -> io::Result<T>) -> Result<T, String> {
    let mut attempt = |path: &Path| attempt(path).map_err(|error| format!("{}: {error}", path.display()));
    if setting != Path::new(AUTO) {
        return attempt(setting);
    }

    let (mut tried, mut failures) = (Vec::new(), Vec::new());
    for worst in [Kind::Software, Kind::Unstoppable] {
        if worst == Kind::Unstoppable {
            failures.extend(modprobe(&[]).err().map(|error| error.to_string()));
        }
        for (_, path) in list().into_iter().filter(|(kind, _)| *kind <= worst) {
            if !tried.contains(&path) {
                match attempt(&path) {
                    Ok(chosen) => return Ok(chosen),
                    Err(why) => failures.push(why),
                }
                tried.push(path);
            }
        }
    }
    Err(if failures.is_empty() { "softdog is loaded, but has no device".to_owned() } else { failures.join("; ") })
}

/// Inspects the device that [`choose`] would take, without opening or loading one.
pub(super) fn inspect() -> io::Result<WatchdogInfo> {
    let devices = list();
    let first = |wanted: &dyn Fn(Kind, &Path) -> bool| {
        devices.iter().filter(|(kind, path)| wanted(*kind, path)).find_map(|(_, path)| inspect_device(path).ok())
    };
    let is_softdog = |path: &Path| attribute(path, "identity").is_some_and(|identity| identity == SOFTDOG);
    if let Some(info) = first(&|kind, _| kind == Kind::Hardware).or_else(|| first(&|_, path| is_softdog(path))) {
        return Ok(info);
    }

    let is_root = rustix::process::geteuid().is_root();
    match if is_root { modprobe(&["--dry-run"]) } else { Err(io::Error::other("only root can load softdog")) } {
        Ok(()) => {
            let identity = "softdog, which the agent loads".to_owned();
            Ok(WatchdogInfo { is_device: true, timeout: None, identity, is_taken: false })
        }
        Err(error) => first(&|_, _| true).ok_or(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn softdog_comes_after_hardware_unless_that_cannot_be_disarmed() {
        let kind_of = |state: &str, identity: &str, nowayout: &str| {
            let attributes = [("state", state), ("identity", identity), ("nowayout", nowayout)];
            kind(|name| attributes.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
        };
        let kinds = [
            kind_of("active", "iTCO_wdt", "1"),
            kind_of("inactive", "iTCO_wdt", "0"),
            kind_of("inactive", SOFTDOG, "0"),
            kind_of("inactive", "iTCO_wdt", "1"),
        ];
        assert!(kinds.is_sorted_by(|a, b| a < b), "{kinds:?}");
        assert_eq!(kind(|_| None), Kind::Unstoppable, "a device without attributes may be");
    }
}
