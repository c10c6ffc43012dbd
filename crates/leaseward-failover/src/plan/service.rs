//! Plans services: chooses their hosts, ends waits for agents, and records that lost hosts are fenced.
//!
//! Invariant: safety depends only on the grace period of a lost host, which is the same as for the server itself. The
//! state machine refuses a grant while the service may be active.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_state::server::{Placement, Wanted};
use leaseward_state::service::{MigrationPolicy, Service, ServiceAction};
use leaseward_state::{Command, Revision, ServerName, ServiceName, State, Term};

use super::{Fenced, LeaderObservations, Plan, brake, fenced};
use crate::limits::{SERVICE_BACKOFF, SERVICE_BACKOFF_MAX, SERVICE_CLAIM_WITHIN, SERVICE_REPORT_MARGIN};

/// The planner of services, for one term. It remembers when it first saw each service's latest change.
#[derive(Debug, Clone, Default)]
pub struct ServicePlanner(BTreeMap<ServiceName, (Revision, Duration)>);

impl ServicePlanner {
    /// Adds the commands for services to a plan. `now` is the leader's clock.
    pub fn extend(&mut self, plan: &mut Plan, state: &State, now: Duration, term: Term) {
        self.0.retain(|name, (seen, _)| state.service(name).is_some_and(|service| service.modified == *seen));
        for (name, service) in state.services() {
            let Some((wait, action)) = next_step(state, name, service, term) else { continue };
            let (_, since) = *self.0.entry(name.clone()).or_insert((service.modified, now));
            match (since + wait).saturating_sub(now) {
                Duration::ZERO => plan.commands.push(action.on(name)),
                left => plan.look_again(left),
            }
        }
    }
}

/// Returns the leader's next action, and how long the service must remain unchanged before it.
pub(crate) fn next_step(
    state: &State,
    name: &ServiceName,
    service: &Service,
    term: Term,
) -> Option<(Duration, ServiceAction)> {
    let seen = service.modified;
    let Some(at) = &service.activation else {
        let to = next_host(state, name, service).ok()?.clone();
        let failures = service.failures.get(&to).filter(|_| service.recovering).map_or(0, |failure| failure.count);
        let backoff = failures.checked_sub(1).map_or(Duration::ZERO, |n| SERVICE_BACKOFF * 2_u32.saturating_pow(n));
        return Some((backoff.min(SERVICE_BACKOFF_MAX), ServiceAction::Grant { to, seen, term }));
    };
    let is_connected = state.server(&at.server)?.assignment().is_some();
    let wait = match at.claim {
        None => SERVICE_CLAIM_WITHIN,
        Some(_) if is_connected && at.ending.is_some() && !at.fencing => {
            Duration::from_millis(at.spec.cycle_ms()) + SERVICE_REPORT_MARGIN
        }
        Some(_) => return None,
    };
    Some((wait, ServiceAction::TimeOut { seen, term }))
}

/// Returns the next host of an inactive service, unless it is halted.
///
/// # Errors
/// Why it has to wait.
#[doc(hidden)]
pub fn next_host<'a>(state: &State, name: &ServiceName, service: &'a Service) -> Result<&'a ServerName, String> {
    let Some(hosts) = state.service_halt(name) else { return choose_host(state, service) };
    let hosts = hosts.iter().map(ServerName::as_str).collect::<Vec<_>>().join(" and ");
    Err(format!(
        "halted, because it brought down {hosts}: apply a corrected spec, or retry with `leaseward service move {name} \
         --to SERVER`"
    ))
}

/// Returns the best host for an inactive service.
///
/// # Errors
/// Why it has to wait.
pub fn choose_host<'a>(state: &State, service: &'a Service) -> Result<&'a ServerName, String> {
    if let Some((server, ..)) = state.unfenced_hosts(service).next() {
        return Err(format!("waiting until {server} is fenced"));
    }
    let home = &service.home;
    let is_blocked = |server| service.failures.get(server).is_some_and(|failure| failure.blocked);
    let obstacle = |server| match state.ready_host(server) {
        _ if is_blocked(server) => Some(format!("{server} is blocked after a failed deactivate")),
        None => Some(format!("{server} is not running")),
        Some(_) if server != home && state.is_paused(server) => Some(format!("{server} is paused")),
        Some(_) => None,
    };
    if let Some(why) = reason_to_stay(state, service) {
        return obstacle(home).map_or(Ok(home), |obstacle| Err(format!("{obstacle}, and {why}")));
    }
    if !service.recovering && obstacle(home).is_none() {
        return Ok(home);
    }
    let candidates = service.spec.candidates.iter();
    let failures = |server: &ServerName| service.failures.get(server).map_or(0, |failure| failure.count);
    let usable = candidates.clone().filter(|server| obstacle(server).is_none());
    usable
        .min_by_key(|server| (failures(server), *server == home))
        .ok_or_else(|| candidates.filter_map(obstacle).collect::<Vec<_>>().join(", "))
}

fn reason_to_stay(state: &State, service: &Service) -> Option<&'static str> {
    let home = state.server(&service.home)?;
    let has_failed =
        home.wanted == Wanted::Running && matches!(home.placement, Placement::Expired(_) | Placement::Failed { .. });
    match service.spec.policy {
        MigrationPolicy::Manual => Some("the policy is manual"),
        MigrationPolicy::FailureRecovery if !service.recovering && !has_failed => {
            Some("the policy moves the service only after a failure")
        }
        _ => state.pause_of(home).map(|_| "a pause or maintenance suspends automatic moves"),
    }
}

/// Records the end of the grace period of each lost host. Placing the server elsewhere does that too, but a host is
/// often tied to its machine.
pub(super) fn fence_hosts(plan: &mut Plan, state: &State, observed: &LeaderObservations, now: Duration, term: Term) {
    let proves_death = |command: &Command| match command {
        Command::Assign(assign) => Some(assign.server.clone()),
        Command::Settle { server, .. } | Command::ProveDead { server, .. } => Some(server.clone()),
        _ => None,
    };
    let mut planned: BTreeSet<_> = plan.commands.iter().filter_map(proves_death).collect();
    for (name, server, expired) in state.services().flat_map(|(_, service)| state.unfenced_hosts(service)) {
        if !planned.insert(name.clone()) {
            continue;
        }
        match (fenced(observed, now, name, server, expired), brake(state, observed, now)) {
            (Fenced::Never, _) => {}
            (Fenced::In(left), _) | (_, Some((_, left))) => plan.look_again(left),
            (Fenced::Yes(proof), None) => {
                plan.commands.push(Command::ProveDead { server: name.clone(), token: expired.token, proof, term });
            }
        }
    }
}
