//! Keeps the instances of a per-machine server in line with its spec, and passes operators' commands on to them.
//!
//! Invariants:
//! - A spec that needs a restart reaches an instance only while it is not running, so no agent restarts it in place.
//! - After an updated instance has failed, no other is updated until an operator acts.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::control::change_wanted;
use super::{delete_server, in_use, new_server, pause_server, require_server, restart_server, store_server};
use crate::audit::Action;
use crate::command::{Outcome, Reply, ServerReport};
use crate::event::Event;
use crate::limits::{NAME_BYTES_MAX, SERVERS_MAX};
use crate::name::{MachineName, ServerName};
use crate::notify::notification::{EventKind, Notification};
use crate::notify::ongoing::raise;
use crate::policy::Pause;
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::instance::{Instance, InstanceAction, InstanceCommand, InstanceStatus, instance_name, is_below};
use crate::server::retry::query::failure_of;
use crate::server::{Failback, Placement, Server, ServerSpec, Wanted};
use crate::state::State;
use crate::token::FencingToken;

impl DocRow for Instance {
    const TABLE: &str = "instances";
    type Key = ServerName;
}

/// Checks the rules of `per_machine` for the spec of any server.
pub(super) fn check_definition(state: &State, name: &ServerName, spec: &ServerSpec) -> Result<(), Refusal> {
    if let Some((owner, _)) = state.per_machine_servers().find(|(owner, _)| is_below(name, owner)) {
        let fix = format!("apply the spec as {owner}, or choose another name");
        return Err(in_use(name, &format!("names that begin with `{owner}.` are instances of server/{owner}: {fix}")));
    }
    if state.server(name).is_some() && state.is_per_machine(name) != spec.per_machine {
        return Err(in_use(name, "`per_machine` cannot change: stop and remove the server, then apply the spec"));
    }

    spec.after.iter().try_for_each(|other| check_nameable(state, "after", other))?;
    spec.with.iter().try_for_each(|other| check_nameable(state, "with", other))?;
    if spec.per_machine { check_per_machine(state, name, spec) } else { Ok(()) }
}

/// Checks that a spec can run on every matching machine, and that its instances can be named.
fn check_per_machine(state: &State, name: &ServerName, spec: &ServerSpec) -> Result<(), Refusal> {
    let invalid = |reason: &str| Err(Refusal::Invalid(format!("`per_machine` {reason}")));
    if !spec.addresses.is_empty() {
        return invalid(&format!(
            "would put `vips` on every machine: move them to a server that has `with = \"{name}\"`"
        ));
    }
    if spec.failback != Failback::Manual {
        return invalid("instances never move: remove `failback`");
    }
    if spec.with.as_ref().is_some_and(|other| !state.is_per_machine(other)) {
        return invalid("instances never move, so `with` must name another per-machine server: use `after` instead");
    }

    // Instances are named `NAME.MACHINE`. Those names must be free, and short enough.
    if let Some((other, _)) =
        state.servers.all.iter().find(|(it, _)| is_below(it, name) && state.instance(it).is_none())
    {
        let reason =
            format!("its instances need the names that begin with `{name}.`: rename it, or remove server/{other}");
        return Err(in_use(name, &reason));
    }
    let selected = state.machines().map(|(machine, _)| machine).filter(|machine| state.selects(spec, machine));
    match selected.chain(&spec.candidates).find(|machine| instance_name(name, machine).is_err()) {
        Some(machine) => invalid(&format!(
            "needs the name {name}.{machine}, which exceeds {NAME_BYTES_MAX} bytes: use a shorter name"
        )),
        None => Ok(()),
    }
}

/// Refuses a reference to a single instance, which the leader may remove at any time.
pub(crate) fn check_nameable(state: &State, key: &str, name: &ServerName) -> Result<(), Refusal> {
    let Some(Instance { of: definition_name, .. }) = state.instance(name) else { return Ok(()) };
    Err(Refusal::Invalid(format!(
        "`{key}` names {name}, one instance of a per-machine server: name {definition_name} instead"
    )))
}

/// Refuses to move or remove what the leader places by `candidates` and `labels`.
pub(super) fn check_ordinary(state: &State, name: &ServerName) -> Result<(), Refusal> {
    let definition_name = state.defined_as(name);
    if !state.is_per_machine(definition_name) {
        return Ok(());
    }
    let fix = "change its `candidates` or `labels`, or drain the machine";
    Err(in_use(name, &format!("server/{definition_name} has one instance on each matching machine: {fix}")))
}

fn names(state: &State, definition_name: &ServerName) -> Vec<ServerName> {
    state.instances(definition_name).into_iter().map(|(name, ..)| name.clone()).collect()
}

fn edit(state: &mut State, name: &ServerName, change: impl FnOnce(&mut InstanceStatus)) {
    if let Some(instance) = state.servers.instances.get_mut(name) {
        change(&mut Arc::make_mut(instance).status);
    }
}

/// Returns the spec that an instance should have.
fn derive(state: &State, instance: &Instance) -> Option<ServerSpec> {
    let (spec, candidates) = (state.server(&instance.of)?.spec.clone(), vec![instance.machine.clone()]);
    Some(ServerSpec { candidates, labels: BTreeMap::new(), migrates: false, per_machine: false, ..spec })
}

/// Gives an instance the current spec, and that spec's version.
fn adopt(state: &mut State, name: &ServerName, events: &mut Vec<Event>) {
    let Some(version) = state.server(state.defined_as(name)).map(|server| server.version) else { return };
    let Some(server) = state.server(name).filter(|server| server.version != version).cloned() else { return };
    let Some(spec) = state.instance(name).and_then(|instance| derive(state, instance)) else { return };
    if let Some(assignment) = server.assignment() {
        state.machines.orders_changed(&assignment.machine, state.revision());
    }
    state.servers.lower_extension(name, Some(&spec));
    store_server(state, name, Server { spec, version, ..server });
    events.push(Event::ServerDefined { server: name.clone(), version });
}

/// Updates an instance that is not running. Failures under the previous spec no longer count.
fn renew(state: &mut State, name: &ServerName, events: &mut Vec<Event>) {
    debug_assert!(state.server(name).and_then(Server::assignment).is_none(), "an instance stops before its update");

    adopt(state, name, events);
    let Some(mut server) = state.server(name).cloned() else { return };
    server.failures.clear();
    state.servers.retries.remove(name);
    if matches!(server.placement, Placement::Failed { .. }) {
        server.placement = Placement::Unplaced { next: None };
    }
    store_server(state, name, server);
    edit(state, name, |status| {
        status.is_outdated = false;
        status.replaces = None;
        status.is_on_trial = true;
        status.has_failed = false;
    });
}

fn finish(state: &mut State, definition_name: &ServerName, events: &mut Vec<Event>) {
    for name in names(state, definition_name) {
        if state.instance(&name).is_some_and(|instance| instance.status.is_outdated) {
            if state.server(&name).is_some_and(|server| server.assignment().is_some()) {
                continue;
            }
            renew(state, &name, events);
        }
        edit(state, &name, |status| {
            *status = InstanceStatus { is_parked: status.is_parked, ..InstanceStatus::default() }
        });
    }
}

pub(super) fn may_be_alive(server: &Server) -> bool {
    matches!(server.placement, Placement::Assigned(_) | Placement::Expired(_))
}

/// Updates all instances at once if none runs, because there is no service to preserve.
fn finish_if_idle(state: &mut State, definition_name: &ServerName, events: &mut Vec<Event>) {
    if !state.instances(definition_name).iter().any(|(_, server, _)| may_be_alive(server)) {
        finish(state, definition_name, events);
    }
}

/// Passes a new spec on to the instances that need no restart for it, and queues the others.
pub(super) fn redefine(state: &mut State, definition_name: &ServerName, events: &mut Vec<Event>) {
    for name in names(state, definition_name) {
        let Some((server, instance)) = state.server(&name).zip(state.instance(&name)) else { continue };
        let (Some(spec), status) = (derive(state, instance), &instance.status) else { continue };

        // A wrong check kills every instance that gets it, so it goes on trial like a new command.
        let is_equivalent = server.spec.runs_alike(&spec) && server.spec.check == spec.check;
        let is_failing = status.has_failed || failure_of(state, &name).is_some();
        let is_queued = status.is_outdated && (status.restart.is_some() || is_failing);
        let is_outdated = !is_equivalent || is_queued || is_failing && !server.spec.is_same_but_for_extension(&spec);

        // A stuck teardown needs the corrected hook now.
        let is_stuck = server.assignment().is_some_and(|assignment| assignment.status.is_stuck());
        let is_selected =
            state.server(definition_name).is_some_and(|definition| state.selects(&definition.spec, &instance.machine));
        if !is_outdated || is_stuck {
            adopt(state, &name, events);
        }

        // A trial ends if its spec is superseded or its machine no longer matches. Its failure then no longer halts the
        // update.
        edit(state, &name, |status| {
            status.is_outdated = is_outdated;
            status.is_on_trial &= is_selected && !is_outdated;
            status.has_failed &= status.is_on_trial;
        });
    }
    finish_if_idle(state, definition_name, events);
}

/// Continues or halts a rolling update after an agent's report on the run with this token.
pub(super) fn follow_report(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    report: &ServerReport,
    events: &mut Vec<Event>,
) {
    let Some(Instance { status, .. }) = state.instance(name) else { return };
    let is_failure = matches!(
        report,
        ServerReport::Crashed { .. } | ServerReport::NotStarted { .. } | ServerReport::Dead { failure: Some(_), .. }
    );

    // The run that was stopped for the update has ended, so the spec can change without a restart in place.
    if status.replaces == Some(token) && state.server(name).is_some_and(|server| server.assignment().is_none()) {
        renew(state, name, events);
    } else if is_failure {
        follow_failure(state, name);
    }
}

/// Halts a rolling update if the server is an instance on trial.
pub(super) fn follow_failure(state: &mut State, name: &ServerName) {
    let Some(Instance { of: definition_name, status, .. }) = state.instance(name) else { return };
    if status.is_on_trial {
        if !status.has_failed {
            let halted = Notification::new(EventKind::RolloutHalted, "server", definition_name.as_str());
            raise(state, halted.with_reason("instance_failed"));
        }
        edit(state, name, |status| status.has_failed = true);
    }
}

fn is_drained(state: &State, name: &ServerName) -> bool {
    let cordon = state.instance(name).and_then(|instance| state.machine(&instance.machine)?.cordoned.as_ref());
    cordon.is_some_and(|cordon| cordon.drains)
        && state.server(name).is_some_and(|server| server.wanted == Wanted::Stopped)
}

/// Starts or stops one instance for an operator.
pub(super) fn set_instance_wanted(
    state: &mut State,
    name: &ServerName,
    wanted: Wanted,
    events: &mut Vec<Event>,
) -> Outcome {
    if wanted == Wanted::Running && is_drained(state, name) {
        return Err(in_use(name, "its machine is drained: resume the machine first"));
    }
    edit(state, name, |status| status.is_parked = false);
    change_wanted(state, name, wanted, events)
}

/// Starts or stops all instances. A start also resumes a halted update.
pub(super) fn set_all_wanted(
    state: &mut State,
    definition_name: &ServerName,
    wanted: Wanted,
    events: &mut Vec<Event>,
) -> Outcome {
    let reply = change_wanted(state, definition_name, wanted, events)?;
    for name in names(state, definition_name) {
        let is_parked = wanted == Wanted::Running && is_drained(state, &name);
        edit(state, &name, |instance| {
            (instance.is_parked, instance.has_failed) = (is_parked, instance.has_failed && wanted == Wanted::Stopped);
        });
        if !is_parked {
            change_wanted(state, &name, wanted, events)?;
        }
    }

    finish_if_idle(state, definition_name, events);
    Ok(reply)
}

/// Queues every instance for a rolling restart.
pub(super) fn restart_all(state: &mut State, definition_name: &ServerName, events: &mut Vec<Event>) -> Outcome {
    if !state.instances(definition_name).iter().any(|(_, server, _)| server.is_staying()) {
        return Err(in_use(definition_name, "no instance is running: start the server instead"));
    }
    let (revision, definition) = (state.revision(), require_server(state, definition_name)?.clone());
    // Voids the steps that the leader has planned before.
    store_server(state, definition_name, definition);
    for name in names(state, definition_name) {
        edit(state, &name, |instance| {
            (instance.is_outdated, instance.is_on_trial, instance.has_failed) = (true, false, false);
            instance.restart.get_or_insert(revision);
        });
    }
    events.push(Event::Requested(Action { action: "restart".into(), object: format!("server/{definition_name}") }));
    Ok(Reply::Done)
}

pub(super) fn pause_all(
    state: &mut State,
    definition_name: &ServerName,
    pause: Option<&Pause>,
    events: &mut Vec<Event>,
) -> Outcome {
    names(state, definition_name).iter().try_fold(Reply::Done, |_, name| pause_server(state, name, pause, events))
}

/// Removes the instances of a server that is being removed.
pub(super) fn remove_all(
    state: &mut State,
    definition_name: &ServerName,
    events: &mut Vec<Event>,
) -> Result<(), Refusal> {
    if let Some((name, ..)) = state.instances(definition_name).iter().find(|(_, server, _)| may_be_alive(server)) {
        return Err(in_use(
            definition_name,
            &format!("its instance {name} is running or not yet fenced: stop {definition_name} first"),
        ));
    }
    for name in names(state, definition_name) {
        delete_server(state, &name, events);
    }
    Ok(())
}

fn create(
    state: &mut State,
    definition_name: &ServerName,
    machine: &MachineName,
    events: &mut Vec<Event>,
) -> Option<()> {
    let name = instance_name(definition_name, machine).ok().filter(|name| state.server(name).is_none())?;
    let definition = state.server(definition_name).filter(|_| state.servers.all.len() < SERVERS_MAX)?;
    let instance =
        Instance { of: definition_name.clone(), machine: machine.clone(), status: InstanceStatus::default() };
    let spec = derive(state, &instance)?;
    let server = Server { version: definition.version, wanted: definition.wanted, ..new_server(state, spec) };

    events.push(Event::ServerDefined { server: name.clone(), version: server.version });
    state.servers.lower_extension(&name, Some(&server.spec));
    state.servers.instances.insert(name.clone(), Arc::new(instance));
    store_server(state, &name, server);

    // Its config sets now reload this instance.
    state.machines.orders_changed(machine, state.revision());
    Some(())
}

/// Applies a step of the leader, unless the facts from which it was decided have changed.
pub(crate) fn step_instances(state: &mut State, command: &InstanceCommand, events: &mut Vec<Event>) -> Outcome {
    let InstanceCommand { server: definition_name, action, seen, .. } = command;
    let outdated =
        || Refusal::Outdated(format!("server/{definition_name}: the spec, an instance or its service has changed"));
    let require = |holds: bool| if holds { Ok(()) } else { Err(outdated()) };
    require(state.is_per_machine(definition_name) && require_server(state, definition_name)?.modified <= *seen)?;

    let instances = state.instances(definition_name);
    let find = |name: &ServerName| {
        let row = instances.iter().find(|(other, ..)| *other == name);
        row.map(|(_, server, instance)| (*server, &instance.status)).ok_or_else(outdated)
    };

    // An update waits after a failed trial, and while another instance is still stopping for it.
    let is_held = instances.iter().any(|(_, server, Instance { status, .. })| {
        status.has_failed
            || !server.is_staying()
                && server.assignment().is_some_and(|assignment| Some(assignment.token) == status.replaces)
    });

    // A service may have moved to the instance that the leader chose to stop.
    let are_services_unchanged = state
        .services()
        .all(|(_, service)| service.modified <= *seen || !service.spec.candidates.contains(definition_name));

    match action {
        InstanceAction::Create(machines) => {
            require(machines.iter().filter_map(|machine| create(state, definition_name, machine, events)).count() > 0)?;
        }
        InstanceAction::Update(name) => {
            let (server, status) = find(name)?;
            require(status.is_outdated && !is_held && are_services_unchanged && !state.is_paused(name))?;
            match server.assignment().map(|assignment| (assignment.token, assignment.moving.is_some())) {
                // `follow_report` passes on the spec once the run with this token has ended.
                Some((token, is_restarting)) => {
                    if !is_restarting {
                        restart_server(state, name, events)?;
                    }
                    edit(state, name, |status| status.replaces = Some(token));
                }
                None => renew(state, name, events),
            }
        }
        InstanceAction::Finish => {
            require(!is_held)?;
            finish(state, definition_name, events);
        }
        InstanceAction::Park(name) => {
            let (server, _) = find(name)?;
            require(server.wanted == Wanted::Running && are_services_unchanged && !state.is_paused(name))?;
            edit(state, name, |status| status.is_parked = true);
            change_wanted(state, name, Wanted::Stopped, events)?;
        }
        InstanceAction::Unpark(name) => {
            let (_, status) = find(name)?;
            require(status.is_parked)?;
            set_instance_wanted(state, name, Wanted::Running, events)?;
        }
        InstanceAction::Remove(name) => {
            let (server, _) = find(name)?;
            require(!may_be_alive(server))?;
            delete_server(state, name, events);
        }
    }
    Ok(Reply::Done)
}

pub(super) fn check_instances(state: &State) -> Result<(), String> {
    for (name, instance) in state.servers.instances.iter() {
        let is_home =
            |server: &Server| server.assignment().is_none_or(|assignment| assignment.machine == instance.machine);
        if !state.is_per_machine(&instance.of) || !state.server(name).is_some_and(is_home) {
            return Err(format!("server/{name} is not an instance of {} on {}", instance.of, instance.machine));
        }
    }
    let placed = state.per_machine_servers().find(|(_, server)| may_be_alive(server));
    placed.map_or(Ok(()), |(name, _)| Err(format!("server/{name} is per-machine, but was assigned itself")))
}
