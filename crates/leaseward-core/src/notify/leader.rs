//! The leader's loops that track problems and deliver notifications.
//!
//! Invariants:
//! - Each receiver has its own tasks, so it delays neither another receiver nor the other leader loops.
//! - The tasks end with the term, and start again with a new spec.
//! - Certificates are judged only by a wall clock that a quorum agrees with.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_os::TaskSet;
use leaseward_raft::Replica;
use leaseward_raft::runtime::background::may_block;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::tls::Tls;
use leaseward_state::notify::{Delivery, EventKind, Notification, NotifyCommand, ReceiverName, TestResult};
use leaseward_state::{Revision, SetName, Term, UnixMillis};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::delivery::DeliveryWorker;
use super::send::deliver;
use super::term::{Leader, Sender};
use super::tracker::{Round, Tracker};
use crate::leader::LeaderContext;
use crate::limits::{OBSERVATIONS_MAX, PROBLEM_ROUND, PROBLEM_ROUND_MAX};
use crate::problems::quorum::find_loss;
use crate::problems::{Sources, find};
use crate::survey::Survey;
use crate::timer::leader::compare;

/// Returns the config versions whose content is lost.
pub type LostVersions = Arc<dyn Fn() -> Vec<(SetName, u64)> + Send + Sync>;

/// Runs until the node stops. Cancel safe.
pub(crate) async fn run(node: &LeaderContext) {
    let (replica, content) = (node.replica.clone(), node.content.clone());
    let send: Sender = Arc::new(move |delivery| {
        // With an operator's own CA, the certificates have a name that the operator chose.
        let certified =
            replica.tls().and_then(Tls::credentials).map(|credentials| credentials.certificate.cluster.clone());
        let (cluster, name) = (replica.cluster(), certified.unwrap_or_else(|| replica.cluster_name()));
        Box::pin(async move { deliver(cluster, &name, &delivery).await })
    });
    run_notifications(node.replica.clone(), node.leadership.clone(), send, Arc::new(move || content.lost_versions()))
        .await;
}

/// Tracks problems and delivers notifications whenever `leadership` holds a term, until the node stops. Cancel safe.
pub async fn run_notifications(
    replica: Replica,
    mut leadership: watch::Receiver<Option<Term>>,
    send: Sender,
    lost_versions: LostVersions,
) {
    loop {
        let term = *leadership.borrow_and_update();
        let leader = term.map(|term| Leader { replica: replica.clone(), term, send: Arc::clone(&send) });
        tokio::select! {
            Some(()) = async { supervise(leader?, Arc::clone(&lost_versions)).await } => {}
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

/// Keeps the tasks of one term running. Like them, it returns `None` if the node stops.
async fn supervise(leader: Leader, lost_versions: LostVersions) -> Option<()> {
    let _tracking = TaskSet::from_iter([track_problems(leader.clone(), lost_versions)]);
    let mut running: BTreeMap<(ReceiverName, Revision), TaskSet<Option<()>>> = BTreeMap::new();
    let mut objects = leader.replica.objects();
    loop {
        let state = objects.state();
        running
            .retain(|(name, modified), _| state.receiver(name).is_some_and(|receiver| receiver.modified == *modified));
        for (name, receiver) in state.receivers() {
            let tasks = running.entry((name.clone(), receiver.modified)).or_default();
            if tasks.is_empty() {
                tasks.spawn(DeliveryWorker::new(leader.clone(), name.clone(), receiver.modified).run());
                tasks.spawn(send_samples(leader.clone(), name.clone()));
            }
        }
        drop(state);
        objects.changed().await.then_some(())?;
    }
}

async fn send_samples(leader: Leader, name: ReceiverName) -> Option<()> {
    loop {
        let (requested, spec) = leader
            .until(|state| state.receiver(&name)?.test_requested.zip(state.receiver_spec(&name).cloned()))
            .await?;
        let notification = Arc::new(Notification::test(name.as_str(), UnixMillis(wall_millis())));
        let sample = Delivery { receiver: name.clone(), spec, number: 0, dropped: 0, notification };
        let error = (leader.send)(sample).await.err().map(|failure| failure.why);
        let result = TestResult { requested, node: leader.replica.status().name, error };
        leader.commit(NotifyCommand::Tested { name: name.clone(), result, term: leader.term }).await?;
    }
}

async fn track_problems(leader: Leader, lost_versions: LostVersions) -> Option<()> {
    let (replica, mut tracker, mut pause) = (&leader.replica, Tracker::default(), PROBLEM_ROUND);
    loop {
        // A new cluster stays without an entry until its first write.
        leader.until(|state| (state.revision().0 > 0).then_some(())).await?;
        sleep(pause).await;
        let survey = Survey::take(replica).await;
        // A leader that is cut off would find every other node lost.
        if replica.is_leaderless() {
            continue;
        }

        let (state, began, now) = (leader.state(), Instant::now(), UnixMillis(wall_millis()));
        let mut changes = may_block(|| {
            let sources =
                Sources { replica, state: &state, survey: &survey, lost_versions: &lost_versions(), has_leader: true };
            let age_of = |at, revision| replica.age_of(at, revision);
            tracker.advance(&Round {
                state: &state,
                survey: &survey,
                found: &find(sources),
                now,
                length: pause,
                age_of: &age_of,
            })
        });
        let loss = find_loss(&survey, &state, replica.leasing().database.is_some(), now);
        drop(state);
        // In a large cluster the rounds get longer, so that they take at most 2% of one core.
        pause = (began.elapsed() * 50).clamp(PROBLEM_ROUND, PROBLEM_ROUND_MAX);

        if let Some((loss, notification)) = loss {
            let notification = Box::new(notification);
            leader.commit(NotifyCommand::QuorumReturned { loss, notification, term: leader.term }).await?;
        }

        let is_of_certificate = |notification: &Notification| notification.kind == EventKind::CertificateExpiring;
        if changes.iter().any(|change| is_of_certificate(change.notification()))
            && compare(replica, wall_millis()).await.is_err()
        {
            changes.retain(|change| !is_of_certificate(change.notification()));
        }
        for changes in changes.chunks(OBSERVATIONS_MAX) {
            leader.commit(NotifyCommand::Observed { changes: changes.to_vec(), term: leader.term }).await?;
        }
    }
}
