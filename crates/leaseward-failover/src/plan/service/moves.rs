//! The leader's planned moves of services, such as those of a drain.
//!
//! Invariant: an active service is interrupted only for a target that can take it now.

use leaseward_state::server::Server;
use leaseward_state::service::{Duty, MigrationPolicy, ReplicaAction};
use leaseward_state::{Command, ServerName, ServiceName, State, Term};

use crate::placement::companions::{CompanionFit, companion_fit, wanted_companions};
use crate::plan::Plan;

/// The next step in moving a service off its host.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "it is only returned")]
pub(crate) enum HandOver {
    Propose(Command),
    /// The service is changing its state, or a target is running `follow`.
    InProgress,
    /// The reason, which contains no output of a command.
    Impossible(String),
}

/// Plans a move off the current host that loses no write. It is rolled back if the target does not catch up.
pub(crate) fn hand_over(state: &State, service: &ServiceName, term: Term) -> HandOver {
    let fit = |host: &ServerName| companion_fit(state, service, host);
    match hand_over_where(state, service, term, |host| fit(host) == CompanionFit::Healthy) {
        // The move must not take down companions that can run where they are.
        HandOver::Impossible(_) => {
            let worst = state.service_holder(service).map(fit).max(Some(CompanionFit::Degraded));
            hand_over_where(state, service, term, |host| Some(fit(host)) <= worst)
        }
        step => step,
    }
}

/// As [`hand_over`], to a server that `is_suitable` accepts.
pub(crate) fn hand_over_where(
    state: &State,
    name: &ServiceName,
    term: Term,
    is_suitable: impl Fn(&ServerName) -> bool,
) -> HandOver {
    let Some(service) = state.service(name).filter(|_| state.service_holder(name).is_some()) else {
        return HandOver::Impossible("it is not active".into());
    };
    if service.activation.as_ref().is_none_or(|at| at.active_since.is_none() || at.ending.is_some()) {
        return HandOver::InProgress;
    }
    if let Some((companion, _)) = wanted_companions(state, name).iter().find(|(_, it)| it.paused.is_some()) {
        return HandOver::Impossible(format!("its companion {companion} is paused"));
    }

    // A replica that is still running `follow` may soon be a successor, so the lack of one is not final.
    let mut replicas = state.replication(name).into_iter().flat_map(|record| &record.replicas);
    let is_joining = replicas
        .any(|(server, it)| matches!(it.duty, Some(Duty::Follow(_))) && it.error.is_none() && is_suitable(server));
    match state.successor(name, is_suitable) {
        Ok(to) => HandOver::Propose(ReplicaAction::HandOver { to, seen: service.modified, term }.on(name)),
        Err(_) if is_joining => HandOver::InProgress,
        Err(reason) => HandOver::Impossible(reason),
    }
}

/// Returns why a drain must not move a server yet: it is a primary, and a replica should take over first.
pub(crate) fn drain_obstacle(state: &State, server: &ServerName) -> Option<String> {
    let is_replica = |other: &ServerName| state.ready_host(other).is_some() && !state.is_on_draining_machine(other);
    let (name, _) = state.services().find(|(name, service)| {
        let origin = state.replication(name).and_then(|record| Some(&record.switchover.as_ref()?.from.server));
        state.has_position(name)
            && origin.or_else(|| state.service_holder(name)) == Some(server)
            && service.spec.policy != MigrationPolicy::Manual
            && state.service_candidates(&service.spec).iter().any(is_replica)
    })?;
    Some(match hand_over(state, name, Term(0)) {
        HandOver::Impossible(reason) => format!("service {name} cannot leave it: {reason}"),
        _ => format!("waiting for service {name} to leave it"),
    })
}

/// Returns why a drain must not stop a follower yet: its primary would have too few, which blocks synchronous writes.
pub(crate) fn follower_obstacle(state: &State, server: &ServerName) -> Option<String> {
    state.services().find_map(|(name, service)| {
        let added = state.service_extension(name).filter(|extension| extension.follow.is_some())?;
        let (primary, candidates) = (state.service_holder(name)?, state.service_candidates(&service.spec));
        // With two candidates, a default of 1 would keep both machines from ever being drained.
        let required = added.min_followers.map_or(usize::from(candidates.len() > 2), |count| count as usize);
        let replica = state.replication(name)?.replicas.get(server)?;
        let is_useful = state.ready_host(server).is_some() && replica.error.is_none() && replica.fault.is_none();

        // Of several followers that are being drained, the first by name goes, so that they do not wait for each other.
        let remains = |other: &&ServerName| {
            let machine = state.ready_host(other).and_then(|at| state.machine(&at.machine));
            machine.is_some_and(|machine| machine.suspected.is_none())
                && state.is_following(name, other)
                && (!state.is_on_draining_machine(other) || *other > server)
        };
        let left = candidates.iter().filter(|other| *other != primary).filter(remains).count();
        (is_useful && primary != server && candidates.contains(server) && left < required).then(|| {
            format!(
                "service {name} would be left with {left} of the {required} healthy replicas that `min_followers` \
                 requires: bring another replica back, or accept that with `leaseward server stop {server}`"
            )
        })
    })
}

/// Moves services off draining machines, and off hosts whose stop waits for that. Call it after the servers are
/// planned.
pub(crate) fn drain_services(plan: &mut Plan, state: &State, term: Term) {
    for (name, service) in state.services() {
        let must_leave = |host: &ServerName| {
            let is_stopping = state.has_position(name) && !state.server(host).is_some_and(Server::is_staying);
            state
                .server(host)
                .and_then(Server::assignment)
                .is_some_and(|at| is_stopping && at.status.is_started() || state.is_on_draining_machine(host))
        };
        let Some(at) = service.activation.as_ref().filter(|at| must_leave(&at.server)) else {
            continue;
        };

        // That move may take the host along, and then deactivates the service itself.
        let leaves_machine = |command: &Command| {
            let Command::Relocate { server, .. } = command else { return false };
            state.server(server).and_then(Server::assignment).is_some_and(|from| from.machine == at.machine)
        };
        // The other policies wait for a host that can move.
        let moves = service.spec.policy == MigrationPolicy::ExactlyOnce || plan.waiting.contains_key(&at.server);
        if moves
            && !plan.commands.iter().any(leaves_machine)
            && let HandOver::Propose(command) = hand_over(state, name, term)
            && !plan.commands.contains(&command)
        {
            plan.commands.push(command);
        }
    }
}
