//! Sends the store's polls on a connection of its own, to a node that can decode them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::doc::Doc;
use leaseward_state::feature::KEYS;
use leaseward_state::kv::{KeyRange, KeysPoll};
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::poll::Respond;

use super::{KeyValue, failed};
use crate::client::Client;
use crate::client::negotiate::{Negotiator, unexpected};
use crate::error::Result;
use crate::limits::WRITE_WITHIN;

pub(super) struct Reader {
    client: Client,
    /// Whether a node has accepted a request.
    is_supported: AtomicBool,
}

impl Reader {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.another(), is_supported: AtomicBool::new(false) }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Fails with `LW0107` if every node is too old. Such a node could close the connection instead of refusing a
    /// write.
    pub(super) async fn check_support(&self) -> Result<()> {
        if !self.is_supported.load(Ordering::Relaxed) {
            self.send(&RpcRequest::Ping, WRITE_WITHIN).await?;
        }
        Ok(())
    }

    /// Returns the store's revision, and the keys in a range as of that revision.
    pub(super) async fn list(&self, keys: KeyRange) -> Result<(i64, Vec<KeyValue>)> {
        let (mut poll, mut entries) = (KeysPoll { keys, revision: 0 }, Vec::new());
        loop {
            let page = self.poll(poll.clone(), WRITE_WITHIN).await?.map_err(failed)?;
            entries.extend(page.kvs.iter().map(|stored| KeyValue::from_stored(stored)));
            let Some(next) = page.next else { return Ok((page.revision, entries)) };
            (poll.keys.key, poll.revision) = (next, page.revision);
        }
    }

    pub(super) async fn poll<P>(&self, poll: P, timeout: Duration) -> Result<P::Response>
    where
        P: Respond + Into<Doc<NamedPoll>>,
    {
        match self.send(&RpcRequest::Poll(poll.into()), timeout).await? {
            RpcResponse::Polled(bytes) => P::decode(bytes.as_slice()).ok_or_else(|| unexpected(&"malformed keys")),
            other => Err(unexpected(&other)),
        }
    }

    async fn send(&self, request: &RpcRequest, timeout: Duration) -> Result<RpcResponse> {
        let response = Negotiator::requiring_level(KEYS).request(&self.client, request, timeout).await?;
        self.is_supported.store(true, Ordering::Relaxed);
        Ok(response)
    }
}
