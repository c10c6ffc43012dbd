//! One task that renews and watches all the leases that a client has acquired on one runtime.
//!
//! Invariants:
//! - The task runs while a lease is held. If the acquiring runtime shuts down, all its leases are lost.
//! - While that runtime is stalled beyond the limit, no renewal is sent. The leases then expire as in an outage.
//! - A new or released lease does not wake the task, unless a renewal is due before the next tick.
//! - The task never waits for a request.

use std::mem::{replace, take};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn_on};
use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::hold::LeaseHold;
use super::mailbox::Mailbox;
use super::schedule::Schedule;
use crate::client::clock::Moment;
use crate::client::keepalive::response_timeout;
use crate::client::{Client, Shared, is_node_specific};
use crate::error::LostReason;
use crate::limits::CLOCK_STEP_CHECK;

/// A client's renewers: one for each runtime and stall limit, so that a lease depends only on its own.
#[derive(Default)]
pub(in crate::client) struct Renewers {
    mailboxes: Mutex<Vec<Weak<Mailbox<LeaseHold>>>>,
    /// The client that they share on the renewal thread.
    own_client: Mutex<Weak<Shared>>,
}

impl Renewers {
    pub(super) fn current(&self, stall_limit: Duration) -> Arc<Mailbox<LeaseHold>> {
        let mut mailboxes = self.mailboxes.lock().expect("the lock is not poisoned");
        let fits =
            |renewer: &Arc<Mailbox<LeaseHold>>| renewer.is_of_current_runtime() && renewer.stall_limit == stall_limit;
        if let Some(renewer) = mailboxes.iter().filter_map(Weak::upgrade).find(fits) {
            return renewer;
        }
        let renewer = Arc::new(Mailbox::new(stall_limit));
        mailboxes.retain(|renewer| renewer.strong_count() > 0);
        mailboxes.push(Arc::downgrade(&renewer));
        renewer
    }

    /// The holder's own connection would not do, because the program's runtime reads and writes it.
    fn own_client(&self, holder: &Client) -> Client {
        let mut cached = self.own_client.lock().expect("the lock is not poisoned");
        let shared = cached.upgrade().unwrap_or_else(|| holder.another_without_node().shared);
        *cached = Arc::downgrade(&shared);
        Client { shared }
    }
}

/// Starts renewing a lease.
pub(super) fn add(client: &Client, hold: &Arc<LeaseHold>) {
    let renewer = &hold.renewer;
    let mut inbox = renewer.inbox();
    inbox.changed.push(Arc::clone(hold));
    let has_task = replace(&mut inbox.has_task, true);
    drop(inbox);
    let now = Moment::now();
    if !has_task {
        let task = Task { renewer: Arc::clone(renewer), schedule: Schedule::new(now), is_retired: false };
        task.spawn(client);
    } else if hold.renew_in(&now) <= CLOCK_STEP_CHECK {
        renewer.wake.notify_one();
    }
}

struct Task {
    renewer: Arc<Mailbox<LeaseHold>>,
    schedule: Schedule,
    /// Whether the inbox belongs to the next task.
    is_retired: bool,
}

impl Task {
    fn spawn(self, holder: &Client) {
        let renewer = Arc::clone(&self.renewer);
        let (runtime, own_client) = match renewer.uses_renewal_thread() {
            true => (holder.renewal_runtime(), Some(holder.shared.renewers.own_client(holder))),
            false => (renewer.host.handle.clone(), None),
        };
        // Weak, so that an embedded node stops as soon as its last user is dropped.
        let (closed, holder) = (holder.closed(), Arc::downgrade(&holder.shared));
        spawn_on(&runtime, async move {
            let is_hung = AtomicBool::new(false);
            let set_hung = |now| is_hung.store(now, Ordering::Relaxed);
            let stalls = renewer.host.watch_stalls(renewer.stall_limit, "its leases are no longer renewed", set_hung);
            tokio::select! {
                biased;
                () = closed.cancelled() => {}
                () = renewer.host.gone.cancelled() => {}
                never = stalls, if renewer.uses_renewal_thread() => match never {},
                () = self.run(holder, own_client, &is_hung) => {}
            }
        });
    }

    async fn run(mut self, holder: Weak<Shared>, own_client: Option<Client>, is_hung: &AtomicBool) {
        let mut requests = TaskSet::new();
        let mut finished = Outcome::default();
        loop {
            let began = Instant::now();
            self.tick(take(&mut finished));
            if self.retire_if_idle() {
                return;
            }

            while let Some(batch) = self.schedule.next_batch() {
                let Some(holder) = holder.upgrade().map(|shared| Client { shared }) else { return };
                if is_hung.load(Ordering::Relaxed) {
                    requests.spawn(async { Outcome { batch, was_refused: false } });
                } else {
                    requests.spawn(renew(own_client.as_ref().unwrap_or(&holder).clone(), holder, batch));
                }
            }

            tokio::select! {
                biased;
                Some(outcome) = requests.join_next() => finished = outcome.unwrap_or_default(),
                () = self.renewer.wake.notified() => {}
                () = sleep_until(began + self.schedule.idle_for()) => {}
            }
        }
    }

    fn tick(&mut self, finished: Outcome) {
        let changed = take(&mut self.renewer.inbox().changed);
        let now = Moment::now();
        self.schedule.advance(now);
        changed.into_iter().for_each(|hold| self.schedule.update(hold));
        for hold in finished.batch {
            self.schedule.finish(hold, finished.was_refused);
        }
        // Last, because the leases need the previous check until they have deferred a step.
        self.renewer.set_clock_checked(now);
    }

    fn retire_if_idle(&mut self) -> bool {
        let mut inbox = self.renewer.inbox();
        self.is_retired = self.schedule.is_empty() && inbox.changed.is_empty();
        inbox.has_task = !self.is_retired;
        self.is_retired
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if !self.is_retired {
            let inbox = take(&mut *self.renewer.inbox());
            for hold in inbox.changed.into_iter().chain(self.schedule.holds()) {
                hold.end(LostReason::Expired);
            }
        }
    }
}

#[derive(Default)]
struct Outcome {
    batch: Vec<Arc<LeaseHold>>,
    was_refused: bool,
}

async fn renew(client: Client, holder: Client, batch: Vec<Arc<LeaseHold>>) -> Outcome {
    client.follow(&holder);
    let was_refused = request(&client, &batch).await.unwrap_or_else(|error| {
        debug!(sessions = batch.len(), %error, "session renewal failed");
        if let CallError::Refused { code, .. } = &error
            && !is_node_specific(code)
        {
            batch.iter().for_each(|hold| hold.record_refusal(code));
        }
        false
    });
    holder.follow(&client);
    Outcome { batch, was_refused }
}

/// Sends one request and records its results. Returns whether the node refused it.
async fn request(client: &Client, batch: &[Arc<LeaseHold>]) -> Result<bool, CallError> {
    // First, so that a lease that is lost during the handshake is not renewed.
    let connection = client.connection().await?;
    let (held, renewals): (Vec<&Arc<LeaseHold>>, Vec<_>) =
        batch.iter().filter_map(|hold| Some((hold, hold.renewal()?))).unzip();
    let Some(period) = held.iter().map(|hold| hold.period()).min() else { return Ok(false) };
    // Rule R1: the clock is read before the request is sent.
    let sent = Moment::now();
    let (response, turn) =
        client.request_on(&connection, &RpcRequest::Renew(renewals), response_timeout(client, period)).await?;
    match response {
        RpcResponse::Renewed(Some(results)) if results.len() == held.len() => {
            held.into_iter().zip(results).for_each(|(hold, renewed)| hold.record(sent, renewed));
            Ok(false)
        }
        response => {
            debug!(sessions = held.len(), ?response, "session renewal failed");
            let was_refused = match &response {
                RpcResponse::Failed { code, .. } if !is_node_specific(code) => {
                    held.into_iter().for_each(|hold| hold.record_refusal(code));
                    true
                }
                _ => false,
            };
            client.rotate(turn).await;
            Ok(was_refused)
        }
    }
}
