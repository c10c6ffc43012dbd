//! Plans services: chooses their hosts, ends waits for agents, and records that lost hosts are fenced.
//!
//! Invariant: safety depends only on the grace period of a lost host, which is the same as for the server itself. The
//! state machine refuses a grant while the service may be active.

mod moves;
mod promotion;
pub(crate) mod retry;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_state::limits::SERVICE_STABLE_MS;
use leaseward_state::server::{Placement, Wanted, failure_of, stop_time};
use leaseward_state::service::{MigrationPolicy, Service, ServiceAction, service_is_retried};
use leaseward_state::unit::timed_spec;
use leaseward_state::{Command, Revision, ServerName, ServiceName, State, Term};

use self::retry::{backoff, crash_delay, list};
use super::{Fenced, LeaderObservations, Plan, brake, fenced};
use crate::limits::{COMPANION_STOP_MARGIN, SERVICE_CLAIM_WITHIN, SERVICE_REPORT_MARGIN};
use crate::placement::companions::companion_fit;

pub(crate) use self::moves::{HandOver, drain_obstacle, drain_services, follower_obstacle, hand_over, hand_over_where};

/// The planner of services, for one term. It records when it first saw each service's latest change.
#[derive(Debug, Clone, Default)]
pub struct ServicePlanner(BTreeMap<ServiceName, (Revision, Duration)>);

impl ServicePlanner {
    /// Adds the commands for services to a plan. `now` is the leader's clock.
    pub fn extend(&mut self, plan: &mut Plan, state: &State, now: Duration, term: Term) {
        // A wait starts over when the service changes, or a new round opens.
        let changed = |name: &ServiceName, service: &Service| {
            let round = state.replication(name).filter(|record| record.is_open);
            round.map_or(service.modified, |round| round.epoch.max(service.modified))
        };
        self.0.retain(|name, (seen, _)| state.service(name).is_some_and(|service| changed(name, service) == *seen));

        for (name, service) in state.services() {
            let Some((wait, command)) = next_step(state, name, service, term) else { continue };
            let (_, since) = *self.0.entry(name.clone()).or_insert((changed(name, service), now));
            match (since + wait).saturating_sub(now) {
                Duration::ZERO => {
                    // This one leaves the service unchanged, so the wait must be restarted here.
                    if matches!(command, Command::EndPauses { .. }) {
                        self.0.remove(name);
                    }
                    plan.commands.push(command);
                }
                left => plan.schedule_round(left),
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
) -> Option<(Duration, Command)> {
    let seen = service.modified;

    // An inactive service is granted to its next host. Without one, a planned move may have to be rolled back.
    let Some(activation) = &service.activation else {
        let (wait, to) = match choose_next(state, name, service) {
            Ok(next) => next,
            Err(reason) => return promotion::roll_back(state, name, service, reason, term),
        };
        let failures = service.failures.get(&to).filter(|_| service.recovering).map_or(0, |failure| failure.count);
        let wait = wait.max(backoff(failures)).max(crash_delay(state, name));
        return Some((wait, ServiceAction::Grant { to, seen, term }.on(name)));
    };

    // The service is granted, so the leader only limits how long each step may take.
    let is_connected = state.server(&activation.server)?.assignment().is_some();
    let wait = match activation.claim {
        None => SERVICE_CLAIM_WITHIN,
        // `deactivate` waits for the companions and their dependents, which may stop one after another.
        Some(_) if state.deactivation_blocker(name).is_some() => {
            let companions = state.companions(name).into_iter();
            let stopping: BTreeMap<_, _> =
                companions.flat_map(|companion| state.dependents(companion.0).into_iter().chain([companion])).collect();
            stopping
                .iter()
                .map(|(name, server)| stop_time(&timed_spec(state, name, server)))
                .fold(COMPANION_STOP_MARGIN, Duration::saturating_add)
        }
        Some(_) if is_connected && activation.ending.is_some() && !activation.fencing => {
            Duration::from_millis(activation.spec.cycle_ms()) + SERVICE_REPORT_MARGIN
        }
        // A planned move avoids a failed target for a while. Cluster time advances only with entries.
        Some(_) => {
            let is_stable = state.elapsed().0 >= activation.active_since?.0 + SERVICE_STABLE_MS;
            let avoids = !is_stable && !service.failures.is_empty();
            return avoids.then(|| (Duration::from_millis(SERVICE_STABLE_MS + 1_000), Command::tick(term)));
        }
    };
    Some((wait, ServiceAction::TimeOut { seen, term }.on(name)))
}

/// Returns the next host of an inactive service, unless it is halted.
///
/// # Errors
/// Why it has to wait.
pub fn next_host(state: &State, name: &ServiceName, service: &Service) -> Result<ServerName, String> {
    choose_next(state, name, service).map(|(_, host)| host)
}

/// As [`next_host`], with the time for which the leader waits for further positions.
fn choose_next(state: &State, name: &ServiceName, service: &Service) -> Result<(Duration, ServerName), String> {
    if let Some(hosts) = state.service_halt(name) {
        let hosts = list(hosts);
        return Err(format!(
            "halted, because it brought down {hosts}: apply a corrected spec, or retry with `leaseward service move \
             {name} --to SERVER`"
        ));
    }
    let candidates = state.service_candidates(&service.spec);
    match state.replication(name).filter(|record| record.is_open) {
        Some(round) => promotion::choose_winner(state, name, service, round, &candidates),
        None => choose_among(state, name, service, &candidates, |_| None).map(|host| (Duration::ZERO, host.clone())),
    }
}

/// Returns the best of the candidates. `outranked` says why a running one cannot win the round, if so.
fn choose_among<'a>(
    state: &State,
    name: &ServiceName,
    service: &Service,
    candidates: &'a [ServerName],
    outranked: impl Fn(&ServerName) -> Option<String>,
) -> Result<&'a ServerName, String> {
    // The service may still be active in a lost host.
    if let Some((server, ..)) = state.unfenced_hosts(service).next() {
        return Err(format!("waiting until {server} is fenced"));
    }

    let home = candidates.iter().find(|server| **server == service.home).or(candidates.first());
    let home = home.ok_or("no machine has an instance of its candidates")?;
    let is_blocked = |server: &ServerName| service.failures.get(server).is_some_and(|failure| failure.blocked);
    // For a spec that has worked, a blocked server is the last resort.
    let is_retried = service_is_retried(state, name);
    let obstacle = |server| match state.ready_host(server) {
        _ if is_blocked(server) && !is_retried => Some(format!("{server} is blocked after a failed deactivate")),
        None if state.server(server).is_some_and(|server| server.assignment().is_some() && !server.is_staying()) => {
            Some(format!("{server} is due to stop"))
        }
        None => Some(format!("{server} is not running")),
        Some(_) if server != home && state.is_paused(server) => Some(format!("{server} is paused")),
        Some(_) => outranked(server),
    };

    // A service that may not move waits for its home. One that may move still prefers it, except after a failure.
    if let Some(reason) = reason_to_stay(state, service, state.ready_host(home).is_some() && outranked(home).is_some())
    {
        return obstacle(home).map_or(Ok(home), |obstacle| Err(format!("{obstacle}, and {reason}")));
    }
    if !service.recovering && !is_blocked(home) && obstacle(home).is_none() {
        return Ok(home);
    }

    // Among otherwise equal hosts the home comes last: if it is usable here, it is blocked or the service has failed.
    let failures = |server: &ServerName| service.failures.get(server).map_or(0, |failure| failure.count);
    let fit = |server: &ServerName| companion_fit(state, name, server);
    let usable = candidates.iter().filter(|server| obstacle(server).is_none());
    usable
        .min_by_key(|server| {
            (is_blocked(server), failures(server), fit(server), state.is_on_draining_machine(server), *server == home)
        })
        .ok_or_else(|| candidates.iter().filter_map(obstacle).collect::<Vec<_>>().join(", "))
}

fn reason_to_stay(state: &State, service: &Service, is_outranked: bool) -> Option<&'static str> {
    let home = state.server(&service.home)?;
    let has_failed = home.wanted == Wanted::Running
        && (matches!(home.placement, Placement::Expired(_)) || failure_of(state, &service.home).is_some());
    match service.spec.policy {
        MigrationPolicy::Manual => Some("the policy is manual"),
        MigrationPolicy::FailureRecovery if !service.recovering && !has_failed && !is_outranked => {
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

    // A round can do without a lost replica only once that is proven stopped.
    let replicas =
        state.services().filter_map(|(name, _)| state.replication(name)).flat_map(|record| record.replicas.keys());
    let replicas = replicas.filter_map(|name| {
        let server = state.server(name)?;
        let Placement::Expired(expired) = &server.placement else { return None };
        expired.fence.is_none().then_some((name, server, expired))
    });

    let hosts = state.services().flat_map(|(_, service)| state.unfenced_hosts(service));
    for (name, _, expired) in hosts.chain(replicas) {
        if !planned.insert(name.clone()) {
            continue;
        }
        match (fenced(state, observed, now, name, expired), brake(state, observed, now)) {
            (Fenced::Never, _) => {}
            // The brake also delays the proof, because the proof lets the service fail over.
            (Fenced::In(left), _) | (_, Some((_, left))) => plan.schedule_round(left),
            (Fenced::Yes(proof), None) => {
                plan.commands.push(Command::ProveDead { server: name.clone(), token: expired.token, proof, term });
            }
        }
    }
}
