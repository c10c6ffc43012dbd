//! Keeps the records of the servers that are reported as failed while they are retried.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{require_server, store_server, truncate};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::failure::Failure;
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::retry::Retrying;
use crate::server::retry::query::{has_failure_limit, has_one_attempt};
use crate::server::{Placement, Server, Wanted};
use crate::state::State;
use crate::token::FencingToken;

impl DocRow for Retrying {
    const TABLE: &str = "retried_servers";
    type Key = ServerName;
}

fn outdated(name: &ServerName) -> Refusal {
    Refusal::Outdated(format!("server/{name} has been started, stopped or changed"))
}

/// Reports a server as failed. The planner keeps placing it.
pub(super) fn declare_failed(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    reason: &Failure,
    events: &mut Vec<Event>,
) -> Outcome {
    let server = require_server(state, name)?;
    if server.wanted != Wanted::Running
        || server.last_token != Some(token)
        || server.failures.is_empty()
        || state.servers.retries.contains_key(name)
    {
        return Err(outdated(name));
    }

    let (since, window) = (state.elapsed(), state.now().0.saturating_sub(server.spec.restart.cluster_per_ms));
    let recent = server.failures.iter().filter(|failure| failure.at.0 >= window && !failure.machine_lost);
    let machines = recent.map(|failure| &failure.machine).chain(state.tried_machines(name));
    let tried = machines.map(|machine| (machine.clone(), since)).collect();
    state.servers.retries.set(name, Retrying { why: reason.clone(), since, tried, up_since: None });
    events.push(Event::ServerFailed { server: name.clone(), why: reason.clone() });
    Ok(Reply::Done)
}

/// Ends the failed state of a server that has stayed up, or that was given up although it has no limit.
pub(super) fn recover(state: &mut State, name: &ServerName, token: FencingToken) -> Outcome {
    let mut server = require_server(state, name)?.clone();
    let is_up = state.servers.retries.get(name).is_some_and(|record| record.up_since.is_some());
    match server.placement {
        _ if server.last_token != Some(token) => return Err(outdated(name)),
        Placement::Failed { .. } if !has_failure_limit(&server.spec.restart) => {
            server.placement = Placement::Unplaced { next: None };
        }
        Placement::Assigned(ref at) if is_up => {
            if has_one_attempt(state, name) {
                state.machines.orders_changed(&at.machine, state.revision());
            }

            // The next failure begins a new series. A failback must still avoid the machines that failed.
            keep_latest_failures(&mut server);
            state.servers.tried.remove(name);
            state.servers.retries.remove(name);
        }
        _ => return Err(outdated(name)),
    }
    store_server(state, name, server);
    Ok(Reply::Done)
}

pub(super) fn record_failure(state: &mut State, name: &ServerName, machine: &MachineName, reason: &Failure) {
    let now = state.elapsed();
    if let Some(record) = state.servers.retries.get_mut(name).map(Arc::make_mut) {
        record.why = truncate(reason).context(format_args!("failed repeatedly, most recently on {machine}"));
        record.tried.insert(machine.clone(), now);
        record.up_since = None;
    }
}

/// Records that a run of the server passes its check, or that a new run begins.
pub(super) fn record_run(state: &mut State, name: &ServerName, is_up: bool) {
    let now = state.elapsed();
    if state.servers.retries.get(name).is_some_and(|record| record.up_since.is_some() != is_up)
        && let Some(record) = state.servers.retries.get_mut(name)
    {
        Arc::make_mut(record).up_since = is_up.then_some(now);
    }
}

/// Drops all failures but the latest on each machine, and the losses of machines.
pub(super) fn keep_latest_failures(server: &mut Server) {
    let mut seen = BTreeSet::new();
    server.failures.reverse();
    server.failures.retain(|failure| failure.machine_lost || seen.insert(failure.machine.clone()));
    server.failures.reverse();
}
