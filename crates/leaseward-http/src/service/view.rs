//! Renders services and their predicted moves.
//!
//! Invariant: a reason comes last in its string, because a restricted reader's copy ends where program output begins.

use std::collections::BTreeSet;

use leaseward_core::internal::problems::{ServiceStage, service_status};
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
        why: failure.why.to_string(),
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
        outcome: None,
    }
}

pub(crate) fn status(state: &State, name: &ServiceName, service: &Service) -> (ServicePhase, String) {
    let (stage, reason) = service_status(state, name, service);
    let phase = match stage {
        ServiceStage::Inactive => ServicePhase::Inactive,
        ServiceStage::Pending => ServicePhase::Pending,
        ServiceStage::Activating => ServicePhase::Activating,
        ServiceStage::Active => ServicePhase::Active,
        ServiceStage::Deactivating => ServicePhase::Deactivating,
        ServiceStage::Fencing => ServicePhase::Fencing,
    };
    (phase, reason)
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
            (Some((_, reason)), ..) => format!("not be active ({reason})"),
        };
        effects.push((name, effect));
    }
    effects
}
