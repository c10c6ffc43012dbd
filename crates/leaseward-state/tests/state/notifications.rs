//! Tests the backlogs of receivers.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;

use leaseward_state::command::PublishSet;
use leaseward_state::config::Digest;
use leaseward_state::config::rollout::{RolloutAction, RolloutStep};
use leaseward_state::config::spec::SetSpec;
use leaseward_state::notify::EventKind::{
    Failover, TimerFailed, VoterLost, {self},
};
use leaseward_state::notify::{
    Delivery, Notification, NotifyCommand, Observation, Receiver, ReceiverName, ReceiverSpec, TestResult,
};
use leaseward_state::{Command, Failure, Refusal, Reply, SetName, Term, UnixMillis};

use crate::driver::Driver;

const TERM: Term = Term(1);

fn ops() -> ReceiverName {
    "ops".parse().unwrap()
}

pub(crate) fn put(name: &str, path: &str, if_version: Option<u64>) -> Command {
    let spec = ReceiverSpec { url: Some(format!("https://example.org/{path}")), timeout_ms: 1, ..Default::default() };
    NotifyCommand::Put { name: name.parse().unwrap(), spec: spec.into(), if_version }.into()
}

/// Returns a command that queues one notification for each number.
fn announce(kind: EventKind, numbers: std::ops::Range<u32>) -> Command {
    let changes = numbers.map(|it| Observation::Began(Notification::new(kind, "node", &it.to_string()))).collect();
    NotifyCommand::Observed { changes, term: TERM }.into()
}

impl Driver {
    fn with_receiver() -> Self {
        let mut cluster = Self::new();
        assert_eq!(cluster.apply(put("ops", "hunter2", Some(0))), Reply::Version(1));
        cluster
    }

    fn ops(&self) -> &Receiver {
        self.state.receiver(&ops()).unwrap()
    }

    fn head(&self) -> Delivery {
        self.state.next_delivery(&ops()).unwrap()
    }

    fn attempt(&self, error: Option<&str>) -> Command {
        let (modified, number, error) = (self.ops().modified, self.head().number, error.map(Into::into));
        NotifyCommand::Attempted { name: ops(), modified, number, error, term: TERM }.into()
    }

    fn deliver(&mut self) -> Delivery {
        let head = self.head();
        assert_eq!(self.apply(self.attempt(None)), Reply::Done);
        head
    }
}

#[test]
fn notification_keeps_its_id_through_a_failure_a_new_spec_and_a_restore() {
    let mut cluster = Driver::with_receiver();
    cluster.apply(announce(Failover, 0..2));
    let id = cluster.head().notification.id(7 << 100);
    cluster.apply(cluster.attempt(Some("refused")));
    assert_eq!(cluster.apply(put("ops", "hunter2", None)), Reply::Version(1));
    assert!(cluster.ops().failure.is_some());
    assert_matches!(cluster.apply(put("ops", "other", Some(2))), Reply::Refused(Refusal::Version { .. }));
    assert_eq!(cluster.apply(put("ops", "other", Some(1))), Reply::Version(2));
    assert!(cluster.ops().failure.is_none());
    cluster.state = cluster.state.restored(UnixMillis(3_600_000)).unwrap();
    // A restore changes the lower half of the cluster's ID.
    let restored = (7 << 100) | u128::from(u64::MAX);
    assert_eq!(cluster.deliver().notification.id(restored), id);
    assert_ne!(cluster.deliver().notification.id(restored), id);
}

#[test]
fn report_counts_once_and_not_for_a_recreated_receiver() {
    let mut cluster = Driver::with_receiver();
    cluster.apply(announce(Failover, 0..2));
    let report = cluster.attempt(None);
    cluster.apply(report.clone());
    cluster.apply(report.clone());
    assert_eq!((cluster.ops().delivered, cluster.ops().pending()), (1, 1));
    cluster.apply(NotifyCommand::Remove { name: ops(), if_version: Some(1) }.into());
    cluster.apply(put("ops", "hunter2", None));
    cluster.apply(announce(Failover, 0..2));
    cluster.apply(report);
    assert_eq!((cluster.ops().delivered, cluster.ops().pending()), (0, 2));
}

#[test]
fn full_backlog_drops_the_most_frequent_kind_and_reports_the_gap() {
    let mut cluster = Driver::with_receiver();
    cluster.apply(announce(TimerFailed, 0..1));
    let in_flight = cluster.attempt(None);
    cluster.apply(announce(Failover, 0..1));
    cluster.apply(announce(TimerFailed, 1..1_005));
    assert_eq!((cluster.ops().pending(), cluster.ops().dropped()), (1_000, 6));
    cluster.apply(in_flight);
    assert_eq!((cluster.ops().pending(), cluster.ops().dropped()), (1_000, 5));
    let next = [cluster.deliver(), cluster.head()].map(|it| (it.notification.kind, it.number, it.dropped));
    assert_eq!(next, [(Failover, 2, 0), (TimerFailed, 8, 5)]);
}

#[test]
fn lasting_problem_reaches_each_receiver_once() {
    let mut cluster = Driver::with_receiver();
    for command in
        [announce(VoterLost, 0..1), put("late", "a", None), announce(VoterLost, 0..1), put("late", "b", None)]
    {
        cluster.apply(command);
    }
    assert_eq!(Vec::from_iter(cluster.state.receivers().map(|(_, it)| it.queued)), [1, 1]);
}

#[test]
fn refused_notification_is_dropped_once_and_counted() {
    let mut cluster = Driver::with_receiver();
    cluster.apply(announce(Failover, 0..2));
    for _ in 0..2 {
        cluster.apply(
            NotifyCommand::Refused { name: ops(), modified: cluster.ops().modified, number: 1, term: TERM }.into(),
        );
    }
    assert_eq!((cluster.ops().dropped(), cluster.head().number, cluster.head().dropped), (1, 2, 1));
}

#[test]
fn sample_that_is_requested_during_another_is_sent_too() {
    let mut cluster = Driver::with_receiver();
    let [first, second] = [(); 2].map(|()| {
        cluster.apply(NotifyCommand::Test { name: ops() }.into());
        cluster.state.revision()
    });
    for (requested, pending) in [(first, Some(second)), (second, None)] {
        let result = TestResult { requested, node: "n1".into(), error: None };
        cluster.apply(NotifyCommand::Tested { name: ops(), result: result.clone(), term: TERM }.into());
        assert_eq!((cluster.ops().test_requested, &cluster.ops().test), (pending, &Some(result)));
    }
}

/// The reasons are stored in documents, so a change of their wording needs a feature level.
#[test]
fn stopped_rollout_gives_its_reason_without_the_output_of_hooks() {
    let (mut cluster, set, mut spec) = (Driver::with_receiver(), SetName::new("app").unwrap(), SetSpec::default());
    let publish = |byte| {
        let set = PublishSet {
            set: set.clone(),
            parent: None,
            manifest: Digest([byte; 32]),
            files: 0,
            bytes: 0,
            delta: None,
        };
        Command::Publish { sets: vec![set], author: "ann".into(), message: String::new() }
    };
    spec.rollout.canaries = 1;
    cluster.apply(publish(1));
    cluster.apply(Command::PutSet { set: set.clone(), spec: spec.into(), if_version: None });
    cluster.apply(publish(2));
    let step = RolloutStep::Halt(Failure::from("check failed").with_output("hunter2"));
    cluster.apply(Command::StepRollout { set: set.clone(), version: 2, step, term: TERM });
    for steer in [RolloutAction::Resume, RolloutAction::Halt, RolloutAction::Abort] {
        cluster.apply(Command::SteerRollout { set: set.clone(), version: 2, steer, by: "ann".into() });
    }
    for outcome in ["halted: check failed", "halted: halted by ann", "rolled back: aborted"] {
        assert_eq!(cluster.deliver().notification.summary(), format!("the rollout of config app v2 was {outcome}"));
    }
}
