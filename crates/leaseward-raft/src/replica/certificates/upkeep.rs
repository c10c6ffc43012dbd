//! Keeps a node's credentials current, and advances a CA rotation on the leader.
//!
//! Invariant: a node renews its own certificate from its own disk, so a cluster starts after any length of shutdown.

use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_state::Code;
use leaseward_state::tls::{Authority, TlsChange};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::limits::{CERTIFICATE_CHECK_INTERVAL, HELLO_TIMEOUT};
use crate::net::connector::Connector;
use crate::net::wire::{RpcRequest, RpcResponse};
use crate::replica::certificates::Certificates;
use crate::replica::local::open_all;
use crate::runtime::clock::wall_millis;
use crate::tls::{Signer, Tls, TlsError};

/// A starting node, or an operator who replaces two files, causes failures for a moment.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Runs until the node is gone.
pub(crate) async fn run(weak: Weak<Certificates>, tls: Tls) {
    let (mut last_success, mut warned) = (Instant::now(), false);
    while let Some(certificates) = weak.upgrade() {
        match certificates.maintain(&tls).await {
            Ok(()) => (last_success, warned) = (Instant::now(), false),
            Err(error) if !warned && last_success.elapsed() > WARN_AFTER => {
                warned = true;
                warn!(%error, "cannot update this node's TLS credentials; retrying");
            }
            Err(_) => {}
        }
        drop(certificates);
        sleep(CERTIFICATE_CHECK_INTERVAL).await;
    }
}

impl Certificates {
    async fn maintain(&self, tls: &Tls) -> Result<(), TlsError> {
        if tls.reload().await?.is_none() {
            return Ok(());
        }
        tls.adopt(Arc::clone(&self.view.state().tls().trust)).await?;

        let credentials = tls.enrolled()?;
        let (certificate, hosts) = (&credentials.certificate, self.hosts());
        if let Some(current) = &credentials.trust.current {
            self.fetch_key(tls, current).await?;
            // The second case follows a correction of the clock.
            let is_wrong = certificate.hosts != hosts || certificate.starts.0 > wall_millis();
            if is_wrong || self.must_renew(&credentials.trust, &certificate.subject, &credentials.status()) {
                let new = self.issue(&credentials.trust, &certificate.subject, &certificate.public_key, &hosts).await?;
                tls.with_files(move |files| files.save_certificate(&new)).await?;
                info!("certificate renewed");
            }
        }
        if let Some(next) = &credentials.trust.next {
            self.fetch_key(tls, next).await?;
        }

        if self.view.leader().is_some() {
            // Read again, because the certificate may just have been renewed.
            let credentials = tls.enrolled()?;
            self.report(&credentials.certificate.subject, credentials.status()).await?;
        }
        if self.view.leading().is_some() && self.view.state().can_advance_rotation() {
            self.change_tls(TlsChange::AdvanceRotation, None).await?;
        }
        Ok(())
    }

    /// Gets the current CA's key now, if a reachable node has it.
    pub(crate) async fn fetch_current_key(&self) {
        if let (Some(tls), Ok(current)) = (self.tls(), self.view.state().authority()) {
            self.fetch_key(tls, current).await.ok();
        }
    }

    /// Gets a CA's key from another node, unless this node has it.
    async fn fetch_key(&self, tls: &Tls, authority: &Authority) -> Result<(), TlsError> {
        let _one_at_a_time = self.fetching_key.lock().await;
        if self.signer(authority).await.is_ok() {
            return Ok(());
        }
        let hello = self.node.client_hello();
        let (connector, request) = (Connector::Machine(tls.clone()), RpcRequest::AuthorityKey(authority.id));
        let mut others = self.view.membership().nodes;
        others.remove(&self.node.id());
        let mut attempts = open_all(&connector, others.values().map(|node| &node.peer_address), &hello);
        while let Some(Ok((_, opened))) = attempts.join_next().await {
            let Ok(node) = opened else { continue };
            if let Ok(RpcResponse::AuthorityKey(key)) =
                node.call(&request, HELLO_TIMEOUT + node.path().allowance()).await
            {
                let signer = Signer::new(authority.clone(), key.0.as_bytes())?;
                return tls.with_files(move |files| files.save_signer(&signer)).await;
            }
        }
        Err(TlsError::new(Code::Unavailable, "no reachable node has the CA key"))
    }
}
