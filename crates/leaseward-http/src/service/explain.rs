//! Explains where a service is active, or what keeps each candidate from hosting it.

use leaseward_core::internal::problems::force_command;
use leaseward_failover::companion_obstacle;
use leaseward_state::service::{MigrationPolicy, Service, ServiceChange};
use leaseward_state::{Event, ServiceName, State};

use super::model::ServicePhase;
use super::view;
use crate::model::{Explanation, Time};
use crate::view::explain::begin;

pub(crate) fn explain(name: &ServiceName, state: &State) -> Option<Explanation> {
    let service = state.service(name)?;
    let service_view = view::service(state, name, service);
    let status = match (service_view.phase, &service.activation) {
        (ServicePhase::Active, Some(at)) => {
            let since = Time::from(at.at);
            format!("is active in {} on {}, granted at {since}, token {}", at.server, at.machine, at.token)
        }
        (ServicePhase::Inactive, _) if state.service_halt(name).is_some() => {
            "is HALTED until an operator acts".to_owned()
        }
        (ServicePhase::Inactive, _) => "is INACTIVE: no server can take it".to_owned(),
        (ServicePhase::Fencing, _) => "is WAITING for fencing: its last host is not proven dead yet".to_owned(),
        (ServicePhase::Deactivating, _) => "is being deactivated".to_owned(),
        (ServicePhase::Activating, _) => "is being activated".to_owned(),
        _ => "is waiting to be activated".to_owned(),
    };
    let mut explanation = begin(state, "service", name.as_str(), format!("{name} {status}."));

    if service_view.phase != ServicePhase::Active {
        explanation.because(service_view.status);
    }
    if service.removing {
        explanation.because("an operator removed the service; it is deleted once it is inactive");
    }
    if let Some(reason) = last_end(state, name, service) {
        explanation.because(reason);
    }
    explanation.because(match service.spec.policy {
        MigrationPolicy::ExactlyOnce => "its policy is exactly-once: it moves whenever its host stops or fails",
        MigrationPolicy::FailureRecovery => "its policy is failure-recovery: it moves only after a failure",
        MigrationPolicy::Manual => "its policy is manual: only an operator moves it",
    });

    candidates(&mut explanation, state, name, service, service_view.phase);
    if let Some(record) = state.replication(name).filter(|_| state.has_position(name)) {
        explanation.because(format!("the next primary must have reached position {}", record.needed()));
    }
    for replica in service_view.replicas {
        let awaited = if replica.awaited { "the round waits for it" } else { "replication" };
        let lag = replica.lag.map_or_else(String::new, |lag| format!(", with a lag of {lag}"));
        explanation.fact(format!("server/{}", replica.server), format!("{awaited}: {}{lag}", replica.status));
    }
    if let Some(force) = force_command(state, name, service) {
        explanation.hint(force, "promote it, and lose the writes that it lacks");
    }

    for (companion, server) in state.companions(name) {
        let place = server.assignment().map_or_else(String::new, |at| format!(" on {}", at.machine));
        let phase = crate::server::view::current_phase(state, companion, server);
        explanation.fact(format!("server/{companion}"), format!("runs with the service: {}{place}", phase.as_str()));
    }

    explanation.hint(format!("leaseward service history {name}"), "show the service's activations");
    Some(explanation)
}

/// Returns why the previous activation ended, if the event history still has it.
fn last_end(state: &State, name: &ServiceName, service: &Service) -> Option<String> {
    state.event_history().rev().take_while(|recorded| recorded.revision > service.created).find_map(|recorded| {
        let Event::Service(event) = &recorded.event else { return None };
        let (ServiceChange::Inactive(reason), Some((host, _))) = (&event.change, &event.host) else { return None };
        (event.service == *name).then(|| format!("it left {host} at {}: {reason}", Time::from(recorded.at)))
    })
}

fn candidates(
    explanation: &mut Explanation,
    state: &State,
    name: &ServiceName,
    service: &Service,
    phase: ServicePhase,
) {
    let host = service.activation.as_ref().map(|at| &at.server);
    for candidate in &state.service_candidates(&service.spec) {
        let subject = format!("server/{candidate}");
        let Some(server) = state.server(candidate) else {
            explanation.fact(subject, "not eligible: no such server is defined");
            continue;
        };

        let (failure, is_ready) = (service.failures.get(candidate), state.ready_host(candidate).is_some());
        let is_blocked = failure.is_some_and(|failure| failure.blocked);
        let may_win = state.replication(name).is_none_or(|it| !it.is_open || it.may_promote(candidate, 0));
        let role = if host == Some(candidate) {
            "the host"
        } else if is_blocked {
            "blocked after a failed deactivate"
        } else if !is_ready || !may_win || state.is_paused(candidate) && *candidate != service.home {
            "not eligible"
        } else {
            "eligible"
        };

        let place = server.assignment().map_or_else(String::new, |at| format!(" on {}", at.machine));
        let paused = if state.is_paused(candidate) { ", paused" } else { "" };
        let label = crate::server::view::current_phase(state, candidate, server).as_str();
        explanation.fact(&subject, format!("{role}: {label}{place}{paused}"));
        if let Some(reason) = companion_obstacle(state, name, candidate) {
            explanation.fact(&subject, reason);
        }
        if let Some(failure) = failure {
            explanation.fact(&subject, format!("recent failures: {}; the last: {}", failure.count, failure.why));
        }

        if !is_ready && phase != ServicePhase::Active {
            explanation.hint(format!("leaseward explain {subject}"), "see why this candidate is not running");
        } else if is_ready && may_win && (phase == ServicePhase::Inactive || is_blocked && host != Some(candidate)) {
            let reason =
                if is_blocked { "try this candidate again, after you fixed `deactivate`" } else { "activate it there" };
            explanation.hint(format!("leaseward service move {name} --to {candidate}"), reason);
        }
    }
}
