//! The transitions of one activation, made on a copy of its service.
//!
//! Invariants: every change emits an event. A report applies only to the start attempt that was claimed.

use std::sync::Arc;

use crate::event::Event;
use crate::failure::Failure;
use crate::limits::{SERVICE_BLOCKED_AFTER, SERVICE_STABLE_MS, STABLE_AFTER_MS};
use crate::name::{ServerName, ServiceName};
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::server::apply::truncate;
use crate::service::guard::ServiceGuard;
use crate::service::{Service, ServiceChange, ServiceEvent, ServiceReport, ServiceSpec};
use crate::token::ClusterMillis;

/// A changed copy of a service, with the events that describe the change.
pub(super) struct Edit {
    pub(super) name: ServiceName,
    pub(super) service: Service,
    /// Stored only from feature level 22.
    pub(super) guard: ServiceGuard,
    pub(super) events: Vec<Event>,
    /// For how long the current spec had been active before this change, in milliseconds.
    active_ms: Option<u64>,
    was_untried: bool,
    now: ClusterMillis,
}

impl Edit {
    pub(super) fn new(name: &ServiceName, mut service: Service, mut guard: ServiceGuard, now: ClusterMillis) -> Self {
        let healthy = service.activation.as_ref().filter(|activation| activation.ending.is_none());
        let active_ms =
            healthy.and_then(|activation| activation.active_since).map(|since| now.0.saturating_sub(since.0));
        if active_ms >= Some(SERVICE_STABLE_MS) {
            service.failures.retain(|_, failure| failure.blocked);
            guard.clear_crashes();
        }
        let was_untried = guard.is_untried;
        // Unless this change shows otherwise.
        guard.is_untried &= active_ms.is_none();
        Self { name: name.clone(), service, guard, events: Vec::new(), active_ms, was_untried, now }
    }

    pub(super) fn emit(&mut self, change: ServiceChange) {
        let host = self.service.activation.as_ref().map(|activation| (activation.server.clone(), activation.token));
        self.events.push(Event::Service(Box::new(ServiceEvent { service: self.name.clone(), host, change })));
    }

    /// Adds the outcome of a round to the history. The service has no activation then.
    pub(super) fn emit_round_outcome(&mut self, outcome: &str) {
        self.emit(ServiceChange::Inactive(truncate(&outcome.into())));
    }

    pub(super) fn outdated(&self) -> Refusal {
        Refusal::Outdated(format!("service/{} or its host has changed", self.name))
    }

    pub(super) fn redefine(&mut self, spec: &ServiceSpec, candidates: &[ServerName], is_same_extension: bool) {
        debug_assert!(!spec.candidates.is_empty(), "a validated spec has a candidate");

        if is_same_extension && *self.service.spec == *spec {
            return;
        }

        // The failures of the old spec say nothing about the new one.
        self.service.spec = Arc::new(spec.clone());
        self.service.version += 1;
        self.service.failures.clear();
        self.guard = ServiceGuard::for_new_spec();
        if !candidates.contains(&self.service.home) {
            self.service.home = candidates.first().unwrap_or(&spec.candidates[0]).clone();
        }
        self.emit(ServiceChange::Defined(self.service.version));

        match &mut self.service.activation {
            Some(activation) if !candidates.contains(&activation.server) => {
                self.deactivate(&"its host is no longer a candidate".into());
            }
            Some(activation) if activation.spec.activates_alike(spec) => {
                activation.spec = Arc::clone(&self.service.spec);
            }
            _ => self.deactivate(&"its spec changed".into()),
        }
    }

    pub(super) fn report(&mut self, attempt: u32, report: &ServiceReport) -> Result<(), Refusal> {
        // Once the host is being killed, only its proof of death ends the activation.
        let outdated = self.outdated();
        let Some(activation) = self.service.activation.as_mut().filter(|activation| !activation.fencing) else {
            return Err(outdated);
        };
        let (is_activating, is_ending) = (activation.active_since.is_none(), activation.ending.is_some());

        match report {
            ServiceReport::Claim if activation.claim.is_none() => {
                activation.claim = Some(attempt);
                self.emit(ServiceChange::Activating);
            }
            _ if activation.claim != Some(attempt) => return Err(outdated),
            // The reply to the first claim was lost.
            ServiceReport::Claim if is_activating => {}
            ServiceReport::Activated if is_activating => {
                activation.active_since = Some(self.now);
                self.emit(ServiceChange::Activated);
            }
            // `activate` was never executed, so there is nothing to deactivate.
            ServiceReport::NotStarted(reason) if is_activating => {
                self.service.recovering |= !is_ending;
                self.count_failure(reason);
                self.finish(reason);
            }
            ServiceReport::ActivateFailed(reason) if !is_ending => {
                // An agent that has restarted cannot know that the check passed earlier.
                self.guard.is_untried = self.was_untried && self.active_ms < Some(SERVICE_STABLE_MS);
                self.fail(reason);
            }
            ServiceReport::Unhealthy(reason) if !is_ending => self.fail(reason),
            ServiceReport::Deactivated if is_ending => self.finish(&"deactivate succeeded".into()),
            // The service may still be active, and only killing the host is sure to end it.
            ServiceReport::DeactivateFailed(reason) if is_ending => self.fence(reason),
            ServiceReport::HostExited if is_ending => self.finish(&"its host exited".into()),
            // The service died with its host. The grant remains, for the host's next start attempt to claim.
            ServiceReport::HostExited => {
                (activation.claim, activation.active_since) = (None, None);
                self.emit(ServiceChange::HostExited);
                self.host_crashed();
            }
            _ => return Err(outdated),
        }
        Ok(())
    }

    /// Blames the spec for a crash of the host, unless the service had been active for a while.
    pub(super) fn host_crashed(&mut self) {
        if let Some(activation) = self.service.activation.as_ref().filter(|_| self.active_ms < Some(STABLE_AFTER_MS)) {
            self.guard.is_untried = self.was_untried;
            self.guard.host_crashed(&activation.server);
        }
    }

    pub(super) fn time_out(&mut self, is_host_ready: bool) -> Result<(), Refusal> {
        match &self.service.activation {
            Some(activation) if activation.claim.is_none() && is_host_ready => {
                let advice = "upgrade it if it is of an earlier release; a control script cannot host services";
                self.fail(&format!("the agent on {} did not accept the grant: {advice}", activation.machine).into());
            }
            Some(activation) if activation.claim.is_none() => {
                self.fail(&"its host did not become ready in time".into());
            }
            Some(activation) if activation.ending.is_some() && !activation.fencing => {
                self.fence(&"the agent did not deactivate it in time".into());
            }
            _ => return Err(self.outdated()),
        }
        Ok(())
    }

    /// Asks the agent to deactivate the service. An unclaimed grant ends at once.
    pub(super) fn deactivate(&mut self, reason: &Failure) {
        match &mut self.service.activation {
            Some(activation) if activation.claim.is_none() || SafetyRule::ServiceDeactivate.is_disabled() => {
                self.finish(reason);
            }
            Some(activation) if activation.ending.is_none() => {
                activation.ending = Some(truncate(reason));
                self.emit(ServiceChange::Deactivating(truncate(reason)));
            }
            _ => {}
        }
    }

    /// Ends the activation. The caller knows that nothing of it runs.
    pub(super) fn finish(&mut self, reason: &Failure) {
        debug_assert!(self.service.activation.is_some(), "an activation ends only once");

        self.emit(ServiceChange::Inactive(truncate(reason)));
        self.service.activation = None;
    }

    fn fail(&mut self, reason: &Failure) {
        self.service.recovering = true;
        self.count_failure(reason);
        self.deactivate(reason);
    }

    fn fence(&mut self, reason: &Failure) {
        if let Some(activation) = &mut self.service.activation {
            debug_assert!(activation.ending.is_some(), "a host is killed only after a request to deactivate");

            activation.fencing = true;
            // A move that kills its host is the operator's doing, and does not repeat itself.
            if self.service.recovering && activation.spec == self.service.spec {
                self.guard.host_killed(&activation.server);
            }
        }
        self.count_failure(reason);
        self.emit(ServiceChange::Fencing(truncate(reason)));
    }

    /// Counts a failure once per activation. That of a replaced spec says nothing about the new one.
    fn count_failure(&mut self, reason: &Failure) {
        let Some(activation) =
            self.service.activation.as_ref().filter(|activation| activation.spec == self.service.spec)
        else {
            return;
        };
        let failure = self.service.failures.entry(activation.server.clone()).or_default();
        if failure.token.replace(activation.token) != Some(activation.token) {
            failure.count = failure.count.saturating_add(1);
        }
        failure.why = truncate(reason);
        failure.blocked =
            activation.fencing && (activation.active_since.is_none() || failure.count >= SERVICE_BLOCKED_AFTER);
    }
}
