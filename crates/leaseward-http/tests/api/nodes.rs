//! Nodes and the cluster as a whole, seen through a follower.

use leaseward_state::feature::FEATURE_LEVEL;
use serde_json::json;

use crate::harness::{Cluster, eventually, execute};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_serves_requests_and_membership_changes() {
    let cluster = Cluster::start(4).await;
    let leader = cluster.leader().await;
    let votes = |i: usize| cluster.nodes[leader].status().membership.voters[0].contains(&cluster.nodes[i].node());
    let standby = (0..4).find(|i| !votes(*i)).expect("one node is a standby");
    let mut followers = (0..4).filter(|i| ![leader, standby].contains(i));
    let (follower, third) = (followers.next().unwrap(), followers.next().unwrap());
    let at = |method: &str, path: &str| cluster.request_at(follower, method, path);
    let response = execute(at("GET", "/v1/cluster")).await;
    assert_eq!(response.header("leaseward-served-by"), format!("n{}", follower + 1));
    assert_eq!(response.header("leaseward-leader"), format!("n{}", leader + 1));
    let status = response.ok(200);
    assert_eq!((&status["health"], &status["leader"]), (&"ok".into(), &format!("n{}", leader + 1).into()), "{status}");
    assert_eq!(status["sentence"], format!("all 3 voters up, n{} leads, 1 may fail", leader + 1));
    assert!(status["voters"].as_array().unwrap().iter().all(|node| node["up"] == true && node["lag"].is_u64()));

    let session = execute(at("POST", "/v1/sessions").json(&json!({ "name": "x", "ttl": "1h" }))).await.ok(201);
    let seen = execute(cluster.request_at(leader, "GET", "/v1/sessions")).await.ok(200);
    assert_eq!(seen["items"][0]["id"], session["id"], "a follower forwards");
    let renewed = execute(at("POST", "/v1/leases:renew").json(&json!({ "sessions": [{ "session": session["id"] }] })));
    assert_eq!(renewed.await.ok(200)["sessions"][0]["alive"], true);
    assert_eq!(execute(at("GET", "/v1/sessions?consistency=stale")).await.ok(200)["items"][0]["id"], session["id"]);
    assert_eq!(execute(at("GET", "/livez")).await.text, "ok\n");
    assert_eq!(execute(at("GET", "/readyz")).await.text, format!("ok, n{} leads\n", leader + 1));

    execute(at("POST", "/v1/nodes/99/promote")).await.problem(404, "LW0404");
    execute(at("POST", "/v1/nodes/x/promote")).await.problem(422, "LW0101");
    let other = cluster.nodes[follower].node();
    execute(at("POST", &format!("/v1/nodes/{other}/demote"))).await.ok(204);
    // A node cannot replace itself.
    let self_replacement = at("POST", &format!("/v1/nodes/{other}/replace")).json(&json!({ "with": other }));
    execute(self_replacement).await.problem(422, "LW0101");
    let nodes = execute(cluster.request_at(leader, "GET", "/v1/nodes")).await.ok(200);
    let role = |id: u64| {
        let all = nodes["items"].as_array().unwrap();
        all.iter().find(|node| node["id"] == id).unwrap()["role"].clone()
    };
    assert_eq!((role(other), role(cluster.nodes[leader].node())), ("learner".into(), "leader".into()));
    // Another node votes instead, and this one is a standby once it is eligible again.
    let has_voters_without = |id: u64| {
        let voters = &cluster.nodes[leader].status().membership.voters;
        voters.len() == 1 && voters[0].len() == 3 && !voters[0].contains(&id)
    };
    eventually("three others vote", || has_voters_without(other)).await;
    execute(at("POST", &format!("/v1/nodes/{other}/promote"))).await.ok(204);
    let nodes = execute(cluster.request_at(leader, "GET", "/v1/nodes")).await.ok(200);
    let role = |id: u64| {
        let all = nodes["items"].as_array().unwrap();
        all.iter().find(|node| node["id"] == id).unwrap()["role"].clone()
    };
    assert_eq!(role(other), "standby");
    cluster.nodes[standby].stop().await;
    let removed = cluster.nodes[standby].node();
    execute(at("DELETE", &format!("/v1/nodes/{removed}"))).await.ok(204);
    eventually("it votes again", || {
        let voters = &cluster.nodes[leader].status().membership.voters;
        voters.len() == 1 && voters[0].len() == 3 && voters[0].contains(&other)
    })
    .await;
    let nodes = execute(at("GET", "/v1/nodes")).await.ok(200);
    assert_eq!(nodes["items"].as_array().unwrap().len(), 3);

    assert_eq!(nodes["items"][0]["feature_level"], FEATURE_LEVEL);
    execute(at("POST", "/v1/cluster/finish-upgrade")).await.ok(204);
    let replace = |with: u64| at("POST", &format!("/v1/nodes/{other}/replace")).json(&json!({ "with": with }));
    execute(replace(other)).await.problem(422, "LW0101");
    execute(replace(999)).await.problem(404, "LW0404");
    execute(at("POST", "/v1/cluster/transfer-leader").json(&json!({ "too": 1 }))).await.problem(422, "LW0103");
    execute(at("POST", "/v1/cluster/transfer-leader").json(&json!({ "to": other }))).await.ok(204);
    eventually("the other one leads", || {
        [leader, follower, third].iter().all(|i| cluster.nodes[*i].leader().is_some_and(|(id, _)| id == other))
    })
    .await;

    cluster.nodes[third].stop().await;
    let status = execute(at("GET", "/v1/cluster")).await.ok(200);
    assert_eq!(status["sentence"], "1 of 3 voters down, no further failure can be tolerated", "{status}");
    let needed = cluster.nodes[leader].node();
    execute(at("DELETE", &format!("/v1/nodes/{needed}"))).await.problem(409, "LW0610");
    execute(at("POST", &format!("/v1/nodes/{needed}/demote"))).await.problem(409, "LW0610");
    cluster.nodes[leader].stop().await;
    let status = execute(at("GET", "/v1/cluster")).await.ok(200);
    assert_eq!(status["health"], "down", "{status}");
    let late = execute(at("GET", "/v1/leases").header("leaseward-timeout-ms", "300")).await;
    assert_eq!(late.header("retry-after"), "1");
    late.problem(503, "LW0501");
    execute(at("GET", "/v1/leases?consistency=stale")).await.ok(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_knows_a_leader_but_cannot_read_is_not_ready() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for other in (0..3).filter(|node| *node != leader) {
        cluster.nodes[other].stop().await;
    }
    assert_eq!(execute(cluster.request_at(leader, "GET", "/readyz")).await.status, 503);
}
