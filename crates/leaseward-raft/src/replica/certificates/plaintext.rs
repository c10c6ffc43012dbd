//! Decides whether plaintext is accepted, and tracks who still depends on it.
//!
//! Invariants:
//! - A session that was opened or renewed in plaintext is listed until it would have expired. So is one that may have
//!   been, before this node started.
//! - A periodic probe is listed until it has missed its next interval.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::session::Owner;
use leaseward_state::tls::TlsMode;
use leaseward_state::{SessionId, State};
use tokio::time::Instant;

use crate::limits::{PLAINTEXT_LISTED_FOR, PROBE_INTERVAL_MAX};
use crate::net::origin::Origin;
use crate::net::transport::Transport;
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::certificates::Certificates;
use crate::replica::local::PROBE_TIMEOUT;
use crate::runtime::clock::wall_millis;
use crate::tls::Tls;

/// When each address, and each session from it, last used plaintext.
pub(crate) struct PlaintextUse {
    last: BTreeMap<(IpAddr, Option<SessionId>), Instant>,
    prune_at: usize,
    /// The last time of each address's health checks or scrapes, and the interval before it.
    probes: BTreeMap<(IpAddr, &'static str), (Instant, Duration)>,
    started: Instant,
}

impl Default for PlaintextUse {
    fn default() -> Self {
        Self { last: BTreeMap::new(), prune_at: 0, probes: BTreeMap::new(), started: Instant::now() }
    }
}

impl PlaintextUse {
    fn record_probe(&mut self, ip: IpAddr, route: &'static str) {
        self.probes.retain(|_, (at, _)| at.elapsed() <= PROBE_INTERVAL_MAX);
        let interval = self.probes.get(&(ip, route)).map_or(Duration::ZERO, |(at, _)| at.elapsed());
        self.probes.insert((ip, route), (Instant::now(), interval));
    }

    fn describe(&mut self, state: &State) -> Vec<String> {
        /// Enough to act on, and small enough for one frame.
        const LISTED_MAX: usize = 100;
        self.prune(state);
        let requests = self.last.keys().map(|(ip, session)| match session.and_then(|id| state.session(id)) {
            Some(session) => format!("{ip} (session {} of {})", session.id, session.owner.name()),
            None => ip.to_string(),
        });

        let probes = self.probes.iter().filter(|(_, (at, interval))| at.elapsed() < *interval + PLAINTEXT_LISTED_FOR);
        let uptime_ms = self.started.elapsed().as_millis() as u64;
        let unseen = state.sessions().filter(|(id, session)| {
            matches!(session.owner, Owner::Client(_))
                && state.opener(**id).is_none()
                && session.ttl_ms.min(leaseward_state::limits::TTL_MS_MAX) > uptime_ms
                && session.opened_at.0 + uptime_ms < wall_millis()
        });

        requests
            .chain(probes.map(|((ip, route), _)| format!("{ip} ({route})")))
            .chain(
                unseen.map(|(id, entry)| {
                    format!("possibly session {id} of {}, from before a restart", entry.owner.name())
                }),
            )
            .take(LISTED_MAX)
            .collect()
    }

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
        self.parts.certificates.requires_tls()
    }

    /// Records a plaintext request, and the session that depends on it.
    pub fn note_plaintext(&self, origin: &Origin, session: Option<SessionId>) {
        self.parts.certificates.record_plaintext(origin, session);
    }

    /// Records that a session's holder has moved to TLS.
    pub fn forget_plaintext(&self, origin: &Origin, session: SessionId) {
        if let Some(ip) = origin.ip() {
            self.parts.certificates.plaintext.lock().expect("lock is not poisoned").last.remove(&(ip, Some(session)));
        }
    }

    /// Records a plaintext health check or scrape.
    pub fn note_plaintext_probe(&self, origin: &Origin, route: &'static str) {
        if let Some(ip) = origin.ip() {
            self.parts.certificates.plaintext.lock().expect("lock is not poisoned").record_probe(ip, route);
        }
    }

    /// Describes the recent plaintext callers of all nodes. A node that does not respond is listed too.
    pub async fn plaintext_callers(&self) -> BTreeSet<String> {
        let others = self.status().membership.nodes.into_iter().filter(|(id, _)| *id != self.node());
        let calls = others.map(|(id, node)| async move {
            match self.ask(id, Purpose::Control, &RpcRequest::PlaintextCallers, PROBE_TIMEOUT).await {
                Ok(RpcResponse::PlaintextCallers(callers)) => callers,
                _ => vec![format!("unknown callers of node {}, which does not respond", node.name)],
            }
        });
        join_all(calls).await.into_iter().flatten().chain(self.parts.certificates.plaintext_callers()).collect()
    }
}

impl Certificates {
    pub(crate) fn requires_tls(&self) -> bool {
        let local_mode = self.tls.as_ref().and_then(Tls::mode);
        // A restored cluster has no certificate yet, and can be inspected on loopback.
        let follows_state = local_mode.is_some() || self.node.settings().transport == Transport::PlainAnywhere;
        local_mode == Some(TlsMode::Require) || follows_state && self.view.state().tls().trust.mode == TlsMode::Require
    }

    pub(crate) fn accepts_plaintext(&self, origin: &Origin) -> bool {
        !self.requires_tls() && (self.node.settings().transport == Transport::PlainAnywhere || origin.is_loopback())
    }

    pub(crate) fn record_plaintext(&self, origin: &Origin, session: Option<SessionId>) {
        let Some(ip) = origin.ip() else { return };
        let mut used = self.plaintext.lock().expect("lock is not poisoned");
        if used.last.len() > used.prune_at {
            used.prune(&self.view.state());
        }
        used.last.insert((ip, session), Instant::now());
    }

    pub(crate) fn plaintext_callers(&self) -> Vec<String> {
        self.plaintext.lock().expect("lock is not poisoned").describe(&self.view.state())
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::{ClusterMillis, Command, Entry, Revision, Term, UnixMillis};
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_probes_and_sessions_from_before_the_start_stay_listed() {
        let (mut used, mut state, minute) = (PlaintextUse::default(), State::default(), Duration::from_secs(60));
        let request = Command::OpenSession { name: "batch".into(), ttl_ms: 150_000 }.into();
        state.apply(&Entry {
            revision: Revision(1),
            term: Term(1),
            at: UnixMillis(1),
            elapsed: ClusterMillis(0),
            request,
        });
        for _ in 0..2 {
            used.record_probe([10, 0, 0, 9].into(), "/metrics");
            sleep(minute).await;
        }
        assert_eq!(
            used.describe(&state),
            ["10.0.0.9 (/metrics)", "possibly session 1 of batch, from before a restart"]
        );
        sleep(minute).await;
        assert!(used.describe(&state).is_empty());
    }
}
