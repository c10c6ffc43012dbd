//! Sends a request to both systems, and records where the responses differ.

use serde_json::{Value, json};

use super::endpoint::{Endpoint, Method, number};

/// Later differences usually follow from the first ones.
const REPORTED_MAX: usize = 8;

pub(super) struct Pair {
    pub(super) etcd: Endpoint,
    pub(super) ours: Endpoint,
    differences: usize,
}

impl Pair {
    pub(super) fn new(etcd: Endpoint, ours: Endpoint) -> Self {
        Self { etcd, ours, differences: 0 }
    }

    /// Returns the responses of etcd and of Leaseward.
    pub(super) async fn both(&self, method: Method, request: &Value) -> [Value; 2] {
        let (etcd, ours) = tokio::join!(self.etcd.call(method, request), self.ours.call(method, request));
        [etcd, ours]
    }

    /// Compares the responses, and returns etcd's.
    pub(super) async fn call(&mut self, method: Method, request: &Value) -> Value {
        let [etcd, ours] = self.both(method, request).await.map(normalized);
        self.compare(&format!("{method:?} {request}"), &etcd, &ours);
        etcd
    }

    pub(super) fn compare(&mut self, request: &str, etcd: &Value, ours: &Value) {
        if let Some(difference) = first_difference(etcd, ours) {
            println!("{:?} {request:.3000}\n  differs at {difference:.3000}", self.etcd.protocol());
            self.differences += 1;
            assert!(self.differences < REPORTED_MAX, "Leaseward differs from etcd");
        }
    }

    pub(super) fn finish(self, stage: &str) {
        assert_eq!(self.differences, 0, "Leaseward differs from etcd in {stage}");
    }
}

/// Removes what depends on timing, or on the order of a hash table in etcd.
fn normalized(mut response: Value) -> Value {
    for list in ["keys", "leases"] {
        if let Some(Value::Array(items)) = response.get_mut(list) {
            items.sort_by_key(Value::to_string);
        }
    }
    if (1..=number(&response["grantedTTL"])).contains(&number(&response["TTL"])) {
        response["TTL"] = json!("at most the granted TTL");
    }
    response
}

/// Returns the path of the first difference, and both values. Fields that identify a cluster need only be present.
fn first_difference(etcd: &Value, ours: &Value) -> Option<String> {
    match (etcd, ours) {
        (Value::Object(left), Value::Object(right))
            if left.len() == right.len() && left.keys().all(|key| right.contains_key(key)) =>
        {
            left.iter()
                .filter(|(key, _)| !["cluster_id", "member_id", "raft_term"].contains(&key.as_str()))
                .find_map(|(key, value)| Some(format!("/{key}{}", first_difference(value, &right[key])?)))
        }
        (Value::Array(left), Value::Array(right)) => (0..left.len().max(right.len()))
            .find_map(|index| Some(format!("/{index}{}", first_difference(&etcd[index], &ours[index])?))),
        _ => (etcd != ours).then(|| format!("\n  etcd:      {etcd}\n  Leaseward: {ours}")),
    }
}

#[test]
fn only_identities_may_differ() {
    let etcd = json!({ "header": { "member_id": "1", "revision": "2" }, "kvs": [1, 2] });
    let differs = |header, kvs| first_difference(&etcd, &json!({ "header": header, "kvs": kvs })).is_some();
    assert!(!differs(json!({ "member_id": "7", "revision": "2" }), json!([1, 2])));
    for header in [json!({ "revision": "2" }), json!({ "member_id": "1", "revision": 2 })] {
        assert!(differs(header, json!([1, 2])));
    }
    for kvs in [json!([1]), json!([2, 1]), json!([1, 2, 2])] {
        assert!(differs(etcd["header"].clone(), kvs));
    }
}
