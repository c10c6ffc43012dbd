//! Validates `with = "service/NAME"`, and stops the companions that their service has left.
//!
//! Invariants:
//! - A companion is ordered to stop by the same entry that ends its service's activity on that machine.
//! - No candidate of a service needs that service in order to start.

use std::collections::BTreeSet;

use super::group::order_move;
use super::in_use;
use crate::event::Event;
use crate::name::{MachineName, ServerName, ServiceName};
use crate::network::Severity;
use crate::refusal::Refusal;
use crate::server::{Cause, Destination, Server, ServerSpec, Wanted};
use crate::state::State;

/// The stored specs, with one server or one service's candidates replaced.
struct Specs<'a> {
    state: &'a State,
    server: Option<(&'a ServerName, &'a ServerSpec)>,
    service: Option<(&'a ServiceName, &'a [ServerName])>,
}

impl<'a> Specs<'a> {
    fn server(&self, name: &ServerName) -> Option<(&'a ServerSpec, Option<&'a ServiceName>)> {
        let spec = match self.server {
            Some((changed, spec)) if changed == name => spec,
            _ => &self.state.server(name)?.spec,
        };
        Some((spec, spec.with_service.as_ref()))
    }

    fn candidates(&self, name: &ServiceName) -> &'a [ServerName] {
        match self.service {
            Some((changed, candidates)) if changed == name => candidates,
            _ => self.state.service(name).map_or(&[], |service| service.spec.candidates.as_slice()),
        }
    }

    /// Returns the services that a server needs in order to start, directly or not.
    fn needed_by(&self, name: &ServerName) -> BTreeSet<&'a ServiceName> {
        let (mut needed, mut seen, mut pending) = (BTreeSet::new(), BTreeSet::new(), vec![name.clone()]);
        while let Some(name) = pending.pop() {
            let Some((spec, service)) = self.server(&name).filter(|_| seen.insert(name)) else { continue };
            pending.extend(spec.after.iter().chain(&spec.with).cloned());
            pending.extend(service.into_iter().flat_map(|service| self.candidates(service)).cloned());
            needed.extend(service);
        }
        needed
    }

    fn check_acyclic(&self, service: &ServiceName) -> Result<(), Refusal> {
        let Some(host) = self.candidates(service).iter().find(|candidate| self.needed_by(candidate).contains(service))
        else {
            return Ok(());
        };
        Err(Refusal::Invalid(format!(
            "server/{host} is a candidate of service/{service}, but `with` or `after` makes it wait for that service: \
             remove one link of the cycle"
        )))
    }
}

/// Checks a server's new spec. `group` is its new group, beginning with the root.
pub(super) fn check_companion(
    state: &State,
    name: &ServerName,
    spec: &ServerSpec,
    group: &[&ServerName],
) -> Result<(), Refusal> {
    let invalid = |reason| Err(Refusal::Invalid(reason));
    match &spec.with_service {
        // Without any companion in the cluster, no server can wait for a service or move with one.
        None if state.accompanied_services().next().is_none() => return Ok(()),
        Some(service) if state.service(service).is_none_or(|found| found.removing) => {
            return invalid(format!("`with` names service/{service}, which does not exist: apply it first"));
        }
        Some(_) if spec.with.is_some() => {
            return invalid("`with` names both a server and a service: remove one".into());
        }
        Some(service) if spec.per_machine => {
            return invalid(format!("`per_machine` instances cannot move with service/{service}: remove `with`"));
        }
        _ => {}
    }

    // A new cycle passes through this server, so only the services that it needs can be part of one.
    let specs = Specs { state, server: Some((name, spec)), service: None };
    specs.needed_by(name).into_iter().try_for_each(|service| specs.check_acyclic(service))?;

    // If the group's root is a companion, every member moves with the service.
    let is_pinned = |member: &&ServerName| specs.server(member).is_some_and(|(spec, _)| !spec.migrates);
    if let Some((_, Some(service))) = specs.server(group.first().copied().unwrap_or(name))
        && let Some(member) = group.iter().copied().chain([name]).find(is_pinned)
    {
        return invalid(format!(
            "`with` moves {member} with service/{service}, but it has `auto_migrate = false`: remove that key, and set \
             the service's `policy` instead"
        ));
    }
    Ok(())
}

/// Checks that none of a service's new candidates waits for the service.
pub(crate) fn check_hosts(state: &State, name: &ServiceName, candidates: &[ServerName]) -> Result<(), Refusal> {
    Specs { state, server: None, service: Some((name, candidates)) }.check_acyclic(name)
}

pub(super) fn check_movable(state: &State, name: &ServerName) -> Result<(), Refusal> {
    let Some(service) = state.companion_of(name) else { return Ok(()) };
    Err(in_use(name, &format!("it runs with service/{service}: use `leaseward service move {service} --to SERVER`")))
}

/// Stops the companions whose service is not active on their machine, and returns whether there were any. A pause does
/// not exempt one, because its address would lead clients to a server that no longer hosts the service.
pub(crate) fn stop_companions(state: &mut State, events: &mut Vec<Event>) -> bool {
    let mut left = Vec::new();
    for service in state.accompanied_services() {
        for (name, server) in state.companions(service) {
            if let Some(assignment) =
                server.assignment().filter(|assignment| server.wanted == Wanted::Running && assignment.moving.is_none())
                && state.active_machine(service) != Some(&assignment.machine)
            {
                left.push((name.clone(), server.clone(), destination(state, service, server, &assignment.machine)));
            }
        }
    }

    let is_any = !left.is_empty();
    for (name, server, to) in left {
        order_move(state, &name, server, &to, events);
    }
    is_any
}

/// Returns where a companion is expected next, for its status and history. It starts wherever the service does.
fn destination(state: &State, service: &ServiceName, server: &Server, from: &MachineName) -> Destination {
    let home = state.service(service).and_then(|service| state.server(&service.home)?.assignment());
    let machine = home
        .map_or(from, |assignment| assignment.moving.as_ref().map_or(&assignment.machine, |to| &to.machine))
        .clone();
    let cause = if machine == *from {
        Cause::Dependency
    } else if state.link_fault(from, &server.spec).is_some_and(|link| link.fault.severity() > Severity::Unproven) {
        Cause::NetworkLost
    } else if state.machine(from).and_then(|machine| machine.cordoned.as_ref()).is_some_and(|cordon| cordon.drains) {
        Cause::Drained
    } else {
        Cause::Grouped
    };
    Destination { machine, cause, back_to: None }
}
