//! Attaches callers to their commands, for the audit log and for the check when a command is applied.

use std::time::Duration;

use leaseward_state::access::Credential;
use leaseward_state::audit::{Action, Principal};
use leaseward_state::propose::Committed;
use leaseward_state::{Command, Refusal, Reply};
use tokio::time::timeout;
use tracing::warn;

use crate::net::wire::{MemberChange, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::forward::Forwarder;
use crate::tls::TlsError;

/// A membership change may be what repairs a cluster that cannot commit, so it waits only this long for its record.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Returns the command with its principal, if it is administrative .
    #[must_use]
    pub fn attributed(&self, command: Command, principal: impl FnOnce() -> Principal) -> Command {
        self.parts.forwarder.attributed(command, principal)
    }

    /// Returns the command so that it takes effect only while `credential` permits it. Without a credential, this is
    /// [`Replica::attributed`].
    #[must_use]
    pub fn authorized(
        &self,
        command: Command,
        credential: Option<Credential>,
        principal: impl FnOnce() -> Principal,
    ) -> Command {
        self.parts.forwarder.authorized(command, credential, principal)
    }

    /// Checks, by this node's state, that a membership change removes no node whose machine runs servers.
    ///
    /// # Errors
    /// [`Refusal::InUse`], which names the servers.
    pub fn check_removal(&self, change: &MemberChange) -> Result<(), Refusal> {
        self.parts.view.check_removal(change)
    }

    /// Records the request for a membership change, and makes the change, unless the credential is no longer valid.
    pub async fn change_members(
        &self,
        change: MemberChange,
        principal: Principal,
        credential: Option<Credential>,
    ) -> RpcResponse {
        if let Err(refusal) = self.parts.forwarder.audit_member_change(&change, principal, credential).await {
            return refusal.into();
        }
        self.ask_self(RpcRequest::Members(change)).await
    }
}

impl Forwarder {
    pub(crate) fn attributed(&self, command: Command, principal: impl FnOnce() -> Principal) -> Command {
        if command.is_of_programs() { command } else { command.by(principal()) }
    }

    pub(crate) fn authorized(
        &self,
        command: Command,
        credential: Option<Credential>,
        principal: impl FnOnce() -> Principal,
    ) -> Command {
        match credential {
            // Nothing records this caller, and finding its user costs a system call.
            Some(Credential::Absent) if command.is_of_programs() => {
                command.authorized(Principal::Anonymous(String::new()), Credential::Absent)
            }
            Some(credential) => command.authorized(principal(), credential),
            None => self.attributed(command, principal),
        }
    }

    /// Fails if the cluster refuses the record.
    pub(crate) async fn audit_member_change(
        &self,
        change: &MemberChange,
        principal: Principal,
        credential: Option<Credential>,
    ) -> Result<(), TlsError> {
        let (action, node) = match *change {
            MemberChange::Promote(id) => ("promote_node", Some(id)),
            MemberChange::Demote(id) => ("demote_node", Some(id)),
            MemberChange::Remove(id) => ("remove_node", Some(id)),
            MemberChange::Replace { old, .. } => ("replace_node", Some(old)),
            MemberChange::Transfer(to) => ("transfer_leader", to),
            MemberChange::FinishUpgrade => ("finish_upgrade", None),
        };
        let name =
            |id| self.route.view.membership().nodes.remove(&id).map_or_else(|| format!("{id}"), |node| node.name);
        let object = node.map_or_else(|| "cluster".to_owned(), |id| format!("node/{}", name(id)));

        let record = Command::Note(Action { action: action.to_owned(), object: object.clone() });
        let record = self.authorized(record, credential, || principal.clone());
        match timeout(AUDIT_TIMEOUT + self.route.allowance(super::PROPOSE_COMMITS), self.propose(record.into(), true))
            .await
        {
            Ok(Ok(Committed { reply: Reply::Refused(refusal @ Refusal::Denied(_)), .. })) => return Err(refusal.into()),
            Ok(Ok(_)) => {}
            _ => warn!(%principal, action, object, "the audit log may lack this membership request"),
        }
        Ok(())
    }
}
