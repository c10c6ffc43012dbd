//! The texts of the guards, and their files below `/etc/systemd/system`.
//!
//! Invariant: a file is durable before it counts as written, or its unit could start at the boot after a power loss.

use std::collections::BTreeSet;
use std::fs::{
    File, {self},
};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use leaseward_os::{Durability, Replacement};

use super::names::Lease;

/// Begins the line of a guard that names the server. The guards of earlier releases have none.
pub(super) const SERVER_LINE: &str = "# Server: ";

/// A directory of units.
#[derive(Debug, Clone)]
pub(super) struct DropIns(pub(super) PathBuf);

impl DropIns {
    pub(super) fn system() -> Self {
        Self("/etc/systemd/system".into())
    }

    pub(super) fn path(&self, unit: &str, file: &str) -> PathBuf {
        self.0.join(format!("{unit}.d/{file}"))
    }

    pub(super) fn read(&self, unit: &str, file: &str) -> Option<String> {
        fs::read_to_string(self.path(unit, file)).ok()
    }

    /// Returns the units that have a drop-in of this name.
    pub(super) fn units_with(&self, file: &str) -> BTreeSet<String> {
        let names = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let units = names.filter_map(|name| Some(name.to_str()?.strip_suffix(".d")?.to_owned()));
        units.filter(|unit| self.path(unit, file).exists()).collect()
    }

    /// Returns whether the file has changed.
    pub(super) fn write(&self, unit: &str, file: &str, text: &str) -> Result<bool, String> {
        if self.read(unit, file).is_some_and(|old| old == text) {
            return Ok(false);
        }
        let (path, directory) = (self.path(unit, file), self.0.join(format!("{unit}.d")));
        let write = || {
            if !directory.is_dir() {
                fs::create_dir(&directory)?;
                fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
            }
            Replacement::new(&path, Durability::Durable).mode(0o644).write(text.as_bytes())?;
            // The drop-in's directory may be new too.
            File::open(&self.0)?.sync_all()
        };
        write().map(|()| true).map_err(failed("write", &path))
    }

    pub(super) fn remove(&self, unit: &str, file: &str) -> Result<(), String> {
        let path = self.path(unit, file);
        fs::remove_file(&path).map_err(failed("remove", &path))?;
        // It stays if it has other drop-ins.
        let _ = fs::remove_dir(self.0.join(format!("{unit}.d")));
        Ok(())
    }
}

fn failed(operation: &str, path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("{operation} {}: {error}", path.display())
}

pub(super) fn server_of(guard: &str) -> Option<&str> {
    guard.lines().find_map(|line| line.strip_prefix(SERVER_LINE))
}

/// Returns the guard of a server's unit.
pub(crate) fn unit_guard(unit: &str) -> String {
    let lease = Lease::on(unit);
    let (marker, variables) = (lease.marker(), lease.variables());
    let (marker, variables) = (marker.display(), variables.display());
    format!(
        "# Leaseward starts this unit on the machine that holds its lease, and nothing else may start it.
# `leaseward server ls` shows that machine. `leaseward server rm` removes this file.
[Unit]
AssertPathExists={marker}
# While dpkg runs, skip the start instead of failing it, because that would fail a package's upgrade.
ConditionPathExists=|{marker}
ConditionPathExists=|!/var/lib/dpkg/updates/tmp.i
# At a shutdown, leave the stop to the hand-over.
Before=leaseward-shutdown.service

[Service]
# The server's restart policy applies instead.
Restart=no
RestartForceExitStatus=
EnvironmentFile=-{variables}
"
    )
}

/// Returns the name of the guards that other units have because of a server's unit.
pub(super) fn file_for(unit: &str) -> String {
    format!("zz-{}.conf", Lease::on(unit).stem)
}

/// Returns the guard of a dependent. A condition skips the start, whereas an assertion could fail a boot.
pub(super) fn dependent_guard(unit: &str) -> String {
    format!(
        "# Written by Leaseward. This unit belongs to {unit}, and starts only where that holds its lease.
[Unit]
ConditionPathExists={}
",
        Lease::on(unit).marker().display()
    )
}

/// Returns the guard of a unit that would mount or write to the server's disk.
pub(super) fn disk_unit_guard(unit: &str) -> String {
    let lease = Lease::on(unit);
    format!(
        "# Written by Leaseward. This unit uses the disk of {unit}, and starts only where that holds its lease.
[Unit]
ConditionPathExists=|{}
ConditionPathExists=|{}
",
        lease.marker().display(),
        lease.mounting().display()
    )
}
