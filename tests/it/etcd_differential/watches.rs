//! Records a watch stream in a form that does not depend on timing.
//!
//! The record keeps the order of creations, and the order within each watch. It drops how watches interleave and how
//! revisions are batched, but a revision that is split over two responses shows as two entries.

use std::collections::BTreeMap;

use leaseward_tests::WAIT_MAX;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::endpoint::{Endpoint, Responses, bytes, number};

/// The ID of a watch that is canceled at once, and must then receive nothing.
const CANCELED: i64 = 99;

/// The ID in progress responses and refusals.
const NO_WATCH: i64 = -1;

pub(super) struct Watches {
    requests: Vec<Value>,
    responses: Responses,
    created: Vec<Value>,
    /// By watch ID. An entry is either the list of one revision's events, or a response without events.
    received: BTreeMap<i64, Vec<Value>>,
}

impl Watches {
    /// Creates the watches on one stream, cancels another and requests progress. Returns once all that is answered.
    pub(super) async fn open(endpoint: &Endpoint, watches: &[Value], revision: i64) -> Self {
        let mut requests: Vec<_> = watches.iter().map(|watch| json!({ "create_request": watch })).collect();
        requests.extend([
            json!({ "create_request": { "range_end": bytes(b"\0"), "watch_id": CANCELED } }),
            json!({ "cancel_request": { "watch_id": CANCELED } }),
            json!({ "cancel_request": { "watch_id": CANCELED } }),
            json!({}),
        ]);
        let mut awaited = vec![CANCELED];
        // Only etcd 3.4 reports progress below the start of a watch.
        if watches.iter().all(|watch| number(&watch["start_revision"]) <= revision + 1) {
            requests.push(json!({ "progress_request": {} }));
            awaited.push(NO_WATCH);
        }
        let responses = endpoint.watch(&requests).await;
        let mut stream = Self { requests: watches.to_vec(), responses, created: Vec::new(), received: BTreeMap::new() };
        while !awaited.iter().all(|id| stream.received.contains_key(id)) {
            stream.receive().await;
        }
        stream
    }

    /// Returns the record. Each watch's key must have been put at revision `last - 1`, and deleted at `last`.
    pub(super) async fn finish(mut self, last: i64, compacted: i64) -> Value {
        while !(0..self.requests.len()).all(|index| self.is_complete(index, last)) {
            self.receive().await;
        }
        // etcd 3.4 loses the deletions at the compaction point.
        for entries in self.received.values_mut() {
            for events in entries.iter_mut().filter_map(Value::as_array_mut) {
                events.retain(|event| event["type"] != "DELETE" || revision(event) != compacted);
            }
            entries.retain(|entry| *entry != json!([]));
        }
        json!({ "created": self.created, "received": self.received })
    }

    fn is_complete(&self, index: usize, last: i64) -> bool {
        let (request, id) = (&self.requests[index], number(&self.created[index]["watch_id"]));
        let last = if request["filters"][0] == "NODELETE" { last - 1 } else { last };
        let newest = self.received.get(&id).and_then(|entries| entries.last());
        id == NO_WATCH || newest.is_some_and(|entry| entry["canceled"] == true || revision(&entry[0]) >= last)
    }

    async fn receive(&mut self) {
        let Ok(mut response) = timeout(WAIT_MAX, self.responses.next()).await else {
            panic!("the watches {} stopped after {}", json!(self.requests), json!([self.created, self.received]));
        };
        if response["created"] == true {
            self.created.push(response);
            return;
        }
        let id = number(&response["watch_id"]);
        let is_created = self.created.iter().any(|created| number(&created["watch_id"]) == id);
        assert!(is_created || id == NO_WATCH, "a response came before the creation: {response}");
        let entries = self.received.entry(id).or_default();
        if let Some(events) = response["events"].as_array() {
            assert!(
                events.iter().all(|event| revision(event) <= number(&response["header"]["revision"])),
                "{response}"
            );
            entries.extend(events.chunk_by(|a, b| revision(a) == revision(b)).map(|events| json!(events)));
        } else {
            if !response["compact_revision"].is_null() {
                response["header"]["revision"] = Value::Null;
            }
            entries.push(response);
        }
    }
}

fn revision(event: &Value) -> i64 {
    number(&event["kv"]["mod_revision"])
}
