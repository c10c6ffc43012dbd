//! Renders services and their predicted moves.
//!
//! Invariant: a reason comes last in its string, because a restricted reader's copy ends where program output begins.

use std::collections::BTreeSet;

use leaseward_failover::plan::service::next_host;
use leaseward_failover::predict::settled_state;
use leaseward_state::service::Service;
use leaseward_state::{Command, ServiceName, State};

use super::model::{self, ServiceFailure, ServicePhase};
use super::replicas;
use super::spec::ServiceFile;
use crate::model::Prediction;

pub(crate) fn service(state: &State, name: &ServiceName, service: &Service) -> model::Service {
    let (at, (phase, status)) = (service.activation.as_ref(), status(state, name, service));
    let mut failures: Vec<_> = service.failures.iter().collect();
    failures.sort_by_key(|(_, failure)| failure.token);
    let failures = failures.into_iter().map(|(server, failure)| ServiceFailure {
        server: server.to_string(),
        token: failure.token.map(Into::into),
        count: failure.count,
        blocked: failure.blocked,
        why: failure.why.clone(),
    });
    model::Service {
        name: name.to_string(),
        version: service.version,
        phase,
        status,
        server: at.map(|at| at.server.to_string()),
        machine: at.map(|at| at.machine.to_string()),
        token: at.map(|at| at.token.into()),
        since: at.map(|at| at.at.into()),
        removing: service.removing,
        failures: failures.collect(),
        replicas: replicas::replicas(state, name),
        spec: ServiceFile::from_stored(name.as_str(), &service.spec, state.service_extension(name)),
    }
}

/// Returns a warning for each service that is down because of a failure or a blocked round, and for failing replicas.
pub(crate) fn warnings(state: &State) -> impl Iterator<Item = String> {
    state.services().flat_map(|(name, service)| {
        let (phase, why) = status(state, name, service);
        let force = replicas::force_command(state, name, service);
        let has_failed = service.recovering || service.failures.contains_key(&service.home) || force.is_some();
        let force = force.filter(|_| phase == ServicePhase::Inactive);
        let fix = force.map_or_else(String::new, |force| format!("; to accept a loss of writes, run `{force}`"));
        let down = (phase == ServicePhase::Fencing || phase != ServicePhase::Active && has_failed)
            .then(|| format!("service {name} is not active: {why}{fix}"));
        down.into_iter().chain(replicas::warnings(state, name, service))
    })
}

pub(crate) fn status(state: &State, name: &ServiceName, service: &Service) -> (ServicePhase, String) {
    if let Some((server, ..)) = state.unfenced_hosts(service).next() {
        return (ServicePhase::Fencing, format!("waiting until {server} is fenced"));
    }
    let Some(at) = &service.activation else {
        let round = state.replication(name).filter(|it| it.is_open && state.service_halt(name).is_none());
        return match next_host(state, name, service) {
            Ok(server) => (ServicePhase::Pending, format!("the next attempt is on {server}")),
            Err(why) if round.is_some_and(replicas::makes_progress) => (ServicePhase::Pending, why),
            Err(why) => (ServicePhase::Inactive, why),
        };
    };
    let server = &at.server;
    match &at.ending {
        _ if at.fencing => (ServicePhase::Fencing, format!("killing {server} because deactivate failed")),
        Some(why) => {
            let wait = state.deactivation_blocker(name).map(|companion| format!(" once {companion} has stopped"));
            (ServicePhase::Deactivating, format!("deactivating on {server}{}: {why}", wait.unwrap_or_default()))
        }
        None if at.claim.is_none() => (ServicePhase::Pending, format!("waiting for {server} and its agent")),
        None if at.active_since.is_none() => (ServicePhase::Activating, format!("activating on {server}")),
        None => (ServicePhase::Active, format!("active on {server}")),
    }
}

/// Adds a command's effects on services to the summary of its prediction.
pub(crate) fn predict(mut prediction: Prediction, before: &State, command: &Command) -> Prediction {
    let Some(after) = settled_state(before, command) else { return prediction };
    for (name, effect) in effects(before, &after) {
        prediction.sentence.extend(["; service ", name.as_str(), " would ", &effect]);
    }
    prediction
}

/// Returns each service that differs, with the words that complete "it would".
pub(crate) fn effects<'a>(before: &'a State, after: &'a State) -> Vec<(&'a ServiceName, String)> {
    let mut effects = Vec::new();
    let names: BTreeSet<_> = before.services().chain(after.services()).map(|(name, _)| name).collect();
    for name in names {
        let [old, new] = [before, after].map(|state| state.service(name)?.activation.as_ref());
        let effect = match (after.service(name).map(|service| status(after, name, service)), old, new) {
            (None, ..) => "be removed".to_owned(),
            (Some((ServicePhase::Active, _)), Some(old), Some(new)) if old.token == new.token => continue,
            (Some((ServicePhase::Active, _)), Some(old), Some(new)) if old.server != new.server => {
                format!("move from {} to {}", old.server, new.server)
            }
            (Some((ServicePhase::Active, _)), _, Some(new)) => format!("be activated on {}", new.server),
            (now, ..) if now == before.service(name).map(|service| status(before, name, service)) => continue,
            (Some((_, why)), ..) => format!("not be active ({why})"),
        };
        effects.push((name, effect));
    }
    effects
}
