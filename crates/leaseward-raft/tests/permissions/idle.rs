//! The long polls of an idle agent.

use std::assert_matches;
use std::time::Duration;

use leaseward_raft::limits::{AGENT_QUERY_POLL, IDLE_POLL_WAIT};
use leaseward_raft::net::IdlePoll;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{AgentQueryKind, RpcRequest, RpcResponse};
use leaseward_state::tls::TlsChange;
use leaseward_state::{Code, Command, MachineName};
use tokio::time::timeout;

use super::cluster::{Cluster, code};

/// Asserts that a poll outlasts `quiet`, and that `change` ends it long before its wait would.
async fn held_until(
    cluster: &Cluster,
    name: &str,
    poll: IdlePoll,
    quiet: Duration,
    change: impl Future,
) -> RpcResponse {
    let request = RpcRequest::Idle(poll);
    let mut response = std::pin::pin!(cluster.call(cluster.caller(name), &request));
    timeout(quiet, &mut response).await.expect_err("the poll is held");
    let changed = async {
        change.await;
        std::future::pending().await
    };
    let ended = async {
        tokio::select! { response = response => response, never = changed => never }
    };
    timeout(IDLE_POLL_WAIT / 2, ended).await.expect("the change ends the poll")
}

/// Checks in, and returns the poll that a member sends afterwards.
async fn check_in(cluster: &Cluster, name: &str) -> IdlePoll {
    let Connector::Machine(tls) = cluster.caller(name) else { panic!("{name} is no machine") };
    let (status, known) = (tls.enrolled().expect("enrolled").status(), cluster.state().tls().trust.revision);
    let response = cluster.call(cluster.caller(name), &RpcRequest::CheckIn { status, known }).await;
    assert_matches!(response, RpcResponse::Issued(_));
    IdlePoll::Certificate(status, known)
}

#[tokio::test]
async fn an_idle_poll_is_held_until_there_is_something_for_its_machine() {
    let cluster = Cluster::start().await;
    let [m1, m2]: [MachineName; 2] = ["m1", "m2"].map(|name| name.parse().expect("a name"));
    let briefly = Duration::from_millis(300);

    let query = cluster.replica.ask_self(RpcRequest::Told { machine: m1.clone(), about: AgentQueryKind::identify() });
    let response = held_until(&cluster, "m1", IdlePoll::Queries(m1.clone()), AGENT_QUERY_POLL + briefly, query).await;
    assert_matches!(response, RpcResponse::Question(Some(_)));

    for (set, is_current_agent) in [("first", true), ("second", false)] {
        let known = cluster.state().revision();
        let poll =
            if is_current_agent { IdlePoll::Machine(m1.clone(), known) } else { IdlePoll::View(m1.clone(), known) };
        let put = Command::PutSet { set: set.parse().expect("a name"), spec: Box::default(), if_version: None };
        match held_until(&cluster, "m1", poll, briefly, cluster.commit(put)).await {
            RpcResponse::Polled(_) => assert!(is_current_agent),
            other => assert_matches!((other, is_current_agent), (RpcResponse::View(_), false)),
        }
    }

    let renew = cluster.change(TlsChange::Renew(Some(m1.clone())));
    assert_eq!(held_until(&cluster, "m1", check_in(&cluster, "m1").await, briefly, renew).await, RpcResponse::Done);

    let revoke = cluster.change(TlsChange::Revoke(m2));
    let response = held_until(&cluster, "m2", check_in(&cluster, "m2").await, briefly, revoke).await;
    assert_eq!(code(&response), Some(Code::CertificateRevoked));

    // A caller without the permission learns nothing from the time of the response.
    let foreign = RpcRequest::Idle(IdlePoll::Queries(m1));
    let response = timeout(IDLE_POLL_WAIT / 2, cluster.call(cluster.caller("viewer"), &foreign)).await;
    assert_eq!(response.ok().as_ref().and_then(code), Some(Code::PermissionDenied));
}
