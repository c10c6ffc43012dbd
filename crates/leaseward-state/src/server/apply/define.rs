//! Stores and removes the definitions of servers.

use super::companions::check_companion;
use super::group::{check_unreferenced, relations_with, wake_prerequisites};
use super::validate::{check_addresses, check_preemptible, check_spec, check_standby};
use super::{
    addresses, delete_server, instances, marks, new_server, rearrange, require_server, restart_server, write_record,
};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::extension::resolve_extension;
use crate::feature::PROOFS;
use crate::format::server_extension::ServerExtension;
use crate::limits::SERVERS_MAX;
use crate::machine::apply::expected_addresses_changed;
use crate::name::ServerName;
use crate::refusal::{Refusal, check_version};
use crate::server::{Placement, Server, ServerSpec};
use crate::state::State;

pub(crate) fn put_server(
    state: &mut State,
    name: &ServerName,
    spec: &ServerSpec,
    extension: Option<&ServerExtension>,
    if_version: Option<u64>,
    events: &mut Vec<Event>,
) -> Outcome {
    // The leader applies the spec as its caller built it, and must store what its followers decode.
    let spec = spec.with_extension(extension.cloned().unwrap_or_default());
    let existing = state.server(name);
    let spec = &match state.feature_level() >= PROOFS {
        true => spec.with_listed_codes(existing.map(|server| &server.spec)),
        false => spec,
    };
    check_spec(spec)?;
    check_version("server", name.as_str(), existing.map(|existing| existing.version), if_version)?;
    resolve_extension("server", name.as_str(), state.servers.extensions.get(name).map(AsRef::as_ref), extension)?;
    instances::check_definition(state, name, spec)?;
    crate::unit::check::check_definition(state, name, spec)?;
    check_preemptible(spec)?;
    check_standby(spec)?;
    check_addresses(state, name, spec)?;

    // An unchanged spec keeps its version, and wakes no agent.
    let version = existing.map_or(1, |server| server.version + 1);
    if existing.is_some_and(|server| server.spec == *spec) {
        return Ok(Reply::Version(version - 1));
    }

    // These are the last checks. They work on a copy of the relations, because a refusal must change nothing.
    if existing.is_none() && state.servers.all.len() >= SERVERS_MAX {
        return Err(Refusal::TooMany { what: "servers".into(), max: SERVERS_MAX as u64 });
    }
    let relations = relations_with(state, name, spec)?;
    check_companion(state, name, spec, &relations.group(name))?;

    let mut server = match existing {
        Some(server) => Server { spec: spec.clone(), version, modified: state.revision(), ..Server::clone(server) },
        None => new_server(state, spec.clone()),
    };
    let machine = server.assignment().map(|assignment| assignment.machine.clone());
    let had_addresses = existing.is_some_and(|server| !server.spec.addresses.is_empty());

    // The new spec may have removed the cause, so a server that is retried starts afresh.
    if state.servers.retries.remove(name).is_some() {
        server.failures.clear();
        state.servers.tried.remove(name);
    }

    marks::mark_old_survivor(state, name, spec);
    addresses::mark_changes(state, name, spec);

    // A primary's host keeps running with the old spec until its service has moved.
    let must_restart = state.hold_spec(name, spec) || state.needs_reassignment(name, spec);

    // A stop may be waiting because of the old relations, or have to wait because of the new ones.
    wake_prerequisites(state, name);
    state.servers.relations = relations;
    state.servers.relations.set_service(name, spec.with_service.as_ref());
    wake_prerequisites(state, name);

    // The review compares the new spec with the stored one, so it comes first.
    rearrange::review_exemption(state, name, spec);
    state.servers.lower_extension(name, Some(spec));
    write_record(state, name, Some(server));
    if let Some(machine) = machine {
        state.machines.orders_changed(&machine, state.revision());
    }
    if had_addresses || !spec.addresses.is_empty() {
        expected_addresses_changed(state);
    }
    events.push(Event::ServerDefined { server: name.clone(), version });

    if must_restart {
        // It is refused if the server is due to stop anyway.
        drop(restart_server(state, name, events));
    }
    instances::redefine(state, name, events);
    Ok(Reply::Version(version))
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

    let had_addresses = !server.spec.addresses.is_empty();
    instances::remove_all(state, name, events)?;
    delete_server(state, name, events);
    if had_addresses {
        expected_addresses_changed(state);
    }
    Ok(Reply::Done)
}

fn check_not_a_candidate(state: &State, server: &ServerName) -> Result<(), Refusal> {
    let user = state.services().find(|(_, service)| service.spec.candidates.contains(server));
    let Some((service, _)) = user else { return Ok(()) };
    let why = format!("service/{service} names it in `candidates`: change or remove the service first");
    Err(Refusal::InUse { kind: "server".into(), name: server.to_string(), why })
}
