//! Applies the leader's decision on a server that waits for placement: an assignment, or the failed state.
//!
//! Invariant: an instance is assigned only once the previous one is proven dead, and has a higher fencing token.

use super::failover_target::wake_failover_target;
use super::group::restart_dependents;
use super::{edit_marks, held_mounts, marks, reports, require_server, retry, set_placement, store_server};
use crate::command::{Assign, Outcome, Reply};
use crate::event::Event;
use crate::failure::Failure;
use crate::feature::REPLICAS;
use crate::lease::Waiter;
use crate::lease::apply::grant_lease;
use crate::machine::fence::query::fence_run;
use crate::name::ServerName;
use crate::notify::moves::notify_move;
use crate::refusal::{Refusal, not_found};
use crate::server::held_mounts::query::held_on;
use crate::server::proof::check_grace;
use crate::server::{Assignment, Cause, FenceCapability, FenceProof, Placement, Server, ServerStatus, Wanted};
use crate::state::State;
use crate::token::FencingToken;

/// Assigns a server to a machine. Checks only that the leader's view is current: the leader decides placement.
pub(crate) fn assign_server(state: &mut State, assign: &Assign, events: &mut Vec<Event>) -> Outcome {
    let (earned, fence) = check_assignment(state, require_server(state, &assign.server)?, assign)?;

    // An instance whose mounts are held still has the lease. It passes to the next one within this entry.
    reports::end_held_instance(state, &assign.server, events);
    let server = require_server(state, &assign.server)?;

    let lease = assign.server.lease();
    let to = Waiter {
        session: assign.session,
        holder: assign.machine.to_string(),
        priority: 0,
        queued: state.revision(),
        meta: std::collections::BTreeMap::new(),
        lock_delay_ms: 0,
    };

    // A rollback belongs to the requested move, so it is dropped if the leader chose another machine.
    let back_to = match &server.placement {
        Placement::Unplaced { next: Some(next) } if next.machine == assign.machine => next.back_to.clone(),
        _ => None,
    };
    let mut server = server.clone();
    held_mounts::follow_assignment(state, &assign.server, &server, &assign.machine);
    retry::record_run(state, &assign.server, false);

    // The old instance is gone or fenced, so the lease can be granted. Agents order instances by this token, so it must
    // exceed the previous one.
    let reply = grant_lease(state, &lease, to, Vec::new(), events);
    let token = FencingToken::new(state.generation(), state.revision());
    debug_assert!(server.last_token < Some(token), "a server's fencing tokens increase");

    server.placement = Placement::Assigned(Assignment {
        machine: assign.machine.clone(),
        session: assign.session,
        token,
        fence: earned,
        at: state.now(),
        cause: assign.cause,
        status: ServerStatus::Ordered,
        restarts: 0,
        ready: false,
        moving: None,
        back_to,
    });

    // The failover target was preparing to replace the previous instance, and can stop now.
    wake_failover_target(state, &server);
    server.heir = None;
    server.last_token = Some(token);
    if let Some(from) = server.last_machine.replace(assign.machine.clone()).filter(|from| *from != assign.machine) {
        notify_move(state, &assign.server, &from, &assign.machine, assign.cause);
    }

    store_server(state, &assign.server, server);
    marks::clear_instance(state, &assign.server);
    // An operator's start or the loss of a machine begins a new count of restarts, unless a crash loop goes on.
    if matches!(assign.cause, Cause::Started | Cause::MachineLost | Cause::MachineRestarted)
        && !state.servers.retries.contains_key(&assign.server)
    {
        edit_marks(state, &assign.server, |marks| marks.failed_runs = 0);
    }
    state.machines.orders_changed(&assign.machine, state.revision());
    events.push(Event::ServerAssigned {
        server: assign.server.clone(),
        machine: assign.machine.clone(),
        token,
        cause: assign.cause,
        fence,
    });
    restart_dependents(state, &assign.server, events);
    Ok(reply)
}

/// Refuses an assignment that is outdated or premature. Returns the machine's fencing capability, and the proof of
/// death if the previous instance expired.
fn check_assignment(
    state: &State,
    server: &Server,
    assign: &Assign,
) -> Result<(FenceCapability, Option<FenceProof>), Refusal> {
    let outdated = |reason: &str| Refusal::Outdated(format!("server/{}: {reason}", assign.server));

    // Other entries may have been applied since the leader planned this. The token also ties the leader's proof of
    // death to the instance for which it was obtained.
    if server.wanted != Wanted::Running {
        return Err(outdated("the server has been stopped"));
    }
    if server.last_token != assign.after {
        return Err(outdated("the server's assignment has changed"));
    }
    let machine = state.machine(&assign.machine).ok_or_else(|| not_found("machine", &assign.machine))?;
    if machine.session != Some(assign.session) {
        return Err(outdated("the machine's session has changed"));
    }

    if fence_run(state, &assign.machine).is_some() {
        return Err(outdated("a fence hook runs against the machine"));
    }

    state.check_disk_users(assign)?;

    // A per-machine server is only a spec, and each of its instances is pinned to one machine.
    if state.is_per_machine(&assign.server)
        || state.instance(&assign.server).is_some_and(|instance| instance.machine != assign.machine)
    {
        return Err(outdated("the server is per-machine"));
    }

    // A server starts after its prerequisites, and only on the machine of its group and its service.
    if let Some(other) = state
        .start_blocker(&assign.server)
        .or_else(|| state.local_blocker(&assign.server, &assign.machine))
        .or_else(|| state.group_blocker(&assign.server, &assign.machine))
    {
        return Err(outdated(&format!("the server must wait for {other}")));
    }
    if let Some(service) = state.companion_of(&assign.server)
        && state.active_machine(service) != Some(&assign.machine)
    {
        return Err(outdated(&format!("service/{service} is not active on {}", assign.machine)));
    }

    // An expired instance may still run, so it needs a proof of death: a recorded one, or else the leader's, such as an
    // elapsed grace period. An unplaced server is already proven not to run.
    check_grace(state, &assign.server, assign.fence.as_ref())?;
    let earned = FenceCapability { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
    let fence = match &server.placement {
        Placement::Unplaced { .. } => None,
        // Only the mounts remain of the previous instance, and the next one takes them over.
        _ if held_on(state, &assign.server) == Some(&assign.machine) => None,
        Placement::Expired(expired) => Some(
            expired
                .fence
                .clone()
                .or_else(|| assign.fence.clone())
                .ok_or_else(|| outdated("the previous instance is not fenced yet"))?,
        ),
        Placement::Assigned(_) => return Err(outdated("the server is already assigned")),
        Placement::Failed { .. } => return Err(outdated("the server failed too often")),
    };
    Ok((earned, fence))
}

pub(crate) fn give_up(state: &mut State, name: &ServerName, reason: &Failure, events: &mut Vec<Event>) -> Outcome {
    let server = require_server(state, name)?;
    // An operator may have stopped it since the leader planned this.
    let is_stopped = server.wanted == Wanted::Stopped && state.feature_level() >= REPLICAS;
    if is_stopped || !matches!(server.placement, Placement::Unplaced { .. }) {
        return Err(Refusal::Outdated(format!("server/{name} is no longer waiting for placement")));
    }
    set_placement(state, name, Placement::Failed { why: reason.clone() });
    state.servers.retries.remove(name);
    events.push(Event::ServerFailed { server: name.clone(), why: reason.clone() });
    Ok(Reply::Done)
}
