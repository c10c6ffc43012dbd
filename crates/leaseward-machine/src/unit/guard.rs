//! The guard: drop-ins that keep a unit from starting without its lease, also at boot and while no agent runs. They
//! cover the unit, its dependents, and the units that would mount its server's disks.
//!
//! Invariants:
//! - A guard is on disk and loaded before this machine reports that it can run the unit, and before it starts it.
//! - An agent changes only its own guards. A demo or a second agent on the machine leaves them alone.
//! - A guard stays while its unit has the lease here, and while its server exists.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use leaseward_state::unit::{UnitOrders, UnitServer, UnitStatus};
use tracing::info;

use super::drop_ins::{
    DropIns, SERVER_LINE, server_of, {self},
};
use super::inspect::{UnitInspection, inspect};
use super::names::{GUARD_FILE, Lease};
use super::setup::{UnitSetup, is_disk_unit};
use super::systemd::{
    Properties, {self},
};
use super::{dependents, shared};

/// Begins a guard's first line, which names the agent's run directory. No two agents share one.
const AGENT_LINE: &str = "# Written by the Leaseward agent of ";

/// The periodic check and a start may install the same guard.
static CHANGING: Mutex<()> = Mutex::new(());

/// Whether files have changed since the last successful reload.
static IS_RELOAD_DUE: AtomicBool = AtomicBool::new(false);

/// The guards of one agent. Every method blocks.
#[derive(Debug, Clone)]
pub struct UnitGuards {
    run_dir: PathBuf,
    drop_ins: DropIns,
}

/// A unit after an attempt to guard it.
pub(super) struct Guarded {
    /// Its `needs_guard` is left only if the attempt failed.
    pub(super) inspection: UnitInspection,
    pub(super) properties: Option<Properties>,
    setup: UnitSetup,
}

impl UnitGuards {
    pub(crate) fn new(run_dir: &Path) -> Self {
        let run_dir = fs::canonicalize(run_dir).unwrap_or_else(|_| run_dir.to_owned());
        Self { run_dir, drop_ins: DropIns::system() }
    }

    /// Guards a unit, and returns what the cluster should know of it.
    #[must_use]
    pub fn check(&self, unit: &str, server: Option<&UnitServer>) -> UnitStatus {
        let is_leased = || Lease::on(unit).directory().exists();
        let was_leased = is_leased();
        let Guarded { inspection, properties, setup } = self.guard(unit, server);

        let mut status = UnitStatus::default();
        let is_installed = properties.is_some_and(|properties| properties.get("LoadState") == "loaded");
        status.is_unguarded = inspection.needs_guard && is_installed;
        (status.fault, status.is_stray) = (inspection.fault, inspection.is_stray);
        let stranded = || shared::stranded(&self.drop_ins, unit, &setup.dependents).into_iter().next();
        (status.hazard, status.timeouts) = (setup.hazards.into_iter().next().or_else(stranded), setup.timeouts);
        if !was_leased && !is_leased() && !inspection.is_stray {
            status.stray_dependents = setup.running;
        }
        status
    }

    /// Guards a unit. Without `server`, the guard keeps the name that it has, and covers the same disks.
    pub(super) fn guard(&self, unit: &str, server: Option<&UnitServer>) -> Guarded {
        let _lock = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        let (inspection, properties) = inspect(unit);
        let mut guarded = Guarded { inspection, properties, setup: UnitSetup::default() };
        if guarded.inspection.needs_guard && rustix::process::geteuid().is_root() {
            match self.install(unit, server, &mut guarded) {
                Ok(()) => guarded.inspection.needs_guard = false,
                Err(reason) => {
                    guarded.inspection.fault =
                        Some(format!("cannot keep {unit} from starting without the lease: {reason}"));
                }
            }
        }
        guarded
    }

    fn install(&self, unit: &str, server: Option<&UnitServer>, guarded: &mut Guarded) -> Result<(), String> {
        let properties = guarded.properties.as_ref().ok_or("systemd did not respond")?;
        let has_changed = self.write(unit, server.map(|server| server.name.as_str()))?;
        guarded.setup = match server {
            Some(server) => UnitSetup::new(unit, properties, &server.mounts, &server.own_devices)?,
            None => {
                let mut disk_units = self.drop_ins.units_with(&drop_ins::file_for(unit));
                disk_units.retain(|name| is_disk_unit(name));
                UnitSetup { disk_units, ..UnitSetup::new(unit, properties, &[], &BTreeSet::new())? }
            }
        };
        let has_changed = self.write_others(unit, &guarded.setup)? || has_changed;
        IS_RELOAD_DUE.fetch_or(has_changed, Ordering::Relaxed);
        dependents::record(&Lease::on(unit), &guarded.setup.dependents)?;

        // A missing or masked unit loads its drop-ins when it appears.
        let is_in_force = |properties: &Properties| properties.get("LoadState") != "loaded" || properties.is_server();
        if !IS_RELOAD_DUE.load(Ordering::Relaxed) && is_in_force(properties) {
            return Ok(());
        }
        let path = self.drop_ins.path(unit, GUARD_FILE);
        info!(unit, path = %path.display(), "the unit now starts only under its lease");
        systemd::systemctl(&["daemon-reload"])?;
        IS_RELOAD_DUE.store(false, Ordering::Relaxed);

        // The unit may have started before the guard took effect.
        (guarded.inspection, guarded.properties) = inspect(unit);
        match guarded.properties.as_ref().is_none_or(is_in_force) {
            true => Ok(()),
            false => Err(format!("systemd does not load {}", path.display())),
        }
    }

    /// Removes the guards that no server needs. Returns false if one has to stay until its run has ended.
    ///
    /// A former candidate keeps its guard, or its next boot would start an enabled unit in addition to the server.
    ///
    /// # Errors
    /// Why a guard could not be removed.
    pub fn remove_surplus(&self, orders: &UnitOrders) -> Result<bool, String> {
        let _lock = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        let (leased, free): (Vec<_>, Vec<_>) =
            self.surplus(orders).into_iter().partition(|unit| Lease::on(unit).directory().exists());
        for unit in &free {
            self.remove(unit)?;
            info!(unit, "the unit no longer needs a lease");
        }
        if !free.is_empty() && systemd::is_booted() {
            systemd::systemctl(&["daemon-reload"])?;
        }
        Ok(leased.is_empty())
    }

    fn surplus(&self, orders: &UnitOrders) -> Vec<String> {
        let is_surplus = |unit: &String| {
            let Some(text) = self.drop_ins.read(unit, GUARD_FILE).filter(|text| self.is_own(text)) else {
                return false;
            };
            let mut servers = orders.others.iter().filter(|(_, other)| *other == unit).map(|(name, _)| name.as_str());
            !orders.units.contains(unit)
                && !servers.any(|name| server_of(&text).is_none_or(|guarded_for| guarded_for == name))
        };
        self.drop_ins.units_with(GUARD_FILE).into_iter().filter(is_surplus).collect()
    }

    fn agent_line(&self) -> String {
        format!("{AGENT_LINE}{:?}.\n", self.run_dir.to_string_lossy())
    }

    /// The run directory may have been moved behind a symbolic link since the guard was written.
    fn is_own(&self, text: &str) -> bool {
        let named =
            text.lines().next().and_then(|line| line.strip_prefix(AGENT_LINE)?.strip_prefix('"')?.strip_suffix("\"."));
        text.starts_with(&self.agent_line())
            || named.is_some_and(|path| fs::canonicalize(path).is_ok_and(|path| path == self.run_dir))
    }

    /// Writes the guard of the unit itself, and returns whether it has changed.
    fn write(&self, unit: &str, server: Option<&str>) -> Result<bool, String> {
        let old = self.drop_ins.read(unit, GUARD_FILE).unwrap_or_default();
        if old.starts_with(AGENT_LINE) && !self.is_own(&old) {
            let path = self.drop_ins.path(unit, GUARD_FILE);
            return Err(format!("{} is another agent's; delete it if that agent is gone", path.display()));
        }
        let server = server.or(server_of(&old)).map(|name| format!("{SERVER_LINE}{name}\n")).unwrap_or_default();
        self.drop_ins.write(unit, GUARD_FILE, &[self.agent_line(), server, drop_ins::unit_guard(unit)].concat())
    }

    /// Guards exactly the other units of a setup, and returns whether anything has changed.
    fn write_others(&self, unit: &str, setup: &UnitSetup) -> Result<bool, String> {
        let dependents = setup.dependents.iter().map(|dependent| (&dependent.unit, drop_ins::dependent_guard(unit)));
        let disk_units = setup.disk_units.iter().map(|name| (name, drop_ins::disk_unit_guard(unit)));
        let (desired, file): (BTreeMap<_, _>, _) = (dependents.chain(disk_units).collect(), drop_ins::file_for(unit));

        let mut has_changed = false;
        for (other, text) in &desired {
            has_changed |= self.drop_ins.write(other, &file, text)?;
        }
        for other in self.drop_ins.units_with(&file).iter().filter(|other| !desired.contains_key(other)) {
            self.drop_ins.remove(other, &file)?;
            has_changed = true;
        }
        Ok(has_changed)
    }

    /// The unit's own guard goes last, because only that one shows whose guards these are.
    fn remove(&self, unit: &str) -> Result<(), String> {
        self.write_others(unit, &UnitSetup::default())?;
        dependents::record(&Lease::on(unit), &[])?;
        self.drop_ins.remove(unit, GUARD_FILE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(units: &Path, run_dir: impl AsRef<Path>) -> UnitGuards {
        UnitGuards { drop_ins: DropIns(units.into()), ..UnitGuards::new(run_dir.as_ref()) }
    }

    #[test]
    fn agent_changes_only_its_own_guards() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, demo) = (agent(dir.path(), "/nowhere/agent"), agent(dir.path(), "/nowhere/agent\nRestart=always"));
        let (own_file, none) = (dir.path().join("b.service.d/override.conf"), UnitOrders::default());
        assert!(ours.write("a@1.service", None).unwrap() && ours.write("b.service", Some("b")).unwrap());
        assert!(!ours.write("b.service", None).unwrap(), "a repeated write needs no reload");
        let setup = UnitSetup { disk_units: ["srv.mount".into()].into(), ..UnitSetup::default() };
        assert!(ours.write_others("b.service", &setup).unwrap() && !ours.write_others("b.service", &setup).unwrap());
        fs::write(&own_file, "[Service]").unwrap();

        assert_eq!((demo.surplus(&none), demo.agent_line().lines().count()), (vec![], 1));
        assert!(demo.write("b.service", None).unwrap_err().contains("another agent"));
        fs::write(ours.drop_ins.path("b.service", GUARD_FILE), "").unwrap();
        assert!(ours.write("b.service", None).unwrap(), "an emptied guard is repaired");

        ours.surplus(&none).iter().try_for_each(|unit| ours.remove(unit)).unwrap();
        assert_eq!((fs::read_dir(dir.path()).unwrap().count(), own_file.exists()), (1, true));
    }

    #[test]
    fn guard_keeps_its_owner_when_the_directory_becomes_a_symlink() {
        let (units, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (old, new) = (data.path().join("old"), data.path().join("new"));
        fs::create_dir(&old).unwrap();
        agent(units.path(), &old).write("a.service", None).unwrap();
        fs::rename(&old, &new).and_then(|()| std::os::unix::fs::symlink(&new, &old)).unwrap();
        assert_eq!(agent(units.path(), &old).write("a.service", None), Ok(true));
    }

    #[test]
    fn former_candidate_keeps_the_guard_while_its_own_server_exists() {
        let dir = tempfile::tempdir().unwrap();
        let ours = agent(dir.path(), "/nowhere/agent");
        ours.write("a.service", Some("web")).unwrap();
        for (server, unit, is_kept) in
            [("web", "a.service", true), ("web", "b.service", false), ("db", "a.service", false)]
        {
            let others = [(server.parse().unwrap(), unit.to_owned())].into();
            assert_eq!(ours.surplus(&UnitOrders { others, ..UnitOrders::default() }).is_empty(), is_kept, "{server}");
        }
    }
}
