//! Join tokens, revocation and the phases of a CA rotation.

use std::collections::BTreeSet;

use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::wire::{EnrolRequest, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::tls::tokens::Secret;
use leaseward_raft::tls::{Key, Signer, Tls};
use leaseward_state::tls::{JoinToken, MachineRole, Subject, TlsChange};
use leaseward_state::{Code, Command, Reply, UnixMillis};
use tokio::time::timeout;

use super::cluster::{Cluster, HELLO, WAIT_MAX, code, join_token};

#[tokio::test]
async fn a_join_token_enrols_one_key_and_failed_attempts_do_not_use_it() {
    let cluster = Cluster::start().await;
    let member = join_token(MachineRole::Member);
    for (name, token) in [
        ("t", member.clone()),
        ("old", JoinToken { until: UnixMillis(wall_millis() - 1), ..member.clone() }),
        ("more", JoinToken { machine: "m2".parse().ok(), gateway: true, ..member.clone() }),
        ("swap", JoinToken { machine: "m1".parse().ok(), replace: true, ..member }),
    ] {
        cluster.change(TlsChange::JoinToken(name.parse().unwrap(), Some(token))).await;
    }
    let good = cluster.application("t", "m3");
    for (request, expected) in [
        (EnrolRequest { secret: Secret("x".into()), ..good.clone() }, Some(Code::JoinTokenInvalid)),
        (EnrolRequest { role: Some(MachineRole::Witness), ..good.clone() }, Some(Code::JoinTokenInvalid)),
        (EnrolRequest { now: UnixMillis(good.now.0 + 600_000), ..good.clone() }, Some(Code::ClockSkew)),
        (EnrolRequest { now: UnixMillis(good.now.0 - 600_000), ..good.clone() }, Some(Code::ClockSkew)),
        (EnrolRequest { public_key: vec![1, 2], ..good.clone() }, Some(Code::BadCertificate)),
        (EnrolRequest { dry_run: true, ..cluster.application("t", "m4") }, None),
        (cluster.application("old", "m3"), Some(Code::JoinTokenInvalid)),
        (cluster.application("swap", "m2"), Some(Code::JoinTokenInvalid)),
        (cluster.application("t", "m1"), Some(Code::WrongState)),
        (good.clone(), None),
        (good.clone(), None),
        (EnrolRequest { public_key: Key::generate().unwrap().public(), ..good }, Some(Code::JoinTokenUsed)),
        (cluster.application("swap", "m1"), None),
        (cluster.application("more", "m2"), None),
    ] {
        assert_eq!(code(&cluster.enrol(request.clone()).await), expected, "{request:?}");
    }
    assert_eq!(cluster.state().enrolments_of("m2").count(), 2);
    assert_eq!(code(&cluster.call(cluster.caller("m1"), &RpcRequest::Ping).await), Some(Code::CertificateRevoked));
}

#[tokio::test]
async fn revocation_ends_open_connections() {
    let cluster = Cluster::start().await;
    let machine = Command::Tls(Box::new(TlsChange::Revoke("m1".parse().unwrap())));
    let token = Command::ChangeToken { name: "viewer".parse().unwrap(), token: None, by: "t".into() };
    for (name, revoke, expected) in
        [("m1", machine, Code::CertificateRevoked), ("viewer", token, Code::Unauthenticated)]
    {
        let open = Connection::open_with(cluster.caller(name), &cluster.address, &HELLO).await.unwrap();
        assert_eq!(open.call(&RpcRequest::Ping, WAIT_MAX).await.unwrap(), RpcResponse::Done);
        cluster.commit(revoke).await;
        assert!(open.call(&RpcRequest::Ping, WAIT_MAX).await.is_err());
        assert_eq!(code(&cluster.call(cluster.caller(name), &RpcRequest::Ping).await), Some(expected));
    }
}

#[tokio::test]
async fn the_ca_key_alone_does_not_enrol_a_key() {
    let cluster = Cluster::start().await;
    let (state, files) = (cluster.state(), cluster.files("forged"));
    let ca = cluster.files("n1").signer(state.authority().unwrap()).unwrap().unwrap();
    let (trust, public) = (&state.tls().trust, files.pending_key().unwrap().public());
    let subject = Subject { key: Key::id_of(&public).unwrap(), name: "n2".parse().unwrap(), role: MachineRole::Voter };
    files.install(trust, &ca.issue(trust, &subject, &public, &BTreeSet::new(), wall_millis()).unwrap()).unwrap();
    let response = cluster.call(&Connector::Machine(Tls::open(files, false).unwrap()), &RpcRequest::Ping).await;
    assert_eq!(code(&response), Some(Code::CertificateRevoked));
}

#[tokio::test]
async fn a_rotation_waits_for_absent_machines() {
    let cluster = Cluster::start().await;
    let next = cluster.replica.prepare_ca(Signer::generate().unwrap(), false).await.unwrap();
    cluster.change(TlsChange::Rotate(next.clone())).await;
    for absent in ["n2", "m1", "m2"] {
        assert_ne!(cluster.commit(Command::Tls(Box::new(TlsChange::AdvanceRotation))).await, Reply::Done);
        cluster.change(TlsChange::Revoke(absent.parse().unwrap())).await;
    }
    let mut published = cluster.replica.published();
    let finished = published.wait_for(|now| now.state.tls().trust.authorities().eq([&next]));
    assert!(timeout(WAIT_MAX, finished).await.is_ok());
}
