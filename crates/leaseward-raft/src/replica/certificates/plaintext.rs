//! Decides whether plaintext is accepted, and tracks who still depends on it.
//!
//! Invariant: a session that was opened or renewed in plaintext is listed until it would have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::tls::TlsMode;
use leaseward_state::{SessionId, State};
use tokio::time::Instant;

use crate::limits::PLAINTEXT_LISTED_FOR;
use crate::net::origin::Origin;
use crate::net::transport::Transport;
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::membership::autopilot::SAY_WITHIN;
use crate::replica::shared::Shared;
use crate::tls::Tls;

/// When each address, and each session from it, last used plaintext.
#[derive(Default)]
pub(crate) struct PlaintextUse {
    last: BTreeMap<(IpAddr, Option<SessionId>), Instant>,
    prune_at: usize,
}

impl PlaintextUse {
    fn prune(&mut self, state: &State) {
        let listed_for = |session: Option<SessionId>| match session {
            Some(id) => state.session(id).map(|session| Duration::from_millis(session.ttl_ms)),
            None => Some(PLAINTEXT_LISTED_FOR),
        };
        self.last.retain(|(_, session), at| listed_for(*session).is_some_and(|time| at.elapsed() < time));
        self.prune_at = self.last.len() * 2 + 64;
    }
}

impl Replica {
    /// Returns whether this node refuses plaintext on both ports.
    #[must_use]
    pub fn requires_tls(&self) -> bool {
        self.shared.requires_tls()
    }

    /// Records a plaintext request, and the session that depends on it.
    pub fn note_plaintext(&self, origin: &Origin, session: Option<SessionId>) {
        self.shared.note_plaintext(origin, session);
    }

    /// Describes the recent plaintext callers of all nodes. A node that does not respond is listed too.
    pub async fn plaintext_callers(&self) -> BTreeSet<String> {
        let others = self.status().membership.nodes.into_iter().filter(|(id, _)| *id != self.node());
        let asked = others.map(|(id, node)| async move {
            match self.ask(id, Purpose::Control, &RpcRequest::PlaintextCallers, SAY_WITHIN).await {
                Ok(RpcResponse::PlaintextCallers(callers)) => callers,
                _ => vec![format!("unknown callers of node {}, which does not respond", node.name)],
            }
        });
        join_all(asked).await.into_iter().flatten().chain(self.shared.plaintext_callers()).collect()
    }
}

impl Shared {
    fn requires_tls(&self) -> bool {
        let own = self.tls.as_ref().and_then(Tls::mode);
        // A restored cluster has no certificate yet, and can be inspected on loopback.
        let follows_state = own.is_some() || self.settings.transport == Transport::PlainAnywhere;
        own == Some(TlsMode::Require) || follows_state && self.state().tls().trust.mode == TlsMode::Require
    }

    pub(crate) fn accepts_plaintext(&self, origin: &Origin) -> bool {
        !self.requires_tls() && (self.settings.transport == Transport::PlainAnywhere || origin.is_loopback())
    }

    pub(crate) fn note_plaintext(&self, origin: &Origin, session: Option<SessionId>) {
        let Some(ip) = origin.ip() else { return };
        let mut used = self.plaintext.lock().expect("lock is not poisoned");
        if used.last.len() > used.prune_at {
            used.prune(&self.state());
        }
        used.last.insert((ip, session), Instant::now());
    }

    pub(crate) fn plaintext_callers(&self) -> Vec<String> {
        /// Enough to act on, and small enough for one frame.
        const LISTED_MAX: usize = 100;
        let (mut used, state) = (self.plaintext.lock().expect("lock is not poisoned"), self.state());
        used.prune(&state);
        let describe = |(ip, session): &(IpAddr, Option<SessionId>)| match session.and_then(|id| state.session(id)) {
            Some(session) => format!("{ip} (session {} of {})", session.id, session.owner.name()),
            None => ip.to_string(),
        };
        used.last.keys().take(LISTED_MAX).map(describe).collect()
    }
}
