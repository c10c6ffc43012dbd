//! Sends the requests that nodes below some feature level cannot read.
//!
//! Invariant: such a request goes only to a process that has reported that level. An older node would close the
//! connection, and with it fail the renewals that share it.

use std::fmt::Debug;
use std::time::Duration;

use leaseward_raft_proto::net::connection::Connection;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::feature::TIMERS_AND_SERVICES;
use leaseward_state::{Code, Command, Reply};
use tokio::time::{Instant, sleep};

use crate::client::{Client, is_node_specific};
use crate::error::{Error, Result};
use crate::limits::{ATTEMPT, RETRY_PAUSE};

/// Sends requests that need a feature level. A connection remembers its node's level, so that is requested only once.
#[derive(Clone, Copy)]
pub(crate) struct Negotiator {
    needs: u32,
}

impl Default for Negotiator {
    fn default() -> Self {
        Self::requiring_level(TIMERS_AND_SERVICES)
    }
}

impl Negotiator {
    /// Returns one for requests that need this feature level.
    pub(crate) fn requiring_level(needs: u32) -> Self {
        Self { needs }
    }

    /// Returns the client's connection, or `LW0107` if its node is too old.
    pub(crate) async fn connection(self, client: &Client) -> Result<Connection> {
        let connection = client.connection().await?;
        let level = match connection.feature_level() {
            Some(level) => level,
            None => match accepted(connection.call(&RpcRequest::Status, ATTEMPT + client.allowance()).await?)? {
                RpcResponse::Status(status) => status.feature_level,
                other => return Err(unexpected(&other)),
            },
        };
        let needs = self.needs;
        if level < needs {
            let why = format!(
                "this request needs a node that supports feature level {needs}, but node {} supports \
                 {level}: upgrade the voters",
                connection.node()
            );
            return Err(Error::Failed { code: Code::Unsupported.into(), why });
        }
        Ok(connection)
    }

    /// Sends an idempotent request, and skips nodes that are too old, silent or unavailable.
    /// Starts no attempt after `timeout`.
    pub(crate) async fn request(self, client: &Client, request: &RpcRequest, timeout: Duration) -> Result<RpcResponse> {
        let (deadline, mut too_old) = (Instant::now() + timeout, 0);
        loop {
            let connection = self.connection(client).await;
            let turn = client.turn();
            let error =
                match async { accepted(connection?.call_heard(request, timeout + client.allowance()).await?) }.await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };

            too_old += usize::from(error.code() == Code::Unsupported);
            if !is_temporary(&error) || too_old >= client.addresses().len() {
                return Err(error);
            }

            client.rotate(turn).await;
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Commits a command. Returns `None` if the node or the cluster is below the command's feature level.
pub(crate) async fn write_if_supported(client: &Client, command: Command) -> Result<Option<Reply>> {
    if client.status().await?.feature_level < command.feature_level() {
        return Ok(None);
    }
    match client.write(command).await {
        Err(error) if error.code() == Code::FeatureLevelTooLow => Ok(None),
        written => written.map(Some),
    }
}

/// Returns whether another node, or a later attempt, may succeed.
pub(crate) fn is_temporary(error: &Error) -> bool {
    error.is_retryable() || is_node_specific(error.code()) || error.code() == Code::Unsupported
}

pub(crate) fn accepted(response: RpcResponse) -> Result<RpcResponse> {
    match response {
        RpcResponse::Failed { code, why } if code == Code::Unavailable => Err(Error::Unavailable(why)),
        RpcResponse::Failed { code, why } => Err(Error::Failed { code, why }),
        other => Ok(other),
    }
}

pub(crate) fn unexpected(response: &impl Debug) -> Error {
    Error::Failed { code: Code::MalformedMessage.into(), why: format!("unexpected response: {response:?}") }
}
