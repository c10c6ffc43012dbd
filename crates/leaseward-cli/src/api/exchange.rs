//! Sends a request to one node after another until one responds.
//!
//! Invariants:
//! - An unresponsive node (stopped process, lost packets) costs about a second, however long the timeout is, and less
//!   if the timeout is short. The next node is then tried in parallel.
//! - So is the next one after a node without a leader, whose local state is used only if no other node does better.
//! - All attempts share one deadline, which only a large transfer over a slow link may exceed.
//! - A node that was sent a change and did not respond may have applied it. A later response from another node settles
//!   the outcome only if it concerns the change itself.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leaseward_raft::limits::{PING_AFTER_IDLE, SILENT_AFTER};
use leaseward_state::Code;
use reqwest::Method;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::leaderless::lacks_leader;
use super::link::{Failure, Link};
use super::liveness::{silence_timeout, until_probes_fail, until_silent};
use super::replication::replicates;
use super::{Api, connection_error, not_leaseward_error, problem};
use crate::output::diagnostic::Diagnostic;

/// Completes a request. Called once for each node that is tried.
pub(super) type Fill<'a> = dyn Fn(reqwest::RequestBuilder) -> reqwest::RequestBuilder + Sync + 'a;

/// The size, in bytes, from which sending a request may take longer than the deadline.
const LARGE_BYTES: usize = 64 << 10;

/// The slowest rate, in bytes per second, that such a request gets time for while its node responds to probes. It
/// allows four of them on a link of 500 kbit/s.
const UPLOAD_RATE_MIN: u64 = 16 << 10;

/// The result of one attempt on one node.
enum Outcome {
    /// The node responded.
    Final(Result<Vec<u8>, Diagnostic>),
    /// The node served a read from its local state, because it has no leader.
    Leaderless(Vec<u8>),
    /// The node refused without acting, and another one may accept.
    Declined(Diagnostic),
    /// No connection could be made.
    Unreachable(Diagnostic),
    /// The request was sent, and its outcome is unknown.
    NoResponse(Diagnostic),
    /// The deadline passed before the attempt.
    NotSent,
}

impl Api {
    pub(super) async fn exchange(&self, method: &Method, path: &str, fill: &Fill<'_>) -> Result<Vec<u8>, Diagnostic> {
        self.check_same_cluster().await?;

        let (count, first) = (self.target.api.len(), self.first.load(Ordering::Relaxed));
        let changes = changes(method, path);
        let deadline = Instant::now() + self.target.timeout;
        let mut waiting = (first..first + count).map(|index| index % count);
        let mut in_flight = FuturesUnordered::new();
        let (mut unsettled, mut unreachable) = (Vec::new(), Vec::new());
        let mut last = Diagnostic::new(Code::Unavailable, "no API address is configured");
        // One node's refusal is more informative than the others' timeouts.
        let mut declined = None;
        let mut request_size = None;
        let (mut local, mut local_after) = (None, deadline);

        // Try the next node when this one fails or goes silent. Earlier requests stay in flight.
        'nodes: while let Some(index) = waiting.next() {
            let address = &self.target.api[index];
            in_flight.push(async move { (index, self.attempt(address, method, path, fill, deadline).await) });
            let is_last = waiting.len() == 0;
            let (http, host) = self.link_to(address);
            let (left, others) = (deadline.saturating_duration_since(Instant::now()), waiting.len());
            let is_large = !is_last && *request_size.get_or_insert_with(|| request_bytes(&http, fill)) >= LARGE_BYTES;

            let silent = async {
                match is_large {
                    // The request itself saturates a slow link, and trying the next node would send all of it again.
                    true => until_probes_fail(&http, host, left / (others as u32 + 1)).await,
                    false => until_silent(&http, host, silence_timeout(left, others), self.seeks_leader()).await,
                }
            };
            tokio::pin!(silent);

            loop {
                tokio::select! {
                    Some((index, outcome)) = in_flight.next() => {
                        let is_outcome_open =
                            local.is_some() || changes && !(unsettled.is_empty() && in_flight.is_empty());
                        last = match outcome {
                            Outcome::Final(Err(error)) if self.socket_may_serve(&error) => {
                                declined.get_or_insert(error);
                                last
                            }
                            Outcome::Final(Err(error)) if is_outcome_open && !settles_outcome(&error.code) => {
                                if error.code == Code::OutcomeUnknown {
                                    unsettled.push(self.target.api[index].as_str());
                                }
                                error
                            }
                            Outcome::Final(result) => {
                                self.first.store(index, Ordering::Relaxed);
                                return result;
                            }
                            Outcome::Declined(error) => {
                                // A stale node's refusal does not describe the cluster.
                                if error.code != Code::TooStale {
                                    declined = Some(error.clone());
                                }
                                error
                            }
                            Outcome::Leaderless(bytes) => {
                                local.get_or_insert(bytes);
                                // Dead nodes must not delay the status of a cluster that is down by the whole timeout.
                                let others_timeout = (PING_AFTER_IDLE + SILENT_AFTER) * count as u32;
                                local_after = local_after.min(Instant::now() + others_timeout);
                                last
                            }
                            Outcome::Unreachable(error) => {
                                unreachable.push(error.message().to_owned());
                                error
                            }
                            Outcome::NotSent => last,
                            Outcome::NoResponse(error) => {
                                unsettled.push(self.target.api[index].as_str());
                                error
                            }
                        };
                        // A node that was tried earlier may still respond.
                        if !is_last || in_flight.is_empty() {
                            break;
                        }
                    }
                    () = &mut silent, if !is_last => break,
                    () = sleep_until(local_after), if local.is_some() => break 'nodes,
                }
            }
        }

        if let Some(bytes) = local {
            return Ok(bytes);
        }

        if !changes || unsettled.is_empty() {
            // A missing token does not explain a timeout.
            let declined = declined.filter(|error| unsettled.is_empty() || !self.socket_may_serve(error));
            let error = declined.filter(|_| last.code == Code::Unavailable).unwrap_or(last);
            unreachable.retain(|other| other != error.message());
            return Err(if error.code == Code::Unavailable { error.more_causes(unreachable) } else { error });
        }

        // A node may have applied the change without responding, so this is not a definite failure.
        let error = format!("no result from {}; last error: {}", unsettled.join(", "), last.message());
        Err(outcome_unknown(path, format!("{method} {path}: outcome unknown; the change may have been applied"))
            .cause(error))
    }

    /// Sends the request to one node.
    async fn attempt(&self, address: &str, method: &Method, path: &str, fill: &Fill<'_>, deadline: Instant) -> Outcome {
        let (http, host) = self.link_to(address);
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Outcome::NotSent;
        }

        let unreachable =
            |cause: &str| Outcome::Unreachable(connection_error("cannot connect to a node", address, cause));
        let no_response = |what: &str, cause: &str| Outcome::NoResponse(connection_error(what, address, cause));
        let (client, Ok(request)) = fill(http.request(method.clone(), host, path)).build_split() else {
            return unreachable("the address is not valid");
        };
        let (sent, request) = (body_bytes(&request), reqwest::RequestBuilder::from_parts(client, request));

        // A large upload may outlast the deadline while the node still responds to probes.
        let timed_out = async {
            if sent >= LARGE_BYTES {
                let upload_timeout = left + Duration::from_secs(sent as u64 / UPLOAD_RATE_MIN);
                timeout(upload_timeout, until_probes_fail(&http, host, self.target.timeout)).await.ok();
            }
            match replicates(method, path) {
                true => self.until_replication_stalls(address, deadline).await,
                false => sleep_until(deadline).await,
            }
        };
        let mut is_released = false;
        let send = async {
            self.check_token_receiver(address).await?;
            is_released = true;
            self.send_to(address, request).await
        };
        let mut response = tokio::select! {
            biased;
            response = send => match response {
                Ok(response) => response,
                Err(Failure::Unreachable(cause)) => return unreachable(&cause),
                Err(Failure::Unverified(error)) => return Outcome::Declined(error.into()),
                Err(Failure::Foreign) => return Outcome::Unreachable(not_leaseward_error(address)),
                Err(Failure::Broken(cause)) => return no_response("no response from the node", &cause),
            },
            () = timed_out => return match is_released && http.has_connected() {
                true => no_response("timed out waiting for the node", "it has not responded"),
                false => unreachable("timed out"),
            },
        };

        let status = response.status();
        let mut bytes = Vec::new();
        let mut until = deadline.max(Instant::now() + SILENT_AFTER);
        loop {
            let failure = match timeout_at(until, response.chunk()).await {
                Ok(Ok(Some(chunk))) => {
                    bytes.extend_from_slice(&chunk);
                    // The timeout applies to each chunk, not to the whole body.
                    until = Instant::now() + self.target.timeout;
                    continue;
                }
                Ok(Ok(None)) => break,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out reading the response".to_owned(),
            };
            return Outcome::NoResponse(Diagnostic::new(Code::Unavailable, format!("{address}: {failure}")));
        }

        if status.is_success() {
            let wants_fresh = *method == Method::GET && path.starts_with("/v1/") && !path.contains("consistency=stale");
            let is_local = wants_fresh && self.seeks_leader() && lacks_leader(&response);
            return if is_local { Outcome::Leaderless(bytes) } else { Outcome::Final(Ok(bytes)) };
        }

        let mut failure = problem(status, &bytes);
        if failure.code == Code::Unavailable && *method == Method::GET {
            failure = failure.hint("--consistency stale      read this node's local state, which may be out of date");
        }
        match Code::parse(&failure.code) {
            // The other nodes' disks may have space.
            _ if is_node_specific(&failure.code) || failure.code == Code::DiskFull => Outcome::Declined(failure),
            Some(Code::OutcomeUnknown) if changes(method, path) => {
                Outcome::Final(Err(outcome_unknown(path, failure.message())))
            }
            _ => Outcome::Final(Err(failure)),
        }
    }
}

/// Returns whether a request can change the cluster. A blob has no effect until a version refers to it.
pub(super) fn changes(method: &Method, path: &str) -> bool {
    *method != Method::GET && !path.starts_with("/v1/blobs") && !path.contains("dry_run=true")
}

/// Returns whether an error concerns only the responding node: it is partitioned, stale or quarantined.
pub(super) fn is_node_specific(code: &str) -> bool {
    matches!(Code::parse(code), Some(Code::Unavailable | Code::TooStale | Code::Quarantined))
}

/// Returns whether a refusal settles the outcome of a change that another node may have made. It does not if the
/// request was refused before it reached the log.
fn settles_outcome(code: &str) -> bool {
    let is_before_log = matches!(
        Code::parse(code),
        Some(
            Code::Unauthenticated
                | Code::PermissionDenied
                | Code::OutcomeUnknown
                | Code::Overloaded
                | Code::ForeignCluster
                | Code::TlsRequired
                | Code::MalformedMessage
        )
    );
    !(is_before_log || is_node_specific(code) || code.starts_with("LW060"))
}

fn outcome_unknown(path: &str, message: impl Into<String>) -> Diagnostic {
    let noun = path.trim_start_matches("/v1/").split(['/', ':', '?']).next().unwrap_or_default();
    let check_command = match noun {
        "servers" => "server ls",
        "leases" | "sessions" => "lease ls",
        "kv" => "kv ls",
        "machines" => "machine ls",
        "nodes" => "node ls",
        "configs" | "transaction" => "config ls",
        "tokens" => "token ls",
        "join-tokens" => "token ls --join",
        "tls" => "cert ls",
        "policy" | "maintenance" => "policy get",
        _ => "status",
    };
    Diagnostic::new(Code::OutcomeUnknown, message)
        .hint(format!("leaseward {check_command}      check whether the change was applied before retrying"))
        .hint("leaseward events --since 10m      show recent changes")
}

/// Returns how many bytes a request sends.
fn request_bytes(http: &Link, fill: &Fill<'_>) -> usize {
    fill(http.request(Method::POST, "localhost", "/")).build().as_ref().map_or(0, body_bytes)
}

fn body_bytes(request: &reqwest::Request) -> usize {
    request.body().and_then(reqwest::Body::as_bytes).map_or(0, <[u8]>::len)
}

#[cfg(test)]
mod tests;
