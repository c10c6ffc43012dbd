//! The requests that random ones do not reach: limits, malformed requests, expiry and the intended differences.

use leaseward_tests::eventually;
use serde_json::{Value, json};

use super::endpoint::{Endpoint, Method, bytes, number};
use super::generator::LEASES;
use super::pair::Pair;
use super::watches::Watches;

fn txn(success: &[Value]) -> Value {
    json!({ "success": success })
}

fn nested(success: &[Value]) -> Value {
    json!({ "request_txn": txn(success) })
}

/// Checks that both systems agree, and that each request has the outcome that it was written for.
pub(super) async fn edge_cases(pair: &mut Pair) {
    for id in LEASES {
        pair.call(Method::Revoke, &json!({ "ID": id })).await;
    }
    let (key, all) = (bytes(b"edge"), bytes(b"\0"));
    let put = json!({ "request_put": { "key": key } });
    let gets = |count: usize| vec![json!({ "request_range": { "key": key } }); count];
    let cases = [
        (Method::Put, json!({ "key": key, "value": null, "unknown": [1] }), ""),
        (Method::Range, json!({ "key": key, "revision": -5, "limit": i64::MAX }), ""),
        (Method::Range, json!({ "key": all, "range_end": all, "sort_order": 2, "sort_target": 3 }), ""),
        (Method::Range, json!({ "key": key, "max_mod_revision": -1 }), ""),
        (Method::Range, json!({ "key": key, "revision": i64::MAX }), "future revision"),
        (Method::Range, json!({ "range_end": all }), "key is not provided"),
        (Method::Put, json!({}), "key is not provided"),
        (Method::Delete, json!({ "range_end": all }), "key is not provided"),
        (Method::Put, json!({ "key": key, "value": key, "ignore_value": true }), "value is provided"),
        (Method::Put, json!({ "key": key, "lease": 7, "ignore_lease": true }), "lease is provided"),
        (Method::Put, json!({ "key": bytes(b"absent"), "ignore_lease": true }), "key not found"),
        (Method::Put, json!({ "key": key, "value": bytes(&vec![7; 1_600_000]) }), "request is too large"),
        (Method::Put, json!({ "key": key, "value": bytes(&vec![7; 1_572_000]) }), ""),
        (Method::Delete, json!({ "key": key, "prev_kv": true }), ""),
        (Method::Txn, json!({}), ""),
        (Method::Txn, json!({ "compare": [{}] }), "key is not provided"),
        (Method::Txn, json!({ "failure": [{}] }), "key not found"),
        (Method::Txn, json!({ "failure": [put, put] }), "duplicate key"),
        (Method::Txn, json!({ "success": [put, put], "failure": [{ "request_put": {} }] }), "key is not provided"),
        (Method::Txn, txn(&[json!({ "request_txn": { "success": [put], "failure": [put] } })]), ""),
        (Method::Txn, txn(&gets(128)), ""),
        (Method::Txn, txn(&gets(129)), "too many operations"),
        (Method::Txn, txn(&[nested(&gets(127))]), ""),
        (Method::Txn, txn(&[nested(&gets(128))]), "too many operations"),
        (Method::Txn, txn(&[json!({ "request_delete_range": { "key": key, "range_end": all } })]), ""),
        (Method::Compact, json!({ "revision": -1 }), "has been compacted"),
        (Method::Compact, json!({ "revision": i64::MAX }), "future revision"),
        (Method::Grant, json!({ "ID": 5, "TTL": 9_000_000_001_i64 }), "too large lease TTL"),
        (Method::Grant, json!({ "ID": 5, "TTL": 9_000_000_000_i64 }), ""),
        (Method::KeepAlive, json!({ "ID": 5 }), ""),
        (Method::TimeToLive, json!({ "ID": 5 }), ""),
        (Method::Revoke, json!({ "ID": 5 }), ""),
        (Method::Revoke, json!({}), "lease not found"),
        (Method::KeepAlive, json!({}), ""),
        (Method::TimeToLive, json!({}), ""),
        (Method::Authenticate, json!({ "name": "root", "password": "x" }), "authentication is not enabled"),
    ];
    for (index, (method, request, error)) in cases.into_iter().enumerate() {
        let response = pair.call(method, &request).await;
        let message = response["message"].as_str().unwrap_or_default();
        assert!(message.contains(error) && message.is_empty() == error.is_empty(), "case {index}: {message}");
    }
    for ttl in [i64::MIN, 0, 1] {
        let [etcd, ours] = pair.both(Method::Grant, &json!({ "TTL": ttl })).await.map(|mut response| {
            response["ID"] = json!(number(&response["ID"]) > 0);
            response
        });
        pair.compare(&format!("a grant of {ttl} s without an ID"), &etcd, &ours);
    }
}

/// Compares the names and types of the fields that describe a cluster.
pub(super) async fn cluster_calls(pair: &mut Pair) {
    fn shape(value: &Value) -> Value {
        match value {
            Value::String(text) => json!(if text.parse::<u64>().is_ok() { "integer" } else { "text" }),
            Value::Array(_) => json!([shape(&value[0])]),
            Value::Object(fields) => {
                fields.iter().filter(|(key, _)| *key != "header").map(|(key, field)| (key, shape(field))).collect()
            }
            other => other.clone(),
        }
    }
    for method in [Method::Members, Method::Status, Method::Alarm, Method::Defragment] {
        let [etcd, ours] = pair.both(method, &json!({})).await;
        pair.compare(&format!("{method:?}"), &shape(&etcd), &shape(&ours));
    }
}

/// Compares the events of a lease that expires with two keys.
pub(super) async fn expiry(pair: &mut Pair) {
    async fn events(endpoint: &Endpoint) -> Value {
        let watch = json!({ "key": bytes(b"x"), "range_end": bytes(b"z"), "prev_kv": true });
        let watches = Watches::open(endpoint, &[watch], 0).await;
        let puts = txn(&[b"y", b"x"].map(|key| json!({ "request_put": { "key": bytes(key), "lease": 7 } })));
        let mut revision = 0;
        eventually("the keys are put before the lease expires", async || {
            endpoint.call(Method::Grant, &json!({ "ID": 7, "TTL": 2 })).await;
            revision = number(&endpoint.call(Method::Txn, &puts).await["header"]["revision"]);
            revision > 0
        })
        .await;
        watches.finish(revision + 1, 0).await
    }
    let (etcd, ours) = tokio::join!(events(&pair.etcd), events(&pair.ours));
    pair.compare("an expiry", &etcd, &ours);
    pair.call(Method::KeepAlive, &json!({ "ID": 7 })).await;
}

/// Pins the gRPC codes of etcd and of Leaseward where they differ on purpose. The stores diverge here.
pub(super) async fn intended_differences(pair: &Pair) {
    let key = bytes(b"different");
    let put = || json!({ "request_put": { "key": key } });
    let delete = |end: &[u8]| json!({ "request_delete_range": { "key": bytes(b"d"), "range_end": bytes(end) } });
    let cases = [
        (Method::Put, json!({ "key": key, "lease": 8, "ignore_value": true }), [5, 3]),
        (Method::Txn, txn(&[put(), delete(b"\0")]), [0, 3]),
        (Method::Txn, txn(&[nested(&[put()]), nested(&[delete(b"e")])]), [0, 3]),
        (Method::Txn, txn(&[json!({ "request_range": { "key": key, "revision": -5 } })]), [11, 0]),
    ];
    for (index, (method, request, codes)) in cases.into_iter().enumerate() {
        assert_eq!(pair.both(method, &request).await.map(|response| number(&response["code"])), codes, "case {index}");
    }
}
