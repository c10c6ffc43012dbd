//! The names and paths that belong to a unit. They are the same for every agent, and released agents rely on them.

use std::fmt::Write;
use std::path::{Path, PathBuf};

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
        for byte in unit.strip_suffix(".service").unwrap_or(unit).bytes() {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_units_have_different_leases() {
        let stem = |unit| Lease::on(unit).stem;
        assert_eq!(stem("nginx.service"), "leaseward-lease-nginx");
        assert_eq!(stem("postgresql@15-main.service"), "leaseward-lease-postgresql_at_15-main");
        assert_eq!(stem("postgresql_at_15-main.service"), "leaseward-lease-postgresql_5fat_5f15-main");
        assert_eq!(stem(r"a@b\x2dc:d.service"), "leaseward-lease-a_at_b_5cx2dc_3ad");
    }
}
