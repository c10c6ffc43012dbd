//! Finds what systemd starts together with a unit, and what of that the guard cannot make safe. It changes nothing.
//!
//! systemd starts a unit's requirements before it tests the unit's own conditions. On a standby, it would check and
//! mount the server's disk, and only then refuse the unit.

use std::collections::BTreeSet;
use std::path::Path;

use leaseward_state::server::{Mount, unit_delegate};
use leaseward_state::unit::{UnitTimeouts, is_exclusive_disk};

use super::dependents::{
    Dependent, Starters, {self},
};
use super::drop_ins::DropIns;
use super::names::escape_path;
use super::shared;
use super::systemd::{
    Properties, {self},
};
use crate::os::fstab::{
    is_same_disk, {self},
};
use crate::os::mounts::{device, resolve_point};

/// The templates that write to a disk before systemd mounts it.
const DISK_SERVICES: [&str; 2] = ["systemd-fsck@", "systemd-makefs@"];

/// The longest name that a unit can have.
const NAME_BYTES_MAX: usize = 253;

/// The dependents, disk units and hazards of a unit on this machine. Each text ends with its fix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnitSetup {
    /// What the guard cannot make safe.
    pub hazards: Vec<String>,
    /// What may be intended, but can run without the lease.
    pub warnings: Vec<String>,
    /// The unit's own timeouts, if it is installed.
    pub timeouts: Option<UnitTimeouts>,
    pub(crate) dependents: Vec<Dependent>,
    /// The dependent services that run.
    pub(super) running: Vec<String>,
    /// The units that would mount or write to the server's disks. They need not exist.
    pub(super) disk_units: BTreeSet<String>,
}

/// Inspects the dependents and disk units of a unit whose server has these mounts. Blocks, but not indefinitely.
///
/// # Errors
/// Why systemd did not respond.
pub fn inspect_setup(unit: &str, mounts: &[Mount]) -> Result<UnitSetup, String> {
    let properties = systemd::show(unit)?;
    let mut setup = UnitSetup::new(unit, &properties, mounts, &BTreeSet::new())?;
    setup.warnings.extend(unbound_helpers(unit, &properties, &setup.dependents)?);
    setup.warnings.extend(manual_targets(unit, &properties, &setup.dependents)?);
    setup.warnings.extend(shared::warnings(&DropIns::system(), unit, &setup.dependents));
    Ok(setup)
}

impl UnitSetup {
    /// One of `own_devices` is left to `/etc/fstab` if that mounts it at boot: other programs may use it on a standby.
    pub(super) fn new(
        unit: &str,
        properties: &Properties,
        mounts: &[Mount],
        own_devices: &BTreeSet<String>,
    ) -> Result<Self, String> {
        let timeouts = (properties.get("LoadState") == "loaded").then(|| properties.timeouts());
        let mut setup = Self { timeouts, ..Self::default() };
        let dependents = dependents::find(unit, properties)?;
        setup.add_dependents(unit, properties, &dependents);

        let fstab = fstab::read();
        let is_left_to_fstab = |disk: &Mount| {
            own_devices.contains(&disk.device)
                && fstab.iter().any(|entry| entry.is_mounted_at_boot() && entry.overlaps(disk))
        };
        let disks: Vec<_> =
            mounts.iter().filter(|mount| is_exclusive_disk(mount) && !is_left_to_fstab(mount)).collect();
        if !disks.is_empty() {
            let all_properties = [properties].into_iter().chain(dependents.iter().map(|(_, properties)| properties));
            let pulled_in: BTreeSet<_> =
                all_properties.flat_map(Properties::pulls_in).filter(|name| name.ends_with("mount")).collect();
            setup.add_disks(unit, &disks, &fstab, &systemd::show_all(&Vec::from_iter(pulled_in))?);
        }
        Ok(setup)
    }

    fn add_dependents(&mut self, unit: &str, properties: &Properties, dependents: &[(Dependent, Properties)]) {
        let all_properties = [properties].into_iter().chain(dependents.iter().map(|(_, properties)| properties));
        if all_properties.flat_map(dependents::depending_on).any(|name| name == "leaseward.service") {
            self.hazards.push(format!("leaseward.service stops when {unit} does: remove that dependency"));
        }
        for (dependent, properties) in dependents {
            let name = &dependent.unit;
            if properties.get("RefuseManualStop") == "yes" {
                let fix = format!("override that with `systemctl edit {name}`");
                self.hazards.push(format!("{name} must stop with {unit}, but has RefuseManualStop=yes: {fix}"));
            }
            if let Some(program) = properties.commands().iter().find_map(|argv| unit_delegate(argv)) {
                self.warnings.push(format!(
                    "{name} depends on {unit} and uses {program}, whose work runs outside the fence: run a container \
                     with `podman run --cgroups=split`"
                ));
            }
            if dependent.cgroup.as_ref().is_some_and(|cgroup| !cgroup.is_empty()) && properties.is_active() {
                self.running.push(name.clone());
            }
            self.dependents.push(dependent.clone());
        }
    }

    fn add_disks(&mut self, unit: &str, disks: &[&Mount], fstab: &[fstab::Entry], pulled_in: &[Properties]) {
        let mount_unit = |at: &Path| format!("{}.mount", escape_path(at));
        for disk in disks {
            // These are guarded by name, so that a later entry in fstab is covered from the start.
            let point = resolve_point(&disk.at);
            self.disk_units.extend([&point, Path::new(&disk.at)].map(mount_unit));

            for entry in fstab.iter().filter(|entry| entry.overlaps(disk)) {
                let (source, at) = (&entry.source, &entry.at);
                self.disk_units.insert(mount_unit(Path::new(at)));
                let instance = escape_path(&device(source));
                self.disk_units.extend(DISK_SERVICES.map(|template| format!("{template}{instance}.service")));
                if entry.has_option("x-systemd.automount") {
                    self.hazards.push(format!("/etc/fstab mounts {at} on every access: remove that entry"));
                } else if entry.is_mounted_at_boot() {
                    self.warnings.push(format!(
                        "/etc/fstab lets `mount -a` mount {source}: remove that entry if the disk is shared"
                    ));
                }
            }

            for properties in pulled_in {
                let (name, at) = (properties.get("Id"), Path::new(properties.get("Where")));
                let is_in_place = disks.iter().any(|disk| resolve_point(&disk.at) == at);
                if at != point && (is_in_place || !is_same_disk(properties.get("What"), &disk.device)) {
                    continue;
                }
                self.disk_units.extend(
                    properties
                        .pulls_in()
                        .into_iter()
                        .filter(|service| is_disk_service(service))
                        .chain([name.to_owned()]),
                );
                if name.ends_with(".automount") {
                    self.hazards.push(format!("{unit} needs {name}, which mounts on every access: remove that unit"));
                } else if !is_in_place {
                    let (device, at) = (&disk.device, at.display());
                    self.hazards.push(format!(
                        "{unit} needs {name}, a second mount of {device}: add {at} to `mounts`, or remove that mount"
                    ));
                }
            }
        }

        // The root file system is never a server's, whatever its spec says.
        self.disk_units.retain(|name| name.len() <= NAME_BYTES_MAX && name != "-.mount");
    }
}

fn is_disk_service(name: &str) -> bool {
    DISK_SERVICES.iter().any(|template| name.starts_with(template))
}

/// Returns whether a unit is of a kind that [`UnitSetup::disk_units`] holds.
pub(super) fn is_disk_unit(name: &str) -> bool {
    name.ends_with("mount") || is_disk_service(name)
}

/// Warns of the services, timers and paths that only this unit starts, and that nothing stops with it.
fn unbound_helpers(unit: &str, properties: &Properties, dependents: &[Dependent]) -> Result<Vec<String>, String> {
    let mut services = properties.pulls_in();
    services.retain(|name| {
        [".service", ".timer", ".path"].iter().any(|suffix| name.ends_with(suffix))
            && dependents.iter().all(|dependent| dependent.unit != *name)
    });
    let is_unbound = |helper: &&Properties| {
        helper.get("LoadState") == "loaded"
            && helper.get("Type") != "oneshot"
            && helper.pulled_in_by().iter().all(|name| name == unit)
            && !helper.is_server()
    };
    let warning = |helper: &Properties| {
        let name = helper.get("Id");
        format!("{unit} starts {name}, which can then run on two machines: add PartOf={unit} to it")
    };
    Ok(systemd::show_all(&services)?.iter().filter(is_unbound).map(warning).collect())
}

/// Warns of the targets that start a dependent and stop with the unit, but that were only started by hand.
fn manual_targets(unit: &str, properties: &Properties, dependents: &[Dependent]) -> Result<Vec<String>, String> {
    let names: Vec<_> = dependents.iter().map(|dependent| dependent.unit.clone()).collect();
    let shown = systemd::show_all(&names)?;
    let stopped = [properties].into_iter().chain(&shown).flat_map(dependents::depending_on);
    let stopped: BTreeSet<_> = stopped.filter(|name| name.ends_with(".target")).collect();
    let targets = systemd::show_all(&Vec::from_iter(stopped))?;
    let starters =
        Starters::find(&targets, names.iter().cloned().chain([unit.to_owned()]).collect(), systemd::show_all)?;

    let is_manual = |target: &&Properties| target.is_active() && !target.is_default() && !starters.would_start(target);
    let warning = |target: &Properties| {
        let (name, dependent) = (target.get("Id"), target.pulls_in().into_iter().find(|name| names.contains(name))?);
        Some(format!(
            "{name} stops with {unit} and is not enabled, so it will not start {dependent} again: run `systemctl \
             add-wants multi-user.target {name}`"
        ))
    };
    Ok(targets.iter().filter(is_manual).filter_map(warning).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_disk(fstab: &str, pulled_in: &[&str]) -> UnitSetup {
        let disk = Mount { device: "/dev/no-db".into(), at: "/no/db".into(), fs_type: "ext4".into(), options: vec![] };
        let pulled_in: Vec<_> = pulled_in.iter().map(|it| Properties(it.replace(", ", "\n"))).collect();
        let mut setup = UnitSetup::default();
        setup.add_disks("db.service", &[&disk], &fstab::parse(fstab), &pulled_in);
        setup
    }

    #[test]
    fn every_unit_that_would_touch_the_disk_is_guarded() {
        let guarded = |setup: UnitSetup| Vec::from_iter(setup.disk_units).join(" ");
        let root = "Id=-.mount, Where=/, What=/dev/vda, Requires=systemd-fsck@dev-vda.service";
        assert_eq!(guarded(with_disk("/dev/vda / ext4 defaults", &[root])), "no-db.mount");
        assert_eq!(
            guarded(with_disk("/dev/no-db /my\\040copy ext4 noauto 0 2", &[])),
            r"my\x20copy.mount no-db.mount systemd-fsck@dev-no\x2ddb.service systemd-makefs@dev-no\x2ddb.service"
        );
        let native = r#"Id=no-db.mount, Where=/no/db, What=/dev/a, Requires=-.mount "systemd-fsck@a\\x2db.service""#;
        assert_eq!(guarded(with_disk("", &[native])), r"no-db.mount systemd-fsck@a\x2db.service");
    }

    #[test]
    fn automount_and_a_second_mount_cannot_be_made_safe() {
        for (fstab, pulled_in, hazard, warning) in [
            ("/dev/no-db /no/db ext4 noauto", "Id=no-db.mount, Where=/no/db, What=/dev/no-db", "", ""),
            ("/dev/no-db /no/db ext4 defaults", "", "", "mount -a"),
            ("/dev/no-db /no/db ext4 noauto,x-systemd.automount", "", "every access", ""),
            ("", "Id=no-db.automount, Where=/no/db", "every access", ""),
            ("", "Id=mnt.mount, Where=/mnt, What=/dev/no-db", "a second mount", ""),
        ] {
            let setup = with_disk(fstab, &[pulled_in]);
            for (actual, expected) in [(setup.hazards.concat(), hazard), (setup.warnings.concat(), warning)] {
                assert!(actual.contains(expected) && actual.is_empty() == expected.is_empty(), "{fstab}: {actual}");
            }
        }
    }
}
