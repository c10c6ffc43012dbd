//! Library workers of timers, in a test cluster.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use leaseward::testing::TestCluster;
use leaseward::timer::{HistoryEntry, Outcome};
use leaseward_test_support::tolerated::TTL_LONG;
use leaseward_tests::{WAIT_MAX, eventually};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

const RARELY: &str = "0 0 29 2 *";

#[tokio::test]
async fn stopped_run_drops_its_handler_and_is_not_retried() {
    let (cluster, (sender, mut runs)) = (TestCluster::start(1).await.unwrap(), mpsc::unbounded_channel());
    let timer = cluster.node(0).timer("job").ttl(WAIT_MAX).cron(RARELY).retries(3);
    let handler = timer.clone().spawn(move |run| {
        sender.send(run).ok();
        pending()
    });
    let _handler = handler.await.unwrap();
    for count in 1..=2 {
        timer.trigger().await.unwrap();
        let run = timeout(WAIT_MAX, runs.recv()).await.unwrap().unwrap();
        assert!(timer.stop_run().await.unwrap());
        eventually("the attempt ended", async || timer.history().await.unwrap().len() == count).await;
        assert!(run.check().is_err() && !timer.stop_run().await.unwrap());
    }
}

#[tokio::test]
async fn error_panic_and_timeout_are_recorded_and_retried() {
    let cluster = TestCluster::start(1).await.unwrap();
    let timer = cluster.node(0).timer("job").ttl(WAIT_MAX);
    assert_eq!(timer.clone().spawn(|_| pending()).await.unwrap_err().code(), "LW0404");
    assert_eq!(timer.clone().every(Duration::MAX).spawn(|_| pending()).await.unwrap_err().code(), "LW0101");
    let request = timer.clone().cron(RARELY).retries(3).retry_delay(Duration::ZERO).timeout(Duration::from_secs(10));
    let handler = request.spawn(|run| async move {
        match run.attempt {
            1 => Err("no database".into()),
            2 => std::panic::resume_unwind(Box::new("bad invoice")),
            3 => pending().await,
            _ => Ok(()),
        }
    });
    let _handler = handler.await.unwrap();
    assert!(timer.clone().spawn(|_| pending()).await.unwrap_err().to_string().contains("already has a handler"));
    timer.pause().await.unwrap();
    timer.trigger().await.unwrap();
    eventually("four attempts", async || timer.history().await.unwrap().len() == 4).await;
    let expected = [
        (Outcome::Failed, "no database"),
        (Outcome::Failed, "bad invoice"),
        (Outcome::TimedOut, ""),
        (Outcome::Succeeded, ""),
    ];
    for (entry, (outcome, text)) in timer.history().await.unwrap().into_iter().zip(expected) {
        let HistoryEntry::Attempt { result, .. } = entry else { panic!("{entry:?}") };
        assert!(result.outcome == outcome && result.output.contains(text), "{result:?}");
    }
    timer.remove().await.unwrap();
    assert_eq!(timer.resume().await.unwrap_err().code(), "LW0404");
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn runs_reach_every_worker_and_end_with_its_handle() {
        let (cluster, (sender, mut runs)) = (TestCluster::start(3).await.unwrap(), mpsc::unbounded_channel());
        let mut handles = Vec::new();
        for node in 0..3 {
            let (sender, timer) = (sender.clone(), cluster.node(node).timer("job").every(Duration::from_millis(100)));
            handles
                .push(timer.spawn(move |_| std::future::ready(sender.send(node).map_err(Into::into))).await.unwrap());
        }
        let mut seen = BTreeSet::new();
        eventually("each worker had a run", async || {
            runs.try_recv().is_ok_and(|node| seen.insert(node) && seen.len() == 3)
        })
        .await;
        drop((sender, handles.pop()));
        for handle in handles {
            handle.stop().await;
        }
        eventually("the handlers are freed", async || runs.is_closed()).await;
        assert_eq!(cluster.node(0).timer("job").get().await.unwrap().version, 1);
    }

    #[tokio::test]
    async fn isolated_stopped_or_killed_worker_drops_its_attempt_before_the_retry() {
        let (mut cluster, (sender, mut runs)) = (TestCluster::start(3).await.unwrap(), mpsc::unbounded_channel());
        let resource = Arc::new(Mutex::new(()));
        for node in 0..3 {
            let (sender, resource) = (sender.clone(), Arc::clone(&resource));
            tokio::spawn(cluster.node(node).timer("job").cron(RARELY).retries(9).ttl(TTL_LONG).run(move |run| {
                let guard = Arc::clone(&resource).try_lock_owned();
                sender.send((node, run, guard.is_ok())).ok();
                async move {
                    let _guard = guard;
                    pending().await
                }
            }));
        }
        eventually("the timer exists", async || cluster.node(0).timers().await.is_ok_and(|all| all.len() == 1)).await;
        let (id, mut earlier) = (cluster.node(0).timer("job").trigger().await.unwrap(), None);
        for fault in 0..4 {
            let (node, run, is_alone) = timeout(WAIT_MAX, runs.recv()).await.unwrap().unwrap();
            assert!(is_alone && run.id == id, "{run:?}");
            assert!(earlier.replace(run.clone()).is_none_or(|old| old.token < run.token && old.check().is_err()));
            cluster.heal();
            match fault {
                0 => cluster.isolate(node),
                1 => {
                    cluster.node(node).shutdown().await;
                    cluster.restart(node).await.unwrap();
                }
                _ => cluster.kill(node).await,
            }
        }
    }
}
