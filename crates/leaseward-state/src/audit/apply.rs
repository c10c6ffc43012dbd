//! Describes and records administrative writes.

use std::sync::Arc;

use super::{Action, AuditLog, AuditRecord, KeyWrites, Principal};
use crate::command::Command;
use crate::command::named::is_key_traffic;
use crate::feature::SAFE_DEFAULTS;
use crate::limits::EVENT_HISTORY_MAX;
use crate::record::stored::stored;
use crate::server::Wanted;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::tls::TlsChange;
use crate::token::Revision;

stored!(AuditLog: records; key_writes);

impl Capability for AuditLog {
    const HOOKS: Hooks = Hooks {
        loaded: |state| state.audit.key_writes = state.audit.index(),
        check_invariants: |state| {
            let is_current = state.audit.key_writes == state.audit.index();
            is_current.ok_or_else(|| "the index of audited key writes differs from the records".to_owned())
        },
        ..Hooks::NONE
    };
}

impl AuditLog {
    fn index(&self) -> KeyWrites {
        let mut index = KeyWrites::default();
        self.records.values().for_each(|record| index.add(record));
        index
    }
}

impl State {
    /// Returns who made the administrative write at this revision, if its record is still kept.
    #[must_use]
    pub fn principal_at(&self, revision: Revision) -> Option<&Principal> {
        self.audit.records.get(&revision).map(|record| &record.principal)
    }

    /// Returns the kept audit records after `revision`, oldest first.
    pub fn audit_after(&self, revision: Revision) -> impl Iterator<Item = &AuditRecord> {
        self.audit.records.range(revision.next()..).map(|(_, record)| &**record)
    }
}

pub(crate) fn record_audit(state: &mut State, principal: &Principal, actions: Vec<Action>) {
    if actions.is_empty() {
        return;
    }
    let (number, revision) = (state.audit.records.get_max().map_or(0, |(_, last)| last.number) + 1, state.revision());
    let record = AuditRecord { number, revision, at: state.now(), principal: principal.clone(), actions };
    let spares_others = state.feature_level() >= SAFE_DEFAULTS;
    let AuditLog { records, key_writes } = &mut state.audit;
    key_writes.add(&record);
    records.insert(revision, Arc::new(record));

    if records.len() > EVENT_HISTORY_MAX {
        let surplus = key_writes.oldest_beyond(EVENT_HISTORY_MAX / 2).filter(|_| spares_others);
        let oldest = surplus.or_else(|| records.keys().next().copied());
        if let Some(removed) = oldest.and_then(|revision| records.remove(&revision)) {
            key_writes.remove(&removed);
        }
    }
}

impl Command {
    /// Returns what the audit log says about the command. Sessions, leases and reports are not audited, and
    /// `kv::audit` covers keys.
    pub(crate) fn actions(&self) -> Vec<Action> {
        let single_action = |action: &str, object: String| vec![Action { action: action.to_owned(), object }];
        match self {
            _ if self.is_of_programs() || is_key_traffic(self) => Vec::new(),
            Self::Atomic { commands, .. } => commands.iter().flat_map(Self::actions).collect(),
            Self::Note(action) => vec![action.clone()],
            Self::Publish { sets, .. } => {
                sets.iter().flat_map(|publish| single_action("publish", format!("config/{}", publish.set))).collect()
            }
            _ => single_action(
                self.action(),
                self.info().object.map_or("cluster".to_owned(), |(kind, name)| format!("{kind}/{name}")),
            ),
        }
    }

    fn action(&self) -> &'static str {
        match self {
            Self::SetWanted { wanted: Wanted::Running, .. } => "start",
            Self::SetWanted { .. } => "stop",
            Self::Cordon { cordon: None, .. } | Self::Pause { pause: None, .. } => "resume",
            Self::Cordon { cordon: Some(cordon), .. } if cordon.drains => "drain",
            Self::PinSet { pin: None, .. } => "unpin_set",
            Self::ChangeToken { token: None, .. } => "revoke_token",
            Self::ChangeToken { .. } => "create_token",
            Self::Tls(change) => match &**change {
                TlsChange::Init { .. } => "init_ca",
                TlsChange::Raise { .. } => "raise_tls_mode",
                TlsChange::JoinToken(_, Some(_)) => "create_join_token",
                TlsChange::JoinToken(_, None) => "revoke_join_token",
                TlsChange::Enrol(_) => "enrol",
                TlsChange::Report(..) => "report_certificate",
                TlsChange::Renew(_) => "renew_certificate",
                TlsChange::Revoke(_) => "revoke_certificate",
                TlsChange::Rotate(_) | TlsChange::AdvanceRotation => "rotate_ca",
            },
            _ => self.name(),
        }
    }
}
