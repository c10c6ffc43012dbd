//! Finds the units that belong to a server's unit: its sockets, and those that cannot run without it.
//!
//! systemd would start them on a standby, or leave them running after a crash. So they get a guard too, they start and
//! stop with the unit, and the fence kills them.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::unit::check_unit_name;
use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use super::drop_ins::file_for;
use super::names::{Lease, create_run_dir, read_record, write_record};
use super::systemd::{
    Properties, {self},
};

/// The properties that list the units which systemd stops together with a unit.
const DEPENDED_ON_BY: [&str; 5] = ["RequiredBy", "RequisiteOf", "BoundBy", "ConsistsOf", "PropagatesStopTo"];

/// How long a command for dependents may delay a start or a failover.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// A unit that belongs to a server's unit. It is recorded, so its encoding stays compatible.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dependent {
    pub(crate) unit: String,
    /// The processes of a service.
    pub(crate) cgroup: Option<Cgroup>,
    /// Whether a boot would start it, if it were not for the guard.
    pub(crate) is_enabled: bool,
    /// Whether the server's unit is ordered after it, and so stops first.
    pub(crate) stops_last: bool,
}

impl Dependent {
    pub(crate) fn is_socket(&self) -> bool {
        self.unit.ends_with(".socket")
    }

    /// Returns whether it stops with the unit. A socket that was started by hand stays, or it would never return.
    pub(crate) fn stops_with_unit(&self) -> bool {
        self.is_enabled || !self.is_socket()
    }
}

/// Returns the dependents of a unit with their properties, also indirect ones, nearest first. Blocks.
///
/// systemd lists only the units that it has loaded, which include the enabled and the running ones.
pub(super) fn find(unit: &str, properties: &Properties) -> Result<Vec<(Dependent, Properties)>, String> {
    let (mut visited, mut discovered) = (BTreeSet::from([unit.to_owned()]), Vec::new());
    visited.extend(properties.list("Conflicts").into_iter().chain(properties.list("ConflictedBy")));
    let mut open = direct(properties);
    while !open.is_empty() {
        open.retain(|name| visited.insert(name.clone()));
        // Another server has a lease of its own.
        let next: Vec<_> = systemd::show_all(&open)?.into_iter().filter(|candidate| !candidate.is_server()).collect();
        open = next.iter().flat_map(direct).collect();
        discovered.extend(next);
    }

    let own = discovered.iter().map(|candidate| candidate.get("Id")).chain([unit]).map(str::to_owned).collect();
    let starters = Starters::find(&discovered, own, systemd::show_all)?;
    let dependents = discovered.into_iter().map(|candidate| {
        let unit = candidate.get("Id").to_owned();
        let cgroup = unit.ends_with(".service").then(|| Cgroup::for_unit(&unit, candidate.get("Slice"))).transpose()?;
        let (is_enabled, stops_last) = (starters.would_start(&candidate), properties.list("After").contains(&unit));
        Ok((Dependent { unit, cgroup, is_enabled, stops_last }, candidate))
    });
    dependents.collect()
}

/// The units that pull in some others, also indirectly.
///
/// That a target is down says little. One that requires a server's unit stops with it, and fails to start on a standby.
pub(super) struct Starters(Vec<Properties>);

impl Starters {
    /// Leaves out the units in `own`: systemd starts whatever they pull in, and their state follows the lease.
    pub(super) fn find(
        units: &[Properties],
        mut own: BTreeSet<String>,
        show_all: impl Fn(&[String]) -> Result<Vec<Properties>, String>,
    ) -> Result<Self, String> {
        let (mut found, mut open) = (Vec::new(), Vec::from_iter(units.iter().flat_map(Properties::pulled_in_by)));
        while !open.is_empty() {
            open.retain(|name| own.insert(name.clone()));
            let next = show_all(&open)?;
            let undecided = next.iter().filter(|starter| !Self::is_origin(starter) && !starter.is_server());
            open = undecided.flat_map(Properties::pulled_in_by).collect();
            found.extend(next);
        }
        Ok(Self(found))
    }

    /// During a boot, the targets still have their start jobs.
    fn is_origin(starter: &Properties) -> bool {
        !starter.is_down() || starter.is_default()
    }

    /// Returns whether the default target or a unit that is up pulls in a unit, directly or through others.
    pub(super) fn would_start(&self, unit: &Properties) -> bool {
        let (mut visited, mut open) = (BTreeSet::new(), unit.pulled_in_by());
        while let Some(name) = open.pop() {
            let Some(starter) = self.0.iter().find(|starter| starter.get("Id") == name) else { continue };
            // Another server's unit counts before it runs, if its guard holds this unit back until then.
            if Self::is_origin(starter) || unit.has_drop_in(&file_for(&name)) {
                return true;
            }
            if !starter.is_server() && visited.insert(name) {
                open.extend(starter.pulled_in_by());
            }
        }
        false
    }
}

fn direct(properties: &Properties) -> Vec<String> {
    let sockets = properties.list("TriggeredBy").into_iter().filter(|name| name.ends_with(".socket"));
    let is_guardable = |name: &String| {
        [".socket", ".timer", ".path"].iter().any(|suffix| name.ends_with(suffix)) || check_unit_name(name).is_ok()
    };
    depending_on(properties).chain(sockets).filter(is_guardable).collect()
}

pub(super) fn depending_on(properties: &Properties) -> impl Iterator<Item = String> {
    DEPENDED_ON_BY.into_iter().flat_map(|property| properties.list(property))
}

/// Returns the dependents that the agent has found last. It needs neither systemd nor a disk.
pub(crate) fn recorded(lease: &Lease) -> Vec<Dependent> {
    read_record(&lease.dependents_file()).unwrap_or_default()
}

pub(super) fn record(lease: &Lease, dependents: &[Dependent]) -> Result<(), String> {
    let path = lease.dependents_file();
    let failed = |error: std::io::Error| format!("write {}: {error}", path.display());
    match dependents {
        _ if recorded(lease) == dependents => Ok(()),
        [] => std::fs::remove_file(&path).map_err(failed),
        _ => create_run_dir().map_err(failed).and_then(|()| write_record(&path, &dependents)),
    }
}

/// Sends one `systemctl` command for several units, and ignores its result. Blocks.
pub(crate) fn systemctl_all<'a>(command: &[&str], dependents: impl IntoIterator<Item = &'a Dependent>) {
    let units: Vec<_> = dependents.into_iter().map(|dependent| dependent.unit.as_str()).collect();
    if !units.is_empty() {
        let _ = systemd::call("systemctl", &[command, &["--"], &units].concat(), COMMAND_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Earlier lines win, so a unit is down unless it says otherwise.
    fn is_enabled(dependent: &str, others: &[&str]) -> bool {
        let parse = |text: &str| Properties(format!("{}\nActiveState=inactive", text.replace(", ", "\n")));
        let show_all = |names: &[String]| {
            let all = others.iter().copied().map(parse);
            Ok(all.filter(|other| names.iter().any(|name| name == other.get("Id"))).collect())
        };
        let (dependent, own) = ([parse(dependent)], ["db.service".to_owned()].into());
        Starters::find(&dependent, own, show_all).unwrap().would_start(&dependent[0])
    }

    #[test]
    fn dependent_stays_enabled_while_its_target_is_down_with_the_unit() {
        let (up, app) = ("Id=multi-user.target, ActiveState=active", "Id=app.target, WantedBy=multi-user.target");
        assert!(is_enabled("WantedBy=app.target", &[app, up]));

        let stopped = "Id=multi-user.target, RequiredBy=graphical.target";
        let default = "Id=graphical.target, Names=graphical.target default.target";
        assert!(is_enabled("WantedBy=app.target", &[app, stopped, default]));
    }

    #[test]
    fn dependent_that_no_boot_would_start_is_not_enabled() {
        let cycle = ["Id=restore.target, WantedBy=other.target", "Id=other.target, WantedBy=restore.target"];
        assert!(!is_enabled("WantedBy=restore.target", &cycle));
        assert!(!is_enabled("WantedBy=db.service", &["Id=db.service, ActiveState=active"]), "systemd starts it");
    }

    #[test]
    fn other_server_enables_only_a_dependent_that_waits_for_it() {
        let others = [
            "Id=mq.service, DropInPaths=/a/zz-leaseward.conf, WantedBy=multi-user.target",
            "Id=multi-user.target, ActiveState=active",
        ];
        assert!(is_enabled("WantedBy=mq.service, DropInPaths=/a/zz-leaseward-lease-mq.conf", &others));
        assert!(!is_enabled("WantedBy=mq.service", &others));
    }
}
