//! Finds a node that serves a request, and keeps commands from nodes of the previous release that cannot read them.
//!
//! Invariant: a command goes only to a process that has reported its feature level.

use std::fmt::Debug;
use std::time::Duration;

use leaseward_raft_proto::net::connection::Connection;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::poll::Respond;
use leaseward_state::{Code, Command, Reply};
use tokio::time::{Instant, sleep};

use crate::client::{Client, is_node_specific};
use crate::error::{Error, Result};
use crate::limits::{ATTEMPT, RETRY_PAUSE};

impl Client {
    /// Sends an idempotent request, and skips nodes that are silent or unavailable. Starts no attempt after `timeout`.
    pub(crate) async fn request_any(&self, request: &RpcRequest, timeout: Duration) -> Result<RpcResponse> {
        self.request_at_level(None, request, timeout).await
    }

    /// Returns the feature level that a connection's node can read. The connection remembers it.
    pub(super) async fn level_of(&self, connection: &Connection) -> Result<u32> {
        match connection.feature_level() {
            Some(level) => Ok(level),
            None => match accepted(connection.call(&RpcRequest::Status, ATTEMPT + self.allowance()).await?)? {
                RpcResponse::Status(status) => Ok(status.feature_level),
                other => Err(unexpected(&other)),
            },
        }
    }

    /// Returns the connection, or `LW0107` if its node is below the level.
    async fn connection_at_level(&self, needs: Option<u32>) -> Result<Connection> {
        let connection = self.connection().await?;
        let Some(needs) = needs else { return Ok(connection) };
        let level = self.level_of(&connection).await?;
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

    /// As [`Client::request_any`], and also skips nodes below the level. Fails with `LW0107` if all are.
    pub(super) async fn request_at_level(
        &self,
        needs: Option<u32>,
        request: &RpcRequest,
        timeout: Duration,
    ) -> Result<RpcResponse> {
        let (deadline, mut too_old) = (Instant::now() + timeout, 0);
        loop {
            let connection = self.connection_at_level(needs).await;
            let turn = self.turn();
            let error =
                match async { accepted(connection?.call_heard(request, timeout + self.allowance()).await?) }.await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };

            too_old += usize::from(error.code() == Code::Unsupported);
            if !is_temporary(&error) || too_old >= self.addresses().len() {
                return Err(error);
            }

            self.rotate(turn).await;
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

/// Decodes the response to a poll.
pub(crate) fn polled<P: Respond>(response: RpcResponse) -> Result<P::Response> {
    match accepted(response)? {
        RpcResponse::Polled(bytes) => P::decode(bytes.as_slice()).ok_or_else(|| unexpected(&"malformed data")),
        other => Err(unexpected(&other)),
    }
}

pub(crate) fn unexpected(response: &impl Debug) -> Error {
    Error::Failed { code: Code::MalformedMessage.into(), why: format!("unexpected response: {response:?}") }
}
