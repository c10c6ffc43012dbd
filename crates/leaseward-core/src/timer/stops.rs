//! Tells a worker's attempts when an operator has stopped their runs. An idle worker does not poll.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use leaseward_state::timer::TimerStopsPoll;
use leaseward_state::{FencingToken, SessionId, TimerName};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tracing::debug;

use crate::client::Client;
use crate::error::Error;

/// The pause after a failed poll.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The attempts to stop. One log entry starts attempts of several timers, so a token alone does not identify one.
pub(crate) type StoppedAttempts = BTreeMap<TimerName, FencingToken>;

/// The stop requests for one session.
#[derive(Default)]
pub(super) struct StopRequests {
    attempts: watch::Sender<StoppedAttempts>,
    subscribed: Notify,
}

impl StopRequests {
    pub(super) fn subscribe(&self) -> watch::Receiver<StoppedAttempts> {
        let receiver = self.attempts.subscribe();
        self.subscribed.notify_one();
        receiver
    }

    pub(super) async fn follow(&self, client: &Client, session: SessionId) -> Infallible {
        loop {
            while self.attempts.is_closed() {
                self.subscribed.notified().await;
            }

            let current = self.attempts.borrow().clone();
            let poll = async {
                let connection = client.connection().await?;
                tokio::select! {
                    biased;
                    response = client.poll_orders( TimerStopsPoll(session, current)) => response,
                    // The node that the worker has left may never learn of a stop.
                    () = connection.retired() => Err(Error::Unavailable("the worker switched to another node".into())),
                }
            };

            match poll.await {
                Ok(attempts) => drop(self.attempts.send_replace(attempts)),
                Err(error) => {
                    debug!(%error, "failed to poll for stopped timer runs; retrying");
                    sleep(RETRY_AFTER).await;
                }
            }
        }
    }
}
