//! Dispatches each command to the rules of its object.
//!
//! Invariant: a command either takes full effect, or is refused and changes nothing.

mod access;
mod audit;
mod config;
mod failover_target;
pub mod feature;
mod label;
mod lease;
mod lost_content;
mod machine;
mod network;
mod policy;
mod program;
mod restore;
mod restore_wait;
mod rollout;
mod server;
mod service;
mod session;
mod timer;
mod tls;

use std::collections::BTreeSet;

use crate::command::{Command, Condition, Entry, Reply};
use crate::event::Event;
use crate::limits::ATOMIC_COMMANDS_MAX;
use crate::refusal::Refusal;
use crate::rules::forgets_tokens;
use crate::state::State;
use crate::token::{Revision, SessionId, Term};

/// What a command leads to: a reply, or a refusal after which nothing has changed.
type Outcome = Result<Reply, Refusal>;

impl State {
    pub(crate) fn execute(&mut self, entry: &Entry, events: &mut Vec<Event>) -> Reply {
        let command = &entry.request.command;
        let outcome = match command {
            // The entry's own time: the state's stays ahead after one fast clock, and would expire tokens for good.
            Command::Authorized { principal, credential, command: inner } => self
                .check_feature_level(command)
                .and_then(|()| self.check_caller(principal, credential, inner, entry.at))
                .and_then(|()| self.apply_as(principal, inner, entry.term, events)),
            _ => self.dispatch(command, entry.term, events),
        };
        let reply = outcome.unwrap_or_else(Reply::Refused);
        self.follow_hosts(events);
        debug_assert!(
            command.opens_session() || !self.sessions.contains_key(&SessionId(self.revision.0)),
            "{} opened a session, but `Command::opens_session` is false for it",
            command.name()
        );
        reply
    }

    fn dispatch(&mut self, command: &Command, term: Term, events: &mut Vec<Event>) -> Outcome {
        self.check_feature_level(command)?;
        match command {
            Command::OpenSession { name, ttl_ms } => self.open_session(name, *ttl_ms, events),
            Command::OpenMachine(open) => self.open_machine(open, events),
            Command::EndSession { session } => self.end_session(*session, events),
            Command::CloseSessions { sessions, term: judged } => {
                own_term(*judged, term)?;
                Ok(self.close_sessions(sessions, events))
            }
            Command::Acquire(acquire) => self.acquire(acquire, events),
            Command::Withdraw { lease, session, holder } => Ok(self.withdraw(lease, *session, holder)),
            Command::Release { lease, token } => self.release(lease, *token, events),
            Command::Revoke { lease, token } => self.revoke(lease, *token, events),
            Command::EndDelay { lease, token, term: judged } => {
                own_term(*judged, term)?;
                self.end_delay(lease, *token, events)
            }
            Command::Cordon { machine, cordon } => self.cordon(machine, cordon.as_ref(), events),
            Command::LabelMachine { machine, change } => self.label_machine(machine, change, events),
            Command::RemoveMachine { machine } => self.remove_machine(machine, events),
            Command::PutServer { server, spec, if_version } => self.put_server(server, spec, *if_version, events),
            Command::RemoveServer { server, if_version } => self.remove_server(server, *if_version, events),
            Command::SetWanted { server, wanted } => self.set_wanted(server, *wanted, events),
            Command::Move { server, to, rollback } => self.move_server(server, to, *rollback, events),
            Command::Assign(assign) => {
                own_term(assign.term, term)?;
                self.assign(assign, events)
            }
            Command::GiveUp { server, why, term: judged } => {
                own_term(*judged, term)?;
                self.give_up(server, why, events)
            }
            Command::ReportServer { server, token, report } => self.report_server(server, *token, report, events),
            Command::Publish { sets, author, message } => self.publish(sets, author, message, events),
            Command::RemoveSet { set } => self.remove_set(set, events),
            Command::ReportSync { machine, sets } => self.report_sync(machine, sets, None, events),
            Command::ReportSyncUnder { machine, set, applied, state, terms } => {
                self.report_sync(machine, &[(set.clone(), *applied, state.clone())], Some(terms), events)
            }
            Command::Atomic { conditions, commands } => self.atomic(conditions, commands, term, events),
            Command::AcquireOpening { name, ttl_ms, acquire } => self.acquire_opening(name, *ttl_ms, acquire, events),
            Command::Settle { server, token, fence, term: judged } => {
                own_term(*judged, term)?;
                self.settle(server, *token, fence.as_ref(), events)
            }
            Command::RaiseFeatureLevel { to, term: judged } => {
                own_term(*judged, term)?;
                self.raise_feature_level(*to, events)
            }
            Command::Restart { server } => self.restart_server(server, events),
            Command::Pause { server, pause } => self.pause_server(server, pause.as_ref(), events),
            Command::ConfirmDead { machine, by } => self.confirm_dead(machine, by, events),
            Command::PutPolicy { policy, if_version } => self.put_policy(policy, *if_version, events),
            Command::Relocate { server, token, to, term: judged } => {
                own_term(*judged, term)?;
                self.relocate(server, *token, to, events)
            }
            Command::Quarantine { machine, cordon, term: judged } => {
                own_term(*judged, term)?;
                self.quarantine(machine, cordon, events)
            }
            Command::ProveDead { server, token, proof, term: judged } => {
                own_term(*judged, term)?;
                self.prove_dead(server, *token, proof, events)
            }
            Command::EndPauses { term: judged } => {
                own_term(*judged, term)?;
                self.end_pauses(events)
            }
            Command::Suspect { machine, session, suspected, term: judged } => {
                own_term(*judged, term)?;
                self.suspect(machine, *session, *suspected, events)
            }
            Command::Prepare { server, token, machine, term: judged } => {
                own_term(*judged, term)?;
                self.prepare(server, *token, machine, events)
            }
            Command::ReportPrepared { machine, server, token, lacking } => {
                self.report_prepared(machine, server, *token, lacking.as_deref(), events)
            }
            Command::PutSet { set, spec, if_version } => self.put_set(set, spec, *if_version, events),
            Command::PinSet { set, machine, pin } => self.pin_set(set, machine.as_ref(), pin.as_ref(), events),
            Command::Resync { set, machines } => self.resync(set, machines),
            Command::SteerRollout { set, version, steer, by } => self.steer_rollout(set, *version, *steer, by, events),
            Command::StepRollout { set, version, step, term: judged } => {
                own_term(*judged, term)?;
                self.step_rollout(set, *version, step, events)
            }
            Command::ReportProgram { session, step, report } => self.report_program(*session, *step, report, events),
            Command::ChangeToken { name, token, by } => self.change_token(name, token.as_deref(), by, events),
            Command::As { principal, command } => self.apply_as(principal, command, term, events),
            Command::Authorized { .. } => Err(Refusal::Denied("a command has one principal".into())),
            Command::SetMaxTtl { ttl_ms } => self.set_max_ttl(*ttl_ms, events),
            Command::EndRestoreWait => Ok(self.end_restore_wait(events)),
            Command::ReportNetwork { machine, session, sequence, report } => {
                self.report_network(machine, *session, *sequence, report, events)
            }
            Command::Service(command) => self.change_service(command, term, events),
            Command::Timer(command) => self.apply_timer(command, term, events),
            Command::Tls(change) => self.change_tls(change, events),
            Command::Note(action) => {
                events.push(Event::Requested(action.clone()));
                Ok(Reply::Done)
            }
            Command::NoteVoters { voters, why, term: judged } => {
                own_term(*judged, term)?;
                events.push(Event::VotersChanged { voters: voters.clone(), why: why.clone() });
                Ok(Reply::Done)
            }
        }
    }

    fn atomic(
        &mut self,
        conditions: &[Condition],
        commands: &[Command],
        term: Term,
        events: &mut Vec<Event>,
    ) -> Outcome {
        if commands.len() > ATOMIC_COMMANDS_MAX {
            return Err(Refusal::Invalid(format!("a transaction takes at most {ATOMIC_COMMANDS_MAX} commands")));
        }
        check_parts(commands)?;
        conditions.iter().try_for_each(|condition| self.check_condition(condition))?;

        self.all_or_nothing(events, |state, events| {
            let apply = |(part, command)| {
                state
                    .dispatch(command, term, events)
                    .map_err(|refusal| Refusal::Part { part, refusal: Box::new(refusal) })
            };
            (0..).zip(commands).map(apply).collect::<Result<_, _>>().map(Reply::Atomic)
        })
    }

    /// Makes a change, and rolls it back if it is refused halfway.
    fn all_or_nothing(
        &mut self,
        events: &mut Vec<Event>,
        change: impl FnOnce(&mut Self, &mut Vec<Event>) -> Outcome,
    ) -> Outcome {
        // A clone shares everything but this set, which grows through a batch.
        let mut touched = self.take_touched();
        let (before, mut happened) = (self.clone(), Vec::new());
        let outcome = change(self, &mut happened);
        if outcome.is_ok() {
            touched.extend(self.take_touched());
            events.append(&mut happened);
        } else {
            *self = before;
        }
        self.touched = touched;
        outcome
    }

    fn check_condition(&self, condition: &Condition) -> Result<(), Refusal> {
        let version = |kind: &str, name: &str, expected: u64, current: u64| {
            if expected == current {
                return Ok(());
            }
            Err(Refusal::Version { kind: kind.into(), name: name.into(), expected, current })
        };
        match condition {
            Condition::Fence { lease, token } => {
                let current = self.token(lease);
                if current == Some(*token) || forgets_tokens() {
                    return Ok(());
                }
                Err(Refusal::StaleToken { lease: lease.to_string(), given: *token, current })
            }
            Condition::LeaseFree(lease) => match self.lease(lease) {
                None if self.is_withheld(lease) => Err(restore_wait::withheld(lease)),
                None => Ok(()),
                Some(found) => Err(self.taken(lease, found)),
            },
            Condition::Server(name, expected) => {
                version("server", name.as_str(), *expected, self.server(name).map_or(0, |server| server.version))
            }
            Condition::Set(name, expected) => {
                version("config", name.as_str(), *expected, self.set(name).map_or(0, |set| set.head))
            }
            Condition::Machine(name, expected) => {
                let current = self.machine(name).map_or(Revision(0), |machine| machine.modified);
                version("machine", name.as_str(), expected.0, current.0)
            }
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
            Command::Timer(command) if command.operates_on().is_some() => None,
            Command::PutServer { .. }
            | Command::RemoveServer { .. }
            | Command::SetWanted { .. }
            | Command::Move { .. }
            | Command::Restart { .. }
            | Command::Pause { .. }
            | Command::ConfirmDead { .. }
            | Command::PutPolicy { .. }
            | Command::Cordon { .. }
            | Command::LabelMachine { .. }
            | Command::Publish { .. }
            | Command::PutSet { .. }
            | Command::PinSet { .. }
            | Command::Resync { .. }
            | Command::SteerRollout { .. }
            | Command::RemoveSet { .. } => None,
            Command::Service(command) if !command.is_internal() && !command.is_report() => None,
            other => return Err(Refusal::Invalid(format!("{} cannot be part of a transaction", other.name()))),
        };
        if lease.is_some_and(|lease| !leases.insert(lease)) {
            return Err(Refusal::Invalid("a transaction may name each lease only once".into()));
        }
    }
    Ok(())
}

/// Rule R5: what a leader decided counts only in the term in which it decided.
fn own_term(judged: Term, appended: Term) -> Result<(), Refusal> {
    if judged == appended {
        return Ok(());
    }
    Err(Refusal::Outdated(format!("the command was decided in term {judged}, but appended in term {appended}")))
}
