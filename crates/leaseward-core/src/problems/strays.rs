//! Finds what runs or is mounted without the lease, servers that share a disk, and the other problems that agents report of servers' units.

use leaseward_state::notify::Problem;
use leaseward_state::server::{Server, Wanted, instance_name};
use leaseward_state::text::{needs_escape, shell_word};
use leaseward_state::unit::{UnitObstacle, disk_servers, inherited_timeouts, stray_mounts, unit_reports, unit_servers};
use leaseward_state::{MachineName, ServerName, State};

use super::kinds;

pub(super) fn find(state: &State) -> Vec<Problem> {
    let mounts = disk_servers(state).flat_map(|name| mount_problems(state, name));
    let units = unit_servers(state)
        .flat_map(|(name, unit)| [unit_problems(state, name, unit), setup_problems(state, name, unit)]);
    let conflicts = state.servers().filter_map(|(name, _)| conflict_problem(state, name));
    conflicts.chain(mounts).chain(units.flatten()).collect()
}

fn conflict_problem(state: &State, name: &ServerName) -> Option<Problem> {
    let conflict = state.disk_conflict(name)?;
    let text = format!(
        "server {name}: {conflict}; two users corrupt a disk, so stop one of the servers, and remove it or its mount"
    );
    Some(kinds::DISK_CONFLICT.of("server", name, text))
}

/// Returns one problem for each machine that has a server's disk mounted without the lease, or writes to it.
fn mount_problems(state: &State, name: &ServerName) -> Vec<Problem> {
    let mut strays = stray_mounts(state, name);
    // A repair is in order while the server is stopped.
    let is_stopped = state.server(name).is_some_and(|it| it.wanted == Wanted::Stopped && it.assignment().is_none());
    strays.retain(|stray| {
        !(stray.is_provisional || is_stopped && stray.is_repair() || stray.belongs_to_another(state, name))
    });
    strays.sort_by_key(|stray| stray.machine);
    let problems = strays.chunk_by(|one, other| one.machine == other.machine).map(|mounts| {
        let text = mounts.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        kinds::MOUNT_WITHOUT_LEASE.of("server", name, format!("server {name}: {text}")).on(mounts[0].machine)
    });
    problems.collect()
}

/// Returns the problems of a server's unit on its candidates.
fn unit_problems(state: &State, name: &ServerName, unit: &str) -> Vec<Problem> {
    // Without a list, every machine is a candidate, and most need not have the unit.
    let has_explicit_candidates =
        state.server(name).is_some_and(|server| !server.spec.candidates.is_empty() || !server.spec.labels.is_empty());
    let is_host = |machine: &MachineName| {
        let instance = instance_name(name, machine).ok().filter(|_| state.is_per_machine(name));
        let at = state.server(instance.as_ref().unwrap_or(name)).and_then(Server::assignment);
        at.is_some_and(|at| at.machine == *machine)
    };

    let problems = unit_reports(state, name).into_iter().filter_map(|(machine, status)| {
        let unusable = |reason: &str, is_unguarded: bool| {
            let risk = if is_unguarded { ", where the unit can start without the lease" } else { "" };
            kinds::UNIT_UNUSABLE.of("server", name, format!("server {name} cannot run on {machine}{risk}: {reason}"))
        };
        let problem = match status {
            // Every agent is silent for a moment after it has connected.
            None => Problem { is_expected: true, ..unusable(&UnitObstacle::Silent(unit).to_string(), true) },
            // The unit is being adopted.
            Some(status) if status.is_stray && is_host(machine) => return None,
            Some(status) if status.is_stray => {
                let text = format!("server {name}: {}", UnitObstacle::Strays(unit, vec![machine]));
                kinds::UNIT_WITHOUT_LEASE.of("server", name, text)
            }
            Some(status) if !status.stray_dependents.is_empty() && !is_host(machine) => {
                let names = status.stray_dependents.iter().map(|name| shell_word(name, needs_escape));
                let names = names.collect::<Vec<_>>().join(" ");
                let text = format!(
                    "server {name}: services that depend on {unit} run without the lease on {machine}: run `systemctl \
                     stop {names}` there"
                );
                kinds::UNIT_WITHOUT_LEASE.of("server", name, text)
            }
            Some(status) => unusable(
                status.fault.as_ref().filter(|_| has_explicit_candidates || status.is_unguarded)?,
                status.is_unguarded,
            ),
        };
        Some(problem.on(machine))
    });
    problems.collect()
}

/// Returns what systemd can do around a unit that the guard does not cover, and the timeouts that the spec cuts short.
fn setup_problems(state: &State, name: &ServerName, unit: &str) -> Vec<Problem> {
    let Some(server) = state.server(name) else { return Vec::new() };
    let reports: Vec<_> =
        unit_reports(state, name).into_iter().filter_map(|(machine, status)| Some((machine, status?))).collect();
    let hazards = reports.iter().filter_map(|(machine, status)| {
        let text = format!("server {name} is unsafe on {machine}: {}", status.hazard.as_ref()?);
        Some(kinds::UNIT_UNSAFE.of("server", name, text).on(machine))
    });

    let timeouts = reports.iter().filter_map(|(_, status)| status.timeouts);
    let mut overruled =
        timeouts.map(|timeouts| timeouts.overruled_by(unit, &server.spec, inherited_timeouts(state, name)));
    let timeout = overruled.find(|texts| !texts.is_empty()).map(|texts| {
        let problem = kinds::UNIT_TIMEOUT.of("server", name, format!("server {name}: {}", texts.join("; ")));
        problem.then(format!("leaseward server get {name} -o toml"))
    });
    hazards.chain(timeout).collect()
}
