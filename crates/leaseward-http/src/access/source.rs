//! Where a request comes from, for the audit log and for the move from plaintext to TLS.

use std::sync::Arc;

use axum::http::Extensions;
use leaseward_raft::Replica;
use leaseward_raft::net::origin::Origin;
use leaseward_state::access::Credential;
use leaseward_state::audit::Principal;
use leaseward_state::{SessionId, TokenName};

use crate::access::caller::Caller;

/// The connection of a request. A bare router knows none.
#[derive(Debug, Clone, Default)]
pub(crate) enum Source {
    /// The local socket, with the caller's user ID.
    Socket(u32),
    Plaintext(Arc<Origin>),
    Tls(Arc<Origin>),
    #[default]
    Unknown,
}

impl Source {
    pub(crate) fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    pub(crate) fn origin(&self) -> Option<&Arc<Origin>> {
        match self {
            Self::Plaintext(origin) | Self::Tls(origin) => Some(origin),
            Self::Socket(_) | Self::Unknown => None,
        }
    }

    pub(crate) fn principal(&self, caller: Option<&Caller>, node: &str) -> Principal {
        match (caller.and_then(|caller| TokenName::new(caller.name()).ok()), self) {
            (Some(token), _) => Principal::Token(token),
            (None, Self::Socket(user)) => Principal::Local { user: *user, node: node.to_owned() },
            (None, _) => self.origin().cloned().unwrap_or_default().principal(node),
        }
    }

    /// Returns where a client of `node` runs.
    pub(crate) fn host(&self, node: &str) -> Option<String> {
        match self {
            Self::Socket(_) => Some(node.to_owned()),
            _ => self.origin()?.host(node),
        }
    }

    /// Returns what must still be valid when a request takes effect. The local socket needs nothing.
    pub(crate) fn credential(&self, caller: Option<&Caller>) -> Option<Credential> {
        let token = caller.and_then(Caller::token).map(|(_, token)| Credential::Token(token.hash));
        (!matches!(self, Self::Socket(_))).then(|| token.unwrap_or(Credential::Absent))
    }

    /// Records whether a session would be lost once TLS is required.
    pub(crate) fn record_session_transport(&self, replica: &Replica, session: SessionId) {
        match self {
            Self::Plaintext(origin) => replica.note_plaintext(origin, Some(session)),
            Self::Tls(origin) => replica.forget_plaintext(origin, session),
            Self::Socket(_) | Self::Unknown => {}
        }
    }
}
