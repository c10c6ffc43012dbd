//! One call, and the encoding of its responses within the port's memory.
//!
//! Invariant: a response of unbounded size is measured before any value is copied. If memory is short, it is dropped
//! and computed again later, so waiting calls hold almost nothing.

use std::sync::Arc;

use hyper::body::Bytes;
use leaseward_state::kv::KvCommand;
use leaseward_state::{Code, Reply, State};
use prost::Message;
use serde::Serialize;
use tokio::time::timeout;

use crate::access::Caller;
use crate::budget::Charge;
use crate::format::Format;
use crate::limits::{INLINE_BYTES_MAX, TRANSFER_TIMEOUT};
use crate::node::Node;
use crate::status::{Result, Status, UNAVAILABLE};

/// The memory of a queued response, apart from its content.
const OVERHEAD_BYTES: usize = 512;

pub(crate) struct Call {
    pub(crate) node: Arc<Node>,
    pub(crate) caller: Caller,
    pub(crate) format: Format,
    pub(crate) is_stream: bool,
    /// Whether it stays open until something happens: a stream, or the wait for a lock.
    pub(crate) is_long_lived: bool,
    /// Whether the client has requested an error if there is no leader.
    pub(crate) needs_leader: bool,
    /// Whether that error would not move the client: JSON clients stay with a server that replies, and Go clients end a
    /// watch for good.
    pub(crate) needs_disconnect: bool,
}

/// Responses that still share their keys and values with the store.
pub(crate) struct Draft {
    pub(crate) bytes: usize,
    encode: Box<dyn FnOnce() -> Vec<u8> + Send>,
}

impl Call {
    /// Refuses a call that this node must not serve to any client.
    pub(crate) fn check_node(&self) -> Result<()> {
        self.caller.peer.check_transport(&self.node)?;
        self.node
            .replica
            .out_of_service()
            .map_or(Ok(()), |reason| Err(Status::custom(UNAVAILABLE, Code::Quarantined, reason)))
    }

    /// Returns the outcome, unless it says that this node cannot reach the cluster and the client needs a disconnect. Then
    /// it closes the connection and never returns.
    pub(crate) async fn unless_isolated<T>(&self, outcome: Result<T>) -> Result<T> {
        let status = match outcome {
            Ok(done) => return Ok(done),
            Err(status) => status,
        };
        if self.needs_disconnect && [Status::NO_LEADER, Status::TIMED_OUT].contains(&status) {
            self.caller.peer.disconnect.cancel();
            std::future::pending::<()>().await;
        }
        Err(status)
    }

    /// Completes when a long-lived call must end.
    pub(crate) async fn interrupted(&self) -> Result<()> {
        let mut conditions = self.node.conditions.subscribe();
        loop {
            self.check_node()?;
            tokio::select! {
                biased;
                () = self.node.stop.cancelled() => return Err(Status::STOPPED),
                () = self.node.leaderless.notified(), if self.needs_leader => return Err(Status::NO_LEADER),
                _ = conditions.changed() => {}
            }
        }
    }

    /// Commits a command of about this size for the caller.
    pub(crate) async fn commit(&self, command: KvCommand, bytes: usize) -> Result<Reply> {
        self.node.commit(self.caller.sign(&self.node, command)?, bytes).await
    }

    /// Returns a draft of messages that hold about this many bytes.
    pub(crate) fn draft<I>(&self, bytes: usize, messages: impl FnOnce() -> I + Send + 'static) -> Draft
    where
        I: IntoIterator<Item: Message + Serialize>,
    {
        let (format, is_stream) = (self.format, self.is_stream);
        let encode = Box::new(move || {
            let mut body = Vec::new();
            messages().into_iter().for_each(|message| format.encode(&message, is_stream, &mut body));
            body
        });
        Draft { bytes: OVERHEAD_BYTES + if format == Format::Json { bytes + bytes / 3 } else { bytes }, encode }
    }

    pub(crate) async fn encode(&self, draft: Draft, charge: Charge) -> Result<Bytes> {
        let (Draft { bytes, encode }, peer) = (draft, Arc::clone(&self.caller.peer));
        self.node.run(bytes > INLINE_BYTES_MAX, move || charge.attach(encode(), &peer.close)).await
    }

    /// Encodes a response whose size does not depend on the store.
    pub(crate) async fn reply(&self, message: impl Message + Serialize) -> Result<Bytes> {
        let mut body = Vec::new();
        self.format.encode(&message, self.is_stream, &mut body);
        Ok(self.charge(body).await)
    }

    /// Waits for memory for such responses.
    pub(crate) async fn charge(&self, body: Vec<u8>) -> Bytes {
        self.node.pools.responses.small.take(OVERHEAD_BYTES + body.len()).await.attach(body, &self.caller.peer.close)
    }

    /// Computes a response from this node's state, and encodes it.
    pub(crate) async fn query(
        self: &Arc<Self>,
        is_long: bool,
        query: impl Fn(&Self, &State) -> Result<Draft> + Send + Sync + 'static,
    ) -> Result<Bytes> {
        let (query, responses) = (Arc::new(query), &self.node.pools.responses);
        let attempts = async {
            let mut reserved = None;
            loop {
                let (call, query) = (Arc::clone(self), Arc::clone(&query));
                let draft = self.node.run(is_long, move || query(&call, &call.node.state())).await??;
                let bytes = draft.bytes;
                if let Some(charge) = responses.claim(reserved, bytes) {
                    return self.encode(draft, charge).await;
                }
                drop(draft);
                reserved = Some(responses.reserve(bytes).await);
            }
        };
        timeout(TRANSFER_TIMEOUT, attempts).await.unwrap_or(Err(Status::TIMED_OUT))
    }
}
