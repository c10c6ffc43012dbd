//! The names and paths that belong to a unit. They are the same for every agent, and released agents rely on them.

use std::fmt::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use leaseward_os::{Durability, Replacement};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The guard of a server's unit. It sorts after `override.conf`, so that its settings win.
pub(super) const GUARD_FILE: &str = "zz-leaseward.conf";

/// Holds the lock and the FIFO of each unit. It is on a tmpfs, so no access waits for a disk.
pub(crate) const RUN_DIR: &str = "/run/leaseward-units";

/// The lease on a unit, on this machine.
#[derive(Debug, Clone)]
pub(crate) struct Lease {
    /// The name of the lease unit, without its suffix.
    pub(crate) stem: String,
}

impl Lease {
    /// Returns the lease on a unit. Different units have different leases, whose names need no quoting.
    pub(crate) fn on(unit: &str) -> Self {
        let mut stem = "leaseward-lease-".to_owned();
        for byte in unit.trim_suffix(".service").bytes() {
            match byte {
                b'@' => stem.push_str("_at_"),
                _ if byte.is_ascii_alphanumeric() || b".-".contains(&byte) => stem.push(byte.into()),
                _ => drop(write!(stem, "_{byte:02x}")),
            }
        }
        Self { stem }
    }

    pub(crate) fn unit(&self) -> String {
        format!("{}.service", self.stem)
    }

    /// The lease unit's `RuntimeDirectory=`, which systemd removes after that unit's last command.
    pub(crate) fn directory(&self) -> PathBuf {
        Path::new("/run").join(&self.stem)
    }

    /// A link into the `/proc` entry of the lease unit's main process. It stops resolving when that process dies.
    pub(crate) fn marker(&self) -> PathBuf {
        self.directory().join("held-by-this-machine")
    }

    /// The variables that the unit gets.
    pub(crate) fn variables(&self) -> PathBuf {
        self.directory().join("environment")
    }

    /// The shim is its only writer, so its readers see the shim's death.
    pub(crate) fn fifo(&self) -> PathBuf {
        Path::new(RUN_DIR).join(format!("{}.fifo", self.stem))
    }

    /// Held for as long as a process may still kill the unit.
    pub(crate) fn lock(&self) -> PathBuf {
        Path::new(RUN_DIR).join(format!("{}.lock", self.stem))
    }

    /// As [`Self::marker`], but into the agent, and only while a hook mounts the server's disks.
    pub(crate) fn mounting(&self) -> PathBuf {
        Path::new(RUN_DIR).join(format!("{}.mounting", self.stem))
    }

    /// Lets systemd mount the server's disks until the result is dropped, or this process dies.
    pub(crate) fn permit_mounts(&self) -> Result<MountPermit, String> {
        let permit = MountPermit(self.mounting());
        let _ = fs::remove_file(&permit.0);
        let linked = create_run_dir().and_then(|()| symlink(format!("/proc/{}/cwd", std::process::id()), &permit.0));
        linked.map_err(|e| format!("create {}: {e}", permit.0.display()))?;
        Ok(permit)
    }

    /// Lists the unit's dependents as of the agent's last check, so that the fence also covers new ones.
    pub(super) fn dependents_file(&self) -> PathBuf {
        Path::new(RUN_DIR).join(format!("{}.dependents", self.stem))
    }
}

/// See [`Lease::permit_mounts`].
pub(crate) struct MountPermit(PathBuf);

impl Drop for MountPermit {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

pub(crate) fn create_run_dir() -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(RUN_DIR)
}

/// Reads one of a lease's small JSON files.
pub(super) fn read_record<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

pub(super) fn write_record(path: &Path, value: &impl Serialize) -> Result<(), String> {
    let write = || Replacement::new(path, Durability::Volatile).mode(0o600).write(&serde_json::to_vec(value)?);
    write().map_err(|e| format!("write {}: {e}", path.display()))
}

/// Returns a path as it appears in the name of a unit, like `systemd-escape --path`.
pub(crate) fn escape_path(path: &Path) -> String {
    let mut name = String::new();
    for part in path.components().filter(|part| matches!(part, Component::Normal(_))) {
        if !name.is_empty() {
            name.push('-');
        }
        for &byte in part.as_os_str().as_bytes() {
            match byte.is_ascii_alphanumeric() || b":_".contains(&byte) || byte == b'.' && !name.is_empty() {
                true => name.push(byte.into()),
                false => drop(write!(name, "\\x{byte:02x}")),
            }
        }
    }
    if name.is_empty() { "-".to_owned() } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_escaped_as_systemd_does_it() {
        let escaped = ["/", "/srv//db/", "/.a/b.c-d é"].map(|path| escape_path(Path::new(path)));
        assert_eq!(escaped, ["-", "srv-db", r"\x2ea-b.c\x2dd\x20\xc3\xa9"]);
    }

    #[test]
    fn different_units_have_different_leases() {
        let stem = |unit| Lease::on(unit).stem;
        assert_eq!(stem("nginx.service"), "leaseward-lease-nginx");
        assert_eq!(stem("postgresql@15-main.service"), "leaseward-lease-postgresql_at_15-main");
        assert_eq!(stem("postgresql_at_15-main.service"), "leaseward-lease-postgresql_5fat_5f15-main");
        assert_eq!(stem(r"a@b\x2dc:d.service"), "leaseward-lease-a_at_b_5cx2dc_3ad");
    }
}
