//! Requests that are retried on other nodes until they succeed or time out.
//!
//! Invariants:
//! - A retried write carries the same idempotency key, so it is applied at most once.
//! - Once an attempt may have been applied, no error says that nothing was changed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::until_allowed;
use leaseward_raft_proto::net::wire::{NodeStatus, Outcome, RpcRequest, RpcResponse};
use leaseward_state::config::Digest;
use leaseward_state::format::check_specs;
use leaseward_state::propose::{Committed, NotCommitted};
use leaseward_state::{Code, Command, Refusal, Reply, Request, RequestKey};
use tokio::time::{Instant, sleep};

use super::{Client, is_node_specific, negotiate};
use crate::error::{Error, Result};
use crate::limits::{ATTEMPT, LAST_ATTEMPT_MIN, RETRY_PAUSE, WRITE_WITHIN};

impl Client {
    /// Sends a request, and retries on other nodes for up to `time_limit` and a few round trips. Skips nodes that have
    /// no leader, or are quarantined or removed.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the request changes the cluster and may have been applied. Otherwise
    /// [`Error::Unavailable`] on timeout, or [`Error::Failed`] if a node rejects the request.
    #[doc(hidden)]
    pub async fn ask(&self, request: &RpcRequest, time_limit: Duration) -> Result<RpcResponse> {
        let deadline = Instant::now() + time_limit.min(crate::limits::TIMEOUT_MAX);
        let is_change = matches!(request, RpcRequest::Propose(_) | RpcRequest::Members(_) | RpcRequest::Join { .. });
        let mut maybe_applied = false;

        let error = loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let error = match self.connection_within(left).await {
                Ok(connection) => {
                    let time_limit = left.min(ATTEMPT.max(time_limit / 4)) + connection.path().allowance();
                    let attempt = self.request_on(&connection, request, time_limit);
                    match until_allowed(deadline, || self.allowance(), attempt).await.unwrap_or(Err(CallError::Timeout))
                    {
                        Ok((RpcResponse::Failed { code, why }, turn)) if is_node_specific(&code) => {
                            // This node may be partitioned, quarantined or removed, so try another one.
                            self.rotate(turn).await;
                            node_error(code, why)
                        }
                        // The leader that had the request may be gone, and its successor can repeat the change.
                        Ok((RpcResponse::Failed { code, .. }, _)) if is_change && code == Code::OutcomeUnknown => {
                            maybe_applied = true;
                            Error::Unknown
                        }
                        // Other refusals say nothing about the earlier attempt.
                        Ok((RpcResponse::Failed { code, .. }, _)) if maybe_applied && code != Code::NotFound => {
                            Error::Unknown
                        }
                        Ok((RpcResponse::Failed { code, why }, _)) => return Err(Error::Failed { code, why }),
                        Ok((response, _)) => return Ok(response),
                        Err(error) => {
                            maybe_applied |= is_change;
                            Error::Unavailable(format!("{}: {error}", connection.address()))
                        }
                    }
                }
                Err(error @ CallError::Refused { .. }) => break error.into(),
                Err(error) => error.into(),
            };

            if Instant::now() + RETRY_PAUSE >= deadline {
                break error;
            }
            sleep(RETRY_PAUSE).await;
        };
        Err(if maybe_applied { Error::Unknown } else { error })
    }

    /// Commits a command and returns its reply. Retries for up to 10 s; the command is applied at most once
    /// per call.
    ///
    /// # Errors
    /// - [`Error::Refused`] if the state machine rejects the command.
    /// - [`Error::Failed`] if a node rejects the request, for example under overload.
    /// - [`Error::Unavailable`] if there is no leader. The command was not applied.
    /// - [`Error::Unknown`] if the command may have been applied.
    ///
    /// # Cancel safety
    /// The command may still be applied after the future is dropped. A new call uses a new idempotency key.
    pub async fn write(&self, command: Command) -> Result<Reply> {
        Ok(self.write_within(command, WRITE_WITHIN).await?.reply)
    }

    /// Like [`Client::write`], with a custom timeout. Also returns the revision of the log entry.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn write_within(&self, command: Command, timeout: Duration) -> Result<Committed> {
        self.write_keyed(self.next_key(), command, timeout).await
    }

    pub(super) fn next_key(&self) -> RequestKey {
        RequestKey { client: self.shared.instance, sequence: self.shared.sequence.fetch_add(1, Ordering::Relaxed) }
    }

    pub(super) async fn write_keyed(&self, key: RequestKey, command: Command, timeout: Duration) -> Result<Committed> {
        check_specs(&command).map_err(|reason| Error::Refused(Refusal::Invalid(reason)))?;
        let request = RpcRequest::Propose(Request { key: Some(key), named: false, command });
        let deadline = Instant::now() + timeout.min(crate::limits::TIMEOUT_MAX);
        // Once an attempt may have been applied, a timeout must be reported as an unknown outcome.
        let mut maybe_applied = false;
        let mut not_applied = Error::Unavailable("no leader".into());

        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let connection = self.responsive_connection(left).await;
            let is_sent = connection.is_ok();
            match async { self.send_if_responsive(&connection?, &request, left).await }.await {
                Ok((RpcResponse::Proposed(outcome), turn)) => match Outcome::into(outcome) {
                    Ok(committed) => return refused_or(committed),
                    Err(NotCommitted::Unknown) => {
                        // This node cannot determine the outcome, but another one may.
                        maybe_applied = true;
                        self.rotate(turn).await;
                    }
                    Err(NotCommitted::NoLeader) => {
                        self.rotate(turn).await;
                        not_applied = NotCommitted::NoLeader.into();
                    }
                    Err(error @ NotCommitted::Rejected(_)) if !maybe_applied => return Err(error.into()),
                    Err(NotCommitted::Rejected(_)) => {}
                },
                Ok((RpcResponse::Failed { code, why }, turn)) if is_node_specific(&code) => {
                    self.rotate(turn).await;
                    not_applied = node_error(code, why);
                }
                Ok((RpcResponse::Failed { .. }, _)) if maybe_applied => return Err(Error::Unknown),
                Ok((RpcResponse::Failed { code, why }, _)) => return Err(Error::Failed { code, why }),
                Ok((other, _)) => return Err(negotiate::unexpected(&other)),
                Err(CallError::Refused { code, why }) if !maybe_applied => return Err(Error::Failed { code, why }),
                Err(CallError::Refused { code, .. }) if code == Code::ShutDown => return Err(Error::Unknown),
                // A refused connection says nothing about the earlier attempt.
                Err(CallError::Refused { .. }) => {}
                Err(CallError::Broken(why)) if !is_sent => not_applied = Error::Unavailable(why),
                Err(CallError::Broken(_) | CallError::Timeout | CallError::Silent) => maybe_applied = true,
            }

            if Instant::now() + RETRY_PAUSE + LAST_ATTEMPT_MIN >= deadline {
                return Err(if maybe_applied { Error::Unknown } else { not_applied });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the status of the connected node, or of the next one that responds.
    ///
    /// # Errors
    /// As [`Client::ask`], with a timeout of 3 s.
    #[doc(hidden)]
    pub async fn status(&self) -> Result<NodeStatus> {
        match self.ask(&RpcRequest::Status, ATTEMPT * 2).await? {
            RpcResponse::Status(status) => Ok(*status),
            other => Err(negotiate::unexpected(&other)),
        }
    }

    /// Fetches a blob from any node, in at most two rounds. Does not verify the bytes against the digest.
    ///
    /// # Errors
    /// [`Error::Failed`] with `LW0801` if no node has the blob, or the last connection error if there was one.
    pub(crate) async fn blob(&self, digest: Digest) -> Result<Vec<u8>> {
        let mut last = Error::Failed {
            code: Code::ContentMissing.into(),
            why: format!("no node has blob {:.12}", digest.to_string()),
        };
        for _ in 0..2 * self.addresses().len().max(1) {
            match self.request_if_responsive(&RpcRequest::GetBlob(digest), Duration::from_secs(10)).await {
                Ok((RpcResponse::Blob(Some(bytes)), _)) => return Ok(bytes),
                Ok((_, turn)) => {
                    self.rotate(turn).await;
                }
                Err(error) => last = error.into(),
            }
        }
        Err(last)
    }
}

/// Returns the error to report if no other node does better.
fn node_error(code: String, why: String) -> Error {
    if code == Code::Unavailable { Error::Unavailable("no leader".into()) } else { Error::Failed { code, why } }
}

pub(super) fn refused_or(committed: Committed) -> Result<Committed> {
    match committed.reply {
        Reply::Refused(refusal) => Err(Error::Refused(refusal)),
        _ => Ok(committed),
    }
}
