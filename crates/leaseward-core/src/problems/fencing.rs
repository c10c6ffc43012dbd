//! Finds the servers that wait for a proof of death or for a reset, and those that would wait for an operator.

use std::collections::BTreeSet;

use leaseward_raft::Replica;
use leaseward_state::feature::PROOFS;
use leaseward_state::notify::Problem;
use leaseward_state::server::{
    FenceCapability, HookStep, Placement, Server, Survivor, Wanted, fence_error, grace_runs, server_grace_ms,
    stuck_instance,
};
use leaseward_state::{MachineName, ServerName, State};

use super::kinds;
use super::text::and_others;
use crate::server::host::spares_quorum;
use crate::survey::Survey;

/// Returns the problems other than outages.
pub(super) fn find(replica: &Replica, state: &State, survey: &Survey) -> Vec<Problem> {
    let mut problems: Vec<_> = state.servers().flat_map(|(name, server)| risks(state, name, server)).collect();

    let stuck = state.wanted_resets().map(|(machine, _)| machine);
    let machines: BTreeSet<_> = stuck.chain(state.resets().map(|(machine, _)| machine)).collect();
    problems.extend(machines.into_iter().filter_map(|name| {
        let machine = state.machine(name).filter(|machine| machine.session.is_some())?;
        let text = match state.reset(name) {
            Some(reset) if reset.is_fenced => "was cut off by a fence hook, and stays drained until you reboot it",
            _ if !spares_quorum(replica, survey, name.as_str(), &machine.profile.address) => {
                "needs a reset, which would cost the quorum: restore or add a voter, or reboot the machine yourself"
            }
            Some(reset) if reset.is_due => "is being reset; if its fence hook or watchdog fails, reboot it yourself",
            Some(_) => "is being drained, and is reset afterwards",
            None => return None,
        };
        Some(kinds::MACHINE_STUCK.of("machine", name, format!("machine {name} {text}")))
    }));
    problems
}

/// Returns everything that keeps a server from being fenced, now or at its next failover.
#[must_use]
pub fn fencing_problems(state: &State, name: &ServerName, server: &Server) -> Vec<Problem> {
    outage(state, name, server).into_iter().chain(risks(state, name, server)).collect()
}

/// Returns the problem of a server that only a reset or a proof of death can free. A cause comes last, because a
/// restricted reader's copy is cut at a hook's output.
pub(super) fn outage(state: &State, name: &ServerName, server: &Server) -> Option<Problem> {
    let kind = if server.wanted == Wanted::Running { kinds::SERVER_DOWN } else { kinds::SERVER_STUCK };
    let is_connected = |machine: &MachineName| state.machine(machine).is_some_and(|it| it.session.is_some());
    let stuck = stuck_instance(state, name);

    if let Some(stuck) = stuck.filter(|stuck| stuck.needs_reset && is_connected(stuck.machine)) {
        let (machine, why) = (stuck.machine, stuck.why);
        let remedy = match state.reset_obstacle(name) {
            None => format!("unless that ends, the leader drains {machine} and has it switched off or rebooted"),
            Some(obstacle) => format!(
                "repair the storage, or reboot {machine} with `reboot -f`; the leader does not, because {obstacle}"
            ),
        };
        return Some(kind.of(
            "server",
            name,
            format!("server {name} is stuck on {machine}; {remedy}. The cause: {why}"),
        ));
    }

    let Placement::Expired(lost) = &server.placement else { return None };
    let has_grace = grace_runs(state, name) && server_grace_ms(state, name, lost.earned).is_some();
    if lost.fence.is_some() || has_grace || state.pause_of(server).is_some() {
        return None;
    }
    let machine = &lost.machine;
    let text = format!("server {name} has no machine: waiting for proof that its instance on {machine} is dead");
    if !is_connected(machine) {
        return Some(kind.of("server", name, text).then(format!("leaseward machine confirm-dead {machine}")));
    }
    let cause = stuck.map_or_else(String::new, |stuck| format!(". It is stuck at {}: {}", stuck.step, stuck.why));
    let text = format!("{text}; if the agent there cannot release it, remove the cause or reboot {machine}{cause}");
    Some(kind.of("server", name, text))
}

fn risks(state: &State, name: &ServerName, server: &Server) -> Vec<Problem> {
    if !server.spec.hooks.contains_key(&HookStep::Fence) {
        return Vec::from_iter(missing_fence(state, name, server));
    }

    let failure = fence_error(state, name).zip(server.last_machine.as_ref()).map(|(why, machine)| {
        let text = format!("the fence hook of server {name} fails against {machine}, and is retried: {why}");
        kinds::FENCE_HOOK_FAILING.of("server", name, text)
    });
    let notice = (state.feature_level() < PROOFS).then(|| {
        let text = format!(
            "the failover of server {name} now waits for its fence hook, which no `grace` overtakes and for which exit \
             code 4 is no success; test the hook, and add `machine.watchdog` as a second proof"
        );
        kinds::DEFAULT_CHANGES.of("server", name, text)
    });
    failure.into_iter().chain(notice).collect()
}

/// Returns the problem of a server without a fence hook, if only an operator could prove it dead on some machine.
fn missing_fence(state: &State, name: &ServerName, server: &Server) -> Option<Problem> {
    let spec = &server.spec;
    let survivor = spec.survivor().filter(|_| server.wanted == Wanted::Running)?;
    let machines = state
        .machines()
        .filter(|(it, machine)| state.selects(spec, it) && machine.profile.fence >= spec.requires_fence);
    let machines: Vec<_> = machines.collect();

    // A service moves on only once its host is fenced, even if that host never moves.
    let is_host = || state.services().any(|(_, service)| state.service_candidates(&service.spec).contains(name));
    if !(spec.migrates && machines.len() > 1 || is_host()) {
        return None;
    }

    let lacks_watchdog = |earned| spec.effective_grace_ms(earned).is_none();
    let unguarded = machines.iter().filter(|(_, machine)| {
        lacks_watchdog(FenceCapability { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms })
    });
    let unguarded: Vec<_> = unguarded.map(|(machine, _)| *machine).collect();
    let fix = match (&survivor, unguarded.split_first()) {
        (Survivor::Delegated { .. }, _) => "run the program itself or as a `unit`, or add `hooks.fence`".to_owned(),
        (_, Some((first, others))) => {
            format!("add `hooks.fence` to its spec, or set `machine.watchdog` on {}", and_others(first, others.len()))
        }
        (_, None) => {
            let at = server.assignment().filter(|at| lacks_watchdog(at.fence))?;
            format!("run `leaseward server restart {name}`, because it started before {} had a watchdog", at.machine)
        }
    };
    let grace = if spec.grace_ms.is_some() { " and any `grace`" } else { "" };
    let text = format!(
        "a failover of server {name} would wait for an operator, because {survivor} outlives its processes{grace}; {fix}"
    );
    // An upgrade waits for a healthy cluster after each host, and only an upgraded host can get its watchdog.
    Some(Problem { degrades: state.feature_level() >= PROOFS, ..kinds::FENCE_MISSING.of("server", name, text) })
}
