//! Refuses a planned move or restart that would stop a server, and then stall because its mount is busy.
//!
//! The results are advisory. An agent that is down, slow or too old refuses nothing.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::server::{HookStep, Server};
use leaseward_state::{MachineName, Refusal, ServerName, State};

use super::unit::query_if_supported;
use crate::api::Api;
use crate::extract::Write;
use crate::response::Fault;

/// Checks a server, and the group that moves with it.
pub(super) async fn check_move(
    api: &Api,
    write: &Write,
    state: &State,
    name: &ServerName,
    to: &MachineName,
) -> Result<(), Fault> {
    let moving = state.group(name).into_iter().chain(state.server(name).map(|own| (name, own)));
    let leaving = moving.filter(|(_, it)| it.assignment().is_some_and(|at| at.machine != *to));
    check_stop(api, write, state, leaving.map(|(name, _)| name).collect()).await
}

/// Checks the servers of a machine.
pub(crate) async fn check_drain(api: &Api, write: &Write, state: &State, machine: &MachineName) -> Result<(), Fault> {
    let leaving = state.servers().filter(|(_, it)| it.assignment().is_some_and(|at| at.machine == *machine));
    check_stop(api, write, state, leaving.map(|(name, _)| name).collect()).await
}

/// Checks these servers, and the dependents that stop before them.
pub(super) async fn check_stop(api: &Api, write: &Write, state: &State, names: Vec<&ServerName>) -> Result<(), Fault> {
    // A retry must return its original operation.
    if api.stored_reply(write, 0, state).is_some() {
        return Ok(());
    }
    let mut stopping: BTreeMap<_, _> = names.iter().filter_map(|name| Some((*name, state.server(name)?))).collect();
    stopping.extend(names.iter().flat_map(|name| state.dependents(name)));

    let queries: Vec<_> =
        stopping.into_iter().map(|(name, server)| busy_mount_refusal(api, state, name, server)).collect();
    join_all(queries).await.into_iter().flatten().next().map_or(Ok(()), |refusal| Err(api.refusal_fault(&refusal)))
}

async fn busy_mount_refusal(api: &Api, state: &State, name: &ServerName, server: &Server) -> Option<Refusal> {
    let spec = &server.spec;
    let machine = &server.assignment()?.machine;
    let may_free_them = !spec.stop_command.is_empty()
        || [HookStep::PreStop, HookStep::PostStop, HookStep::Unmount].iter().any(|step| spec.hooks.contains_key(step));
    if spec.mounts.is_empty() || may_free_them || !server.is_staying() {
        return None;
    }

    let query = AgentQueryKind::BusyMounts(spec.mounts.iter().map(|mount| mount.at.clone()).collect());
    let AgentQueryResult::Lines(busy) = query_if_supported(api, state, machine, query).await? else { return None };
    let why =
        format!("its mount is busy on {machine}, so nothing was stopped: {}; free it, and try again", busy.first()?);
    Some(Refusal::InUse { kind: "server".into(), name: name.to_string(), why })
}
