//! The guard: a drop-in that keeps a unit from starting without its lease, also at boot and while no agent runs.
//!
//! Invariants:
//! - A guard is on disk and loaded before this machine reports that it can run the unit, and before it starts it.
//! - An agent changes only its own guards. A demo or a second agent on the machine leaves them alone.
//! - A guard stays while its unit has the lease here.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use leaseward_os::internal::{Durability, Replacement};
use leaseward_state::internal::UnitStatus;
use tracing::info;

use super::inspect::{UnitInspection, inspect};
use super::names::Lease;
use super::systemd::{self, Properties};

const UNITS: &str = "/etc/systemd/system";

/// It sorts after `override.conf`, so that its settings win.
const FILE: &str = "zz-leaseward.conf";

/// The periodic check and a start may install the same guard.
static CHANGING: Mutex<()> = Mutex::new(());

/// The guards of one agent. Every method blocks.
#[derive(Debug, Clone)]
pub struct UnitGuards {
    /// The first line of its guards. It names the agent's run directory, which no two agents share.
    signature: String,
    units: PathBuf,
}

impl UnitGuards {
    pub(crate) fn of(run_dir: &Path) -> Self {
        let run_dir = fs::canonicalize(run_dir).unwrap_or_else(|_| run_dir.to_owned());
        let signature = format!("# Written by the Leaseward agent of {:?}.\n", run_dir.to_string_lossy());
        Self { signature, units: UNITS.into() }
    }

    /// Guards a unit, and returns what the cluster should know of it.
    #[must_use]
    pub fn check(&self, unit: &str) -> UnitStatus {
        let (found, properties) = self.guard(unit);
        let mut status = UnitStatus::default();
        let is_installed = properties.is_some_and(|it| it.get("LoadState") == "loaded");
        status.is_unguarded = found.needs_guard && is_installed;
        (status.fault, status.is_stray) = (found.fault, found.is_stray);
        status
    }

    /// Guards a unit. In the result, `needs_guard` is left only if that failed.
    pub(super) fn guard(&self, unit: &str) -> (UnitInspection, Option<Properties>) {
        let _alone = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        let (found, properties) = inspect(unit);
        let Some(shown) = properties.as_ref().filter(|_| found.needs_guard && nix::unistd::geteuid().is_root()) else {
            return (found, properties);
        };
        let unguarded = |mut found: UnitInspection, properties, why: String| {
            found.fault = Some(format!("cannot keep {unit} from starting without the lease: {why}"));
            (found, properties)
        };

        // A missing or masked unit loads its drop-ins when it appears.
        let path = self.path(unit);
        let is_in_force = |shown: &Properties| {
            shown.get("LoadState") != "loaded" || shown.get("DropInPaths").contains(&format!("/{FILE}"))
        };
        match self.write(unit) {
            Ok(false) if is_in_force(shown) => return (UnitInspection { needs_guard: false, ..found }, properties),
            Ok(_) => info!(unit, path = %path.display(), "the unit now starts only under its lease"),
            Err(error) => return unguarded(found, properties, format!("write {}: {error}", path.display())),
        }
        if let Err(why) = systemd::systemctl(&["daemon-reload"]) {
            return unguarded(found, properties, why);
        }

        // The unit may have started before the guard took effect.
        match inspect(unit) {
            (found, Some(shown)) if !is_in_force(&shown) => {
                unguarded(found, Some(shown), format!("systemd does not load {}", path.display()))
            }
            (found, properties) => (UnitInspection { needs_guard: false, ..found }, properties),
        }
    }

    /// Removes the guards of all other units. Returns false if one has to stay until its run has ended.
    ///
    /// # Errors
    /// Why a guard could not be removed.
    pub fn keep_only(&self, wanted: &BTreeSet<String>) -> Result<bool, String> {
        let _alone = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        let surplus = self.installed().into_iter().filter(|unit| !wanted.contains(unit));
        let (leased, free): (Vec<_>, Vec<_>) = surplus.partition(|unit| Lease::on(unit).directory().exists());
        for unit in &free {
            self.remove(unit).map_err(|e| format!("remove {}: {e}", self.path(unit).display()))?;
            info!(unit, "the unit no longer needs a lease");
        }
        if !free.is_empty() && systemd::is_booted() {
            systemd::systemctl(&["daemon-reload"])?;
        }
        Ok(leased.is_empty())
    }

    fn path(&self, unit: &str) -> PathBuf {
        self.units.join(format!("{unit}.d/{FILE}"))
    }

    fn installed(&self) -> Vec<String> {
        let names = fs::read_dir(&self.units).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let units = names.filter_map(|name| Some(name.to_str()?.strip_suffix(".d")?.to_owned()));
        units
            .filter(|unit| fs::read_to_string(self.path(unit)).is_ok_and(|it| it.starts_with(&self.signature)))
            .collect()
    }

    /// Returns whether the file has changed. It must survive a power loss, or the unit would start at the next boot.
    fn write(&self, unit: &str) -> io::Result<bool> {
        let (path, text) = (self.path(unit), format!("{}{}", self.signature, settings(unit)));
        match fs::read_to_string(&path) {
            Ok(old) if old == text => return Ok(false),
            Ok(old) if old.starts_with("# Written by") && !old.starts_with(&self.signature) => {
                return Err(io::Error::other("it is another agent's; delete it if that agent is gone"));
            }
            _ => {}
        }
        let directory = self.units.join(format!("{unit}.d"));
        if !directory.is_dir() {
            fs::create_dir(&directory)?;
            fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
        }
        Replacement::new(&path, Durability::Durable).mode(0o644).write(text.as_bytes())?;
        // The drop-in's directory may be new too.
        File::open(&self.units)?.sync_all()?;
        Ok(true)
    }

    fn remove(&self, unit: &str) -> io::Result<()> {
        fs::remove_file(self.path(unit))?;
        // It stays if it has the operator's own drop-ins.
        let _ = fs::remove_dir(self.units.join(format!("{unit}.d")));
        Ok(())
    }
}

pub(crate) fn settings(unit: &str) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_changes_only_its_own_guards() {
        let dir = tempfile::tempdir().unwrap();
        let agent = |run_dir: &str| UnitGuards { units: dir.path().into(), ..UnitGuards::of(Path::new(run_dir)) };
        let (ours, demo) = (agent("/nowhere/agent"), agent("/nowhere/agent\nRestart=always"));
        let own_file = dir.path().join("b.service.d/override.conf");
        assert!(ours.write("a@1.service").unwrap() && ours.write("b.service").unwrap());
        assert!(!ours.write("b.service").unwrap(), "a repeated write needs no reload");
        fs::write(&own_file, "[Service]").unwrap();

        assert_eq!((demo.installed(), demo.signature.lines().count()), (vec![], 1));
        assert!(demo.write("b.service").unwrap_err().to_string().contains("another agent"));
        fs::write(ours.path("b.service"), "").unwrap();
        assert!(ours.write("b.service").unwrap(), "an emptied guard is repaired");

        ours.installed().iter().try_for_each(|unit| ours.remove(unit)).unwrap();
        assert_eq!((fs::read_dir(dir.path()).unwrap().count(), own_file.exists()), (1, true));
        assert_eq!(ours.installed(), Vec::<String>::new());
    }
}
