//! Makes one attempt to send a notification.
//!
//! `format.rs` builds the body. `crate::webhook` posts it, or a command reads it from its standard input.
//!
//! Invariants:
//! - An attempt ends within the spec's timeout, and blocks no thread of the runtime.
//! - Every role can read the cause of a failure, so it quotes no secret, URL, argument or response body.

mod format;

use std::time::Duration;

use leaseward_machine::run_piped;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::UnixMillis;
use leaseward_state::notify::{Delivery, EventKind};
use tokio::time::timeout;

use self::format::Message;
use crate::webhook::{
    DeliveryError, {self},
};

/// Succeeds if the receiver confirms the notification. Cancel safe, although the receiver may already have it.
pub(crate) async fn deliver(cluster: u128, cluster_name: &str, delivery: &Delivery) -> Result<(), DeliveryError> {
    let (spec, message) = (&delivery.spec, Message::new(cluster, cluster_name, delivery));
    let body = message.body(spec.format, UnixMillis(wall_millis())).to_string();
    let attempt = async {
        if spec.command.is_empty() {
            return webhook::post(spec, &message.id, body).await;
        }
        let refusal = |why| DeliveryError { why, is_refusal: true, ..DeliveryError::default() };
        match run_piped(spec.command.clone(), message.variables(), (body + "\n").as_bytes()).await {
            Ok((status, _)) if status.success() => Ok(()),
            // Only an administrator sees the result of a sample.
            Ok((status, output)) if delivery.notification.kind == EventKind::Test && !output.trim().is_empty() => {
                let last = output.trim().lines().next_back().unwrap_or_default();
                Err(refusal(format!("the command failed with {status}; its last line: {last}")))
            }
            Ok((status, _)) => Err(refusal(format!("the command failed with {status}"))),
            Err(error) => Err(format!("cannot start the command: {error}").into()),
        }
    };
    let time_limit = Duration::from_millis(spec.timeout_ms);
    timeout(time_limit, attempt).await.unwrap_or_else(|_| Err(format!("timed out after {time_limit:?}").into()))
}
