//! Attaches principals to administrative writes.

use std::time::Duration;

use leaseward_state::audit::{Action, Principal};
use leaseward_state::feature::PRINCIPALS;
use leaseward_state::{Command, Revision};
use tokio::time::timeout;
use tracing::warn;

use crate::net::wire::{MemberChange, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::shared::Shared;

/// A membership change may be what repairs a cluster that cannot commit, so it waits only this long for its record.
const RECORDED_WITHIN: Duration = Duration::from_secs(1);

impl Replica {
    /// Returns the command with its principal, if it is administrative and the cluster can record that.
    #[must_use]
    pub fn attributed(&self, command: Command, who: impl FnOnce() -> Principal) -> Command {
        self.shared.attributed(command, who)
    }

    /// Records the request for a membership change, and makes the change.
    pub async fn change_members_as(&self, change: MemberChange, who: Principal) -> RpcResponse {
        let was_recorded = self.shared.records_principals();
        self.shared.audit_member_change(&change, who.clone()).await;
        let response = self.ask_self(RpcRequest::Members(change.clone())).await;
        // This change may be the one that turns recording on.
        if !was_recorded && change == MemberChange::FinishUpgrade && self.read().await.is_ok() {
            self.shared.audit_member_change(&change, who).await;
        }
        response
    }
}

impl Shared {
    fn records_principals(&self) -> bool {
        let state = self.state();
        // The first command of a cluster gives it the leader's level.
        let is_new = state.revision() == Revision(0) && self.leading().is_some();
        (if is_new { self.settings.feature_level } else { state.feature_level() }) >= PRINCIPALS
    }

    pub(crate) fn attributed(&self, command: Command, who: impl FnOnce() -> Principal) -> Command {
        if command.is_of_programs() || !self.records_principals() { command } else { command.by(who()) }
    }

    pub(crate) async fn audit_member_change(&self, change: &MemberChange, who: Principal) {
        if !self.records_principals() {
            return;
        }
        let (action, node) = match *change {
            MemberChange::Promote(id) => ("promote_node", Some(id)),
            MemberChange::Demote(id) => ("demote_node", Some(id)),
            MemberChange::Remove(id) => ("remove_node", Some(id)),
            MemberChange::Replace { old, .. } => ("replace_node", Some(old)),
            MemberChange::Transfer(to) => ("transfer_leader", to),
            MemberChange::FinishUpgrade => ("finish_upgrade", None),
        };
        let name = |id| self.status().membership.nodes.remove(&id).map_or_else(|| format!("{id}"), |node| node.name);
        let object = node.map_or_else(|| "cluster".to_owned(), |id| format!("node/{}", name(id)));
        let note = Command::Note(Action { action: action.to_owned(), object: object.clone() }).by(who.clone());
        if !matches!(timeout(RECORDED_WITHIN, self.propose(note.into(), true)).await, Ok(Ok(_))) {
            warn!(principal = %who, action, object, "the audit log may lack this membership request");
        }
    }
}
