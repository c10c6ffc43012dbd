//! What an embedded node does before it opens its data, and what `Builder::start` waits for afterwards.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::storage::identity::Identity;
use leaseward_raft::tls::Tls;
use leaseward_raft::{Hosting, NotReadyReason, Replica, Settings, Start, StartOptions, check_no_cluster};
use leaseward_state::Code;
use leaseward_state::tls::TlsMode;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::error::{Error, Result};
use crate::voter::{file_error, start_error};

/// How long a start waits for what may never happen, such as the promotion of a node that has died.
const BOUNDED_WAIT: Duration = Duration::from_secs(20);

const WARN_AFTER: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_millis(25);

const HOW_TO_REJOIN: &str = "To rejoin, use `Builder::peers` and `Builder::replace`; after `init_tls`, add \
    `Builder::join_token` with a token from `Cluster::create_replacement_token`. To start over, stop the other nodes first";

/// Refuses to found a cluster beside an existing one, and marks the directory as that of an embedded node.
pub(super) async fn prepare(
    settings: &Settings,
    start: &Start,
    options: &mut StartOptions,
    creates_ca: bool,
) -> Result<()> {
    let peers = if let Start::Join { addresses, .. } = start { &addresses[..] } else { &[] };
    // A database shows by itself that it has a cluster.
    let is_new = matches!(Identity::read(&settings.data), Ok(None)) && options.database.is_none();
    if is_new && peers.iter().any(|peer| *peer != settings.advertise) {
        check_certified_name(settings, options)?;
    }

    if is_new && (creates_ca || peers.is_empty()) {
        // No peer knows a port that was just chosen.
        let fixed = options.listener.is_none().then(|| TcpListener::bind(settings.listen)).transpose();
        let fixed = fixed.map_err(|error| Error::Start {
            code: Code::Io.into(),
            why: format!("cannot listen on {}: {error}", settings.listen),
        })?;
        check_no_cluster(settings, fixed.as_ref(), peers).await.map_err(|error| {
            match error.code() == Code::AlreadyExists {
                true => Error::Start { code: error.code().into(), why: format!("{error}. {HOW_TO_REJOIN}") },
                false => start_error(&error),
            }
        })?;
        options.listener = options.listener.take().or(fixed.map(Arc::new));
    }

    Hosting::Embedded.record(&settings.data).map_err(|error| file_error(&settings.data, &error))
}

/// The peers would refuse a node with another one's certificate, but could not say why.
fn check_certified_name(settings: &Settings, options: &StartOptions) -> Result<()> {
    let credentials =
        options.tls.as_ref().filter(|tls| tls.mode() == Some(TlsMode::Require)).and_then(Tls::credentials);
    let Some(credentials) =
        credentials.filter(|credentials| credentials.certificate.subject.name.as_str() != settings.name)
    else {
        return Ok(());
    };
    let (name, certified) = (&settings.name, &credentials.certificate.subject.name);
    let why = format!("the node is named {name}, but its certificate is that of {certified}: check node() and tls()");
    Err(Error::Start { code: Code::BadCertificate.into(), why })
}

/// When `Builder::start` returns.
#[derive(Clone, Copy)]
pub(crate) struct StartWait {
    /// Whether the node must be reachable before its start returns. Otherwise its program may announce it only later.
    pub(crate) is_listed: bool,
    /// The voters that the cluster is meant to have at least. A new cluster begins with one.
    pub(crate) voters: usize,
}

impl StartWait {
    fn is_over(self, readiness: Result<(), NotReadyReason>, voters: usize, waited: Duration) -> bool {
        match readiness {
            Ok(()) if voters >= self.voters => true,
            Err(NotReadyReason::Unreached | NotReadyReason::Replacing) if self.is_listed => false,
            _ => waited >= BOUNDED_WAIT,
        }
    }

    /// Cancels `started` when the start may return, and `settled` when the node is ready. Returns after both.
    pub(super) async fn run(self, replica: &Replica, started: &CancellationToken, settled: &CancellationToken) {
        let (began, mut has_warned) = (Instant::now(), false);
        while !started.is_cancelled() || !settled.is_cancelled() {
            let readiness = replica.check_ready().await;
            match readiness {
                Ok(()) => settled.cancel(),
                Err(reason) if began.elapsed() >= WARN_AFTER && !std::mem::replace(&mut has_warned, true) => {
                    warn!(
                        why = reason.text(),
                        "this node is not ready; stop no other one until `Cluster::ready` returns"
                    );
                }
                Err(_) => {}
            }

            let voters = match &replica.published().borrow().applied.membership.membership.voters[..] {
                [voters] => voters.len(),
                _ => 0,
            };
            if self.is_over(readiness, voters, began.elapsed()) {
                started.cancel();
            }
            sleep(if has_warned { 10 * CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
        }

        if let Some(left) = replica.published().borrow().state.restore_wait() {
            warn!(
                ?left,
                "leases, singletons and timers wait, because holders from before the restore may still run; once they \
                 have all stopped, call `Cluster::resume_leases` or run `leaseward lease resume`"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_node_never_starts_unreached_and_no_other_start_hangs() {
        let (listed, joined) = (StartWait { is_listed: true, voters: 3 }, StartWait { is_listed: false, voters: 0 });
        for reason in [NotReadyReason::Unreached, NotReadyReason::Replacing] {
            assert!(!listed.is_over(Err(reason), 3, Duration::MAX));
            assert!(!joined.is_over(Err(reason), 3, Duration::ZERO) && joined.is_over(Err(reason), 3, BOUNDED_WAIT));
        }
        assert!(listed.is_over(Ok(()), 3, Duration::ZERO));
        assert!(!listed.is_over(Ok(()), 1, Duration::ZERO) && listed.is_over(Ok(()), 1, BOUNDED_WAIT));
    }
}
