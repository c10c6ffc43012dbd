//! What the agent shares with the agent part of every capability: its settings, session and readiness.

pub(crate) mod handle;
pub mod readiness;
pub(crate) mod reporter;
pub(crate) mod resume;
pub(crate) mod sets;
mod settings;

use std::time::Duration;

use leaseward_machine::Supervisor;
use leaseward_state::propose::Committed;
use leaseward_state::server::FenceLevel;
use leaseward_state::{Code, Command, Reply, SessionId};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use self::sets::SharedSets;
pub use self::settings::AgentConfig;
use crate::client::Client;
use crate::client::keepalive::{Keeper, SessionStatus};
use crate::limits::REPORT_RESEND_AFTER;

/// One session of this machine.
pub(crate) struct AgentContext<'a> {
    pub(crate) config: &'a AgentConfig,
    /// The client that renews the session. Large requests need another one.
    pub(crate) client: &'a Client,
    pub(crate) supervisor: &'a Supervisor,
    pub(crate) keepalive: &'a Keeper,
    pub(crate) fence: FenceLevel,
    pub(crate) sets: watch::Receiver<SharedSets>,
    /// Whether this is the agent's first session, which takes over what the previous agent has left.
    pub(crate) is_first: bool,
    /// Cancelled when the agent exits without a hand-over of its work, so that the next agent adopts it.
    pub(crate) exiting: &'a CancellationToken,
}

/// Updates the labels, capacity and fence level of a session by repeating its `open` command. The command is sent only
/// while the session is certainly alive; later it would open a new session that is never renewed. Returns the session
/// that the cluster has for the command.
pub(crate) async fn update_profile(
    client: Client,
    open: Command,
    status: watch::Receiver<SessionStatus>,
    ttl: Duration,
) -> Option<SessionId> {
    while !status.borrow().over && status.has_changed().is_ok() {
        if status.borrow().validity.confirmed() > ttl / 2 {
            match client.write_within(open.clone(), ttl / 4).await {
                Ok(Committed { reply: Reply::Session(session), .. }) => return Some(session),
                Ok(_) => break,
                Err(error) if error.is_retryable() || error.code() == Code::Quarantined => {
                    debug!(%error, "failed to update the machine profile; retrying");
                }
                Err(error) => {
                    warn!(%error, "failed to update the machine profile; the old one still applies");
                    break;
                }
            }
        }
        sleep(REPORT_RESEND_AFTER).await;
    }
    None
}
