//! Keeps the checks in step with specs and assignments, and records their results.
//!
//! A check needs feature level 24, so these rules change nothing below that level.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::command::ReportStandby;
use super::flapping::count_move;
use super::spec::CheckKind;
use super::{CheckResult, CheckStatus, Preference, Standbys};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::failure::Failure;
use crate::machine::apply::all_orders_changed;
use crate::name::{MachineName, ServerName};
use crate::record::stored::{DocRow, stored};
use crate::refusal::Refusal;
use crate::server::apply::truncate;
use crate::server::{Placement, Readiness, Wanted};
use crate::session::{Owner, Session};
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::token::ClusterMillis;

/// The time for an agent to fetch a check and report on it, besides the check's own timeout.
const REPORT_MARGIN_MS: u64 = 5_000;

stored!(Standbys: checks, results, preferences);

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

impl DocRow for Preference {
    const TABLE: &str = "preference_checks";
    type Key = ServerName;
}

pub(crate) fn report_standby(state: &mut State, report: &ReportStandby, events: &mut Vec<Event>) -> Outcome {
    let ReportStandby { machine, session, server, epoch, failure, kind } = report;
    if state.machine(machine).and_then(|machine| machine.session) != Some(*session) {
        return Err(Refusal::NoSession { session: *session });
    }

    // Also after an outdated report: its agent then learns that the check has ended.
    state.machines.orders_changed(machine, state.revision());

    let known = state.standbys.result(*kind, server, machine);
    if state.runs_check(*kind, server, machine)
        && state.standbys.status(*kind, server).is_some_and(|status| status.epoch == *epoch)
        && known.is_none_or(|known| known.failure.is_some() != failure.is_some())
    {
        let failure = failure.as_ref().map(truncate);
        // The event says whether the machine can take the server, which a preference does not change.
        if *kind == CheckKind::Standby {
            let lacking = |failure: &Failure| Readiness::Lacking(failure.context("the standby check failed"));
            let readiness = failure.as_ref().map_or(Readiness::Ready, lacking);
            events.push(Event::ServerPrepared { server: server.clone(), machine: machine.clone(), readiness });
        }
        state.standbys.set_result(*kind, server, machine, CheckResult { failure });
    }
    Ok(Reply::Done)
}

fn follow(state: &mut State, event: &Event) {
    match event {
        Event::ServerDefined { server, .. } | Event::ServerRemoved { server } => {
            CheckKind::ALL.into_iter().for_each(|kind| follow_spec(state, kind, server));
        }
        Event::ServerAssigned { server, .. }
        | Event::ServerReported { server, .. }
        | Event::ServerWanted { server, .. }
        | Event::ServerStopped { server, .. }
        | Event::ServerExpired { server, .. } => follow_hosts(state, server),
        Event::ServerMoving { server, .. } => {
            follow_hosts(state, server);
            count_move(state, server);
        }
        Event::MachineLabelled { machine, .. } => {
            all_checks(state).iter().for_each(|(kind, server)| refresh(state, *kind, server, machine, false));
        }
        Event::PolicyChanged { .. } => {
            all_checks(state).iter().for_each(|(kind, server)| refresh_all(state, *kind, server, false));
        }
        _ => {}
    }
}

fn all_checks(state: &State) -> Vec<(CheckKind, ServerName)> {
    let of_kind = |kind| state.standbys.servers(kind).into_iter().map(move |server| (kind, server.clone()));
    CheckKind::ALL.into_iter().flat_map(of_kind).collect()
}

fn follow_spec(state: &mut State, kind: CheckKind, name: &ServerName) {
    let check = state.server(name).and_then(|server| kind.of(&server.spec)).cloned();
    let Some((check, server)) = check.zip(state.server(name)) else {
        if state.standbys.remove(kind, name) {
            // A machine without a result may be in its first run.
            all_orders_changed(state);
        }
        return;
    };

    let addresses: Vec<_> = server.spec.addresses.iter().map(|address| address.ip.as_str()).collect();
    let mounts: Vec<_> = server.spec.mounts.iter().map(|mount| mount.at.as_str()).collect();
    let mut variables = server.spec.environment.clone();
    variables.insert("LEASEWARD_ADDRESSES".into(), addresses.join(" "));
    variables.insert("LEASEWARD_MOUNTS".into(), mounts.join(" "));

    // Only a change to what the check runs starts a new epoch.
    let old = state.standbys.status(kind, name).cloned().unwrap_or_default();
    let is_new = old.command != check.command || old.user != check.user || old.variables != variables;
    let status = CheckStatus {
        epoch: if is_new { state.revision() } else { old.epoch },
        command: check.command,
        user: check.user,
        variables,
        due: ClusterMillis(state.elapsed().0.saturating_add(check.timeout_ms + REPORT_MARGIN_MS)),
        hosts: old.hosts.clone(),
    };

    state.standbys.set_status(kind, name, status);
    follow_hosts(state, name);
    refresh_all(state, kind, name, is_new);
}

/// Exempts the server's machine from the standby check. A machine that the server has left counts as fit until it reports.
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
        if state.runs_check(CheckKind::Standby, name, machine) {
            state.standbys.results.insert((name.clone(), machine.clone()), Arc::default());
        }
        refresh(state, CheckKind::Standby, name, machine, false);
    }
}

fn refresh_all(state: &mut State, kind: CheckKind, server: &ServerName, is_void: bool) {
    let machines: Vec<_> = state.machines().map(|(name, _)| name.clone()).collect();
    machines.iter().for_each(|machine| refresh(state, kind, server, machine, is_void));
}

/// Drops a result that no longer counts, and wakes the agent if it runs the check or did so.
fn refresh(state: &mut State, kind: CheckKind, server: &ServerName, machine: &MachineName, is_void: bool) {
    let runs_check = state.runs_check(kind, server, machine);
    let was_dropped = (is_void || !runs_check) && state.standbys.remove_result(kind, server, machine);
    if runs_check || was_dropped {
        state.machines.orders_changed(machine, state.revision());
    }
}

fn clear_machine_results(state: &mut State, session: &Session) {
    let Owner::Machine(machine) = &session.owner else { return };
    let Standbys { checks, results, preferences } = &mut state.standbys;
    preferences.edit_where(|it| it.results.contains_key(machine), |it| drop(it.results.remove(machine)));
    for server in checks.keys() {
        results.remove(&(server.clone(), machine.clone()));
    }
    checks.edit_where(|status| status.hosts.contains(machine), |status| status.hosts.retain(|host| host != machine));
}
