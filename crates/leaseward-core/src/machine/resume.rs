//! Resumes a session that an earlier agent has saved.

use std::time::Duration;

use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_state::{Revision, SessionId};
use tokio::time::sleep;

use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::keepalive::{Keeper, KeeperOptions};
use crate::limits::resume_timeout;

/// The pause after an attempt without an answer.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Renews a saved session, relying on `ttl`. Returns `None` if it has ended, and retries while there is no answer.
pub(crate) async fn resume(
    client: &Client,
    session: SessionId,
    ttl: Duration,
    options: KeeperOptions,
) -> Option<Keeper> {
    loop {
        let sent = Moment::now();
        if let Ok(Some(responses)) = client
            .renew(vec![Renewal { session, known: Revision(0) }], resume_timeout(ttl).max(client.allowance()))
            .await
        {
            let is_alive = matches!(responses.first(), Some(Renewed::Alive { .. }));
            return is_alive.then(|| Keeper::start_with(options, client.clone(), session, ttl, sent));
        }
        sleep(RETRY_AFTER).await;
    }
}
