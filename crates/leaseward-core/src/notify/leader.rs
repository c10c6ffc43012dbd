//! The leader's loops that deliver notifications.
//!
//! Invariants:
//! - A delivery is committed before the next one begins, so a new leader repeats at most one for each receiver.
//! - Each receiver has its own tasks, so it delays neither another receiver nor the other leader loops.
//! - The tasks end with the term, and start again with a new spec.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::{BoxedFuture, Replica};
use leaseward_state::internal::notify::{Delivery, Notification, NotifyCommand, ReceiverName, TestResult};
use leaseward_state::propose::Propose;
use leaseward_state::{Command, Revision, State, Term, UnixMillis};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::observe::Observer;
use super::send::deliver;
use crate::leader::LeaderContext;
use crate::limits::{DELIVERY_ERROR_EACH, DELIVERY_RETRY_MAX, DELIVERY_RETRY_MIN, REPORTED_AGAIN_AFTER};

/// Makes one attempt at a delivery, within the receiver's timeout.
pub type Sender = Arc<dyn Fn(Delivery) -> BoxedFuture<'static, Result<(), String>> + Send + Sync>;

/// Runs until the node stops. Cancel safe.
pub(crate) async fn run(node: &LeaderContext) {
    let cluster = node.replica.cluster();
    let send: Sender = Arc::new(move |delivery| Box::pin(async move { deliver(cluster, &delivery).await }));
    run_notifications(node.replica.clone(), node.reign.clone(), send).await;
}

/// Delivers notifications whenever `reign` holds a term, until the node stops. Cancel safe.
pub async fn run_notifications(replica: Replica, mut reign: watch::Receiver<Option<Term>>, send: Sender) {
    loop {
        let term = *reign.borrow_and_update();
        let leader = term.map(|term| Leader { replica: replica.clone(), term, send: Arc::clone(&send) });
        tokio::select! {
            Some(()) = async move { leader?.supervise().await } => {}
            changed = reign.changed() => if changed.is_err() { return },
        }
    }
}

/// One term. The methods return `None` if the node stops.
#[derive(Clone)]
struct Leader {
    replica: Replica,
    term: Term,
    send: Sender,
}

impl Leader {
    async fn supervise(self) -> Option<()> {
        let mut running: BTreeMap<(ReceiverName, Revision), JoinSet<Option<()>>> = BTreeMap::new();
        let (mut objects, mut observer) = (self.replica.objects(), JoinSet::new());
        loop {
            let state = objects.state();
            running.retain(|(name, modified), _| state.receiver(name).is_some_and(|it| it.modified == *modified));
            for (name, receiver) in state.receivers() {
                let tasks = running.entry((name.clone(), receiver.modified)).or_default();
                if tasks.is_empty() {
                    tasks.spawn(self.clone().send_backlog(name.clone()));
                    tasks.spawn(self.clone().send_samples(name.clone()));
                }
            }
            drop(state);
            if running.is_empty() {
                observer.shutdown().await;
            } else if observer.is_empty() {
                observer.spawn(self.clone().observe());
            }
            objects.changed().await.then_some(())?;
        }
    }

    async fn send_backlog(self, name: ReceiverName) -> Option<()> {
        let (mut pause, mut recorded) = (DELIVERY_RETRY_MIN, None::<Instant>);
        loop {
            let (delivery, receiver) =
                self.until(|state| Some((state.next_delivery(&name)?, state.receiver(&name)?.clone()))).await?;
            // A successor may already have sent later notifications.
            if self.replica.is_leaderless() {
                sleep(DELIVERY_RETRY_MIN).await;
                continue;
            }
            let (number, dropped) = (delivery.number, delivery.dropped);
            let error = (self.send)(delivery).await.err();
            let has_failed = error.is_some();
            let is_news = match (&error, &receiver.failure) {
                (Some(error), Some(known)) => {
                    !error.starts_with(&known.error) && recorded.is_none_or(|at| at.elapsed() >= DELIVERY_ERROR_EACH)
                }
                _ => true,
            };
            if is_news {
                match &error {
                    Some(error) => warn!(receiver = %name, ?error, "cannot deliver a notification; retrying"),
                    None if dropped > 0 => warn!(receiver = %name, dropped, "a full backlog dropped notifications"),
                    None if receiver.failure.is_some() => info!(receiver = %name, "notifications are delivered again"),
                    None => {}
                }
                let (name, modified, term) = (name.clone(), receiver.modified, self.term);
                self.commit(NotifyCommand::Attempted { name, modified, number, error, term }).await?;
                recorded = Some(Instant::now());
            }
            if has_failed {
                sleep(pause).await;
            }
            pause = if has_failed { (pause * 2).min(DELIVERY_RETRY_MAX) } else { DELIVERY_RETRY_MIN };
        }
    }

    async fn send_samples(self, name: ReceiverName) -> Option<()> {
        loop {
            let (requested, spec) = self
                .until(|state| state.receiver(&name)?.test_requested.zip(state.receiver_spec(&name).cloned()))
                .await?;
            let notification = Arc::new(Notification::test(name.as_str(), UnixMillis(wall_millis())));
            let sample = Delivery { receiver: name.clone(), spec, number: 0, dropped: 0, notification };
            let error = (self.send)(sample).await.err();
            let result = TestResult { requested, node: self.replica.status().name, error };
            self.commit(NotifyCommand::Tested { name: name.clone(), result, term: self.term }).await?;
        }
    }

    async fn observe(self) -> Option<()> {
        let mut observer = Observer::default();
        loop {
            let changes = observer.next(&self.replica).await;
            if !changes.is_empty() {
                self.commit(NotifyCommand::Observed { changes, term: self.term }).await?;
            }
        }
    }

    async fn until<T>(&self, find: impl Fn(&State) -> Option<T>) -> Option<T> {
        let mut objects = self.replica.objects();
        loop {
            if let Some(found) = find(&objects.state()) {
                return Some(found);
            }
            objects.changed().await.then_some(())?;
        }
    }

    /// Proposes a command until this node has applied it. Each of these commands is safe to repeat.
    async fn commit(&self, command: NotifyCommand) -> Option<()> {
        let (command, mut published) = (Command::from(command), self.replica.published());
        loop {
            match self.replica.internal().propose_internal(command.clone().into()).await {
                Ok(entry) => {
                    return published.wait_for(|now| now.state.revision() >= entry.revision).await.ok().map(drop);
                }
                Err(error) => debug!(%error, command = command.name(), "failed to commit; retrying"),
            }
            sleep(REPORTED_AGAIN_AFTER).await;
        }
    }
}
