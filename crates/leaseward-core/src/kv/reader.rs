//! Sends the store's polls on a connection of its own.

use std::time::Duration;

use leaseward_raft_proto::net::wire::RpcRequest;
use leaseward_state::doc::Doc;
use leaseward_state::kv::{KeyRange, KeysPoll};
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::poll::Respond;

use super::{KeyValue, failed};
use crate::client::Client;
use crate::client::negotiate::polled;
use crate::error::Result;
use crate::limits::WRITE_WITHIN;

pub(super) struct Reader {
    client: Client,
}

impl Reader {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.another() }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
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
        polled::<P>(self.client.request_any(&RpcRequest::Poll(poll.into()), timeout).await?)
    }
}
