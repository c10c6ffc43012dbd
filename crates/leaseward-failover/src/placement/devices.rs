//! Tells whether a machine lacks a server's disk, from what its agent has reported.
//!
//! Invariant: a device counts as missing only if no step of the server's start could create it.

use std::path::Path;

use leaseward_state::server::{HookStep, ServerKind};
use leaseward_state::unit::unit_of;
use leaseward_state::{MachineName, ServerName, State};

use super::{Member, members};

/// Returns a description of a device that a server or its group needs, and that a machine does not have.
#[must_use]
pub fn missing_device(state: &State, name: &ServerName, machine: &MachineName) -> Option<String> {
    let group = members(state, name, state.server(name)?);
    group.iter().find_map(|&member @ (owner, server)| {
        // An image can be a file on another of the server's mounts.
        let is_on_mount =
            |device: &str| server.spec.mounts.iter().any(|mount| Path::new(device).starts_with(&mount.at));
        let device = state.absent_devices(owner, machine).into_iter().find(|device| !is_on_mount(device))?;
        (!may_create_devices(state, member, &group)).then(|| format!("the device {device} does not exist"))
    })
}

/// Returns whether anything moves with a server and acts before its mounts, such as the activation of a volume.
fn may_create_devices(state: &State, (name, server): Member<'_>, group: &[Member<'_>]) -> bool {
    let is_only_addresses = |(name, server): Member<'_>| {
        server.spec.kind == ServerKind::ResourcesOnly
            && server.spec.mounts.is_empty()
            && server.spec.hooks.is_empty()
            && unit_of(state, name).is_none()
    };
    let is_in_group = |name: &ServerName| group.iter().any(|(member, _)| *member == name);
    server.spec.hooks.contains_key(&HookStep::Mount)
        || state.companion_of(name).is_some()
        || state.prerequisites(name).into_iter().any(|other| is_in_group(other.0) && !is_only_addresses(other))
}
