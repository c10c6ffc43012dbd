//! Explains a lease's holder, waiters and delay.

use leaseward_state::lease::LeaseState;
use leaseward_state::session::Owner;
use leaseward_state::{LeaseName, SessionId, State};

use super::begin;
use crate::model::{Duration, Explanation, Time};
use crate::view::{self, Remaining};

/// Explains a lease: its holder, its waiters, and why it cannot be acquired.
pub(crate) fn lease(state: &State, remaining: &Remaining, name: &LeaseName) -> Explanation {
    let Some(stored_lease) = state.lease(name) else {
        let mut explanation = begin(state, "lease", name.as_str(), format!("{name} is free."));
        explanation.because("the lease has no holder, no waiters and no lock delay");
        return explanation;
    };

    let lease_view = view::lease(state, remaining, name, stored_lease);
    let holder = lease_view.holder.clone().unwrap_or_default();
    let mut explanation = match &stored_lease.state {
        LeaseState::Held(grant) => {
            let since = Time::from(grant.at);
            let sentence = format!("{name} is held by {holder} since {since}, token {}.", grant.token);
            let mut explanation = begin(state, "lease", name.as_str(), sentence);
            if let Some(session) = state.session(grant.session) {
                let owner = match &session.owner {
                    Owner::Machine(machine) => format!("machine {machine}"),
                    Owner::Client(client) => format!("client {client}{}", on_host(state, session.id)),
                };
                let ttl = Duration::from_millis(session.ttl_ms);
                explanation.because(format!("session {} of {owner} is open; its time to live is {ttl}", session.id));
            }
            if let Some(left) = lease_view.remaining {
                explanation.because(format!("unless renewed, the session expires in {left}"));
            }
            explanation
        }
        LeaseState::Delayed { token, delay_ms } => {
            let sentence = format!("{name} has no holder, but cannot be acquired yet.");
            let mut explanation = begin(state, "lease", name.as_str(), sentence);
            explanation.because(format!("the grant with token {token} ended without a release"));
            match delay_ms {
                0 if state.service_of(name).is_some() => {
                    explanation.because("the service's host must first be proven dead");
                }
                0 => explanation.because("the lease belongs to a server whose last instance must first be proven dead"),
                delay => explanation.because(format!(
                    "the leader waits {} before granting the lease again",
                    Duration::from_millis(*delay)
                )),
            }
            explanation
        }
    };

    for (i, waiter) in stored_lease.waiters.iter().enumerate() {
        let text = format!(
            "waiting{} since revision {}, position {} in the queue",
            on_host(state, waiter.session),
            waiter.queued,
            i + 1
        );
        explanation.fact(&waiter.holder, text);
    }

    if let Some(service) = state.service_of(name) {
        explanation.hint(format!("leaseward explain service/{service}"), "explain the lease's service");
        return explanation;
    }
    match name.as_str().strip_prefix("server/") {
        Some(server) => explanation.hint(format!("leaseward explain server/{server}"), "explain the lease's server"),
        None if stored_lease.grant().is_some() => {
            explanation.hint(
                format!("leaseward lease revoke {name}"),
                "revoke the lease; the next holder must wait out the current holder's time to live",
            );
        }
        None => {}
    }
    explanation
}

fn on_host(state: &State, session: SessionId) -> String {
    state.session_host(session).map_or_else(String::new, |host| format!(" on {host}"))
}
