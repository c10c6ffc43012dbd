//! Rates the hosts of a service by whether its companions could run beside them.
//!
//! Invariant: cordons, start slots and past failures do not count, because a companion has no other machine to go to.

use leaseward_state::network::Severity;
use leaseward_state::{MachineName, ServerName, ServiceName, State};

use super::fitness::{Rejection, Request};
use super::{Load, Member, has_healthy_links, should_run};

/// How well a host's machine suits a service's companions, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CompanionFit {
    Healthy,
    /// They can start, but a link is impaired or has just recovered.
    Degraded,
    Unfit,
}

/// Returns a service's companions, without the stopped and the failed ones.
pub(crate) fn wanted_companions<'a>(state: &'a State, service: &ServiceName) -> Vec<Member<'a>> {
    state.companions(service).into_iter().filter(|(_, server)| should_run(server)).collect()
}

pub(crate) fn companion_fit(state: &State, service: &ServiceName, host: &ServerName) -> CompanionFit {
    match machine_of(state, host) {
        _ if companion_obstacle(state, service, host).is_some() => CompanionFit::Unfit,
        Some(machine) if !has_healthy_links(state, &wanted_companions(state, service), machine) => {
            CompanionFit::Degraded
        }
        _ => CompanionFit::Healthy,
    }
}

/// Returns why a service's companions could not all start beside a running server.
#[must_use]
pub fn companion_obstacle(state: &State, service: &ServiceName, host: &ServerName) -> Option<String> {
    let (members, machine) = (&wanted_companions(state, service), machine_of(state, host)?);
    let subject = *members.first()?;
    let request = Request { state, load: &Load::of(state), subject, members, by_operator: false };
    let reason = request.check(machine, |_| true, Severity::Impaired).err().filter(Rejection::is_lasting)?;
    Some(format!("{} cannot run on {machine}: {reason}", subject.0))
}

fn machine_of<'a>(state: &'a State, host: &ServerName) -> Option<&'a MachineName> {
    Some(&state.server(host)?.assignment()?.machine)
}
