//! Finds the dependents that belong to the units of several servers. It changes nothing.
//!
//! Such a dependent has a guard for each unit, so it starts only on a machine that holds every lease. The unit that
//! starts last there starts it. While the servers are apart it runs nowhere, and only their specs can prevent that.

use super::dependents::Dependent;
use super::drop_ins::{DropIns, file_for, server_of};
use super::names::{GUARD_FILE, Lease};

/// Describes the enabled dependents of a unit that runs here, which lack the lease of another server. Blocks.
pub(super) fn stranded(drop_ins: &DropIns, unit: &str, dependents: &[Dependent]) -> Vec<String> {
    if dependents.is_empty() || !runs_only_here(drop_ins, unit) {
        return Vec::new();
    }
    describe(drop_ins, unit, dependents, "does not run here", |other| !Lease::on(other).directory().exists())
}

/// As [`stranded`]. For a unit that is not a server's yet, describes the dependents that could be stranded. Blocks.
pub(super) fn warnings(drop_ins: &DropIns, unit: &str, dependents: &[Dependent]) -> Vec<String> {
    match drop_ins.read(unit, GUARD_FILE) {
        Some(_) => stranded(drop_ins, unit, dependents),
        None => describe(drop_ins, unit, dependents, "can run on another machine", |_| true),
    }
}

/// Returns whether this machine holds a unit's only lease. An instance of a per-machine server has another name than
/// the server in the guard, and its dependent may well run beside another instance.
fn runs_only_here(drop_ins: &DropIns, unit: &str) -> bool {
    let guard = drop_ins.read(unit, GUARD_FILE).unwrap_or_default();
    let variables = std::fs::read_to_string(Lease::on(unit).variables()).unwrap_or_default();
    server_of(&guard)
        .is_some_and(|server| variables.lines().any(|line| line == format!("LEASEWARD_SERVER=\"{server}\"")))
}

fn describe(
    drop_ins: &DropIns,
    unit: &str,
    dependents: &[Dependent],
    cause: &str,
    is_apart: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut others = drop_ins.units_with(GUARD_FILE);
    others.retain(|other| other != unit && is_apart(other));
    let texts =
        dependents.iter().filter(|dependent| dependent.is_enabled).filter_map(|Dependent { unit: name, .. }| {
            let other = others.iter().find(|other| drop_ins.path(name, &file_for(other)).exists())?;
            let guard = drop_ins.read(other, GUARD_FILE)?;
            let server = server_of(&guard).unwrap_or("SERVER");
            Some(format!(
                "{name} runs only beside both {unit} and {other}, which {cause}: keep both servers running on one \
             machine, as `with = \"{server}\"` does"
            ))
        });
    texts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependent_of_two_servers_is_reported_while_they_are_apart() {
        let dir = tempfile::tempdir().unwrap();
        let drop_ins = DropIns(dir.path().into());
        drop_ins.write("mq.service", GUARD_FILE, "# Server: queue\n").unwrap();
        for name in ["both.service", "manual.service"] {
            drop_ins.write(name, &file_for("mq.service"), "").unwrap();
        }
        let dependents = [("both.service", true), ("manual.service", false), ("one.service", true)]
            .map(|(unit, is_enabled)| Dependent { unit: unit.into(), cgroup: None, is_enabled, stops_last: false });
        assert_eq!(warnings(&drop_ins, "no-db.service", &dependents).len(), 1, "a new server gets a warning");

        drop_ins.write("no-db.service", GUARD_FILE, "# Server: db\n").unwrap();
        drop_ins.write("one.service", &file_for("no-db.service"), "").unwrap();
        assert!(warnings(&drop_ins, "no-db.service", &dependents).is_empty(), "a standby reports nothing");

        let found = |is_apart| describe(&drop_ins, "no-db.service", &dependents, "does not run here", |_| is_apart);
        let expected = "both.service runs only beside both no-db.service and mq.service, which does not run here: keep \
                        both servers running on one machine, as `with = \"queue\"` does";
        assert_eq!((found(true), found(false)), (vec![expected.to_owned()], vec![]));
    }
}
