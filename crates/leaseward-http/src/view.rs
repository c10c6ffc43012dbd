//! Pure conversions from the replicated state to API objects.

pub(crate) mod describe;
pub(crate) mod explain;
pub(crate) mod label;
pub(crate) mod nodes;
pub(crate) mod operation;
pub(crate) mod position;
pub(crate) mod prediction;

use std::collections::BTreeMap;
use std::time::Duration as Span;

use leaseward_state::lease::{Lease, LeaseState};
use leaseward_state::machine::Machine;
use leaseward_state::server::{Placement, Server};
use leaseward_state::session::{Owner, Session};
use leaseward_state::{LeaseName, MachineName, SessionId, State};

use crate::model::{self, Duration};

/// The time until each session expires, by the leader's timers.
pub(crate) type Remaining = BTreeMap<SessionId, Span>;

/// Returns a lease as the API shows it.
#[must_use]
pub(crate) fn lease(state: &State, remaining: &Remaining, name: &LeaseName, lease: &Lease) -> model::Lease {
    let (grant, token) = match &lease.state {
        LeaseState::Held(grant) => (Some(grant), grant.token),
        LeaseState::Delayed { token, .. } => (None, *token),
    };
    let session = grant.and_then(|grant| state.session(grant.session));
    let holder = grant.map(|grant| match (grant.holder.as_str(), session) {
        ("", Some(session)) => session.owner.name().to_owned(),
        (holder, _) => holder.to_owned(),
    });
    model::Lease {
        name: name.to_string(),
        state: if grant.is_some() { model::LeaseState::Held } else { model::LeaseState::Delayed },
        holder,
        host: grant.and_then(|grant| state.session_host(grant.session)).map(ToOwned::to_owned),
        session: grant.map(|grant| grant.session.into()),
        token: token.into(),
        ttl: session.map(|session| Duration::from_millis(session.ttl_ms)),
        remaining: grant.and_then(|grant| remaining.get(&grant.session)).map(|left| (*left).into()),
        held_since: grant.map(|grant| grant.at.into()),
        meta: grant.map(|grant| grant.meta.clone()).unwrap_or_default(),
        waiting: lease
            .waiters
            .iter()
            .map(|waiter| model::Waiter {
                holder: waiter.holder.clone(),
                session: waiter.session.into(),
                priority: waiter.priority,
                since: waiter.queued.into(),
            })
            .collect(),
        version: lease.modified.0,
        created: lease.created.into(),
        modified: lease.modified.into(),
    }
}

/// Returns a session as the API shows it.
#[must_use]
pub(crate) fn session(state: &State, remaining: &Remaining, session: &Session) -> model::Session {
    model::Session {
        id: session.id.into(),
        name: session.owner.name().to_owned(),
        owner: match session.owner {
            Owner::Machine(_) => model::SessionOwner::Machine,
            Owner::Client(_) => model::SessionOwner::Client,
        },
        ttl: Duration::from_millis(session.ttl_ms),
        remaining: remaining.get(&session.id).map(|left| (*left).into()),
        opened: session.opened_at.into(),
        leases: held(&state.held(session)),
        version: session.leases_revision.0,
        leases_revision: session.leases_revision.into(),
    }
}

/// Returns leases with their tokens.
pub(crate) fn held(leases: &[(LeaseName, leaseward_state::FencingToken)]) -> Vec<model::HeldLease> {
    leases.iter().map(|(name, token)| model::HeldLease { name: name.to_string(), token: (*token).into() }).collect()
}

/// Returns a machine as the API shows it.
#[must_use]
pub(crate) fn machine(state: &State, name: &MachineName, machine: &Machine) -> model::Machine {
    let is_assigned = |server: &Server| matches!(&server.placement, Placement::Assigned(at) if at.machine == *name);
    model::Machine {
        name: name.to_string(),
        connected: machine.session.is_some(),
        session: machine.session.map(Into::into),
        since: machine.since.into(),
        cordoned: machine.cordoned.as_ref().map(|cordon| cordon.why.clone()),
        cordon: machine.cordoned.as_ref().map(|cordon| model::ActiveCordon {
            reason: cordon.why.clone(),
            drains: cordon.drains,
            quarantine: cordon.quarantine,
            until: cordon.until.map(Into::into),
        }),
        suspected: machine.suspected.map(Into::into),
        losses: machine.losses.iter().map(|at| (*at).into()).collect(),
        capacity: machine.profile.capacity,
        start_slots: machine.profile.start_slots,
        labels: machine.profile.labels.clone(),
        fence: machine.profile.fence.into(),
        address: machine.profile.address.clone(),
        agent_version: machine.profile.version.clone(),
        servers: state.servers().filter(|(_, server)| is_assigned(server)).map(|(name, _)| name.to_string()).collect(),
        version: machine.modified.0,
        created: machine.created.into(),
        modified: machine.modified.into(),
        outcome: None,
    }
}
