//! Notifications: the receivers, and what each of them has yet to be sent.
//!
//! Invariants:
//! - A notification is queued by the entry that causes it, so no change of leader can lose it.
//! - It leaves a backlog only after its delivery, or because that backlog is full. Every drop is counted.
//! - No notification is stored while there is no receiver, so these rules change nothing below feature level 27.
//!
//! `spec.rs` defines a receiver, and `notification.rs` what it is sent. `backlog.rs` queues notifications, and
//! `query.rs` gives the leader the next one. `events.rs` follows the events. `apply.rs` applies the commands of
//! `command.rs`, through `receivers.rs` and `deliveries.rs`. `problem.rs` defines a problem, and `ongoing.rs` announces
//! its start and its end. `quorum.rs` defines a loss of the quorum.

pub(crate) mod apply;
mod backlog;
pub(crate) mod command;
mod deliveries;
mod events;
pub(crate) mod moves;
pub(crate) mod notification;
pub(crate) mod ongoing;
pub(crate) mod problem;
pub(crate) mod query;
pub(crate) mod quorum;
mod receivers;
pub(crate) mod spec;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::{NOTIFICATIONS, PROBLEMS};
use crate::table::{Single, Table};
use crate::token::{Revision, UnixMillis};

pub use crate::name::receiver::ReceiverName;
pub use command::{NotifyCommand, Observation};
pub use notification::{EventKind, Notification, Opening};
pub use problem::{Problem, Urgency};
pub use query::{Delivery, announced_problems, delivery_after, is_new_loss, quorum_losses, recorded_problems};
pub use quorum::{QuorumLoss, RenewalGap};
pub use spec::{Format, ReceiverSpec};

document! {
    /// The status of a receiver. Only `test` may hold a secret, in a command's output.
    pub struct Receiver {
        /// The version of its spec, from 1.
        pub version: u64 = since NOTIFICATIONS,
        /// The entry that created it.
        pub created: Revision = since NOTIFICATIONS,
        /// The entry that last changed its spec.
        pub modified: Revision = since NOTIFICATIONS,
        /// How many notifications were queued, which is also the number of the newest.
        pub queued: u64 = since NOTIFICATIONS,
        /// How many were delivered.
        pub delivered: u64 = since NOTIFICATIONS,
        /// When the last one was delivered.
        pub delivered_at: Option<UnixMillis> = since NOTIFICATIONS,
        /// Set from a failed attempt until a delivery or a new spec.
        pub failure: Option<DeliveryFailure> = since NOTIFICATIONS,
        /// The entry that requested a sample, until the leader has tried to send it.
        pub test_requested: Option<Revision> = since NOTIFICATIONS,
        /// The result of the last sample.
        pub test: Option<TestResult> = since NOTIFICATIONS,
        /// The number of the last delivered notification.
        cursor: u64 = since NOTIFICATIONS,
        /// The size of the backlog for each kind that is in it.
        waiting: BTreeMap<EventKind, u64> = since NOTIFICATIONS,
    }
}

impl Receiver {
    /// Returns the size of the backlog.
    #[must_use]
    pub fn pending(&self) -> u64 {
        self.waiting.values().sum()
    }

    /// Returns how many notifications were dropped from a full backlog, or because the receiver always refused them.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.queued.saturating_sub(self.delivered + self.pending())
    }
}

/// The result of sending a sample.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestResult {
    /// The newest request that it answers.
    pub requested: Revision,
    /// The node that sent it.
    pub node: String,
    /// `None` if it was delivered.
    pub error: Option<String>,
}

/// Why deliveries fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryFailure {
    /// When the first attempt failed.
    pub since: UnixMillis,
    /// The error of a recent attempt.
    pub error: String,
}

document! {
    /// A problem that has not ended, so that every node knows its start, and no later leader announces it again.
    pub struct Ongoing {
        /// What was announced, or would be.
        pub notification: Notification = since NOTIFICATIONS,
        since: Option<UnixMillis> = since PROBLEMS,
        /// Whether it has not been announced.
        pub is_pending: bool = since PROBLEMS,
        /// How many repeated failures and failovers were not announced.
        pub folded: u64 = since PROBLEMS,
        had_failover: bool = since PROBLEMS,
        reminded: Option<(UnixMillis, Revision)> = since PROBLEMS,
    }
}

impl Ongoing {
    /// Returns when the problem began.
    #[must_use]
    pub fn since(&self) -> UnixMillis {
        self.since.unwrap_or(self.notification.at)
    }

    /// Returns the time and the entry of the last announcement or reminder.
    #[must_use]
    pub fn last_announced(&self) -> (UnixMillis, Revision) {
        self.reminded.unwrap_or((self.notification.at, self.notification.revision))
    }

    /// Ties a later notification to the first one of this problem.
    fn follow_up(&self, later: Notification) -> Notification {
        Notification {
            since: Some(self.since()),
            first: Some(self.notification.opening()),
            folded: self.folded,
            ..later
        }
    }
}

document! {
    /// Distinguishes the notifications of one entry.
    struct Serial {
        last: u64 = since NOTIFICATIONS,
    }
}

/// The receivers and their backlogs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Receivers {
    all: Table<ReceiverName, Arc<Receiver>>,
    specs: Table<ReceiverName, Arc<ReceiverSpec>>,
    /// Ordered by kind before number, so that a drop needs no scan.
    backlog: Table<(ReceiverName, EventKind, u64), Arc<Notification>>,
    /// `ongoing.rs` defines the key.
    ongoing: Table<(EventKind, String), Arc<Ongoing>>,
    serial: Single<Serial>,
    quorum_losses: Table<Revision, Arc<QuorumLoss>>,
}
