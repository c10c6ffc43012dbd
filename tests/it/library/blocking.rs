//! Programs that block their runtime. Each test's own runtime has one thread, so one blocking call stalls all of it.

mod timed {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
    use std::thread::{JoinHandle, sleep};
    use std::time::Duration;

    use leaseward::timer::{HistoryEntry, Outcome};
    use leaseward::{Cluster, LostReason, TimerRequest};
    use leaseward_core::internal::limits::TTL;
    use leaseward_tests::{WAIT_MAX, eventually};

    use crate::library::{HOUR, embedded, with_timeout};

    /// Runs another program, with a runtime and a remote handle of its own.
    fn spawn_program<T: Send + 'static>(
        cluster: &Cluster,
        program: impl AsyncFnOnce(Cluster) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let address = cluster.local_addr().expect("a node").to_string();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime
                .block_on(async { with_timeout(program(Cluster::connect(&address).await.expect("connected"))).await })
        })
    }

    fn job(cluster: &Cluster) -> TimerRequest {
        cluster.timer("job").cron("0 3 29 2 *")
    }

    /// Waits for an attempt with this outcome, and returns the number of attempts.
    async fn until_outcome(cluster: &Cluster, outcome: Outcome) -> usize {
        let has_outcome = |it: &_| matches!(it, HistoryEntry::Attempt { result, .. } if result.outcome == outcome);
        let history = async || job(cluster).history().await.expect("a history");
        eventually("the attempt ends", async || history().await.iter().any(has_outcome)).await;
        history().await.len()
    }

    #[tokio::test]
    async fn blocked_program_keeps_each_lease_until_its_stall_limit() {
        let (_dir, node) = embedded().await;
        let remote = Cluster::connect(&node.local_addr().unwrap().to_string()).await.unwrap();
        let request = |name| remote.lease(name).unwrap();
        let leases = [
            node.lease("embedded").unwrap().acquire().await.unwrap(),
            request("remote").acquire().await.unwrap(),
            request("unlimited").stall_limit(Duration::MAX).acquire().await.unwrap(),
            request("long-ttl").ttl(HOUR).stall_limit(TTL / 3).acquire().await.unwrap(),
        ];
        let limited = request("limited").stall_limit(TTL / 3).acquire().await.unwrap();
        let cancelled = limited.cancelled();

        let next = spawn_program(&node, async |other| other.lease("limited").unwrap().acquire().await.unwrap().token());
        assert!(next.join().unwrap() > limited.token() && cancelled.is_cancelled());
        assert_eq!(limited.check().unwrap_err().reason, LostReason::Expired);
        leases.iter().for_each(|lease| lease.check().unwrap());
    }

    #[tokio::test]
    async fn advancing_a_paused_clock_is_no_stall() {
        let (_dir, node) = embedded().await;
        let lease = node.lease("job").unwrap().acquire().await.unwrap();
        tokio::time::pause();
        lease.hold(tokio::time::sleep(HOUR)).await.unwrap();
        let (mut status, renewals) = (lease.session_status(), lease.session_status().borrow().renewals);
        status.wait_for(|now| now.renewals > renewals + 1).await.unwrap();
        tokio::time::resume();
        lease.release().await.unwrap();
    }

    #[tokio::test]
    async fn blocking_handler_runs_once() {
        let (_dir, node) = embedded().await;
        let blocks = job(&node).spawn(|run| async move {
            sleep(TTL * 3 / 2);
            Ok(run.check()?)
        });
        let _handler = blocks.await.unwrap();
        job(&node).trigger().await.unwrap();
        assert_eq!(until_outcome(&node, Outcome::Succeeded).await, 1);
    }

    #[tokio::test]
    async fn handler_that_hangs_times_out_and_its_retry_goes_elsewhere() {
        let (_dir, node) = embedded().await;
        let (calls, is_over) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicBool::new(false)));
        let (counted, ends) = (Arc::clone(&calls), Arc::clone(&is_over));
        let hangs = job(&node).timeout(TTL / 3).retries(1).spawn(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            (0..1_000).take_while(|_| !ends.load(Ordering::Relaxed)).for_each(|_| sleep(WAIT_MAX / 1_000));
            async { Ok(()) }
        });
        let _handler = hangs.await.unwrap();

        let other = spawn_program(&node, async move |other| {
            job(&other).trigger().await.unwrap();
            until_outcome(&other, Outcome::TimedOut).await;
            let _handler = other.timer("job").spawn(|_| async { Ok(()) }).await.unwrap();
            let attempts = until_outcome(&other, Outcome::Succeeded).await;
            is_over.store(true, Ordering::Relaxed);
            other.shutdown().await;
            attempts
        });
        eventually("the retry is done", async || other.is_finished()).await;
        assert_eq!((other.join().unwrap(), calls.load(Ordering::Relaxed)), (2, 1));

        job(&node).trigger().await.unwrap();
        eventually("the program takes runs again", async || calls.load(Ordering::Relaxed) == 2).await;
    }

    #[tokio::test]
    async fn blocked_program_releases_a_run_that_it_cannot_start() {
        let (_dir, node) = embedded().await;
        let _handler = job(&node).spawn(|_| async { Err("it ran in the blocked program".into()) }).await.unwrap();
        let other = spawn_program(&node, async |other| {
            job(&other).trigger().await.unwrap();
            // The run is assigned meanwhile.
            tokio::time::sleep(TTL / 3).await;
            let _handler = other.timer("job").spawn(|_| async { Ok(()) }).await.unwrap();
            until_outcome(&other, Outcome::Succeeded).await
        });
        assert!(other.join().unwrap() <= 2);
    }
}
