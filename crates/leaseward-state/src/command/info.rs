//! What the kernel and consensus need to know about a command.

use crate::name::MachineName;
use crate::token::{SessionId, Term};

/// Who may propose a command.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Proposer<'a> {
    /// The leader of this term. The command is never forwarded, and is refused in another term (rule R5).
    Leader(Term),
    /// A node, for a caller that it has identified.
    Node,
    /// A caller with the permissions in `State::needs`. The command is audited.
    Operator,
    /// The agent of this machine. `None` if `authorize.rs` finds the machine in the state.
    Agent(Option<&'a MachineName>),
    /// A program, which must own the session that the command acts on.
    Client(Option<SessionId>),
    /// As `Operator`, or a caller whose roles reach the keys. Only its writes of keys are audited.
    KeyUser,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct CommandInfo<'a> {
    /// For logs and the audit log.
    pub(crate) name: &'static str,
    pub(crate) proposer: Proposer<'a>,
    /// The kind and name of its object, for the audit log. `None` is the cluster.
    pub(crate) object: Option<(&'static str, &'a str)>,
    /// Whether a transaction may contain it.
    pub(crate) is_transactional: bool,
    /// The TTL of the session that it opens, if it opens one.
    pub(crate) ttl_ms: Option<u64>,
    /// The name and length of the delay that it sets between an expiry and the next grant.
    pub(crate) delay_ms: Option<(&'static str, u64)>,
}

impl<'a> Proposer<'a> {
    pub(crate) fn command(self, name: &'static str) -> CommandInfo<'a> {
        CommandInfo { name, proposer: self, object: None, is_transactional: false, ttl_ms: None, delay_ms: None }
    }
}

impl<'a> CommandInfo<'a> {
    pub(crate) fn on(self, kind: &'static str, name: &'a str) -> Self {
        Self { object: Some((kind, name)), ..self }
    }

    pub(crate) fn in_transactions(self) -> Self {
        Self { is_transactional: true, ..self }
    }

    pub(crate) fn opens(self, ttl_ms: u64) -> Self {
        Self { ttl_ms: Some(ttl_ms), ..self }
    }

    pub(crate) fn delays(self, setting: &'static str, ms: Option<u64>) -> Self {
        Self { delay_ms: ms.map(|ms| (setting, ms)), ..self }
    }
}
