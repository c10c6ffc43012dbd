//! Finds the units that belong to a server's unit: its sockets, and those that cannot run without it.
//!
//! systemd would start them on a standby, or leave them running after a crash. So they get a guard too, they start and
//! stop with the unit, and the fence kills them.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::internal::check_unit_name;
use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use super::names::{Lease, create_run_dir, read_record, write_record};
use super::systemd::{self, Properties};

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

    let targets =
        |candidate: &Properties| candidate.pulled_in_by().into_iter().filter(|name| name.ends_with(".target"));
    let reached = systemd::show_all(&Vec::from_iter(discovered.iter().flat_map(targets).collect::<BTreeSet<_>>()))?;
    // During a boot, the targets still have their start jobs.
    let is_reached = |name: String| reached.iter().any(|target| target.get("Id") == name && !target.is_down());
    let dependents = discovered.into_iter().map(|candidate| {
        let unit = candidate.get("Id").to_owned();
        let cgroup = unit.ends_with(".service").then(|| Cgroup::for_unit(&unit, candidate.get("Slice"))).transpose()?;
        let (is_enabled, stops_last) = (targets(&candidate).any(is_reached), properties.list("After").contains(&unit));
        Ok((Dependent { unit, cgroup, is_enabled, stops_last }, candidate))
    });
    dependents.collect()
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
