//! Enrols a machine with a join token, and keeps a member's certificate current.
//!
//! Invariants: the private key never leaves the machine, and the token's secret is sent only to a node whose
//! certificate is from the pinned CA.

use std::sync::Arc;

use leaseward_raft::limits::IDLE_POLL_WAIT;
use leaseward_raft::net::IdlePoll;
use leaseward_raft::net::connection::{CallError, Connection};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{EnrolRequest, Hello, Issued, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::runtime::random;
use leaseward_raft::tls::tokens::Invitation;
use leaseward_raft::tls::{ClientTls, Credentials, Key, Tls, TlsFiles};
use leaseward_state::tls::{MachineRole, TlsMode};
use leaseward_state::{Code, MachineName, UnixMillis};
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::Client;
use super::lockout::{is_lockout, lockout_repair};
use super::negotiate::unexpected;
use crate::error::{Error, Result};
use crate::limits::{CHECK_IN_INTERVAL, ENROL_WITHIN, VIEW_WITHIN};

/// A failing check-in is logged once it has failed this many times in a row.
const FAILURES_BEFORE_LOGGING: u32 = 3;

/// A machine that requests a certificate.
#[derive(Debug, Clone)]
pub struct Applicant {
    /// Peer addresses (`host:port`) of nodes.
    pub addresses: Vec<String>,
    /// The join token.
    pub token: Invitation,
    /// The machine's name.
    pub name: MachineName,
    /// The machine's role. Default: the token's.
    pub role: Option<MachineRole>,
}

impl Applicant {
    /// Checks the CA, the token, the name and the clock, without using the token or writing a file. Returns the
    /// cluster's ID and what an enrolment would return, apart from the certificate.
    ///
    /// # Errors
    /// As [`Applicant::enrol`].
    pub async fn check(&self, files: &TlsFiles) -> Result<(u128, Issued)> {
        let key = if files.has_pending_key() { files.pending_key()? } else { Key::generate()? };
        self.request(&key, true).await
    }

    /// Uses the token, and saves the credentials. A call that failed or was cancelled can be repeated.
    ///
    /// # Errors
    /// [`Error::Failed`] with `LW0420` for a wrong CA, `LW0422` for a skewed clock, and `LW0423` or `LW0424` for a used
    /// or invalid token.
    pub async fn enrol(&self, files: &TlsFiles) -> Result<()> {
        match self.request(&files.pending_key()?, false).await?.1 {
            Issued { trust: Some(trust), certificate: Some(certificate), .. } => {
                Ok(files.install(&trust, &certificate)?)
            }
            other => Err(unexpected(&RpcResponse::Issued(Box::new(other)))),
        }
    }

    async fn request(&self, key: &Key, dry_run: bool) -> Result<(u128, Issued)> {
        let connector = Connector::Program(ClientTls::pinned(self.token.pin), None);
        let instance = random::unique();
        let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance, purpose: Purpose::Client };

        let deadline = Instant::now() + ENROL_WITHIN;
        let mut last_error = "no node address is configured".to_owned();
        let mut maybe_applied = false;
        for address in self.addresses.iter().cycle().take_while(|_| Instant::now() < deadline) {
            let request = RpcRequest::Enrol(Box::new(EnrolRequest {
                token: self.token.name.clone(),
                secret: self.token.secret.clone(),
                name: self.name.clone(),
                role: self.role,
                public_key: key.public(),
                now: UnixMillis(wall_millis()),
                dry_run,
            }));
            let exchange = async {
                let node = Connection::open_with(&connector, address, &hello).await?;
                Ok((node.cluster(), node.call(&request, ENROL_WITHIN).await.inspect_err(|_| maybe_applied = true)?))
            };

            last_error = match exchange.await {
                Ok((cluster, RpcResponse::Issued(issued))) => return Ok((cluster, *issued)),
                Ok((_, RpcResponse::Failed { code, why })) | Err(CallError::Refused { code, why }) => {
                    let should_retry = matches!(Code::parse(&code), Some(Code::Unavailable | Code::OutcomeUnknown))
                        || code == Code::TlsUnavailable && self.addresses.len() > 1;
                    if !should_retry {
                        return Err(Error::Failed { code, why });
                    }
                    maybe_applied |= code == Code::OutcomeUnknown;
                    format!("{address}: {why}")
                }
                Ok((_, other)) => return Err(unexpected(&other)),
                Err(error) => format!("{address}: {error}"),
            };
            sleep(ENROL_WITHIN / 50).await;
        }

        if maybe_applied && !dry_run {
            let why = format!("{last_error}; the join token may have been used, so retry with the same data directory");
            return Err(Error::Failed { code: Code::OutcomeUnknown.into(), why });
        }
        Err(Error::Unavailable(last_error))
    }
}

/// Reloads a member's files, renews its certificate and follows the cluster's TLS policy, until it is dropped.
/// `client` supplies the addresses. A node does this by itself.
pub async fn keep_current(client: Client, tls: Tls) {
    let sharing = client.sharing();
    // The key that every TLS connection of `client` presents, for as long as it is the current one.
    let mut shared_key = match client.connector() {
        Connector::Machine(credentials) | Connector::Migrating(_, credentials) => {
            credentials.credentials().map(|current| current.certificate.subject.key)
        }
        _ => None,
    };

    // A separate client presents the current certificate, whichever connector the caller's client has.
    let (addresses, pin) = (Arc::clone(&client.shared.addresses), client.cluster_pin().clone());
    let (lifecycle, round_trip) = (Arc::clone(&client.shared.lifecycle), client.round_trip());
    let client = Client::from_parts(addresses, Connector::Machine(tls.clone()), pin, lifecycle, round_trip);

    let (mut failures, mut presented, mut is_locked_out) = (0_u32, None, false);
    loop {
        let mut reported = None;
        let round = async {
            let Some(credentials) = tls.reload().await? else { return Ok(false) };
            // The node takes the key from the connection.
            if presented.replace(credentials.certificate.subject.key) != Some(credentials.certificate.subject.key) {
                client.rotate(client.turn()).await;
            }

            let request = RpcRequest::CheckIn { status: credentials.status(), known: credentials.trust.revision };
            shared_key.take_if(|key| *key != credentials.certificate.subject.key);
            let may_share = shared_key.is_some() && tls.mode() > Some(TlsMode::Prefer) && failures == 0;
            reported = may_share.then_some(credentials);
            let client = if may_share { &sharing } else { &client };
            match client.ask(&request, CHECK_IN_INTERVAL).await? {
                RpcResponse::Issued(issued) => save(&tls, *issued).await,
                other => Err(unexpected(&other)),
            }
        };

        let result = round.await;
        failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
        match &result {
            Ok(_) => is_locked_out = false,
            // A lockout may begin during an outage, and must not hide behind that outage's warning.
            Err(error) if is_lockout(error.code()) && failures >= FAILURES_BEFORE_LOGGING => {
                if let Some(credentials) = tls.credentials().filter(|_| !std::mem::replace(&mut is_locked_out, true)) {
                    let fix = lockout_repair(
                        credentials.certificate.subject.name.as_str(),
                        credentials.trust.current.is_some(),
                    );
                    error!(%error, "the cluster has locked this machine out: {fix}");
                }
            }
            Err(error) if failures == FAILURES_BEFORE_LOGGING => {
                warn!(%error, "cannot update this machine's TLS credentials; retrying");
            }
            Err(_) => {}
        }

        // A rotation waits for the report of a change.
        sleep(if matches!(result, Ok(true)) { CHECK_IN_INTERVAL / 20 } else { CHECK_IN_INTERVAL }).await;
        if let (Ok(false), Some(reported)) = (result, reported) {
            tokio::select! {
                () = files_changed(&tls, &reported) => {}
                () = check_in_needed(&sharing, &reported) => {}
            }
        }
    }
}

/// Waits until the machine's files differ from `reported`, or cannot be read.
async fn files_changed(tls: &Tls, reported: &Credentials) {
    let is_same = |now: Arc<Credentials>| now.status() == reported.status() && now.trust == reported.trust;
    while tls.reload().await.is_ok_and(|now| now.is_some_and(is_same)) {
        sleep(CHECK_IN_INTERVAL).await;
    }
}

/// Waits until the node has a reason for another check-in. Returns at once if no renewals would detect its loss.
async fn check_in_needed(sharing: &Client, reported: &Credentials) {
    let Some(connection) = sharing.open_connection().filter(|_| sharing.owner().is_some()) else { return };
    let request = RpcRequest::Idle(IdlePoll::Certificate(reported.status(), reported.trust.revision));
    if sharing.request_on(&connection, &request, IDLE_POLL_WAIT + VIEW_WITHIN).await.is_err() {
        // The members of a lost voter must renew first.
        sleep(random::between(CHECK_IN_INTERVAL / 2, CHECK_IN_INTERVAL)).await;
    }
}

/// Returns whether there was anything new.
async fn save(tls: &Tls, issued: Issued) -> Result<bool> {
    let is_new = issued.trust.is_some() || issued.certificate.is_some();
    if let Some(trust) = issued.trust {
        tls.adopt(trust).await?;
    }
    if let Some(certificate) = issued.certificate {
        tls.with_files(move |files| files.save_certificate(&certificate)).await?;
        info!("certificate renewed");
    }
    Ok(is_new)
}
