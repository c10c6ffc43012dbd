//! Keeps the standby checks in step with specs and assignments, and records their results.
//!
//! A check needs feature level 24, so these rules change nothing below that level.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::ReportStandby;
use super::{CheckResult, CheckStatus, Standbys};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::machine::apply::all_orders_changed;
use crate::name::{MachineName, ServerName};
use crate::record::stored::{DocRow, stored};
use crate::refusal::Refusal;
use crate::server::apply::truncate_text;
use crate::server::{Placement, Readiness, Wanted};
use crate::session::{Owner, Session};
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::token::ClusterMillis;

/// The time for an agent to fetch a check and report on it, besides the check's own timeout.
const REPORT_MARGIN_MS: u64 = 5_000;

stored!(Standbys: checks, results);

impl Capability for Standbys {
    const HOOKS: Hooks = Hooks {
        applied: |state, events| events.iter().for_each(|event| follow(state, event)),
        session_ended: |state, session, _| clear_machine_results(state, session),
        ..Hooks::NONE
    };
}

impl DocRow for CheckStatus {
    const TABLE: &str = "standby_checks";
    type Key = ServerName;
}

impl DocRow for CheckResult {
    const TABLE: &str = "standby_results";
    type Key = (ServerName, MachineName);
}

pub(crate) fn report_standby(state: &mut State, report: &ReportStandby, events: &mut Vec<Event>) -> Outcome {
    let ReportStandby { machine, session, server, epoch, failure } = report;
    if state.machine(machine).and_then(|machine| machine.session) != Some(*session) {
        return Err(Refusal::NoSession { session: *session });
    }

    // Also after an outdated report: its agent then learns that the check has ended.
    state.machines.orders_changed(machine, state.revision());

    let key = (server.clone(), machine.clone());
    if state.is_standby(server, machine)
        && state.standbys.checks.get(server).is_some_and(|status| status.epoch == *epoch)
        && state.standbys.results.get(&key).is_none_or(|known| known.failure.is_some() != failure.is_some())
    {
        let failure = failure.as_deref().map(truncate_text);
        let lacking = |reason| Readiness::Lacking(format!("the standby check failed: {reason}"));
        let readiness = failure.clone().map_or(Readiness::Ready, lacking);
        events.push(Event::ServerPrepared { server: server.clone(), machine: machine.clone(), readiness });
        state.standbys.results.insert(key, Arc::new(CheckResult { failure }));
    }
    Ok(Reply::Done)
}

fn follow(state: &mut State, event: &Event) {
    match event {
        Event::ServerDefined { server, .. } | Event::ServerRemoved { server } => follow_spec(state, server),
        Event::ServerAssigned { server, .. }
        | Event::ServerReported { server, .. }
        | Event::ServerMoving { server, .. }
        | Event::ServerWanted { server, .. }
        | Event::ServerStopped { server, .. }
        | Event::ServerExpired { server, .. } => follow_hosts(state, server),
        Event::MachineLabelled { machine, .. } => {
            state.standbys.checks.clone().keys().for_each(|server| refresh(state, server, machine, false));
        }
        Event::PolicyChanged { .. } => {
            state.standbys.checks.clone().keys().for_each(|server| refresh_all(state, server, false));
        }
        _ => {}
    }
}

fn follow_spec(state: &mut State, name: &ServerName) {
    let check = state.server_extension(name).and_then(|added| added.standby_check.clone());
    let Some((check, server)) = check.zip(state.server(name)) else {
        if state.standbys.checks.remove(name).is_some() {
            state.standbys.results.remove_where(|(server, _), _| server == name);
            // A machine without a result may be in its first run.
            all_orders_changed(state);
        }
        return;
    };

    let addresses: Vec<_> = server.spec.addresses.iter().map(|address| address.ip.as_str()).collect();
    let mounts: Vec<_> = server.spec.mounts.iter().map(|mount| mount.at.as_str()).collect();
    let mut variables = server.spec.variables();
    variables.insert("LEASEWARD_ADDRESSES".into(), addresses.join(" "));
    variables.insert("LEASEWARD_MOUNTS".into(), mounts.join(" "));

    // Only a change to what the check runs starts a new epoch.
    let old = state.standbys.checks.get(name).cloned().unwrap_or_default();
    let is_new = old.command != check.command || old.user != check.user || old.variables != variables;
    let status = CheckStatus {
        epoch: if is_new { state.revision() } else { old.epoch },
        command: check.command,
        user: check.user,
        variables,
        due: ClusterMillis(state.elapsed().0.saturating_add(check.timeout_ms + REPORT_MARGIN_MS)),
        hosts: old.hosts.clone(),
    };

    state.standbys.checks.insert(name.clone(), Arc::new(status));
    follow_hosts(state, name);
    refresh_all(state, name, is_new);
}

/// Exempts the server's machine from the check. A machine that the server has left counts as fit until it reports.
fn follow_hosts(state: &mut State, name: &ServerName) {
    let Some(old) = state.standbys.checks.get(name).cloned() else { return };
    let Some(server) = state.server(name) else { return };

    let returns = match &server.placement {
        Placement::Assigned(assignment) => [assignment.back_to.as_ref(), None],
        Placement::Unplaced { next: Some(next) } if server.wanted == Wanted::Running => {
            [next.back_to.as_ref(), Some(&next.machine)]
        }
        _ => [None, None],
    };
    let retained = returns.into_iter().flatten().filter(|machine| old.hosts.contains(*machine));
    let hosts: BTreeSet<_> =
        retained.chain(server.assignment().map(|assignment| &assignment.machine)).cloned().collect();
    if hosts == old.hosts {
        return;
    }

    let status = CheckStatus { hosts: hosts.clone(), ..CheckStatus::clone(&old) };
    state.standbys.checks.insert(name.clone(), Arc::new(status));
    for machine in hosts.symmetric_difference(&old.hosts) {
        if state.is_standby(name, machine) {
            state.standbys.results.insert((name.clone(), machine.clone()), Arc::default());
        }
        refresh(state, name, machine, false);
    }
}

fn refresh_all(state: &mut State, server: &ServerName, is_void: bool) {
    let machines: Vec<_> = state.machines().map(|(name, _)| name.clone()).collect();
    machines.iter().for_each(|machine| refresh(state, server, machine, is_void));
}

/// Drops a result that no longer counts, and wakes the agent if it runs the check or did so.
fn refresh(state: &mut State, server: &ServerName, machine: &MachineName, is_void: bool) {
    let is_standby = state.is_standby(server, machine);
    let was_dropped =
        (is_void || !is_standby) && state.standbys.results.remove(&(server.clone(), machine.clone())).is_some();
    if is_standby || was_dropped {
        state.machines.orders_changed(machine, state.revision());
    }
}

fn clear_machine_results(state: &mut State, session: &Session) {
    let Owner::Machine(machine) = &session.owner else { return };
    let Standbys { checks, results } = &mut state.standbys;
    for server in checks.keys() {
        results.remove(&(server.clone(), machine.clone()));
    }
    checks.edit_where(|status| status.hosts.contains(machine), |status| status.hosts.retain(|host| host != machine));
}
