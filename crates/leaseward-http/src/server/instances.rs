//! Describes a per-machine server by its instances: its phase and its explanation.

use leaseward_core::internal::problems::halt;
use leaseward_failover::{InstanceRollout, InstanceSet};
use leaseward_state::server::{Server, Wanted, is_serving, restart_count};
use leaseward_state::text::counted;
use leaseward_state::{Refusal, ServerName, State};

use super::model::{
    ServerPhase, {self},
};
use super::view;
use crate::model::Explanation;
use crate::view::explain::begin;

/// Returns any server as the API shows it. A per-machine server sums up its instances.
pub(crate) fn server(state: &State, name: &ServerName, server: &Server) -> model::Server {
    let shown = view::server(state, name, server);
    let Some(set) = InstanceSet::of(state, name) else { return shown };
    let (phase, status) = summary(state, &set);
    let pauses: Option<Vec<_>> = set.rows.iter().map(|&(_, server, _)| state.pause_of(server)).collect();
    model::Server {
        phase,
        status,
        paused: pauses.and_then(|all| all.first().copied()).map(Into::into).or(shown.paused),
        restarts: set.rows.iter().map(|row| restart_count(state, row.0)).fold(0, u32::saturating_add),
        instances: set.rows.iter().map(|row| row.0.to_string()).collect(),
        ..shown
    }
}

fn summary(state: &State, set: &InstanceSet<'_>) -> (ServerPhase, String) {
    let is_wanted = state.server(set.name).is_some_and(|it| it.wanted == Wanted::Running);
    let is_off = !is_wanted && set.rows.iter().all(|(_, server, _)| server.wanted == Wanted::Stopped);
    let worst = set
        .live()
        .filter(|(name, server, _)| view::current_phase(state, name, server) != ServerPhase::Running)
        .max_by_key(|(name, server, _)| view::current_phase(state, name, server));
    let (phase, detail) = match (set.rollout(), worst) {
        _ if is_off
            && set
                .rows
                .iter()
                .all(|(name, server, _)| view::current_phase(state, name, server) == ServerPhase::Stopped) =>
        {
            (ServerPhase::Stopped, None)
        }
        _ if is_off => (ServerPhase::Stopping, None),
        (InstanceRollout::Halted(at), _) => (ServerPhase::Failed, Some(format!("the rollout is {}", halt(state, &at)))),
        (InstanceRollout::Running(step) | InstanceRollout::Blocked(step), _) => (ServerPhase::Restarting, Some(step)),
        (_, Some((name, server, _))) => (
            view::current_phase(state, name, server),
            Some(format!("{name}: {}", view::server(state, name, server).status)),
        ),
        _ if set.missing().iter().any(|(_, reason)| reason.is_none()) => (ServerPhase::Starting, None),
        _ if set.live().next().is_none() => (ServerPhase::Unplaced, None),
        _ => (ServerPhase::Running, None),
    };

    let running = set.rows.iter().filter(|(name, ..)| state.ready_host(name).is_some()).count();
    let outdated = set.rows.iter().filter(|(.., instance)| instance.status.is_outdated).count();
    let mut parts = vec![format!("{running} of {} running", counted(set.rows.len(), "instance"))];
    parts.extend((outdated > 0).then(|| format!("{outdated} to update")).into_iter().chain(detail));
    (phase, parts.join("; "))
}

/// Explains a per-machine server. `None` for any other.
pub(crate) fn explain(state: &State, name: &ServerName) -> Option<Explanation> {
    let set = InstanceSet::of(state, name)?;
    let (phase, status) = summary(state, &set);
    let mut explanation = begin(state, "server", name.as_str(), format!("{name} runs once per machine: {status}."));

    for (name, server, instance) in &set.rows {
        let queued = if instance.status.is_outdated { ", to be updated" } else { "" };
        explanation
            .fact(name, format!("version {}{queued}; {}", server.version, view::server(state, name, server).status));
    }
    for (machine, reason) in set.missing() {
        explanation
            .fact(machine, reason.map_or_else(|| "no instance yet".into(), |reason| format!("not eligible: {reason}")));
    }

    match set.rollout() {
        _ if phase == ServerPhase::Stopped => {
            explanation.hint(format!("leaseward server start {name}"), "start all instances");
        }
        InstanceRollout::Halted(at) => {
            explanation.hint(format!("leaseward server logs {at}"), "see why the instance failed");
            explanation.hint("leaseward server apply -f FILE", "roll out a corrected spec, or the previous one");
            explanation.hint(format!("leaseward server start {name}"), "continue with this spec");
        }
        InstanceRollout::Blocked(_) => {
            explanation.hint("leaseward service move SERVICE --to SERVER", "move the service");
        }
        InstanceRollout::Running(_) => {
            explanation.hint(format!("leaseward server stop {name}.MACHINE"), "skip an instance that does not recover");
        }
        InstanceRollout::Idle => {}
    }
    explanation.hint(format!("leaseward explain server/{name}.MACHINE"), "explain one instance");
    Some(explanation)
}

/// Returns the instance that answers a health probe of a per-machine server: that of `machine`, or else a healthy one.
pub(crate) fn probe_target<'a>(state: &'a State, name: &ServerName, machine: Option<&str>) -> Option<&'a ServerName> {
    let all = state.instances(name).into_iter();
    Some(
        all.min_by_key(|(name, _, instance)| (Some(instance.machine.as_str()) != machine, !is_serving(state, name)))?.0,
    )
}

/// Refuses an action on a per-machine server that applies to one process only.
pub(crate) fn check_single(state: &State, name: &ServerName, verb: &str) -> Result<(), Refusal> {
    if !state.is_per_machine(name) {
        return Ok(());
    }
    Err(Refusal::Invalid(format!("{verb} needs one running instance of the per-machine server: name {name}.MACHINE")))
}
