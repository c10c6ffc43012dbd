//! Collects template inputs from the state.
//!
//! Invariant: an input holds no process ID, time or counter, so routine reports change none. States have the names
//! that the CLI shows, except that a server stays `running` until it has missed as many checks as it may.

use std::collections::BTreeMap;
use std::str::FromStr;

use super::{InputReads, KeysFault, MachineInput, PlacedInput, TableReads, TemplateInputs, is_under};
use crate::kv::spec::KeyRange;
use crate::limits::keys::PREVIEW_BYTES_MAX;
use crate::machine::Machine;
use crate::name::{MachineName, ServerName, ServiceName, SetName};
use crate::server::query::is_serving;
use crate::server::{Placement, Server, ServerStatus, Wanted};
use crate::state::State;

impl State {
    /// Returns all that a set's templates could read, with the keys of the policy's prefixes that `may_read` accepts.
    #[must_use]
    pub fn template_inputs(&self, set: &SetName, may_read: &dyn Fn(&str) -> bool) -> TemplateInputs {
        let reads = InputReads::everything();
        let machines = machine_inputs(self, &reads.machines);
        TemplateInputs { machines, ..workload_inputs(self, set, &reads, may_read, PREVIEW_BYTES_MAX) }
    }
}

pub(super) fn selected_machines<'a>(state: &'a State, reads: &'a TableReads) -> Vec<(&'a str, &'a Machine)> {
    if reads.all {
        return state.machines().map(|(name, machine)| (name.as_str(), machine)).collect();
    }
    reads.names.iter().filter_map(|name| Some((name.as_str(), state.machine(&name.parse().ok()?)?))).collect()
}

pub(super) fn machine_inputs(state: &State, reads: &TableReads) -> BTreeMap<String, MachineInput> {
    let input = |(name, machine): (&str, &Machine)| {
        let labels = machine.profile.labels.iter().map(|(key, value)| (one_line(key), one_line(value))).collect();
        let address = address_of(machine);
        (name.to_owned(), MachineInput { name: name.into(), address, labels, state: machine_state(machine).into() })
    };
    selected_machines(state, reads).into_iter().map(input).collect()
}

/// A member declares its own labels, which must not add a line to a file on another machine. They are not refused when
/// it registers, because that would stop an agent whose settings were accepted before.
fn one_line(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}'), " ")
}

/// Returns a machine's address without any character that could end a word in a file.
fn address_of(machine: &Machine) -> String {
    machine.profile.address.replace(|c: char| !c.is_alphanumeric() && !".:-_[]%".contains(c), "_")
}

pub(super) fn machine_state(machine: &Machine) -> &'static str {
    match &machine.cordoned {
        _ if machine.session.is_none() => "gone",
        None => "connected",
        Some(cordon) if cordon.drains => "draining",
        Some(cordon) if cordon.quarantine => "quarantine",
        Some(_) => "cordoned",
    }
}

/// Returns all inputs except machines.
pub(super) fn workload_inputs(
    state: &State,
    set: &SetName,
    reads: &InputReads,
    may_read: &dyn Fn(&str) -> bool,
    key_bytes_max: u64,
) -> TemplateInputs {
    let servers = state.servers().chain(state.per_machine_servers()).map(|(name, _)| name);
    let mut inputs = TemplateInputs {
        servers: select(&reads.servers, servers, |name| server_input(state, name)),
        services: select(&reads.services, state.services().map(|(name, _)| name), |name| service_input(state, name)),
        ..TemplateInputs::default()
    };

    (inputs.prefixes, inputs.denied) = state.policy_prefixes(set).iter().cloned().partition(|prefix| may_read(prefix));
    match read_keys(state, reads, &inputs, key_bytes_max) {
        Ok(keys) => inputs.keys = keys,
        Err(fault) => inputs.keys_fault = Some(fault),
    }
    inputs
}

fn select<'a, N: FromStr + 'a>(
    reads: &TableReads,
    all_names: impl Iterator<Item = &'a N>,
    input: impl Fn(&N) -> Option<PlacedInput>,
) -> BTreeMap<String, PlacedInput> {
    let entry = |name: &N| input(name).map(|found| (found.name.clone(), found));
    if reads.all {
        return all_names.filter_map(entry).collect();
    }
    reads.names.iter().filter_map(|name| entry(&name.parse::<N>().ok()?)).collect()
}

fn placed(state: &State, name: &str, phase: &str, machine: Option<&MachineName>, host: Option<&Server>) -> PlacedInput {
    PlacedInput {
        name: name.into(),
        machine: machine.map(ToString::to_string),
        address: machine.and_then(|name| state.machine(name)).map(address_of),
        addresses: host.iter().flat_map(|server| &server.spec.addresses).map(|address| address.ip.clone()).collect(),
        state: phase.into(),
        ..PlacedInput::default()
    }
}

fn server_input(state: &State, name: &ServerName) -> Option<PlacedInput> {
    let server = state.server(name)?;
    let machine = match &server.placement {
        Placement::Assigned(at) => Some(&at.machine),
        Placement::Expired(at) => Some(&at.machine),
        Placement::Unplaced { .. } | Placement::Failed { .. } => None,
    };
    let phase = if is_serving(state, name) { "running" } else { server_state(server) };
    let mut input = placed(state, name.as_str(), phase, machine, Some(server));

    if state.is_per_machine(name) {
        input.instances =
            state.instances(name).into_iter().filter_map(|(name, ..)| server_input(state, name)).collect();
        if let Some(best) = input.instances.iter().min_by_key(|instance| instance.state != "running") {
            input.state.clone_from(&best.state);
        }
    }
    Some(input)
}

fn server_state(server: &Server) -> &'static str {
    match &server.placement {
        Placement::Failed { .. } => "failed",
        Placement::Unplaced { .. } if server.wanted == Wanted::Stopped => "stopped",
        Placement::Unplaced { .. } => "unplaced",
        Placement::Expired(expired) if expired.fence.is_some() => "fenced",
        Placement::Expired(_) => "fencing",
        Placement::Assigned(assignment) => match &assignment.status {
            status if status.is_suspended() => "suspended",
            status if status.is_stuck() => "stuck",
            _ if server.wanted == Wanted::Stopped => "stopping",
            _ if assignment.moving.is_some() => "moving",
            ServerStatus::Ordered => "ordered",
            ServerStatus::Preparing { .. } => "preparing",
            ServerStatus::Starting { .. } => "starting",
            ServerStatus::Running { .. } => "running",
            ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. } => "unhealthy",
            ServerStatus::Restarting { .. } => "restarting",
            ServerStatus::Stopping | ServerStatus::Stuck { .. } => "stopping",
        },
    }
}

fn service_input(state: &State, name: &ServiceName) -> Option<PlacedInput> {
    let activation = state.service(name)?.activation.as_ref();
    let host = activation.and_then(|activation| state.server(&activation.server));
    let phase = match activation {
        None => "inactive",
        Some(activation) if activation.fencing || host.and_then(Server::assignment).is_none() => "fencing",
        Some(activation) if activation.ending.is_some() => "deactivating",
        Some(activation) if activation.claim.is_none() => "pending",
        Some(activation) if activation.active_since.is_none() => "activating",
        Some(_) => "active",
    };
    let server = activation.map(|activation| activation.server.to_string());
    Some(PlacedInput {
        server,
        ..placed(state, name.as_str(), phase, activation.map(|activation| &activation.machine), host)
    })
}

fn read_keys(
    state: &State,
    reads: &InputReads,
    scope: &TemplateInputs,
    bytes_max: u64,
) -> Result<BTreeMap<String, Option<String>>, KeysFault> {
    let single = reads.keys.iter().filter(|key| is_under(key, &scope.prefixes)).map(|key| KeyRange::one(key.as_str()));
    let (mut keys, mut bytes) = (BTreeMap::new(), 0);
    for range in single.chain(scope.readable_parts(&reads.prefixes).into_iter().map(KeyRange::prefix)) {
        for kv in state.kv().scan(&range, 0).map_err(|_| KeysFault::Importing)? {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
            // Ranges may overlap, so a key that is in the result already is not counted again.
            if text(&kv.key).is_none_or(|name| keys.insert(name, text(&kv.value)).is_none()) {
                bytes += kv.size();
            }
            if bytes > bytes_max {
                return Err(KeysFault::TooLarge(bytes_max));
            }
        }
    }
    Ok(keys)
}
