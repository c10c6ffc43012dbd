//! Defines, starts, stops, assigns and moves servers.

pub(crate) mod companions;
pub(crate) mod failover_target;
pub(crate) mod fence;
mod group;
pub(crate) mod held_mounts;
pub(crate) mod instances;
mod marks;
pub(crate) mod named;
pub(crate) mod rearrange;
pub(crate) mod reports;
mod retry;
mod validate;

use std::sync::Arc;

use self::companions::{check_companion, check_movable};
use self::failover_target::wake_failover_target;
use self::fence::{expire_server, free_fenced};
use self::group::{
    check_unreferenced, indexed_options, move_group, relations_with, restart_dependents, wake_prerequisites,
};
use self::validate::{check_addresses, check_preemptible, check_spec, check_standby};
use super::{
    Assignment, Cause, Destination, FenceEarned, FenceProof, Placement, Server, ServerOptions, ServerSpec,
    ServerStatus, Servers, Wanted,
};
use crate::command::{Assign, Outcome, Reply};
use crate::event::Event;
use crate::extension::resolve_extension;
use crate::feature::{PREFERENCES, PROOFS, PROVEN_DEAD_MOVES, REPLICAS, START_CLEARS_FAILURES};
use crate::lease::apply::grant_lease;
use crate::lease::{LeaseState, Waiter};
use crate::limits::{SERVERS_MAX, TEXT_BYTES_MAX};
use crate::machine::fence::query::fence_run;
use crate::name::{MachineName, ServerName};
use crate::notify::moves::notify_move;
use crate::policy::Pause;
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, check_version, not_found};
use crate::server::held_mounts::query::{held_on, mount_pin};
use crate::server::marks::ServerMarks;
use crate::server::proof::check_grace;
use crate::server::spec::ServerExtension;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::token::FencingToken;

stored!(Servers: all, extensions, instances, planned_moves, exemptions, tried, marks, retries, mount_holds; relations);

impl Capability for Servers {
    const HOOKS: Hooks = Hooks {
        loaded: index_relations,
        check_invariants: check_servers,
        clock_stepped: |state, step| {
            let has_times = |server: &Server| server.paused.is_some() || !server.failures.is_empty();
            state.servers.all.edit_where(has_times, |server| {
                server.failures.retain_mut(|failure| step.move_failure(&mut failure.at));
                server.paused.iter_mut().flat_map(|pause| &mut pause.until).for_each(|until| step.move_time(until));
            });
        },
        lease_orphaned: |state, orphan, events| {
            orphan.lease.server().inspect(|name| expire_server(state, name, orphan, events)).is_some()
        },
        ..Hooks::NONE
    };
}

impl DocRow for ServerExtension {
    const TABLE: &str = "server_extensions";
    type Key = ServerName;
}

pub(crate) fn put_server(
    state: &mut State,
    name: &ServerName,
    spec: &ServerSpec,
    extension: Option<&ServerExtension>,
    if_version: Option<u64>,
    events: &mut Vec<Event>,
) -> Outcome {
    let existing = state.server(name);
    let spec = &match state.feature_level() >= PROOFS {
        true => spec.with_listed_codes(existing.map(|server| &server.spec)),
        false => spec.clone(),
    };
    check_spec(spec)?;
    check_version("server", name.as_str(), existing.map(|existing| existing.version), if_version)?;
    let (extension, is_same) = resolve_extension("server", name.as_str(), state.server_extension(name), extension)?;
    instances::check_definition(state, name, spec, &extension)?;
    crate::unit::check::check_definition(state, name, spec, extension.unit.as_deref())?;
    check_preemptible(&extension)?;
    check_standby(spec, &extension)?;
    check_addresses(state, name, spec, &extension)?;

    // An unchanged spec keeps its version, and wakes no agent.
    let version = existing.map_or(1, |server| server.version + 1);
    if is_same && existing.is_some_and(|server| server.spec == *spec) {
        return Ok(Reply::Version(version - 1));
    }

    // These are the last checks. They work on a copy of the relations, because a refusal must change nothing.
    if existing.is_none() && state.servers.all.len() >= SERVERS_MAX {
        return Err(Refusal::TooMany { what: "servers".into(), max: SERVERS_MAX as u64 });
    }
    let relations = relations_with(state, name, spec)?;
    check_companion(state, name, spec, &extension, &relations.group(name))?;

    let mut server = match existing {
        Some(server) => Server { spec: spec.clone(), version, modified: state.revision(), ..Server::clone(server) },
        None => new_server(state, spec.clone()),
    };
    let machine = server.assignment().map(|assignment| assignment.machine.clone());

    // The new spec may have removed the cause, so a server that is retried starts afresh.
    if state.servers.retries.remove(name).is_some() {
        server.failures.clear();
        state.servers.tried.remove(name);
    }

    marks::mark_old_survivor(state, name, spec);

    // A primary's host keeps running with the old spec until its service has moved.
    let must_restart = state.hold_spec(name, spec) || state.needs_reassignment(name, spec);

    // A stop may be waiting because of the old relations, or have to wait because of the new ones.
    wake_prerequisites(state, name);
    state.servers.relations = relations;
    state.servers.relations.set_service(name, extension.with_service.as_ref());
    wake_prerequisites(state, name);

    // The review compares the new spec with the stored one, so it comes first.
    rearrange::review_exemption(state, name, spec);
    state.servers.extensions.set(name, extension);
    write_record(state, name, Some(server));
    if let Some(machine) = machine {
        state.machines.orders_changed(&machine, state.revision());
    }
    events.push(Event::ServerDefined { server: name.clone(), version });

    if must_restart {
        // It is refused if the server is due to stop anyway.
        drop(restart_server(state, name, events));
    }
    instances::redefine(state, name, events);
    Ok(Reply::Version(version))
}

fn new_server(state: &State, spec: ServerSpec) -> Server {
    Server {
        spec,
        version: 1,
        created: state.revision(),
        modified: state.revision(),
        wanted: Wanted::Running,
        paused: None,
        placement: Placement::Unplaced { next: None },
        failures: Vec::new(),
        clients: Vec::new(),
        heir: None,
        last_token: None,
        last_machine: None,
    }
}

pub(crate) fn remove_server(
    state: &mut State,
    name: &ServerName,
    if_version: Option<u64>,
    events: &mut Vec<Event>,
) -> Outcome {
    let server = require_server(state, name)?;
    check_version("server", name.as_str(), Some(server.version), if_version)?;

    if state.instance(name).is_some() {
        instances::check_ordinary(state, name)?;
    }
    check_unreferenced(state, name)?;
    check_not_a_candidate(state, name)?;

    // The record holds the token of an instance that may be alive, so it stays until that instance is fenced.
    if let Placement::Assigned(_) | Placement::Expired(_) = server.placement {
        return Err(Refusal::InUse {
            kind: "server".into(),
            name: name.to_string(),
            why: "the server is running or not yet fenced: stop it first".into(),
        });
    }

    instances::remove_all(state, name, events)?;
    delete_server(state, name, events);
    Ok(Reply::Done)
}

fn delete_server(state: &mut State, name: &ServerName, events: &mut Vec<Event>) {
    debug_assert!(!state.server(name).is_some_and(instances::may_be_alive), "a deleted server has no live instance");

    if let Some(instance) = state.servers.instances.remove(name) {
        state.machines.orders_changed(&instance.machine, state.revision());
    }
    write_record(state, name, None);
    state.servers.extensions.remove(name);
    state.servers.exemptions.remove(name);
    state.servers.tried.remove(name);
    state.servers.marks.remove(name);
    state.servers.retries.remove(name);
    state.servers.mount_holds.remove(name);
    state.servers.relations.set_service(name, None);
    state.servers.relations.set(name, &ServerOptions::default());
    events.push(Event::ServerRemoved { server: name.clone() });
}

pub(crate) fn set_wanted(state: &mut State, name: &ServerName, wanted: Wanted, events: &mut Vec<Event>) -> Outcome {
    let reply = match state.instance(name) {
        Some(_) => instances::set_instance_wanted(state, name, wanted, events),
        None if state.is_per_machine(name) => instances::set_all_wanted(state, name, wanted, events),
        None => change_wanted(state, name, wanted, events),
    }?;
    edit_marks(state, name, |marks| marks.is_pruned = false);
    Ok(reply)
}

fn edit_marks(state: &mut State, name: &ServerName, edit: impl FnOnce(&mut ServerMarks)) {
    let before = state.servers.marks.get(name).map(|marks| ServerMarks::clone(marks)).unwrap_or_default();
    let mut after = before.clone();
    edit(&mut after);
    if after != before {
        state.servers.marks.set(name, after);
    }
}

fn change_wanted(state: &mut State, name: &ServerName, wanted: Wanted, events: &mut Vec<Event>) -> Outcome {
    let server = require_server(state, name)?;
    let is_given_up = matches!(server.placement, Placement::Failed { .. });
    let failed = is_given_up || state.servers.retries.contains_key(name);

    // An operator's request is an operation, so it appears in the event history even if it changes nothing.
    events.push(Event::ServerWanted { server: name.clone(), wanted });
    if server.wanted == wanted && !failed {
        return Ok(Reply::Version(server.version));
    }

    let started_again = wanted == Wanted::Running && state.feature_level() >= START_CLEARS_FAILURES;
    let mut server = server.clone();
    server.wanted = wanted;
    if server.assignment().is_none() {
        edit_marks(state, name, |marks| marks.is_interrupted = false);
    }

    // Either request ends the failed state. Earlier failures then no longer count against the restart policy.
    if is_given_up {
        server.placement = Placement::Unplaced { next: None };
    }
    if failed || started_again {
        server.failures.clear();
        state.servers.tried.remove(name);
        state.servers.retries.remove(name);
    }

    // A stop cancels a move in progress.
    if let Placement::Assigned(assignment) = &mut server.placement
        && wanted == Wanted::Stopped
    {
        assignment.moving = None;
    }

    let version = server.version;
    let machine = server.assignment().map(|assignment| assignment.machine.clone());
    wake_failover_target(state, &server);
    store_server(state, name, server);
    if let Some(machine) = machine {
        state.machines.orders_changed(&machine, state.revision());
    }
    Ok(Reply::Version(version))
}

pub(crate) fn move_server(
    state: &mut State,
    name: &ServerName,
    to: &MachineName,
    rollback: bool,
    events: &mut Vec<Event>,
) -> Outcome {
    let server = require_server(state, name)?;
    instances::check_ordinary(state, name)?;
    check_movable(state, name)?;

    // The whole group moves, so the target must be a candidate of every member that should run.
    let in_use = |reason: &str| in_use(name, reason);
    let target = state.machine(to).ok_or_else(|| not_found("machine", to))?;
    if target.session.is_none() {
        return Err(in_use("the target machine is not connected"));
    }
    if !server.spec.candidates.is_empty() && !server.spec.candidates.contains(to) {
        return Err(in_use("the target machine is not one of its candidates"));
    }
    let group = state.group(name);
    for (member, Server { spec, wanted, .. }) in &group {
        if *wanted == Wanted::Running && !spec.candidates.is_empty() && !spec.candidates.contains(to) {
            return Err(in_use(&format!("the target machine is not a candidate of {member}, which moves with it")));
        }
    }

    if let Some(pin) = mount_pin(state, name).filter(|pin| pin.is_held && pin.machine != to) {
        return Err(in_use(&format!("{pin}; free it first")));
    }

    // The named server may be unplaced, so the group's rollback target comes from any member that is assigned.
    let origin = group.iter().find_map(|(_, member)| Some(member.assignment()?.machine.clone()));
    let back_to = origin.filter(|origin| rollback && origin != to);
    let members: Vec<_> = group.iter().map(|(member, _)| *member).chain([name]).cloned().collect();

    let mut server = server.clone();
    let mut next = Destination { machine: to.clone(), cause: Cause::Moved, back_to: None };
    match &mut server.placement {
        Placement::Assigned(assignment) if assignment.machine == *to && assignment.moving.is_none() => {}
        // This only orders the stop. The server keeps its lease until the instance is proven dead.
        Placement::Assigned(assignment) => {
            let from = assignment.machine.clone();
            next.back_to = (rollback && from != *to).then(|| from.clone());
            assignment.moving = Some(next);
            store_server(state, name, server);
            state.machines.orders_changed(&from, state.revision());
        }
        Placement::Unplaced { next: existing } => {
            *existing = Some(next);
            store_server(state, name, server);
        }
        Placement::Expired(expired) if expired.fence.is_some() && state.feature_level() >= PROVEN_DEAD_MOVES => {
            let expired = expired.clone();
            free_fenced(state, name, &expired, Some(next));
        }
        Placement::Expired(_) => return Err(in_use("the previous instance is not fenced yet")),
        Placement::Failed { .. } => return Err(in_use("the server failed too often: start it again first")),
    }

    members.iter().for_each(|member| held_mounts::forget_failed_move(state, member));

    // Other members may have to move even if this server is on the target already.
    events.push(Event::ServerMoving { server: name.clone(), to: to.clone(), cause: Cause::Moved });
    move_group(state, name, &Destination { machine: to.clone(), cause: Cause::Grouped, back_to }, events);
    Ok(Reply::Done)
}

/// A restart is a move to the same machine: the instance is proven dead, and the next one has a new token.
pub(crate) fn restart_server(state: &mut State, name: &ServerName, events: &mut Vec<Event>) -> Outcome {
    if state.is_per_machine(name) {
        return instances::restart_all(state, name, events);
    }

    let mut server = require_server(state, name)?.clone();
    let Placement::Assigned(assignment) = &mut server.placement else {
        return Err(in_use(name, "the server is not running: start it instead"));
    };
    if server.wanted != Wanted::Running || assignment.moving.is_some() {
        return Err(in_use(name, "the server is being stopped or moved"));
    }

    let machine = assignment.machine.clone();
    assignment.moving = Some(Destination { machine: machine.clone(), cause: Cause::Restarted, back_to: None });
    store_server(state, name, server);
    state.machines.orders_changed(&machine, state.revision());
    events.push(Event::ServerMoving { server: name.clone(), to: machine, cause: Cause::Restarted });
    Ok(Reply::Done)
}

/// The leader moves a server that it saw running under `token`.
pub(crate) fn relocate(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    to: &Destination,
    events: &mut Vec<Event>,
) -> Outcome {
    let outdated = |reason: &str| Refusal::Outdated(format!("server/{name}: {reason}"));
    let mut server = require_server(state, name)?.clone();

    // An operator may have stopped or paused a server since the leader planned this.
    if server.wanted != Wanted::Running || state.pause_of(&server).is_some() {
        return Err(outdated("the server is stopped or paused"));
    }
    let is_paused = |(_, member): &(_, &Server)| member.wanted == Wanted::Running && member.paused.is_some();
    if to.cause != Cause::Dependency && state.group(name).iter().any(is_paused) {
        return Err(outdated("a member of its group is paused"));
    }
    if server.assignment().is_some_and(|at| at.machine != to.machine) {
        check_movable(state, name)?;
    }

    // The plan applies only to the instance that the leader saw, and never replaces a move in progress.
    let is_connected = state.machine(&to.machine).is_some_and(|machine| machine.session.is_some());
    match &mut server.placement {
        Placement::Assigned(assignment) if assignment.token == token && assignment.moving.is_none() && is_connected => {
            let from = assignment.machine.clone();
            assignment.moving = Some(to.clone());
            store_server(state, name, server);
            state.machines.orders_changed(&from, state.revision());
            let (machine, cause) = (to.machine.clone(), to.cause);
            events.push(Event::ServerMoving { server: name.clone(), to: machine, cause });

            // The leader's other moves have causes of their own.
            if cause == Cause::Moved && state.feature_level() >= PREFERENCES {
                rearrange::record_preferred_move(state, name);
            }

            // A restart on the same machine does not separate the group.
            if from != to.machine {
                move_group(state, name, to, events);
            }
            Ok(Reply::Done)
        }
        _ => Err(outdated("the assignment has changed, or the target machine is not connected")),
    }
}

/// Assigns a server to a machine. Checks only that the leader's view is current: the leader decides placement.
pub(crate) fn assign_server(state: &mut State, assign: &Assign, events: &mut Vec<Event>) -> Outcome {
    let (earned, fence) = check_assignment(state, require_server(state, &assign.server)?, assign)?;

    // An instance whose mounts are held still has the lease. It passes to the next one within this entry.
    reports::end_held_instance(state, &assign.server, events);
    let server = require_server(state, &assign.server)?;

    let lease = assign.server.lease();
    let to = Waiter {
        session: assign.session,
        holder: assign.machine.to_string(),
        priority: 0,
        queued: state.revision(),
        meta: std::collections::BTreeMap::new(),
        lock_delay_ms: 0,
    };

    // A rollback belongs to the requested move, so it is dropped if the leader chose another machine.
    let back_to = match &server.placement {
        Placement::Unplaced { next: Some(next) } if next.machine == assign.machine => next.back_to.clone(),
        _ => None,
    };
    let mut server = server.clone();
    held_mounts::follow_assignment(state, &assign.server, &server, &assign.machine);
    retry::record_run(state, &assign.server, false);

    // The old instance is gone or fenced, so the lease can be granted. Agents order instances by this token, so it must
    // exceed the previous one.
    let reply = grant_lease(state, &lease, to, Vec::new(), events);
    let token = FencingToken::new(state.generation(), state.revision());
    debug_assert!(server.last_token < Some(token), "a server's fencing tokens increase");

    server.placement = Placement::Assigned(Assignment {
        machine: assign.machine.clone(),
        session: assign.session,
        token,
        fence: earned,
        at: state.now(),
        cause: assign.cause,
        status: ServerStatus::Ordered,
        restarts: 0,
        ready: false,
        moving: None,
        back_to,
    });

    // The failover target was preparing to replace the previous instance, and can stop now.
    wake_failover_target(state, &server);
    server.heir = None;
    server.last_token = Some(token);
    if let Some(from) = server.last_machine.replace(assign.machine.clone()).filter(|from| *from != assign.machine) {
        notify_move(state, &assign.server, &from, &assign.machine, assign.cause);
    }

    store_server(state, &assign.server, server);
    marks::clear_instance(state, &assign.server);
    state.machines.orders_changed(&assign.machine, state.revision());
    events.push(Event::ServerAssigned {
        server: assign.server.clone(),
        machine: assign.machine.clone(),
        token,
        cause: assign.cause,
        fence,
    });
    restart_dependents(state, &assign.server, events);
    Ok(reply)
}

/// Refuses an assignment that is outdated or premature. Returns the machine's fencing capability, and the proof of
/// death if the previous instance expired.
fn check_assignment(
    state: &State,
    server: &Server,
    assign: &Assign,
) -> Result<(FenceEarned, Option<FenceProof>), Refusal> {
    let outdated = |reason: &str| Refusal::Outdated(format!("server/{}: {reason}", assign.server));

    // Other entries may have been applied since the leader planned this. The token also ties the leader's proof of
    // death to the instance for which it was obtained.
    if server.wanted != Wanted::Running {
        return Err(outdated("the server has been stopped"));
    }
    if server.last_token != assign.after {
        return Err(outdated("the server's assignment has changed"));
    }
    let machine = state.machine(&assign.machine).ok_or_else(|| not_found("machine", &assign.machine))?;
    if machine.session != Some(assign.session) {
        return Err(outdated("the machine's session has changed"));
    }

    if fence_run(state, &assign.machine).is_some() {
        return Err(outdated("a fence hook runs against the machine"));
    }

    state.check_disk_users(assign)?;

    // A per-machine server is only a spec, and each of its instances is pinned to one machine.
    if state.is_per_machine(&assign.server)
        || state.instance(&assign.server).is_some_and(|instance| instance.machine != assign.machine)
    {
        return Err(outdated("the server is per-machine"));
    }

    // A server starts after its prerequisites, and only on the machine of its group and its service.
    if let Some(other) = state
        .start_blocker(&assign.server)
        .or_else(|| state.local_blocker(&assign.server, &assign.machine))
        .or_else(|| state.group_blocker(&assign.server, &assign.machine))
    {
        return Err(outdated(&format!("the server must wait for {other}")));
    }
    if let Some(service) = state.companion_of(&assign.server)
        && state.active_machine(service) != Some(&assign.machine)
    {
        return Err(outdated(&format!("service/{service} is not active on {}", assign.machine)));
    }

    // An expired instance may still run, so it needs a proof of death: a recorded one, or else the leader's, such as an
    // elapsed grace period. An unplaced server is already proven not to run.
    check_grace(state, &assign.server, assign.fence.as_ref())?;
    let earned = FenceEarned { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
    let fence = match &server.placement {
        Placement::Unplaced { .. } => None,
        // Only the mounts remain of the previous instance, and the next one takes them over.
        _ if held_on(state, &assign.server) == Some(&assign.machine) => None,
        Placement::Expired(expired) => Some(
            expired
                .fence
                .clone()
                .or_else(|| assign.fence.clone())
                .ok_or_else(|| outdated("the previous instance is not fenced yet"))?,
        ),
        Placement::Assigned(_) => return Err(outdated("the server is already assigned")),
        Placement::Failed { .. } => return Err(outdated("the server failed too often")),
    };
    Ok((earned, fence))
}

pub(crate) fn give_up(state: &mut State, name: &ServerName, reason: &str, events: &mut Vec<Event>) -> Outcome {
    let server = require_server(state, name)?;
    // An operator may have stopped it since the leader planned this.
    let is_stopped = server.wanted == Wanted::Stopped && state.feature_level() >= REPLICAS;
    if is_stopped || !matches!(server.placement, Placement::Unplaced { .. }) {
        return Err(Refusal::Outdated(format!("server/{name} is no longer waiting for placement")));
    }
    set_placement(state, name, Placement::Failed { why: reason.to_owned() });
    state.servers.retries.remove(name);
    events.push(Event::ServerFailed { server: name.clone(), why: reason.to_owned() });
    Ok(Reply::Done)
}

pub(crate) fn set_placement(state: &mut State, name: &ServerName, placement: Placement) {
    if let Some(mut server) = state.server(name).cloned() {
        server.placement = placement;
        store_server(state, name, server);
    }
}

fn store_server(state: &mut State, name: &ServerName, mut server: Server) {
    server.modified = state.revision();
    wake_prerequisites(state, name);
    // Whether its own stop waits depends on its status.
    if let Some(assignment) = server.assignment().filter(|_| !server.is_staying() && !state.dependents(name).is_empty())
    {
        state.machines.orders_changed(&assignment.machine, state.revision());
    }
    write_record(state, name, Some(server));
}

/// Stores or deletes a server's record, and tells the machine that starts or stops probing its addresses.
fn write_record(state: &mut State, name: &ServerName, server: Option<Server>) {
    let before = state.probing_machine(name).cloned();
    match server {
        Some(server) => state.servers.all.insert(name.clone(), Arc::new(server)),
        None => drop(state.servers.all.remove(name)),
    }
    for machine in before.into_iter().chain(state.probing_machine(name).cloned()) {
        state.machines.orders_changed(&machine, state.revision());
    }
}

pub(crate) fn require_server<'a>(state: &'a State, name: &ServerName) -> Result<&'a Server, Refusal> {
    state.server(name).ok_or_else(|| not_found("server", name))
}

fn in_use(name: &ServerName, reason: &str) -> Refusal {
    Refusal::InUse { kind: "server".into(), name: name.to_string(), why: reason.into() }
}

pub(crate) fn truncate_text(text: &str) -> String {
    let mut end = text.len().min(TEXT_BYTES_MAX / 4);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

pub(crate) fn pause_server(
    state: &mut State,
    name: &ServerName,
    pause: Option<&Pause>,
    events: &mut Vec<Event>,
) -> Outcome {
    check_pause(pause)?;
    if state.is_per_machine(name) {
        return instances::pause_all(state, name, pause, events);
    }

    let server = require_server(state, name)?;
    if server.paused.as_ref() != pause {
        let mut server = server.clone();
        server.paused = pause.cloned();
        let machine = server.assignment().map(|assignment| assignment.machine.clone());
        store_server(state, name, server);
        if let Some(machine) = machine {
            state.machines.orders_changed(&machine, state.revision());
        }
        events.push(Event::ServerPaused { server: name.clone(), pause: pause.cloned() });
    }
    Ok(Reply::Done)
}

fn check_not_a_candidate(state: &State, server: &ServerName) -> Result<(), Refusal> {
    let user = state.services().find(|(_, service)| service.spec.candidates.contains(server));
    let Some((service, _)) = user else { return Ok(()) };
    let why = format!("service/{service} names it in `candidates`: change or remove the service first");
    Err(Refusal::InUse { kind: "server".into(), name: server.to_string(), why })
}

fn index_relations(state: &mut State) {
    for (name, added) in state.servers.extensions.iter().filter(|(_, added)| added.with_service.is_some()) {
        state.servers.relations.set_service(name, added.with_service.as_ref());
    }
    for (name, server) in state.servers.all.iter().filter(|(name, _)| !state.servers.instances.contains_key(*name)) {
        let options = indexed_options(state, &server.spec);
        state.servers.relations.set(name, &options);
    }
}

fn check_servers(state: &State) -> Result<(), String> {
    instances::check_instances(state)?;

    for (name, server) in state.servers() {
        let lease = state.lease(&name.lease()).map(|lease| &lease.state);
        let ok = match (&server.placement, lease) {
            (Placement::Assigned(assignment), Some(LeaseState::Held(grant))) => {
                grant.token == assignment.token
                    && grant.session == assignment.session
                    && state.machine(&assignment.machine).and_then(|machine| machine.session)
                        == Some(assignment.session)
                    && server.last_token == Some(assignment.token)
            }
            (Placement::Expired(expired), Some(LeaseState::Delayed { token, .. })) => *token == expired.token,
            (Placement::Unplaced { .. } | Placement::Failed { .. }, None) => true,
            _ => false,
        };
        if !ok {
            return Err(format!("server/{name} and its lease contradict each other: {:?}", server.placement));
        }
    }

    for (name, _) in state.leases() {
        if let Some(server) = name.server()
            && state.server(&server).is_none()
        {
            return Err(format!("lease/{name} belongs to no server"));
        }
    }
    Ok(())
}

pub(crate) fn check_pause(pause: Option<&Pause>) -> Result<(), Refusal> {
    if pause.is_some_and(|pause| pause.why.len() > TEXT_BYTES_MAX) {
        return Err(Refusal::Invalid(format!("the reason must be at most {TEXT_BYTES_MAX} bytes")));
    }
    Ok(())
}
