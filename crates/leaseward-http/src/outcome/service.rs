//! The outcome of moving or defining a service.

use leaseward_state::Code;

use crate::model::{ActionOutcome, ReplicaPhase, Service, ServiceFailure, ServicePhase};

/// Returns the outcome of a move to the server `to`. A move clears the failures there, so any that remains is its own.
#[must_use]
pub fn moved(service: &Service, to: &str) -> ActionOutcome {
    let failure = service.failures.iter().find(|failure| failure.server == to);
    activation(service, Some(to), failure)
}

/// Returns the outcome of applying a spec, which has failed once it fails twice on one server. The `earlier` failures
/// do not count.
#[must_use]
pub fn defined(service: &Service, earlier: &[ServiceFailure]) -> ActionOutcome {
    let failure = service.failures.iter().find(|failure| failure.count > 1 && !earlier.contains(failure));
    activation(service, None, failure)
}

fn activation(service: &Service, target: Option<&str>, failure: Option<&ServiceFailure>) -> ActionOutcome {
    let Service { name, status, .. } = service;
    let failing = service.replicas.iter().filter(|replica| replica.phase == ReplicaPhase::Failing);
    let warnings: Vec<_> = failing.map(|replica| format!("{name} on {}: {}", replica.server, replica.status)).collect();

    let outcome = match service.phase {
        ServicePhase::Active if target.is_none() || target == service.server.as_deref() => {
            ActionOutcome::done(format!("{name} is {status}"))
        }
        // A service may be defined before any of its candidates runs.
        ServicePhase::Inactive if target.is_none() && service.failures.is_empty() && warnings.is_empty() => {
            ActionOutcome::done(format!("{name} is inactive: {status}"))
        }
        phase if failure.is_some() || matches!(phase, ServicePhase::Active | ServicePhase::Inactive) => {
            let place = target.unwrap_or("any candidate");
            ActionOutcome::failed(
                Code::ServiceFailed,
                format!("{name} was not activated on {place}; its status: {status}"),
            )
            .because(failure.map(|failure| format!("{}: {}", failure.server, failure.why)))
            .hint(format!("leaseward service history {name}"), "show what happened")
        }
        _ => ActionOutcome::running(format!("{name}: {status}")),
    };
    outcome.warn(warnings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::OperationPhase::{Done, Failed, Running};

    /// Returns a service on `server`, with a failure count for each of `failures`.
    fn service(phase: &str, server: &str, failures: &[(&str, u32)]) -> Service {
        let failures = failures
            .iter()
            .map(|(server, count)| json!({ "server": server, "count": count, "blocked": false, "why": "exit 3" }));
        let service = json!({
            "name": "queue", "version": 1, "phase": phase, "status": phase, "server": server, "removing": false,
            "failures": failures.collect::<Vec<_>>(),
            "spec": { "candidates": ["a", "b"], "activate": ["true"], "deactivate": ["true"] },
        });
        serde_json::from_value(service).unwrap()
    }

    #[test]
    fn move_is_done_only_when_the_target_is_active() {
        for (now, phase) in [
            (service("deactivating", "a", &[("a", 2)]), Running),
            (service("activating", "b", &[]), Running),
            (service("active", "b", &[("a", 2)]), Done),
            (service("active", "a", &[]), Failed),
            (service("inactive", "a", &[]), Failed),
        ] {
            assert_eq!(moved(&now, "b").phase, phase, "{now:?}");
        }
        let failed = moved(&service("activating", "a", &[("b", 1)]), "b");
        assert_eq!((failed.phase, failed.because), (Failed, vec!["b: exit 3".to_owned()]));
    }

    #[test]
    fn new_spec_fails_after_a_second_failure_on_one_server() {
        let twice = service("pending", "a", &[("a", 2)]);
        assert_eq!(defined(&service("pending", "a", &[("a", 1)]), &[]).phase, Running);
        assert_eq!((defined(&twice, &[]).phase, defined(&twice, &twice.failures).phase), (Failed, Running));
        assert_eq!(defined(&service("inactive", "a", &[]), &[]).phase, Done);
    }
}
