//! Dispatches each command to the rules of its object.
//!
//! Invariant: a command either takes full effect, or is refused and changes nothing.

use std::collections::BTreeSet;

use crate::access::Permission;
use crate::access::apply::{apply_sign_in, change_token, create_key_token};
use crate::audit::Principal;
use crate::audit::apply::record_audit;
use crate::command::info::{CommandInfo, Proposer};
use crate::command::named::NamedCommand;
use crate::command::{Command, Condition, Entry, Outcome, Reply};
use crate::config::apply::program::report_program;
use crate::config::apply::rollout::{pin_set, put_set, resync, steer_rollout, step_rollout};
use crate::config::apply::{publish_sets, remove_set, report_sync};
use crate::config::inputs::rights::record_publisher;
use crate::event::Event;
use crate::extension::Extension;
use crate::kv::apply::apply_kv;
use crate::kv::command::KvCommand;
use crate::lease::apply::restore_wait::{is_withheld, withheld};
use crate::lease::apply::{acquire_lease, apply_lease, end_delay, release, revoke, unavailable, withdraw};
use crate::limits::{ATOMIC_COMMANDS_MAX, MACHINES_MAX, SESSIONS_MAX};
use crate::machine::apply::disk::report_disks;
use crate::machine::apply::drain::apply_drain;
use crate::machine::apply::label::label_machine;
use crate::machine::apply::network::report_network;
use crate::machine::apply::{confirm_dead, open_machine, quarantine, remove_machine, set_cordon, suspect};
use crate::notify::apply::apply_notify;
use crate::policy::apply::{end_pauses, put_policy, raise_feature_level};
use crate::refusal::Refusal;
use crate::server::apply::assign::{assign_server, give_up};
use crate::server::apply::define::{put_server, remove_server};
use crate::server::apply::failover_target::{prepare, report_prepared};
use crate::server::apply::fence::{prove_dead, settle};
use crate::server::apply::instances::step_instances;
use crate::server::apply::moves::{move_server, relocate};
use crate::server::apply::rearrange::rearrange;
use crate::server::apply::reports::report_server;
use crate::server::apply::{pause_server, restart_server, set_wanted};
use crate::service::ServiceAction;
use crate::service::apply::apply_service;
use crate::service::apply::rounds::apply_replica;
use crate::session::apply::{acquire_opening, close_sessions, end_session, open_session, record_host};
use crate::shares::{check_shares, has_shares};
use crate::standby::apply::report_standby;
use crate::state::{CAPABILITIES, State};
use crate::timer::TimerCommand;
use crate::timer::apply::apply_timer;
use crate::timer::apply::stop::stop_run;
use crate::tls::apply::{change_tls, record_creator};
use crate::token::{Revision, SessionId, Term};

pub(crate) fn execute(state: &mut State, entry: &Entry, events: &mut Vec<Event>) -> Reply {
    let command = &entry.request.command;
    let outcome = match command {
        Command::FromHost { host, command: inner } => check_feature_level(state, command)
            .and_then(|()| apply_for_caller(state, inner, entry, events))
            .inspect(|_| record_host(state, host)),
        _ => apply_for_caller(state, command, entry, events),
    };
    let reply = outcome.unwrap_or_else(Reply::Refused);

    for capability in CAPABILITIES {
        (capability.applied)(state, events);
    }
    debug_assert!(
        command.opens_session() || state.session(SessionId(state.revision().0)).is_none(),
        "{} opened a session, but `Command::opens_session` is false for it",
        command.name()
    );
    reply
}

fn apply_for_caller(state: &mut State, command: &Command, entry: &Entry, events: &mut Vec<Event>) -> Outcome {
    match command {
        // The entry's own time: below level 23, the state's stays ahead after one fast clock.
        Command::Authorized { principal, credential, command: inner } => check_feature_level(state, command)
            .and_then(|()| state.check_caller(principal, credential, inner, entry.at))
            .and_then(|()| apply_as(state, principal, inner, entry.term, events)),
        _ => dispatch(state, command, entry.term, events),
    }
}

fn dispatch(state: &mut State, command: &Command, term: Term, events: &mut Vec<Event>) -> Outcome {
    check_feature_level(state, command)?;
    match command.info().proposer {
        // Rule R5: a leader's decision counts only in its own term.
        Proposer::Leader(proposer_term) if proposer_term != term => {
            let why = format!("the command was decided in term {proposer_term}, but appended in term {term}");
            return Err(Refusal::Outdated(why));
        }
        // The session of a key lease serves only that lease.
        Proposer::Client(Some(session)) if state.kv.lease_of(session).is_some() => {
            return Err(Refusal::NoSession { session });
        }
        _ => {}
    }
    match command {
        Command::OpenSession { name, ttl_ms } => open_session(state, name, *ttl_ms, events),
        Command::OpenMachine(open) => open_machine(state, open, events),
        Command::EndSession { session } => end_session(state, *session, events),
        Command::CloseSessions { sessions, .. } => Ok(close_sessions(state, sessions, events)),
        Command::Acquire(acquire) => acquire_lease(state, acquire, events),
        Command::Withdraw { lease, session, holder } => Ok(withdraw(state, lease, *session, holder)),
        Command::Release { lease, token } => release(state, lease, *token, events),
        Command::Revoke { lease, token } => revoke(state, lease, *token, events),
        Command::EndDelay { lease, token, .. } => end_delay(state, lease, *token, events),
        Command::Cordon { machine, cordon } => set_cordon(state, machine, cordon.as_ref(), events),
        Command::LabelMachine { machine, change } => label_machine(state, machine, change, events),
        Command::RemoveMachine { machine } => remove_machine(state, machine, events),
        Command::PutServer { server, spec, if_version } => match command.lowered() {
            Some(stored) => dispatch(state, &stored, term, events),
            None => put_server(state, server, spec, None, *if_version, events),
        },
        Command::RemoveServer { server, if_version } => remove_server(state, server, *if_version, events),
        Command::SetWanted { server, wanted } => set_wanted(state, server, *wanted, events),
        Command::Move { server, to, rollback } => move_server(state, server, to, *rollback, events),
        Command::Assign(assign) => assign_server(state, assign, events),
        Command::GiveUp { server, why, .. } => give_up(state, server, why, events),
        Command::ReportServer { server, token, report } => report_server(state, server, *token, report, events),
        Command::Publish { sets, author, message } => publish_sets(state, sets, author, message, events),
        Command::RemoveSet { set } => remove_set(state, set, events),
        Command::ReportSync { machine, sets } => report_sync(state, machine, sets, None, events),
        Command::ReportSyncUnder { machine, set, applied, state: status, terms } => {
            report_sync(state, machine, &[(set.clone(), *applied, status.clone())], Some(terms), events)
        }
        Command::Atomic { conditions, commands } => atomic(state, conditions, commands, term, events),
        Command::AcquireOpening { name, ttl_ms, acquire } => acquire_opening(state, name, *ttl_ms, acquire, events),
        Command::Settle { server, token, fence, .. } => settle(state, server, *token, fence.as_ref(), events),
        Command::RaiseFeatureLevel { to, .. } => raise_feature_level(state, *to, events),
        Command::Restart { server } => restart_server(state, server, events),
        Command::Pause { server, pause } => pause_server(state, server, pause.as_ref(), events),
        Command::ConfirmDead { machine, by } => confirm_dead(state, machine, by, events),
        Command::PutPolicy { policy, if_version } => put_policy(state, policy, *if_version, events),
        Command::Relocate { server, token, to, .. } => relocate(state, server, *token, to, events),
        Command::Quarantine { machine, cordon, .. } => quarantine(state, machine, cordon, events),
        Command::ProveDead { server, token, proof, .. } => prove_dead(state, server, *token, proof, events),
        Command::EndPauses { .. } => end_pauses(state, events),
        Command::Suspect { machine, session, suspected, .. } => suspect(state, machine, *session, *suspected, events),
        Command::Prepare { server, token, machine, .. } => prepare(state, server, *token, machine, events),
        Command::ReportPrepared { machine, server, token, lacking } => {
            report_prepared(state, machine, server, *token, lacking.as_ref(), events)
        }
        Command::PutSet { set, spec, if_version } => put_set(state, set, spec, None, *if_version, events),
        Command::PinSet { set, machine, pin } => pin_set(state, set, machine.as_ref(), pin.as_ref(), events),
        Command::Resync { set, machines } => resync(state, set, machines),
        Command::SteerRollout { set, version, steer, by } => steer_rollout(state, set, *version, *steer, by, events),
        Command::StepRollout { set, version, step, .. } => step_rollout(state, set, *version, step, events),
        Command::ReportProgram { session, step, report } => report_program(state, *session, *step, report, events),
        Command::ChangeToken { name, token, by } => change_token(state, name, token.as_deref(), by, events),
        Command::As { principal, command } => apply_as(state, principal, command, term, events),
        Command::Authorized { .. } | Command::FromHost { .. } => {
            Err(Refusal::Denied("a command has one principal".into()))
        }
        Command::Named(command) => match command.get()? {
            NamedCommand::Disks(report) => report_disks(state, report),
            NamedCommand::SetPlaces(report) => crate::config::apply::places::report_places(state, report),
            NamedCommand::Instances(command) => step_instances(state, command, events),
            NamedCommand::Mounts(report) => crate::unit::apply::mounts::report_mounts(state, report),
            NamedCommand::Units(report) => crate::unit::apply::report_units(state, report),
            NamedCommand::Standby(report) => report_standby(state, report, events),
            NamedCommand::Rearrange(command) => rearrange(state, command, events),
            NamedCommand::Replica(command) => apply_replica(state, command, events),
            NamedCommand::Lease(command) => apply_lease(state, command, events),
            NamedCommand::SignIn(command) => apply_sign_in(state, command, events),
            NamedCommand::StopRun(command) => stop_run(state, &command.timer, command.run),
            NamedCommand::Kv(command) => apply_kv(state, command, None),
            NamedCommand::KeyToken(command) => create_key_token(state, command, events),
            NamedCommand::Notify(command) => apply_notify(state, command, events),
            NamedCommand::Machine(command) => crate::machine::apply::apply_machine(state, command, events),
            NamedCommand::Server(command) => crate::server::apply::named::apply(state, command, events),
            NamedCommand::KeyHistory(command) => crate::policy::apply::set_key_history(state, &command.0, events),
            NamedCommand::Drain(command) => apply_drain(state, command, events),
        },
        Command::Extended { put, extension } => put_extended(state, put, extension.get()?, events),
        Command::ReportNetwork { machine, session, sequence, report } => {
            report_network(state, machine, *session, *sequence, report, events)
        }
        Command::Service(command) => apply_service(state, command, None, events),
        Command::Timer(command) => apply_timer(state, command, None, events),
        Command::Tls(change) => change_tls(state, change, events),
        Command::Note(action) => {
            events.push(Event::Requested(action.clone()));
            Ok(Reply::Done)
        }
        Command::NoteVoters { voters, why, .. } => {
            events.push(Event::VotersChanged { voters: voters.clone(), why: why.clone() });
            Ok(Reply::Done)
        }
    }
}

fn put_extended(state: &mut State, put: &Command, extension: &Extension, events: &mut Vec<Event>) -> Outcome {
    match (put, extension) {
        (Command::PutServer { server, spec, if_version }, Extension::Server(added)) if !spec.has_extension() => {
            put_server(state, server, spec, Some(added), *if_version, events)
        }
        (Command::PutSet { set, spec, if_version }, Extension::Set(added)) => {
            put_set(state, set, spec, Some(added), *if_version, events)
        }
        (Command::Service(put), Extension::Service(added)) if matches!(put.action, ServiceAction::Put { .. }) => {
            apply_service(state, put, Some(added), events)
        }
        (Command::Timer(put), Extension::Timer(added)) if matches!(**put, TimerCommand::Put(..)) => {
            apply_timer(state, put, Some(added), events)
        }
        _ => Err(Refusal::Invalid(format!("{} does not take these settings", put.name()))),
    }
}

fn atomic(
    state: &mut State,
    conditions: &[Condition],
    commands: &[Command],
    term: Term,
    events: &mut Vec<Event>,
) -> Outcome {
    if commands.len() > ATOMIC_COMMANDS_MAX {
        return Err(Refusal::Invalid(format!("a transaction takes at most {ATOMIC_COMMANDS_MAX} commands")));
    }
    check_parts(commands)?;
    conditions.iter().try_for_each(|condition| check_condition(state, condition))?;

    state.atomically(events, |state, events| {
        let apply = |(part, command)| {
            dispatch(state, command, term, events).map_err(|refusal| Refusal::Part { part, refusal: Box::new(refusal) })
        };
        (0..).zip(commands).map(apply).collect::<Result<_, _>>().map(Reply::Atomic)
    })
}

fn check_condition(state: &State, condition: &Condition) -> Result<(), Refusal> {
    let version = |kind: &str, name: &str, expected: u64, current: u64| {
        if expected == current {
            return Ok(());
        }
        Err(Refusal::Version { kind: kind.into(), name: name.into(), expected, current })
    };
    match condition {
        Condition::Fence { lease, token } => state.check_fence(lease, *token),
        Condition::LeaseFree(lease) => match state.lease(lease) {
            None if is_withheld(state, lease) => Err(withheld(lease)),
            None => Ok(()),
            Some(existing) => Err(unavailable(state, lease, existing)),
        },
        Condition::Server(name, expected) => {
            version("server", name.as_str(), *expected, state.server(name).map_or(0, |server| server.version))
        }
        Condition::Set(name, expected) => {
            version("config", name.as_str(), *expected, state.set(name).map_or(0, |set| set.head))
        }
        Condition::Machine(name, expected) => {
            let current = state.machine(name).map_or(Revision(0), |machine| machine.modified);
            version("machine", name.as_str(), expected.0, current.0)
        }
    }
}

/// A transaction spends one revision, so it may grant a lease at most once (rule R7: no token twice), and opens or
/// ends no session.
fn check_parts(commands: &[Command]) -> Result<(), Refusal> {
    let mut leases = BTreeSet::new();
    for command in commands {
        let lease = match command {
            Command::Acquire(acquire) => Some(&acquire.lease),
            Command::Release { lease, .. } => Some(lease),
            other if other.info().is_transactional => None,
            other => return Err(Refusal::Invalid(format!("{} cannot be part of a transaction", other.name()))),
        };
        if lease.is_some_and(|lease| !leases.insert(lease)) {
            return Err(Refusal::Invalid("a transaction may name each lease only once".into()));
        }
    }
    Ok(())
}

/// Applies a command for a principal: authorizes it, and records its sessions and administrative writes.
fn apply_as(
    state: &mut State,
    principal: &Principal,
    command: &Command,
    term: Term,
    events: &mut Vec<Event>,
) -> Outcome {
    state.authorize(principal, command)?;
    state.check_publisher(principal, command)?;

    let opens_session = matches!(command.info(), CommandInfo { proposer: Proposer::Client(_), ttl_ms: Some(_), .. });
    if has_shares(state) {
        check_shares(state, principal, command)?;
    } else if opens_session && matches!(principal, Principal::Member(_) | Principal::Program(_)) {
        // Holders leave sessions for machines, and everyone else leaves some for holders.
        let max = SESSIONS_MAX - MACHINES_MAX * if state.grants(principal, &Permission::HoldSome) { 1 } else { 2 };
        if state.sessions.len() >= max {
            return Err(Refusal::TooMany { what: "open sessions".into(), max: max as u64 });
        }
    }

    let reply = match KvCommand::of(command) {
        Some(key_command) => {
            check_feature_level(state, command).and_then(|()| apply_kv(state, key_command, Some(principal)))?
        }
        None => dispatch(state, command, term, events)?,
    };

    match command {
        _ if opens_session
            && matches!(principal, Principal::Member(_) | Principal::Program(_) | Principal::Token(_)) =>
        {
            state.sessions.set_opener(SessionId(state.revision().0), principal.clone());
        }
        Command::Tls(change) => record_creator(state, principal, change),
        // It has no event of its own in which the principal could be shown.
        Command::Resync { .. } => events.extend(command.actions().into_iter().map(Event::Requested)),
        _ => {}
    }

    record_publisher(state, principal, command);
    record_audit(state, principal, command.actions());
    Ok(reply)
}

fn check_feature_level(state: &State, command: &Command) -> Result<(), Refusal> {
    let needs = command.feature_level();
    if needs <= state.feature_level() {
        return Ok(());
    }
    Err(Refusal::FeatureLevel { needs, level: state.feature_level() })
}
