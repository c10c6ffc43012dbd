//! Explains whether a machine is connected and accepts work, and what runs on it.

use leaseward_core::internal::lockout_repair;
use leaseward_failover::{Obstacles, drain_obstacles};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::machine::Machine;
use leaseward_state::server::{FenceLevel, Placement};
use leaseward_state::session::{Owner, SessionEnd};
use leaseward_state::tls::Enrolment;
use leaseward_state::{Event, MachineName, State, UnixMillis};

use super::begin;
use crate::config::explain::member_text;
use crate::model::{Duration, Explanation, ServerPhase, SyncPhase, Time};
use crate::{config, server, service, view};

pub(crate) fn machine(state: &State, name: &MachineName) -> Option<Explanation> {
    let machine = state.machine(name)?;
    let status = match (machine.session, &machine.cordoned) {
        (None, _) if machine.confirmed_dead => "is DISCONNECTED and confirmed dead",
        (None, _) => "is DISCONNECTED",
        _ if machine.suspected.is_some() => "is UNREACHABLE, but its session has not expired yet",
        _ if state.drain(name).is_some_and(|drain| drain.has_failed) => "is CORDONED: its drain missed the deadline",
        (_, Some(cordon)) if cordon.drains => "is DRAINING: its servers move away, and it accepts no new ones",
        (_, Some(cordon)) if cordon.quarantine => "is QUARANTINED: it gets new servers only as a last resort",
        (_, Some(_)) => "is CORDONED: it accepts no new servers",
        _ if machine.profile.capacity == Some(0) => "is connected, but accepts no servers: its capacity is 0",
        _ if state.disk_fault(name).is_some() => "has a DISK FAULT: it gets new servers only as a last resort",
        _ => "is connected and accepts servers",
    };

    let mut explanation = begin(state, "machine", name.as_str(), format!("{name} {status}."));
    drain(&mut explanation, state, name, machine);
    connection(&mut explanation, state, name, machine);
    restrictions(&mut explanation, state, name, machine);
    servers(&mut explanation, state, name, machine);
    other_work(&mut explanation, state, name, machine);
    labels(&mut explanation, state, name);
    explanation.hint(format!("leaseward events --for machine/{name}"), "show the machine's events");
    Some(explanation)
}

fn drain(explanation: &mut Explanation, state: &State, name: &MachineName, machine: &Machine) {
    if machine.cordoned.as_ref().is_some_and(|cordon| cordon.drains) {
        for obstacle in drain_obstacles(state, &Obstacles::new(state), name) {
            explanation.because(format!("the drain is waiting for {obstacle}"));
        }
    }
    let Some(drain) = state.drain(name) else { return };
    if drain.has_failed {
        if let Some(obstacles) = state.drain_outcome(name, drain.id).and_then(|(_, it)| it.obstacles.as_ref()) {
            explanation.because(format!("at its deadline, the drain was waiting for {obstacles}"));
        }
        explanation
            .hint(format!("leaseward machine drain {name} -m REASON"), "drain again once the obstacle is removed");
    } else {
        let left = drain.deadline.0.saturating_sub(state.elapsed().0).div_ceil(1_000);
        explanation.fact("drain", format!("op/{} reaches its deadline in about {left}s", drain.id));
    }
}

fn connection(explanation: &mut Explanation, state: &State, name: &MachineName, machine: &Machine) {
    let since = Time::from(machine.since);
    if let Some(session) = machine.session.and_then(|id| state.session(id)) {
        let ttl = Duration::from_millis(session.ttl_ms);
        explanation
            .because(format!("its agent opened session {} at {since}, with a time to live of {ttl}", session.id));
        explanation.hint(format!("leaseward whatif machine {name} down"), "predict the effect of losing the machine");
    } else {
        let end = state.event_history().rev().find_map(|recorded| match &recorded.event {
            Event::SessionEnded { owner: Owner::Machine(owner), why, .. } if owner == name => {
                (recorded.at == machine.since).then_some(*why)
            }
            _ => None,
        });
        explanation.because(match end {
            Some(SessionEnd::Expired) => format!("its agent stopped renewing, and the session expired at {since}"),
            Some(SessionEnd::Ended) => format!("its session was closed at {since}"),
            _ => format!("it has had no session since {since}"),
        });

        lockout(explanation, state, name);
        if state.generation().0 > 0 && !matches!(end, Some(SessionEnd::Expired | SessionEnd::Ended)) {
            let generation = state.generation().0;
            explanation.because(format!(
                "the cluster was restored as generation {generation}; an agent stays away if it has used a later one, or \
                 another with that number (LW0614)"
            ));
        }
        explanation.hint("leaseward machine check", "run on the machine to find out why its agent does not connect");
    }

    if let Some(at) = machine.suspected {
        explanation.because(format!("its agent had missed two renewals by {}", Time::from(at)));
    }
    if let Some(last) = machine.losses.last() {
        explanation.fact("losses", format!("{} recorded, the last at {}", machine.losses.len(), Time::from(*last)));
    }
    explanation.fact("agent", format!("version {}, fence level {}", machine.profile.version, machine.profile.fence));
}

/// Says if the cluster would refuse the certificate that a disconnected machine reported last.
fn lockout(explanation: &mut Explanation, state: &State, name: &MachineName) {
    let (trust, now) = (&state.tls().trust, UnixMillis(wall_millis()));
    let fault = |enrolment: &Enrolment| {
        let status = enrolment.status.as_ref()?;
        let is_retired = status.issuer.is_some_and(|issuer| trust.authorities().all(|known| known.id != issuer));
        // A node renews its own certificate, even after expiry.
        let renews_itself = enrolment.subject.role.is_node() && trust.current.is_some();
        match (status.expires <= now && !renews_itself, is_retired) {
            (true, _) => Some(format!("expired at {} (LW0421)", Time::from(status.expires))),
            (_, true) => Some("is from a CA that the cluster no longer trusts (LW0420)".to_owned()),
            _ => None,
        }
    };

    // One certificate without a fault makes this `None`: the machine is not locked out.
    let faults: Option<Vec<_>> = state.enrolments_of(name.as_str()).map(fault).collect();
    let was_enrolled = || state.enrolments().any(|enrolment| enrolment.subject.name == *name);
    let Some(reason) =
        faults.and_then(|mut all| all.pop().or_else(|| was_enrolled().then(|| "is revoked (LW0425)".into())))
    else {
        return;
    };
    explanation
        .because(format!("its certificate {reason}: {}", lockout_repair(name.as_str(), trust.current.is_some())));
}

fn restrictions(explanation: &mut Explanation, state: &State, name: &MachineName, machine: &Machine) {
    if let Some(cordon) = &machine.cordoned {
        let until = cordon.until.map_or_else(|| "it is resumed".to_owned(), |until| Time::from(until).to_string());
        explanation.because(format!("placement on it is restricted until {until}: {}", cordon.why));
        explanation.hint(format!("leaseward machine resume {name}"), "allow servers on the machine again");
    }
    if let Some(fault) = state.disk_fault(name) {
        explanation.because(fault);
    }
    if machine.profile.fence == FenceLevel::F0 {
        explanation.because("at fence level F0, it runs only servers and timers with `requires_fence = \"F0\"`");
    }
    if let Some(pause) = &state.policy().maintenance {
        explanation.because(format!("cluster-wide maintenance suspends automatic moves and restarts: {}", pause.why));
        explanation.hint("leaseward maintenance off", "end cluster-wide maintenance");
    }

    if let Some((_, report)) = state.network_reports().find(|(machine, _)| *machine == name) {
        for link in state.service_faults(name, report).values() {
            explanation.because(format!("a service network has a fault: {link}"));
        }
        state.untested_links(name, report).values().for_each(|link| explanation.fact("untested", link.to_string()));
        report.alerts.iter().for_each(|alert| explanation.fact("alert", alert));
    }
}

fn servers(explanation: &mut Explanation, state: &State, name: &MachineName, machine: &Machine) {
    let drains = machine.cordoned.as_ref().is_some_and(|cordon| cordon.drains);
    let (mut is_unfenced, mut weight) = (false, 0);
    for (server, stored_server) in state.servers() {
        let subject = format!("server/{server}");
        match &stored_server.placement {
            Placement::Assigned(at) if at.machine == *name => {
                weight += u64::from(stored_server.spec.weight);
                explanation.fact(&subject, format!("token {}, {}", at.token, server::view::status(&at.status).0));
                if let Some(label) = view::label::missing(&machine.profile.labels, &stored_server.spec.labels) {
                    explanation.fact(&subject, format!("cannot be placed here again without the label {label}"));
                }
            }
            Placement::Expired(at) if at.machine == *name => {
                is_unfenced |= at.fence.is_none();
                explanation.fact(&subject, server::view::server(state, server, stored_server).status);
            }
            _ => continue,
        }
        if drains || server::view::current_phase(state, server, stored_server) != ServerPhase::Running {
            explanation.hint(format!("leaseward explain {subject}"), "see what the server waits for");
        }
    }

    if let Some(capacity) = machine.profile.capacity {
        explanation.fact("capacity", format!("{weight} of {capacity} in use"));
    }

    match (machine.session, is_unfenced) {
        (None, true) => explanation.hint(
            format!("leaseward machine confirm-dead {name}"),
            "only after you verified that it is powered off: let its servers start elsewhere",
        ),
        (None, false) => {
            explanation.hint(format!("leaseward machine rm {name}"), "remove it if it is permanently lost");
        }
        (Some(_), _) => {}
    }
}

fn other_work(explanation: &mut Explanation, state: &State, name: &MachineName, machine: &Machine) {
    for (service, found) in state.services() {
        if found.activation.as_ref().is_some_and(|at| at.machine == *name) {
            explanation.fact(format!("service/{service}"), service::view::service(state, service, found).status);
        }
    }
    for (timer, _) in state.timers() {
        let grant = state.lease(&timer.lease()).and_then(|lease| lease.grant());
        if let Some(grant) = grant.filter(|grant| state.session_machine(grant.session) == Some(name)) {
            explanation.fact(format!("timer/{timer}"), format!("running since {}", Time::from(grant.at)));
        }
    }
    for (set, found) in state.sets() {
        if state.members_of(set, found).any(|(member, _)| member == name) {
            let member = config::view::member(state, set, found, name, machine);
            explanation.fact(format!("config/{set}"), member_text(&member));
            if matches!(member.phase, SyncPhase::Rejected | SyncPhase::Drifted) {
                explanation.hint(format!("leaseward explain config/{set}"), "see how to bring the set back in sync");
            }
        }
    }
}

fn labels(explanation: &mut Explanation, state: &State, name: &MachineName) {
    let Some(shown) = view::label::labels(state, name, Vec::new()) else { return };
    for (key, value) in &shown.labels {
        let source = if shown.overrides.contains_key(key) { "set by an operator" } else { "from the agent's settings" };
        explanation.fact("labels", format!("{key}={value}, {source}"));
    }
    shown.removed.iter().for_each(|key| explanation.fact("labels", format!("{key} was removed by an operator")));
}
