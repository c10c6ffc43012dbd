//! Applies a command on behalf of a principal: authorizes it, and records its sessions and administrative writes.

use std::sync::Arc;

use super::Outcome;
use crate::access::Permission;
use crate::audit::{Action, AuditRecord, Principal};
use crate::command::Command;
use crate::event::Event;
use crate::limits::{LEDGER_MAX, MACHINES_MAX, SESSIONS_MAX};
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::state::State;
use crate::token::{Revision, SessionId, Term};

impl State {
    /// Returns who made the administrative write at this revision, if its record is still kept.
    #[must_use]
    pub fn principal_at(&self, revision: Revision) -> Option<&Principal> {
        self.audit.get(&revision).map(|record| &record.principal)
    }

    /// Returns the member or the bearer of a token that opened a session.
    #[must_use]
    pub fn opener(&self, session: SessionId) -> Option<&Principal> {
        self.session_principals.get(&session).map(Arc::as_ref)
    }

    /// Returns the kept audit records after `revision`, oldest first.
    pub fn audit_after(&self, revision: Revision) -> impl Iterator<Item = &AuditRecord> {
        self.audit.range(revision.next()..).map(|(_, record)| &**record)
    }

    pub(super) fn apply_as(
        &mut self,
        principal: &Principal,
        command: &Command,
        term: Term,
        events: &mut Vec<Event>,
    ) -> Outcome {
        self.authorize(principal, command)?;
        let opens_session = matches!(command, Command::OpenSession { .. } | Command::AcquireOpening { .. });
        if opens_session && matches!(principal, Principal::Member(_) | Principal::Program(_)) {
            // Holders leave sessions for machines, and everyone else leaves some for holders.
            let max = SESSIONS_MAX - MACHINES_MAX * if self.grants(principal, &Permission::HoldSome) { 1 } else { 2 };
            if self.sessions.len() >= max {
                return Err(Refusal::TooMany { what: "open sessions".into(), max: max as u64 });
            }
        }
        let reply = self.dispatch(command, term, events)?;
        match command {
            _ if opens_session
                && matches!(principal, Principal::Member(_) | Principal::Program(_) | Principal::Token(_)) =>
            {
                self.session_principals.insert(SessionId(self.revision.0), Arc::new(principal.clone()));
            }
            // It has no event of its own in which the principal could be shown.
            Command::Resync { .. } => events.extend(command.actions().into_iter().map(Event::Requested)),
            _ => {}
        }
        self.record_audit(principal, command.actions());
        Ok(reply)
    }

    fn record_audit(&mut self, principal: &Principal, actions: Vec<Action>) {
        if actions.is_empty() {
            return;
        }
        let (number, revision) = (self.audit.get_max().map_or(0, |(_, last)| last.number) + 1, self.revision);
        let record = AuditRecord { number, revision, at: self.now, principal: principal.clone(), actions };
        self.audit.insert(revision, Arc::new(record));
        self.touched.insert(RecordKey::Audit(revision));
        if self.audit.len() > LEDGER_MAX
            && let Some(oldest) = self.audit.get_min().map(|(revision, _)| *revision)
        {
            self.audit.remove(&oldest);
            self.touched.insert(RecordKey::Audit(oldest));
        }
    }
}
