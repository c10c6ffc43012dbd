//! Singletons hand over in every way that a term can end, and never overlap.

use std::future::pending;
use std::time::Duration;

use leaseward::{BoxError, Cluster, Lease, Singleton};
use leaseward_test_support::tolerated::TTL_LONG;
use leaseward_tests::relay::{Link, Source};
use leaseward_tests::{Lab, Plan};
use tokio::sync::{mpsc, oneshot};

use super::acquire::relayed;
use super::{HOUR, embedded, until_queued, with_timeout};
use crate::backends::on_both_backends;

#[derive(Debug, Clone, Copy)]
enum Action {
    Return,
    Fail,
    Panic,
    Hang,
    DropAndHang,
    ReleaseAndHang,
}

/// A term as the test sees it.
struct Term {
    act: oneshot::Sender<Action>,
    /// Closed once `run` has ended.
    running: oneshot::Sender<()>,
}

struct ScriptedTask(mpsc::Sender<Term>);

fn scripted_task() -> (ScriptedTask, mpsc::Receiver<Term>) {
    let (began, terms) = mpsc::channel(8);
    (ScriptedTask(began), terms)
}

impl Singleton for ScriptedTask {
    async fn run(&self, term: Lease) -> Result<(), BoxError> {
        let ((act, action), (running, _running)) = (oneshot::channel(), oneshot::channel());
        self.0.send(Term { act, running }).await?;
        match term.hold(action).await?? {
            Action::Return => return Ok(()),
            Action::Fail => return Err("expected failure".into()),
            Action::Panic => panic!("expected panic"),
            Action::Hang => {}
            Action::DropAndHang => drop(term),
            Action::ReleaseAndHang => term.release().await?,
        }
        pending().await
    }
}

#[tokio::test]
async fn term_that_ends_by_itself_hands_over_and_queues_again() {
    let (_dir, cluster) = embedded().await;
    let request = cluster.lease("job").unwrap().ttl(HOUR).stop_budget(Duration::from_millis(300));
    let (singleton, mut terms) = scripted_task();
    let handle = request.clone().singleton(singleton);
    for action in [Action::Return, Action::Fail, Action::Panic, Action::ReleaseAndHang] {
        let term = with_timeout(terms.recv()).await.unwrap();
        let next = tokio::spawn(request.clone().acquire());
        until_queued(&cluster, 1).await;
        term.act.send(action).unwrap();
        let _next = with_timeout(next).await.unwrap().unwrap();
        assert!(term.running.is_closed(), "{action:?}");
    }
    with_timeout(handle.stop()).await.unwrap();
}

#[tokio::test]
async fn stop_aborts_a_task_that_hangs_and_only_then_releases() {
    let (_dir, cluster) = embedded().await;
    let request = cluster.lease("job").unwrap().ttl(HOUR).stop_budget(Duration::from_millis(300));
    let (singleton, mut terms) = scripted_task();
    let handle = request.clone().singleton(singleton);
    let term = with_timeout(terms.recv()).await.unwrap();
    term.act.send(Action::DropAndHang).unwrap();
    let standby = request.clone().singleton(scripted_task().0);
    until_queued(&cluster, 1).await;
    standby.stop().await.unwrap();
    until_queued(&cluster, 0).await;
    drop(handle);
    let _next = with_timeout(request.acquire()).await.unwrap();
    assert!(term.running.is_closed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_task_ends_before_the_next_grant_and_returns_later() {
    let (_dir, cluster) = embedded().await;
    let ((relay, remote), (singleton, mut terms)) = (relayed(&cluster).await, scripted_task());
    // The delay keeps a stall of this process from reordering the abort and the grant.
    let request = remote.lease("job").unwrap().ttl(TTL_LONG).lock_delay(TTL_LONG);
    let _handle = request.singleton(singleton);
    let term = with_timeout(terms.recv()).await.unwrap();
    term.act.send(Action::Hang).unwrap();
    relay.set(Source::Client, Link::Broken);
    let next = with_timeout(cluster.lease("job").unwrap().acquire()).await.unwrap();
    assert!(term.running.is_closed());
    relay.set(Source::Client, Link::Open);
    drop(next);
    with_timeout(terms.recv()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_and_invalid_requests_end_a_singleton() {
    let (_dir, cluster) = embedded().await;
    let ((_relay, remote), (singleton, mut terms)) = (relayed(&cluster).await, scripted_task());
    assert_eq!(with_timeout(remote.singleton("", scripted_task().0).ended()).await.unwrap_err().code(), "LW0101");
    let handle = remote.lease("job").unwrap().ttl(HOUR).singleton(singleton);
    let term = with_timeout(terms.recv()).await.unwrap();
    term.act.send(Action::Hang).unwrap();
    // Lets the task take the action before it learns of the shutdown.
    cluster.holder("job").await.unwrap();
    remote.shutdown().await;
    assert!(term.running.is_closed());
    assert_eq!(cluster.holder("job").await.unwrap(), None);
    with_timeout(handle.ended()).await.unwrap();
}

on_both_backends!(term_survives_the_leader_and_then_hands_over);
async fn term_survives_the_leader_and_then_hands_over(base: Plan) {
    let mut lab = Lab::start(base).await;
    let cluster = Cluster::with_client(lab.client());
    let request = cluster.lease("job").expect("a name").ttl(Duration::from_secs(30));
    let ((first, mut first_terms), (second, mut second_terms)) = (scripted_task(), scripted_task());
    let handle = request.clone().singleton(first);
    let term = with_timeout(first_terms.recv()).await.expect("a term");
    let _standby = request.clone().singleton(second);
    lab.kill_voter(lab.leader().await);
    assert!(with_timeout(request.try_acquire()).await.expect("the new leader answers").is_none());
    assert!(!term.running.is_closed() && second_terms.is_empty());
    drop(handle);
    with_timeout(second_terms.recv()).await.expect("a term");
    assert!(term.running.is_closed());
}
