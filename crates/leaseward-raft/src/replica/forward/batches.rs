//! Combines clients' renewals into batches, each of which costs one request to the leader and one confirmation round.
//!
//! Invariants:
//! - A renewal is authorized before it is queued, and its caller gets only its own result.
//! - A batch is complete before it is sent, so its round starts after all of its renewals arrived (rule R2).
//! - Only a machine's scheduled renewal waits for others, and only at a node that serves many machines.
//! - A renewal whose leases have changed in this node's state is sent alone and at once. It may confirm a grant, and
//!   its response may be large.
//! - A node that serves many machines retries their failed renewals itself. An agent leaves a node that reports a
//!   failure, so one election or slow round would otherwise make all of them reconnect.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leaseward_state::SessionId;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::limits::ROUND_SESSIONS_MAX;
use crate::net::wire::{Renewal, Renewed};

/// A scheduled renewal waits for the TTL divided by this, and at most for [`WAIT_MAX`].
const WAIT_DIVISOR: u32 = 100;
const WAIT_MAX: Duration = Duration::from_millis(50);

/// With fewer machines at a node, a wait would gather fewer than two more renewals.
const MACHINES_MIN: usize = 50;

/// A renewal is retried for the TTL divided by this, so a node without a leader costs less time than a silent one.
const RETRY_DIVISOR: u32 = 5;

/// Renewals in one batch. A round can still name the sessions of several batches (rule R4).
const BATCH_MAX: usize = ROUND_SESSIONS_MAX / 4;

/// How often the machines that no longer renew through this node are pruned.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);

/// The renewals that wait for a batch.
pub(super) struct RenewalQueue(pub(super) mpsc::Sender<Queued>);

pub(super) struct Queued {
    renewal: Renewal,
    /// The session's TTL, if it belongs to a machine.
    machine_ttl: Option<Duration>,
    result: oneshot::Sender<Attempt>,
}

/// The result of a renewal in one batch. A final failure has none.
enum Attempt {
    Done(Renewed),
    Retry,
}

impl RenewalQueue {
    pub(super) async fn renew(&self, renewal: Renewal, machine_ttl: Option<Duration>) -> Option<Renewed> {
        let arrived = Instant::now();
        let mut attempt = self.attempt(&renewal, machine_ttl).await?;
        loop {
            if let Attempt::Done(renewed) = attempt {
                return Some(renewed);
            }
            let time_limit = machine_ttl? / RETRY_DIVISOR;
            let retry = async {
                sleep(time_limit / 10).await;
                self.attempt(&renewal, machine_ttl).await
            };
            attempt = timeout_at(arrived + time_limit, retry).await.ok()??;
        }
    }

    async fn attempt(&self, renewal: &Renewal, machine_ttl: Option<Duration>) -> Option<Attempt> {
        let (result, attempt) = oneshot::channel();
        self.0.try_send(Queued { renewal: renewal.clone(), machine_ttl, result }).ok()?;
        attempt.await.ok()
    }
}

/// When each machine last renewed through this node, and its TTL.
struct Arrivals {
    last: BTreeMap<SessionId, (Instant, Duration)>,
    pruned: Instant,
}

impl Arrivals {
    /// Records a machine's renewal, and returns when it must be sent.
    fn send_by(&mut self, session: SessionId, ttl: Duration, now: Instant) -> Instant {
        if now - self.pruned >= PRUNE_INTERVAL {
            self.last.retain(|_, (at, ttl)| now - *at < *ttl);
            self.pruned = now;
        }
        // Agents renew every quarter of the TTL. An early renewal is awaited, and a late one has no time to spare.
        let is_scheduled =
            self.last.insert(session, (now, ttl)).is_some_and(|(at, _)| (ttl / 5..ttl / 3).contains(&(now - at)));
        if is_scheduled && self.last.len() >= MACHINES_MIN { now + (ttl / WAIT_DIVISOR).min(WAIT_MAX) } else { now }
    }
}

/// Sends each batch through `send`, without waiting for the response to the one before.
pub(super) async fn run<F: Future<Output = Option<Vec<Renewed>>>>(
    mut queue: mpsc::Receiver<Queued>,
    send: impl Fn(Vec<Renewal>) -> F,
) {
    let mut arrivals = Arrivals { last: BTreeMap::new(), pruned: Instant::now() };
    let (mut batch, mut in_flight) = (Vec::<Queued>::new(), FuturesUnordered::new());
    let mut timer = std::pin::pin!(sleep_until(Instant::now()));
    loop {
        let waiting = batch.len();
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => continue,
            () = &mut timer, if waiting > 0 => {}
            _ = queue.recv_many(&mut batch, BATCH_MAX - waiting) => {
                let now = Instant::now();
                let send_by =
                    |next: &Queued| next.machine_ttl.map_or(now, |ttl| arrivals.send_by(next.renewal.session, ttl, now));
                // Only a closed queue yields nothing.
                let Some(due) = batch[waiting..].iter().map(send_by).min() else { return };
                if due > now && batch.len() < BATCH_MAX {
                    if waiting == 0 || due < timer.deadline() {
                        timer.as_mut().reset(due);
                    }
                    continue;
                }
            }
        }

        // Close the batch before sending it. A renewal that joined later would be confirmed by a round that started
        // before it arrived (rule R2).
        let callers = std::mem::take(&mut batch);
        let response = send(callers.iter().map(|queued| queued.renewal.clone()).collect());
        let may_retry = arrivals.last.len() >= MACHINES_MIN;
        in_flight.push(async move {
            let mut results = response.await.filter(|results| results.len() == callers.len()).into_iter().flatten();
            for caller in callers {
                if let Some(attempt) = results.next().map(Attempt::Done).or(may_retry.then_some(Attempt::Retry)) {
                    caller.result.send(attempt).ok();
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;
    use leaseward_state::Revision;

    use super::*;

    const TTL: Duration = Duration::from_secs(3);
    const ROUND: Duration = Duration::from_millis(5);

    /// Renews each session twice, `gap` apart. Returns the longest added delay, and the batches of the second pass.
    async fn renew_twice(sessions: u64, gap: Duration, machine_ttl: Option<Duration>) -> (Duration, usize) {
        let ((sender, queue), batches) = (mpsc::channel(1_000), Arc::new(AtomicUsize::new(0)));
        let result = |session: SessionId| Renewed::Alive { leases: None, orders: Revision(session.0) };
        let sent = Arc::clone(&batches);
        tokio::spawn(run(queue, move |renewals| {
            sent.fetch_add(1, Ordering::Relaxed);
            async move {
                sleep(ROUND).await;
                Some(renewals.iter().map(|renewal| result(renewal.session)).collect())
            }
        }));
        let (queue, start) = (&RenewalQueue(sender), Instant::now());
        let pass = |start: Instant| {
            join_all((0..sessions).map(move |id| async move {
                let (session, at) = (SessionId(id), start + Duration::from_millis(id));
                sleep_until(at).await;
                assert_eq!(
                    queue.renew(Renewal { session, known: Revision(0) }, machine_ttl).await,
                    Some(result(session))
                );
                at.elapsed().checked_sub(ROUND).expect("R2: the whole round follows the renewal's arrival")
            }))
        };
        assert!(pass(start).await.iter().all(Duration::is_zero), "a first renewal does not wait");
        batches.store(0, Ordering::Relaxed);
        (pass(start + gap).await.into_iter().max().unwrap(), batches.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn scheduled_renewals_of_many_machines_share_batches() {
        assert_eq!(renew_twice(100, TTL / 4, Some(TTL)).await, (TTL / 100, 4));
    }

    #[tokio::test(start_paused = true)]
    async fn few_early_late_and_program_renewals_do_not_wait() {
        for case in
            [(3, TTL / 4, Some(TTL)), (100, TTL / 20, Some(TTL)), (100, TTL / 2, Some(TTL)), (100, TTL / 4, None)]
        {
            assert_eq!(renew_twice(case.0, case.1, case.2).await.0, Duration::ZERO, "{case:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_with_many_machines_retries_through_an_election() {
        for (sessions, ttl, election, expected) in [
            (100, Some(TTL), TTL / 10, (100, TTL / 10)),
            (100, Some(TTL), TTL, (0, TTL / 5)),
            (3, Some(TTL), TTL / 10, (0, Duration::ZERO)),
            (100, None, TTL / 10, (0, Duration::ZERO)),
        ] {
            let ((sender, queue), began) = (mpsc::channel(1_000), Instant::now());
            tokio::spawn(run(queue, move |renewals| {
                std::future::ready((began.elapsed() >= election).then(|| vec![Renewed::Over; renewals.len()]))
            }));
            let queue = RenewalQueue(sender);
            let all = (0..sessions).map(|id| queue.renew(Renewal { session: SessionId(id), known: Revision(0) }, ttl));
            assert_eq!((join_all(all).await.into_iter().flatten().count(), began.elapsed()), expected);
        }
    }
}
