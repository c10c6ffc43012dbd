//! The commands of receivers: an administrator's definitions, and the leader's reports.

use serde::{Deserialize, Serialize};

use super::TestResult;
use super::notification::Notification;
use super::quorum::QuorumLoss;
use super::spec::ReceiverSpec;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::{NOTIFICATIONS, PROBLEMS, QUORUM_LOSSES};
use crate::name::ReceiverName;
use crate::token::{Revision, Term};

/// A change to the receivers or their backlogs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifyCommand {
    /// Creates a receiver, or replaces its spec and keeps its backlog. The reply is the version.
    Put {
        /// The receiver.
        name: ReceiverName,
        /// The receiver's configuration.
        spec: Box<ReceiverSpec>,
        /// The version that it must have; 0 if it must not exist.
        if_version: Option<u64>,
    },
    /// Removes a receiver with its backlog.
    Remove {
        /// The receiver.
        name: ReceiverName,
        /// The version that it must have.
        if_version: Option<u64>,
    },
    /// Asks the leader to send a sample once, apart from the backlog.
    Test {
        /// The receiver.
        name: ReceiverName,
    },
    /// Records the result of a sample.
    Tested {
        /// The receiver.
        name: ReceiverName,
        /// The result.
        result: TestResult,
        /// The leader's term.
        term: Term,
    },
    /// Records an attempt to deliver the oldest notification.
    Attempted {
        /// The receiver.
        name: ReceiverName,
        /// The entry that defined the spec which was used.
        modified: Revision,
        /// The notification's number.
        number: u64,
        /// `None` if it was delivered.
        error: Option<String>,
        /// The leader's term.
        term: Term,
    },
    /// Records changes in the problems that only the leader can see.
    Observed {
        /// The changes.
        changes: Vec<Observation>,
        /// The leader's term.
        term: Term,
    },
    /// Drops the oldest notification, which the receiver refuses although it accepts a later one.
    Refused {
        /// The receiver.
        name: ReceiverName,
        /// The entry that defined the spec which was used.
        modified: Revision,
        /// The notification's number.
        number: u64,
        /// The leader's term.
        term: Term,
    },
    /// Records and announces a loss of the quorum that has ended.
    QuorumReturned {
        /// The loss.
        loss: QuorumLoss,
        /// What the receivers are sent.
        notification: Box<Notification>,
        /// The leader's term.
        term: Term,
    },
}

/// A change in a lasting problem. Repeating one has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    /// The problem has lasted, and is announced.
    Began(Notification),
    /// Its object has recovered.
    Ended(Notification),
    /// Its object was removed or turned off.
    Obsolete(Notification),
    /// The problem exists, but is not announced yet.
    Seen(Notification),
    /// The problem still lasts. The notification's revision is that of the last announcement.
    Lasts(Notification),
}

impl Observation {
    /// Returns the problem.
    #[must_use]
    pub fn notification(&self) -> &Notification {
        let (Self::Began(notification)
        | Self::Ended(notification)
        | Self::Obsolete(notification)
        | Self::Seen(notification)
        | Self::Lasts(notification)) = self;
        notification
    }

    fn level(&self) -> u32 {
        if matches!(self, Self::Seen(_) | Self::Lasts(_)) { PROBLEMS } else { self.notification().level() }
    }
}

impl Document for NotifyCommand {
    fn level(&self) -> u32 {
        match self {
            Self::Put { spec, .. } => spec.level(),
            Self::Remove { .. } | Self::Test { .. } | Self::Tested { .. } | Self::Attempted { .. } => NOTIFICATIONS,
            Self::Observed { changes, .. } => changes.iter().map(Observation::level).fold(NOTIFICATIONS, u32::max),
            Self::Refused { .. } => PROBLEMS,
            Self::QuorumReturned { .. } => QUORUM_LOSSES,
        }
    }
}

impl NotifyCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        match self {
            Self::Put { name, .. } => {
                Proposer::Operator.command("put_receiver").on("receiver", name.as_str()).in_transactions()
            }
            Self::Remove { name, .. } => {
                Proposer::Operator.command("remove_receiver").on("receiver", name.as_str()).in_transactions()
            }
            Self::Test { name } => Proposer::Operator.command("test_receiver").on("receiver", name.as_str()),
            Self::Tested { term, .. } | Self::Attempted { term, .. } | Self::Refused { term, .. } => {
                Proposer::Leader(*term).command("record_delivery")
            }
            Self::Observed { term, .. } | Self::QuorumReturned { term, .. } => {
                Proposer::Leader(*term).command("record_observations")
            }
        }
    }
}
