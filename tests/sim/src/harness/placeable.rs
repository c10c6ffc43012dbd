//! Decides by exhaustive search whether a server that is down has a place. It shares no code with the planner.
//!
//! The cluster learns of a missing disk only by a failed start, and of a busy mount only by a failed move. So the search
//! moves no server that has a disk, and moves nothing for one.

use leaseward::{MachineName, ServerName};
use leaseward_state::State;
use leaseward_state::server::{Placement, Server};

use super::Harness;
use crate::workload::liveness::{CAPACITY, host_of};

/// A server or group, with the hosts that it may have.
struct Unit<'a> {
    members: Vec<(&'a ServerName, &'a Server)>,
    hosts: Vec<usize>,
}

impl Harness {
    pub(super) fn is_placeable(&self, state: &State, name: &ServerName) -> bool {
        let now = self.world.now;
        let (repaired, without_disks) = self.checker.site(|site| (site.repaired.clone(), site.without_disks.clone()));
        let own = group(state, name);
        let needs_disk = |members: &[(&ServerName, &Server)]| {
            self.checker.site(|site| members.iter().any(|(member, _)| site.disk_servers.contains(*member)))
        };
        let eligible = |members: &[(_, &Server)], machine: &MachineName| {
            repaired.contains(&host_of(machine))
                && members.iter().all(|(_, it)| it.spec.candidates.is_empty() || it.spec.candidates.contains(machine))
        };

        // A mount that cannot be released ties its group to its host.
        let is_mounted_on = |id: usize, member: &ServerName| {
            self.checker.site(|site| site.busy.contains(&id) && site.disk_servers.contains(member))
                && self.checker.instances_on(id, now).values().any(|it| it.server == *member)
        };
        let tie =
            self.agents().find(|id| repaired.contains(id) && own.iter().any(|(member, _)| is_mounted_on(*id, member)));
        let machines =
            state.machines().filter(|(machine, _)| eligible(&own, machine)).map(|(machine, _)| host_of(machine));
        let has_disk = |id: &usize| !needs_disk(&own) || !without_disks.contains(id);
        let hosts = machines.filter(|id| tie.map_or_else(|| has_disk(id), |tie| tie == *id)).collect();

        // The planner moves others only onto machines that are not in quarantine, and several only for a whole group.
        let is_calm = state.machines().all(|(_, machine)| machine.cordoned.is_none());
        let may_move = is_calm && !needs_disk(&own) && own.iter().all(|(member, _)| !self.runs(member));
        let mut units = vec![Unit { members: own, hosts }];
        for (other, _) in state.servers() {
            // A server whose mount cannot be released keeps its capacity, because it has no other host.
            let host = self.checker.host_of(now, other.as_str()).filter(|_| self.runs(other));
            let host = host.or_else(|| self.agents().find(|id| repaired.contains(id) && is_mounted_on(*id, other)));
            let is_listed = units.iter().flat_map(|unit| &unit.members).any(|(member, _)| *member == other);
            let (Some(host), false) = (host, is_listed) else { continue };
            let members = group(state, other);
            let is_free = may_move && !needs_disk(&members) && members.iter().all(|(member, _)| self.runs(member));
            let others = state.machines().filter(|(machine, _)| is_free && eligible(&members, machine));
            let hosts = [host].into_iter().chain(others.map(|(machine, _)| host_of(machine))).collect();
            units.push(Unit { members, hosts });
        }
        fits(&units, &mut Vec::new())
    }
}

/// Returns a server with the members of its group that have not been given up.
fn group<'a>(state: &'a State, name: &ServerName) -> Vec<(&'a ServerName, &'a Server)> {
    let mut group = state.group(name);
    group.retain(|(member, it)| *member != name && !matches!(it.placement, Placement::Failed { .. }));
    group.extend(state.named_server(name));
    group
}

/// Returns whether the units after those in `chosen` all have a host.
fn fits(units: &[Unit<'_>], chosen: &mut Vec<usize>) -> bool {
    let Some(unit) = units.get(chosen.len()) else { return true };
    unit.hosts.iter().any(|host| {
        chosen.push(*host);
        let here = units.iter().zip(chosen.iter()).filter(|(_, at)| *at == host);
        let here: Vec<_> = here.flat_map(|(unit, _)| &unit.members).collect();
        let is_valid = here.iter().map(|(_, it)| it.spec.weight).sum::<u32>() <= CAPACITY
            && here.iter().all(|(_, it)| here.iter().all(|(other, _)| !it.spec.apart_from.contains(other)));
        let is_solved = is_valid && fits(units, chosen);
        chosen.pop();
        is_solved
    })
}
