//! Defines timers and registers their workers.

mod runs;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Outcome, own_term};
use crate::command::Reply;
use crate::event::Event;
use crate::limits::{TIMER_HISTORY_MAX, TIMERS_MAX};
use crate::name::{MachineName, TimerName};
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::session::Owner;
use crate::state::State;
use crate::timer::{Timer, TimerCommand, TimerEvent, TimerSpec, Worker, WorkerKind};
use crate::token::{SessionId, Term, UnixMillis};

impl State {
    pub(super) fn apply_timer(&mut self, command: &TimerCommand, term: Term, events: &mut Vec<Event>) -> Outcome {
        match command {
            TimerCommand::Put(name, spec, if_version) => {
                self.check_timer_version(name, *if_version)?;
                return self.put_timer(name, spec, events);
            }
            TimerCommand::Declare(name, spec) => return self.declare_timer(name, spec.as_deref(), events),
            TimerCommand::Remove(name, if_version) => self.remove_timer(name, *if_version, events)?,
            TimerCommand::SetPaused(name, paused) => {
                let timer = self.find_timer(name)?;
                if timer.paused != *paused {
                    self.store_timer(name, Timer { paused: *paused, next: None, ..timer });
                    let event = if *paused { TimerEvent::Paused } else { TimerEvent::Resumed };
                    events.push(Event::Timer(name.clone(), event));
                }
            }
            TimerCommand::Trigger(name) => {
                let mut timer = self.find_timer(name)?;
                let request = *timer.requested.get_or_insert(self.revision);
                self.store_timer(name, timer);
                events.push(Event::Timer(name.clone(), TimerEvent::Triggered));
                return Ok(Reply::Version(request.0));
            }
            TimerCommand::OpenWorker { machine, parent } => return self.open_worker(machine, *parent, events),
            TimerCommand::Offer { session, sequence, timers } => self.offer_timers(*session, *sequence, timers)?,
            TimerCommand::Withdraw(session) => self.withdraw_worker(*session),
            TimerCommand::Finish(session, reports) => self.finish_attempts(*session, reports, events)?,
            TimerCommand::Advance { steps, now, term: judged } => {
                own_term(*judged, term)?;
                for step in steps {
                    self.advance_timer(step, *now);
                }
            }
        }
        Ok(Reply::Done)
    }

    fn find_timer(&self, name: &TimerName) -> Result<Timer, Refusal> {
        self.timer(name).cloned().ok_or_else(|| Refusal::NotFound { kind: "timer".into(), name: name.to_string() })
    }

    fn store_timer(&mut self, name: &TimerName, timer: Timer) {
        self.timers.insert(name.clone(), Arc::new(Timer { modified: self.revision, ..timer }));
        self.touched.insert(RecordKey::Timer(name.clone()));
    }

    fn check_timer_version(&self, name: &TimerName, expected: Option<u64>) -> Result<(), Refusal> {
        let current = self.timer(name).map_or(0, |timer| timer.version);
        match expected.filter(|expected| *expected != current) {
            None => Ok(()),
            Some(0) => Err(Refusal::Exists { kind: "timer".into(), name: name.to_string() }),
            Some(expected) => Err(Refusal::Version { kind: "timer".into(), name: name.to_string(), expected, current }),
        }
    }

    fn put_timer(&mut self, name: &TimerName, spec: &TimerSpec, events: &mut Vec<Event>) -> Outcome {
        check_name(name)?;
        spec.check().map_err(Refusal::Invalid)?;
        let spec = Arc::new(spec.clone());
        let timer = match self.timer(name) {
            Some(old) if old.spec == spec => return Ok(Reply::Version(old.version)),
            Some(old) => {
                let rescheduled = old.rescheduled || old.spec.schedule != spec.schedule;
                Timer { version: old.version + 1, spec, rescheduled, ..old.clone() }
            }
            None if self.timers.all.len() >= TIMERS_MAX => return Err(too_many()),
            None => Timer {
                created: self.revision,
                modified: self.revision,
                version: 1,
                spec,
                paused: false,
                next: None,
                planned_at: UnixMillis(0),
                rescheduled: false,
                requested: None,
                run: None,
                failing: false,
                entries: 0,
            },
        };
        let version = timer.version;
        self.store_timer(name, timer);
        events.push(Event::Timer(name.clone(), TimerEvent::Defined(version)));
        Ok(Reply::Version(version))
    }

    fn declare_timer(&mut self, name: &TimerName, spec: Option<&TimerSpec>, events: &mut Vec<Event>) -> Outcome {
        if self.timers.commands.contains(name) || spec.is_some_and(|spec| !spec.command.is_empty()) {
            let why = "agents run a timer that has a command: remove the command, or use another name".into();
            return Err(Refusal::InUse { kind: "timer".into(), name: name.to_string(), why });
        }
        match spec {
            Some(spec) => {
                // Only an operator sets or shortens the grace period.
                let grace_ms = self.timer(name).and_then(|timer| timer.spec.grace_ms);
                self.put_timer(name, &TimerSpec { grace_ms, ..spec.clone() }, events)
            }
            None => Ok(Reply::Version(self.find_timer(name)?.version)),
        }
    }

    fn remove_timer(&mut self, name: &TimerName, version: Option<u64>, events: &mut Vec<Event>) -> Result<(), Refusal> {
        let timer = self.find_timer(name)?;
        self.check_timer_version(name, version)?;
        if timer.running().is_some() {
            self.revoke(&name.lease(), None, events)?;
        }
        // The revocation has added an entry.
        for number in timer.entries.saturating_sub(TIMER_HISTORY_MAX)..=timer.entries + 1 {
            self.forget_timer_entry(name, number);
        }
        self.timers.all.remove(name);
        self.timers.commands.remove(name);
        self.touched.insert(RecordKey::Timer(name.clone()));
        events.push(Event::Timer(name.clone(), TimerEvent::Removed));
        Ok(())
    }

    fn open_worker(&mut self, machine: &MachineName, parent: SessionId, events: &mut Vec<Event>) -> Outcome {
        let session = self.session(parent).filter(|session| session.owner == Owner::Machine(machine.clone()));
        let ttl_ms = session.ok_or(Refusal::NoSession { session: parent })?.ttl_ms;
        let id = self.new_session(Owner::Client(format!("timers on {machine}")), ttl_ms, events)?;
        for earlier in self.timers.workers.clone().keys() {
            if self.session_machine(*earlier) == Some(machine) {
                self.withdraw_worker(*earlier);
            }
        }
        self.store_worker(
            id,
            Worker { kind: WorkerKind::Agent { machine: machine.clone(), parent }, withdrawn: false },
        );
        Ok(Reply::Session(id))
    }

    fn offer_timers(&mut self, session: SessionId, sequence: u64, timers: &BTreeSet<TimerName>) -> Result<(), Refusal> {
        if self.session(session).is_none()
            || self.session_machine(session).is_some()
            || self.is_session_revoked(session)
        {
            return Err(Refusal::NoSession { session });
        }
        if timers.len() > TIMERS_MAX {
            return Err(too_many());
        }
        timers.iter().try_for_each(check_name)?;
        self.check_max_ttl(self.session(session).map_or(0, |session| session.ttl_ms), 0)?;
        let is_newest = self.timers.workers.get(&session).is_none_or(|worker| {
            !worker.withdrawn && matches!(worker.kind, WorkerKind::Program { sequence: last, .. } if last < sequence)
        });
        if is_newest {
            let kind = WorkerKind::Program { sequence, timers: timers.clone() };
            self.store_worker(session, Worker { kind, withdrawn: false });
        }
        Ok(())
    }

    pub(super) fn withdraw_worker(&mut self, session: SessionId) {
        if let Some(worker) = self.timers.workers.get(&session) {
            self.store_worker(session, Worker { withdrawn: true, ..Worker::clone(worker) });
        }
    }

    fn store_worker(&mut self, session: SessionId, worker: Worker) {
        self.timers.workers.insert(session, Arc::new(worker));
        self.touched.insert(RecordKey::TimerWorker(session));
    }

    pub(super) fn forget_worker(&mut self, session: SessionId) {
        if self.timers.workers.remove(&session).is_some() {
            self.touched.insert(RecordKey::TimerWorker(session));
        }
    }
}

/// Decoding does not validate a name.
fn check_name(name: &TimerName) -> Result<(), Refusal> {
    TimerName::new(name.as_str()).map(drop).map_err(|bad| Refusal::Invalid(bad.to_string()))
}

fn too_many() -> Refusal {
    Refusal::TooMany { what: "timers".into(), max: TIMERS_MAX as u64 }
}
