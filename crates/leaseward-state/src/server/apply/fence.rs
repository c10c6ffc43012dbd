//! Expires the assignments of lost machines, and records the proofs that their instances are dead.

use super::marks::mark_stuck;
use super::{edit_marks, require_server, set_placement, store_server, truncate};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::failure::Failure;
use crate::lease::apply::put_lease;
use crate::lease::{GrantEnd, LeaseState};
use crate::machine::Machine;
use crate::name::{MachineName, ServerName};
use crate::policy::Pause;
use crate::refusal::Refusal;
use crate::server::apply::reports::count_failure;
use crate::server::proof::{check_grace, fence_error};
use crate::server::{
    Cause, Destination, Expired, FenceCapability, FenceProof, HookStep, Placement, Server, ServerKind, ServerStatus,
    StuckStep,
};
use crate::state::State;
use crate::state::capability::Orphan;
use crate::token::FencingToken;

impl State {
    /// Pauses the servers that only a proof of death can fence, and returns their names. Call it before
    /// [`State::restored_as`] if commits may be lost: a proof for the machine known here says nothing of a later one.
    pub fn pause_servers_without_grace(&mut self) -> Vec<ServerName> {
        let mut paused = Vec::new();
        for (name, server) in self.clone().servers() {
            let lacks_grace = |machine: &Machine| {
                let level = machine.profile.fence;
                let earned = FenceCapability { level, watchdog_ms: machine.profile.watchdog_ms };
                (level >= server.spec.requires_fence).then(|| server.spec.effective_grace_ms(earned).is_none())
            };

            // Without a known machine that fits, assume the weakest one that does.
            let weakest = FenceCapability { level: server.spec.requires_fence, watchdog_ms: None };
            let any_lacks_grace = self.machines().filter_map(|(_, machine)| lacks_grace(machine)).max();
            if any_lacks_grace.unwrap_or_else(|| server.spec.effective_grace_ms(weakest).is_none()) {
                let mut server = Server::clone(server);
                let why = "lost commits may have moved it: check that it runs on no machine, then resume it".into();
                server.paused = Some(Pause { why, until: None });
                // A pending move would override the pause.
                if let Placement::Unplaced { next } = &mut server.placement {
                    *next = None;
                }
                store_server(self, name, server);
                paused.push(name.clone());
            }
        }
        paused
    }
}

/// Expires an assignment whose machine's session has ended. The instance may still be running.
///
/// A session that ended without expiring may just have been renewed, so the instance's deadline may be a full TTL away.
pub(super) fn expire_server(
    state: &mut State,
    name: &ServerName,
    &Orphan { why, ttl_ms, .. }: &Orphan<'_>,
    events: &mut Vec<Event>,
) {
    let Some(server) = state.server(name) else { return };
    let Placement::Assigned(assignment) = server.placement.clone() else { return };
    let expired = Expired {
        machine: assignment.machine.clone(),
        token: assignment.token,
        earned: assignment.fence,
        wait_ms: if why == GrantEnd::Expired { 0 } else { ttl_ms },
        since: state.revision(),
        cause: if why == GrantEnd::Superseded { Cause::MachineRestarted } else { Cause::MachineLost },
        fence: None,
    };

    // A server may be what brings its machine down, so a loss soon after the placement counts as its failure.
    let mut server = Server::clone(server);
    let age_ms = state.age_ms(assignment.at, assignment.token.revision());
    if why == GrantEnd::Expired && age_ms < state.policy().poison_within_ms {
        let why = format!("the machine was lost {age_ms} ms after the server was placed on it").into();
        count_failure(state, name, &mut server, &assignment, assignment.restarts, &why, true);
    }
    mark_stuck(state, name, &assignment.machine, &assignment.status);
    server.placement = Placement::Expired(expired);
    store_server(state, name, server);

    // No timer reopens a server's lease, whatever the delay. It stays closed until the instance is fenced.
    let lease = name.lease();
    if let Some(mut record) = state.lease(&lease).cloned() {
        record.state = LeaseState::Delayed { token: assignment.token, delay_ms: 0 };
        put_lease(state, &lease, record);
    }
    state.sessions.remove_lease(&lease, assignment.session, state.revision());

    events.push(Event::LeaseEnded { lease, token: assignment.token, why });
    events.push(Event::ServerExpired {
        server: name.clone(),
        machine: assignment.machine,
        token: assignment.token,
        silent_ms: if why == GrantEnd::Expired { ttl_ms } else { 0 },
    });
}

/// Settles an expired server whose last instance is dead and needs no replacement.
pub(crate) fn settle(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    fence: Option<&FenceProof>,
    events: &mut Vec<Event>,
) -> Outcome {
    let outdated = |reason: &str| Refusal::Outdated(format!("server/{name}: {reason}"));
    let Placement::Expired(expired) = require_server(state, name)?.placement.clone() else {
        return Err(outdated("the server has no expired assignment"));
    };
    if expired.token != token {
        return Err(outdated("the server's assignment has changed"));
    }

    check_grace(state, name, fence)?;

    // A recorded proof takes precedence over the leader's, and is in the event history already.
    let Some(proof) = expired.fence.as_ref().or(fence) else {
        return Err(outdated("the previous instance is not fenced yet"));
    };
    if expired.fence.is_none() {
        events.push(Event::ServerFenced { server: name.clone(), token, proof: proof.clone() });
    }
    free_fenced(state, name, &expired, None);
    Ok(Reply::Done)
}

/// Ends the lease of an instance that is proven dead.
pub(super) fn free_fenced(state: &mut State, name: &ServerName, expired: &Expired, next: Option<Destination>) {
    debug_assert!(
        state.server(name).is_some_and(|server| server.last_token == Some(expired.token)),
        "the fenced instance is the server's latest"
    );

    set_placement(state, name, Placement::Unplaced { next });
    state.leases.free(&name.lease());
    state.machines.orders_changed(&expired.machine, state.revision());
}

/// Applies the leader's proof to the instance that it names, unless that instance is already proven dead.
pub(crate) fn prove_dead(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    proof: &FenceProof,
    events: &mut Vec<Event>,
) -> Outcome {
    check_grace(state, name, Some(proof))?;
    match &require_server(state, name)?.placement {
        Placement::Expired(expired) if expired.token == token && expired.fence.is_none() => {
            let expired = Expired { fence: Some(proof.clone()), ..expired.clone() };
            let machine = expired.machine.clone();
            set_placement(state, name, Placement::Expired(expired));
            state.machines.orders_changed(&machine, state.revision());
            events.push(Event::ServerFenced { server: name.clone(), token, proof: proof.clone() });
            Ok(Reply::Done)
        }
        _ => Err(Refusal::Outdated(format!("server/{name}: no unfenced instance has this token"))),
    }
}

/// Records why a fence hook has failed. The hook is retried every few seconds, so only its first failure is an event.
pub(super) fn record_failed_hook(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    why: &Failure,
    events: &mut Vec<Event>,
) -> Outcome {
    let machine = match &require_server(state, name)?.placement {
        Placement::Expired(expired) if expired.token == token && expired.fence.is_none() => expired.machine.clone(),
        _ => return Err(Refusal::Outdated(format!("server/{name}: no unfenced instance has this token"))),
    };

    let why = truncate(why);
    if fence_error(state, name).is_none() {
        let status = ServerStatus::Stuck { step: StuckStep::Hook(HookStep::Fence), why: why.clone() };
        events.push(Event::ServerReported { server: name.clone(), machine, token, status });
    }
    edit_marks(state, name, |marks| marks.fence_error = Some(why));
    Ok(Reply::Done)
}

/// Records that no instance of any expired server of this machine is alive.
pub(crate) fn prove_dead_on(
    state: &mut State,
    machine: &MachineName,
    proof: &FenceProof,
    covers_ocf: bool,
    events: &mut Vec<Event>,
) {
    let expired: Vec<_> = state
        .servers()
        .filter(|(_, server)| covers_ocf || !matches!(server.spec.kind, ServerKind::Ocf(_)))
        .filter_map(|(name, server)| match &server.placement {
            Placement::Expired(expired) if expired.machine == *machine && expired.fence.is_none() => {
                Some((name.clone(), expired.clone()))
            }
            _ => None,
        })
        .collect();

    for (name, mut expired) in expired {
        let token = expired.token;
        expired.fence = Some(proof.clone());
        set_placement(state, &name, Placement::Expired(expired));
        events.push(Event::ServerFenced { server: name, token, proof: proof.clone() });
    }
}
