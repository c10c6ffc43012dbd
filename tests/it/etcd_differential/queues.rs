//! The Lock and Election services: their responses, the keys that they leave, and calls that wait.

use leaseward_tests::eventually;
use serde_json::{Value, json};

use super::endpoint::{Endpoint, Method, bytes, number};
use super::pair::Pair;

/// The second is negative, which shows in its keys.
const LEASES: [i64; 2] = [0xabc, -26];

fn queue() -> Value {
    json!({ "key": bytes(b"q/"), "range_end": bytes(b"q0") })
}

pub(super) async fn locks_and_elections(pair: &mut Pair) {
    for id in LEASES {
        pair.call(Method::Grant, &json!({ "ID": id, "TTL": 600 })).await;
    }
    let (name, [first, second]) = (bytes(b"q"), LEASES);
    let lock = |lease: i64| json!({ "name": name, "lease": lease });
    let campaign = |lease: i64, value: &[u8]| json!({ "name": name, "lease": lease, "value": bytes(value) });

    let held = pair.call(Method::Lock, &lock(first)).await;
    assert_eq!(pair.call(Method::Lock, &lock(first)).await["key"], held["key"]);
    pair.call(Method::Lock, &lock(99)).await;
    pair.call(Method::Unlock, &json!({})).await;
    let next =
        compare_handover(pair, (Method::Lock, &lock(second)), (Method::Unlock, &json!({ "key": held["key"] }))).await;
    for _ in 0..2 {
        pair.call(Method::Unlock, &json!({ "key": next["key"] })).await;
    }

    pair.call(Method::Leader, &json!({ "name": name })).await;
    pair.call(Method::Campaign, &campaign(first, b"a")).await;
    let won = json!({ "leader": pair.call(Method::Campaign, &campaign(first, b"b")).await["leader"] });
    pair.call(Method::Proclaim, &json!({ "leader": won["leader"], "value": bytes(b"c") })).await;
    assert_eq!(pair.call(Method::Leader, &json!({ "name": name })).await["kv"]["value"], bytes(b"c"));
    compare_handover(pair, (Method::Campaign, &campaign(second, b"d")), (Method::Resign, &won)).await;
    for method in [Method::Proclaim, Method::Resign] {
        pair.call(method, &won).await;
        pair.call(method, &json!({})).await;
    }

    pair.call(Method::Range, &queue()).await;
    for id in LEASES {
        pair.call(Method::Revoke, &json!({ "ID": id })).await;
    }
}

/// Starts a call that must wait, and then sends the request that ends its wait. Returns etcd's response to the first.
async fn compare_handover(pair: &mut Pair, waiting: (Method, &Value), ending: (Method, &Value)) -> Value {
    let run_on = async |endpoint: &Endpoint| {
        let end = async {
            let is_queued = async || number(&endpoint.call(Method::Range, &queue()).await["count"]) == 2;
            eventually("the call waits in the queue", is_queued).await;
            endpoint.call(ending.0, ending.1).await
        };
        json!(tokio::join!(endpoint.call(waiting.0, waiting.1), end))
    };
    let (etcd, ours) = tokio::join!(run_on(&pair.etcd), run_on(&pair.ours));
    pair.compare(&format!("{waiting:?}, then {ending:?}"), &etcd, &ours);
    etcd[0].clone()
}
