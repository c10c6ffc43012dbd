//! What the rules for servers share: the registration of their tables, and the writes of a server's record.
//!
//! An operator's command goes to `instances.rs` for a per-machine server, and to `control.rs` for any other.

mod addresses;
pub(crate) mod assign;
pub(crate) mod companions;
mod control;
pub(crate) mod define;
pub(crate) mod failover_target;
pub(crate) mod fence;
mod group;
pub(crate) mod held_mounts;
pub(crate) mod instances;
mod marks;
pub(crate) mod moves;
pub(crate) mod named;
pub(crate) mod rearrange;
pub(crate) mod reports;
mod retry;
mod validate;

use std::sync::Arc;

use self::control::{change_pause, change_wanted, order_restart};
use self::fence::expire_server;
use self::group::{index_relations, wake_prerequisites};
use super::{Placement, Server, ServerSpec, Servers, Wanted};
use crate::command::Outcome;
use crate::event::Event;
use crate::failure::Failure;
use crate::lease::LeaseState;
use crate::limits::TEXT_BYTES_MAX;
use crate::name::ServerName;
use crate::policy::Pause;
use crate::record::stored::stored;
use crate::refusal::{Refusal, not_found};
use crate::server::marks::ServerMarks;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};

stored!(Servers: all, extensions, instances, planned_moves, exemptions, tried, marks, retries, mount_holds; relations);

impl Capability for Servers {
    const HOOKS: Hooks = Hooks {
        loaded: finish_loading,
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

pub(crate) fn set_wanted(state: &mut State, name: &ServerName, wanted: Wanted, events: &mut Vec<Event>) -> Outcome {
    let reply = match state.instance(name) {
        Some(_) => instances::set_instance_wanted(state, name, wanted, events),
        None if state.is_per_machine(name) => instances::set_all_wanted(state, name, wanted, events),
        None => change_wanted(state, name, wanted, events),
    }?;
    edit_marks(state, name, |marks| marks.is_pruned = false);
    Ok(reply)
}

pub(crate) fn restart_server(state: &mut State, name: &ServerName, events: &mut Vec<Event>) -> Outcome {
    if state.is_per_machine(name) {
        return instances::restart_all(state, name, events);
    }
    order_restart(state, name, events)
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
    change_pause(state, name, pause, events)
}

pub(crate) fn check_pause(pause: Option<&Pause>) -> Result<(), Refusal> {
    if pause.is_some_and(|pause| pause.why.len() > TEXT_BYTES_MAX) {
        return Err(Refusal::Invalid(format!("the reason must be at most {TEXT_BYTES_MAX} bytes")));
    }
    Ok(())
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

fn delete_server(state: &mut State, name: &ServerName, events: &mut Vec<Event>) {
    debug_assert!(!state.server(name).is_some_and(instances::may_be_alive), "a deleted server has no live instance");

    if let Some(instance) = state.servers.instances.remove(name) {
        state.machines.orders_changed(&instance.machine, state.revision());
    }
    write_record(state, name, None);
    state.servers.lower_extension(name, None);
    state.servers.exemptions.remove(name);
    state.servers.tried.remove(name);
    state.servers.marks.remove(name);
    state.servers.retries.remove(name);
    state.servers.mount_holds.remove(name);
    state.servers.relations.set_service(name, None);
    state.servers.relations.set(name, &[], None);
    events.push(Event::ServerRemoved { server: name.clone() });
}

fn edit_marks(state: &mut State, name: &ServerName, edit: impl FnOnce(&mut ServerMarks)) {
    let before = state.servers.marks.get(name).map(|marks| ServerMarks::clone(marks)).unwrap_or_default();
    let mut after = before.clone();
    edit(&mut after);
    if after != before {
        state.servers.marks.set(name, after);
    }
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

pub(crate) fn truncate(failure: &Failure) -> Failure {
    failure.truncated(TEXT_BYTES_MAX / 4)
}

pub(crate) fn truncate_text(text: &str) -> String {
    let mut end = text.len().min(TEXT_BYTES_MAX / 4);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

fn finish_loading(state: &mut State) {
    state.servers.lift_extensions();

    let mut relations = state.servers.relations.clone();
    for (name, server) in state.servers.all.iter().filter(|(name, _)| !state.servers.instances.contains_key(*name)) {
        index_relations(state, &mut relations, name, &server.spec);
        if let Some(service) = &server.spec.with_service {
            relations.set_service(name, Some(service));
        }
    }
    state.servers.relations = relations;
}

fn check_servers(state: &State) -> Result<(), String> {
    state.servers.check_extensions()?;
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
