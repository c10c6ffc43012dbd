//! Registers, suspects, cordons and removes machines.

pub(crate) mod disk;
pub(crate) mod drain;
mod fence;
mod host;
pub(crate) mod label;
pub(crate) mod network;
mod reset;
mod ttl;

use std::sync::Arc;

use self::label::declare_profile;
use super::command::MachineCommand;
use super::{Cordon, Machine, Machines};
use crate::command::{OpenMachine, Outcome, Reply};
use crate::event::Event;
use crate::feature::{REBOOTS_NEED_BOOT_IDS, SAFEGUARDS};
use crate::limits::{LOSSES_KEPT_MAX, MACHINES_MAX, META_BYTES_MAX, SESSIONS_MAX, TEXT_BYTES_MAX};
use crate::name::{MachineName, ServerName};
use crate::record::stored::stored;
use crate::refusal::{Refusal, not_found};
use crate::server::apply::failover_target::clear_failover_targets;
use crate::server::apply::fence::prove_dead_on;
use crate::server::apply::held_mounts::forget_failed_moves;
use crate::server::apply::set_placement;
use crate::server::{FenceCapability, FenceProof, Placement, Server};
use crate::session::apply::{finish_sessions, new_session};
use crate::session::{Owner, Session, SessionEnd, check_ttl};
use crate::state::capability::{Capability, Hooks};
use crate::state::{CAPABILITIES, State};
use crate::token::SessionId;

stored!(Machines: all, labels, ignored_labels, networks, disks, hosts, ttl_changes, drains, drain_outcomes, fence_runs, resets);

impl Capability for Machines {
    const HOOKS: Hooks = Hooks {
        check_invariants: check_machines,
        session_ended: machine_lost_session,
        clock_stepped: |state, step| {
            let has_times = |machine: &Machine| machine.cordoned.is_some() || !machine.losses.is_empty();
            state.machines.all.edit_where(has_times, |machine| {
                machine.losses.retain_mut(|at| step.move_failure(at));
                machine
                    .cordoned
                    .iter_mut()
                    .flat_map(|cordon| &mut cordon.until)
                    .for_each(|until| step.move_time(until));
            });
        },
        applied: |state, events| {
            drain::track_moves(state, events);
            reset::record_fences(state, events);
        },
        restored: |state, _, _| restore_machines(state),
        ..Hooks::NONE
    };
}

pub(crate) fn apply_machine(state: &mut State, command: &MachineCommand, events: &mut Vec<Event>) -> Outcome {
    match command {
        MachineCommand::Identify { machine, incarnation, host } => host::identify(state, machine, incarnation, host),
        MachineCommand::ConfirmRivals { machine, upto, .. } => Ok(host::confirm_rivals(state, machine, *upto)),
        MachineCommand::SetTtl { machine, session, sequence, ttl_ms, waited_ms } => {
            ttl::set_ttl(state, machine, (*session, *sequence), *ttl_ms, *waited_ms)
        }
        MachineCommand::BeginFence { machine, seen, timeout_ms, term } => {
            fence::begin(state, machine, *seen, *timeout_ms, *term)
        }
        MachineCommand::EndFence { machine, until, .. } => fence::end(state, machine, *until),
        MachineCommand::Reset { machine, step, .. } => reset::take_step(state, machine, *step, events),
    }
}

pub(crate) fn open_machine(state: &mut State, open: &OpenMachine, events: &mut Vec<Event>) -> Outcome {
    let labels: usize = open.profile.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if labels > META_BYTES_MAX {
        return Err(Refusal::Invalid(format!("a machine's labels must total at most {META_BYTES_MAX} bytes")));
    }
    // Before the old session ends: a refusal changes nothing.
    check_ttl(open.ttl_ms)?;
    let existing = state.machines.all.get(&open.machine).cloned();
    if existing.is_none() && state.machines.all.len() >= MACHINES_MAX {
        return Err(Refusal::TooMany { what: "machines".into(), max: MACHINES_MAX as u64 });
    }

    // The same run registers again: the reply was lost, or the next agent resumes its session. That agent may not know
    // whether a change of the TTL was committed.
    let has_changed_ttl = state.machines.ttl_changes.get(&open.machine).is_some();
    if let Some(machine) = &existing
        && machine.incarnation == open.incarnation
        && let Some(session) = machine.session
        && state.session(session).is_some_and(|session| session.ttl_ms == open.ttl_ms || has_changed_ttl)
    {
        let profile = declare_profile(state, &open.machine, &open.profile);
        if machine.profile != profile {
            update_profile(state, &open.machine, Machine { profile, ..Machine::clone(machine) });
        }
        return Ok(Reply::Session(session));
    }

    // Replacing a session does not add to their number.
    let old = existing.as_ref().and_then(|machine| machine.session);
    if old.is_none() && state.sessions.len() >= SESSIONS_MAX {
        return Err(Refusal::TooMany { what: "open sessions".into(), max: SESSIONS_MAX as u64 });
    }

    // A rebooted machine is indistinguishable from a second one of the same name. The newcomer is refused while the
    // first renews its session. After a real reboot, that session expires.
    let rebooted = existing.as_ref().is_some_and(|machine| machine.incarnation.boot_id != open.incarnation.boot_id);
    let are_boot_ids_known = open.incarnation.boot_id.is_known()
        && existing.as_ref().is_some_and(|machine| machine.incarnation.boot_id.is_known());
    // An agent knows nothing of the servers that a control script started.
    let is_first_agent = rebooted && open.incarnation.boot_id.is_known() && !are_boot_ids_known;
    if rebooted && old.is_some() {
        return Err(Refusal::InUse {
            kind: "machine".into(),
            name: open.machine.to_string(),
            why: "the machine has an open session from another boot; after a reboot, that session expires \
                 within its TTL"
                .into(),
        });
    }

    // Within one boot, only a successor of the last run knows which processes that run left behind.
    let follows = existing.as_ref().is_none_or(|machine| open.incarnation.follows(&machine.incarnation));
    if !follows && old.is_some() {
        return Err(Refusal::InUse {
            kind: "machine".into(),
            name: open.machine.to_string(),
            why: "another agent holds the machine's session, or this agent lost its saved state; the session \
                 expires within its TTL unless it is renewed"
                .into(),
        });
    }

    let is_successor = existing.as_ref().is_some_and(|machine| open.incarnation.follows(&machine.incarnation));
    if let Some(existing) = &existing {
        host::check_host(state, existing, open)?;
    }

    // This expires the old session's servers, so it must precede the proofs of death below.
    if let Some(old) = old {
        finish_sessions(state, &[old], SessionEnd::Superseded, events);
    }
    let id = new_session(state, Owner::Machine(open.machine.clone()), open.ttl_ms, events)?;

    // The cordon and the losses outlast the session, so that reconnecting does not end a quarantine.
    let machine = Machine {
        created: existing.as_ref().map_or(state.revision(), |machine| machine.created),
        modified: state.revision(),
        profile: declare_profile(state, &open.machine, &open.profile),
        incarnation: open.incarnation.clone(),
        session: Some(id),
        since: state.now(),
        cordoned: existing.as_ref().and_then(|machine| machine.cordoned.clone()),
        losses: existing.map(|machine| machine.losses.clone()).unwrap_or_default(),
        suspected: None,
        confirmed_dead: false,
        orders_revision: state.revision(),
    };
    state.machines.all.insert(open.machine.clone(), Arc::new(machine));
    host::admit(state, open, is_successor);

    // A proof of death spares the expired servers their grace period. An unreadable boot ID proves no reboot, and a
    // sweep counts only if the agent knows what the last run started.
    if rebooted && (are_boot_ids_known || state.feature_level() < REBOOTS_NEED_BOOT_IDS) {
        // An OCF resource can survive a reboot. The agent has checked, and reports whether it found none.
        let covers_ocf = open.swept || state.feature_level() < SAFEGUARDS;
        prove_dead_on(state, &open.machine, &FenceProof::Rebooted, covers_ocf, events);
    } else if open.swept && follows && !(is_first_agent && state.feature_level() >= SAFEGUARDS) {
        prove_dead_on(state, &open.machine, &FenceProof::Swept, true, events);
    }
    Ok(Reply::Session(id))
}

/// Handles a machine whose profile changed during its session. Running servers get the weaker fencing of the two
/// agents: the old agent's protection ends, and the new agent's does not cover them.
fn update_profile(state: &mut State, name: &MachineName, machine: Machine) {
    let now = FenceCapability { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
    let is_on_machine = |server: &Server| server.assignment().is_some_and(|assignment| assignment.machine == *name);
    let servers: Vec<_> =
        state.servers().filter(|(_, server)| is_on_machine(server)).map(|(name, _)| name.clone()).collect();
    for server_name in servers {
        let Some(Placement::Assigned(mut assignment)) =
            state.server(&server_name).map(|server| server.placement.clone())
        else {
            continue;
        };
        let fence = assignment.fence.under(now);
        if fence != assignment.fence {
            assignment.fence = fence;
            set_placement(state, &server_name, Placement::Assigned(assignment));
        }
    }

    state.machines.all.insert(name.clone(), Arc::new(Machine { modified: state.revision(), ..machine }));
    // Its labels select its config sets.
    state.machines.orders_changed(name, state.revision());
}

fn machine_lost_session(state: &mut State, session: &Session, reason: SessionEnd) {
    let Owner::Machine(name) = &session.owner else { return };
    if state.machine(name).is_none_or(|machine| machine.session != Some(session.id)) {
        return;
    }

    let now = state.now();
    let machine = edit_machine(state, name);
    machine.session = None;
    machine.suspected = None;
    machine.since = now;

    // Only an expiry counts towards a quarantine. A clean stop or a restart of the agent does not.
    if reason == SessionEnd::Expired {
        machine.losses.push(now);
        let surplus = machine.losses.len().saturating_sub(LOSSES_KEPT_MAX);
        machine.losses.drain(..surplus);
    }

    // These records and their sequence numbers belong to the session.
    state.machines.networks.remove(name);
    state.machines.disks.remove(name);
    state.machines.ttl_changes.remove(name);
}

/// Records that an agent has missed two renewals, or is reachable again. Its leases do not change, but other machines
/// prepare for failover.
pub(crate) fn suspect(
    state: &mut State,
    name: &MachineName,
    session: SessionId,
    suspected: bool,
    events: &mut Vec<Event>,
) -> Outcome {
    let now = state.now();
    let machine = state.machine(name).ok_or_else(|| not_found("machine", name))?;
    if machine.session != Some(session) || machine.suspected.is_some() == suspected {
        return Err(Refusal::Outdated(format!(
            "machine/{name}: the session has changed, or this status is already recorded"
        )));
    }

    let machine = edit_machine(state, name);
    machine.suspected = suspected.then_some(now);
    events.push(Event::MachineSuspected { machine: name.clone(), suspected });
    if !suspected {
        clear_failover_targets(state, name);
    }
    Ok(Reply::Done)
}

pub(crate) fn set_cordon(
    state: &mut State,
    name: &MachineName,
    cordon: Option<&Cordon>,
    events: &mut Vec<Event>,
) -> Outcome {
    if cordon.is_some_and(|cordon| cordon.why.len() > TEXT_BYTES_MAX) {
        return Err(Refusal::Invalid(format!("the reason must be at most {TEXT_BYTES_MAX} bytes")));
    }

    let machine = state.machine(name).ok_or_else(|| not_found("machine", name))?;
    let is_drain = cordon.is_some_and(|cordon| cordon.drains);
    let clears_losses = cordon.is_none() && !machine.losses.is_empty();
    let current = machine.cordoned.as_ref().and_then(|current| current.until);
    let cordon = cordon
        .map(|requested| Cordon { until: state.rewritten_deadline(requested.until, current), ..requested.clone() });
    let cordon = cordon.as_ref();

    if machine.cordoned.as_ref() != cordon || clears_losses {
        let machine = edit_machine(state, name);
        machine.cordoned = cordon.cloned();
        if cordon.is_none() {
            // An operator who uncordons a machine trusts it again.
            machine.losses.clear();
        }
        events.push(Event::MachineCordoned { machine: name.clone(), cordon: cordon.cloned() });
    } else if is_drain {
        // An operation appears in the event history even if it changes nothing.
        events.push(Event::MachineCordoned { machine: name.clone(), cordon: cordon.cloned() });
    }

    if is_drain {
        forget_failed_moves(state, name);
    }

    // A repeated drain keeps the progress of one that is in progress, but not of one that has failed.
    if !is_drain || state.drain(name).is_some_and(|drain| drain.has_failed) {
        state.machines.drains.remove(name);
    }
    // A reset relies on its own cordon. If the machine is still stuck, the leader begins another.
    state.machines.resets.remove(name);
    Ok(Reply::Done)
}

/// Cordons a machine for the leader. Refused if it has a cordon already, which may be an operator's.
pub(crate) fn quarantine(state: &mut State, name: &MachineName, cordon: &Cordon, events: &mut Vec<Event>) -> Outcome {
    let machine = state.machine(name).ok_or_else(|| not_found("machine", name))?;
    if machine.cordoned.is_some() {
        return Err(Refusal::Outdated(format!("machine/{name} is already cordoned")));
    }
    let mut cordon = cordon.clone();
    if let Some(until) = cordon.until.as_mut().filter(|_| state.feature_level() >= crate::feature::CLOCK_STEPS) {
        // The clock may have been stepped since the entry from which the leader counted.
        until.0 = state.now().0.saturating_add(state.policy().quarantine_ms);
    }
    set_cordon(state, name, Some(&cordon), events)
}

/// An operator confirms that every instance on a disconnected machine is dead.
pub(crate) fn confirm_dead(state: &mut State, name: &MachineName, by: &str, events: &mut Vec<Event>) -> Outcome {
    let machine = state.machine(name).ok_or_else(|| not_found("machine", name))?;
    if machine.session.is_some() {
        return Err(Refusal::InUse {
            kind: "machine".into(),
            name: name.to_string(),
            why: "its agent is connected, so the machine is not dead: stop or drain it".into(),
        });
    }
    if by.is_empty() || by.len() > TEXT_BYTES_MAX / 4 {
        return Err(Refusal::Invalid(
            "`by` is empty or too long: it must name the person who confirms that the machine is dead".into(),
        ));
    }

    if !machine.confirmed_dead {
        edit_machine(state, name).confirmed_dead = true;
    }
    events.push(Event::MachineConfirmedDead { machine: name.clone(), by: by.to_owned() });
    prove_dead_on(state, name, &FenceProof::Operator(by.to_owned()), true, events);
    Ok(Reply::Done)
}

pub(crate) fn remove_machine(state: &mut State, name: &MachineName, events: &mut Vec<Event>) -> Outcome {
    let machine = state.machine(name).ok_or_else(|| not_found("machine", name))?;
    let in_use = |why: String| Refusal::InUse { kind: "machine".into(), name: name.to_string(), why };
    if machine.session.is_some() {
        return Err(in_use("its agent is connected: stop it first".into()));
    }
    if let Some(server) = unfenced_server(state, name) {
        return Err(in_use(format!("server/{server} is not fenced and may still be running on it")));
    }

    for capability in CAPABILITIES {
        (capability.machine_removed)(state, name, events);
    }
    state.machines.all.remove(name);
    state.machines.labels.remove(name);
    state.machines.ignored_labels.remove(name);
    state.machines.hosts.remove(name);
    state.machines.drains.remove(name);
    state.machines.resets.remove(name);
    events.push(Event::MachineRemoved { machine: name.clone() });
    Ok(Reply::Done)
}

/// Returns a server that lost its lease on a machine, and is not known to be dead.
fn unfenced_server<'a>(state: &'a State, name: &MachineName) -> Option<&'a ServerName> {
    let is_unfenced = |server: &Server| match &server.placement {
        Placement::Expired(expired) => expired.machine == *name && expired.fence.is_none(),
        _ => false,
    };
    state.servers().find(|(_, server)| is_unfenced(server)).map(|(server, _)| server)
}

/// Returns an existing machine, marked as modified by this entry.
fn edit_machine<'a>(state: &'a mut State, name: &MachineName) -> &'a mut Machine {
    let revision = state.revision();
    let machine = Arc::make_mut(state.machines.all.get_mut(name).expect("the caller has found the machine"));
    machine.modified = revision;
    machine
}

fn restore_machines(state: &mut State) {
    state.machines.ttl_changes.remove_where(|_, _| true);
    state.machines.fence_runs.remove_where(|_, _| true);
    for name in state.machines.all.clone().keys() {
        let machine = edit_machine(state, name);
        (machine.suspected, machine.confirmed_dead) = (None, false);
        state.machines.orders_changed(name, state.revision());
    }
}

/// Wakes the agents, because the floating addresses whose links they test may have changed.
pub(crate) fn expected_addresses_changed(state: &mut State) {
    if state.feature_level() >= crate::feature::GATEWAYS {
        all_orders_changed(state);
    }
}

pub(crate) fn all_orders_changed(state: &mut State) {
    let machines: Vec<_> = state.machines.all.keys().cloned().collect();
    for machine in machines {
        state.machines.orders_changed(&machine, state.revision());
    }
}

fn check_machines(state: &State) -> Result<(), String> {
    for (name, sources) in state.machines.labels.iter() {
        if state.machine(name).is_none_or(|machine| machine.profile.labels != sources.effective()) {
            return Err(format!("the labels of machine {name} do not match their sources"));
        }
    }
    for (name, machine) in state.machines() {
        let Some(session) = machine.session else { continue };
        let owner = state.session(session).map(|session| &session.owner);
        if owner != Some(&Owner::Machine(name.clone())) {
            return Err(format!("machine/{name} has session {session}, which is not its own"));
        }
    }
    Ok(())
}
