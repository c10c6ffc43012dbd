//! The notifications that are sent to receivers.
//!
//! Invariant: a notification leaves the cluster, so it holds no output of a program.

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::{NOTIFICATIONS, PROBLEMS};
use crate::limits::NOTIFICATION_CHARS_MAX;
use crate::text::counted;
use crate::token::{Revision, UnixMillis};

/// What happened. The names and the order of the variants are stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EventKind {
    /// A sample, which is never queued.
    #[default]
    Test,
    /// After a failure, a server was assigned to another machine, or a service was granted to another server.
    Failover,
    /// A server was given up.
    ServerFailed,
    /// A service was halted, because its hosts crash.
    ServiceHalted,
    /// A machine's session expired.
    MachineLost,
    /// A node that may vote does not respond to the leader.
    VoterLost,
    /// A timer's run failed, and has no retry left.
    TimerFailed,
    /// A rollout was halted or rolled back.
    RolloutHalted,
    /// The certificate of a machine or a CA expires soon.
    CertificateExpiring,
    /// A server was assigned to another machine without a failure of its own.
    ServerMoved,
    /// A lost machine has a session again.
    MachineRecovered,
    /// A lost voter responds again.
    VoterRecovered,
    /// A timer's run succeeded after a failed one.
    TimerRecovered,
    /// A problem has lasted, and no other kind stands for it.
    Problem,
    /// A problem has ended, and no other kind stands for that.
    ProblemResolved,
}

impl EventKind {
    /// The kinds that are stored for `all`, the default ones first.
    pub const ALL: &[Self] = &[
        Self::Failover,
        Self::ServerFailed,
        Self::ServiceHalted,
        Self::MachineLost,
        Self::VoterLost,
        Self::TimerFailed,
        Self::RolloutHalted,
        Self::CertificateExpiring,
        Self::ServerMoved,
        Self::MachineRecovered,
        Self::VoterRecovered,
        Self::TimerRecovered,
    ];

    /// The kinds that are stored for `default`. A receiver that has them all also gets every problem and its end.
    pub const DEFAULT: &[Self] = Self::ALL.split_at(8).0;

    /// The kinds that select the start and the end of every problem.
    pub const PROBLEM_KINDS: &[Self] = &[Self::Problem, Self::ProblemResolved];

    /// Returns the kind that announces a kind of problem: the one of the same name, if there is one.
    #[must_use]
    pub fn announcing(problem: &str) -> Self {
        Self::DEFAULT.iter().copied().find(|kind| kind.as_str() == problem).unwrap_or(Self::Problem)
    }

    /// Returns the kind that announces the recovery from this one.
    pub(super) fn recovery(self) -> Self {
        match self {
            Self::MachineLost => Self::MachineRecovered,
            Self::VoterLost => Self::VoterRecovered,
            Self::TimerFailed => Self::TimerRecovered,
            _ => Self::ProblemResolved,
        }
    }

    /// Returns its name in specs and messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Test => "test",
            Self::Failover => "failover",
            Self::ServerFailed => "server_failed",
            Self::ServiceHalted => "service_halted",
            Self::MachineLost => "machine_lost",
            Self::VoterLost => "voter_lost",
            Self::TimerFailed => "timer_failed",
            Self::RolloutHalted => "rollout_halted",
            Self::CertificateExpiring => "certificate_expiring",
            Self::ServerMoved => "server_moved",
            Self::MachineRecovered => "machine_recovered",
            Self::VoterRecovered => "voter_recovered",
            Self::TimerRecovered => "timer_recovered",
            Self::Problem => "problem",
            Self::ProblemResolved => "problem_resolved",
        }
    }
}

/// The notification that first announced a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    /// The kind of the opening notification.
    pub kind: EventKind,
    revision: Revision,
    serial: u64,
}

impl Opening {
    /// Returns its ID. Revisions never repeat, even after a restore.
    #[must_use]
    pub fn id(&self, cluster: u128) -> String {
        // A restore keeps the upper half of a cluster's ID.
        format!("{:08x}-{}-{}", cluster >> 96, self.revision.0, self.serial)
    }
}

document! {
    /// One event, as all receivers get it.
    pub struct Notification {
        /// What happened.
        pub kind: EventKind = since NOTIFICATIONS,
        /// `server`, `service`, `machine`, `node`, `timer`, `config`, `ca` or `receiver`.
        pub object_kind: String = since NOTIFICATIONS,
        /// The object's name.
        pub name: String = since NOTIFICATIONS,
        /// The machine that a server left, or the server that a service left.
        pub from: Option<String> = since NOTIFICATIONS,
        /// Where it went.
        pub to: Option<String> = since NOTIFICATIONS,
        /// The version that was being rolled out.
        pub version: Option<u64> = since NOTIFICATIONS,
        /// Whether that version was also rolled back.
        pub rolled_back: bool = since NOTIFICATIONS,
        /// The cause, if there is one: a fixed word, or text from a command. It may hold any character.
        pub detail: String = since NOTIFICATIONS,
        /// When the certificate expires.
        pub expires: Option<UnixMillis> = since NOTIFICATIONS,
        /// When it happened, by the leader's clock.
        pub at: UnixMillis = since NOTIFICATIONS,
        /// The entry that caused it.
        pub revision: Revision = since NOTIFICATIONS,
        pub(super) serial: u64 = since NOTIFICATIONS,
        /// When the problem began. `None` for an event that does not last.
        pub since: Option<UnixMillis> = since PROBLEMS,
        /// The kind of the problem, if [`EventKind::Problem`] announces it.
        pub problem: String = since PROBLEMS,
        /// The machine or node, if the object can have this problem in several places.
        pub place: String = since PROBLEMS,
        /// Whether such a problem is critical.
        pub is_critical: bool = since PROBLEMS,
        /// The leader's description of the problem.
        pub text: String = since PROBLEMS,
        /// The command to run next.
        pub next: String = since PROBLEMS,
        /// Set if an earlier notification has announced the problem.
        pub first: Option<Opening> = since PROBLEMS,
        /// Whether it only says that the problem still lasts.
        pub is_reminder: bool = since PROBLEMS,
        /// Whether the problem ended because its object was removed or turned off.
        pub is_withdrawn: bool = since PROBLEMS,
        /// How many repeated failures and failovers of the problem were not announced.
        pub folded: u64 = since PROBLEMS,
    }
}

impl Notification {
    /// Returns a notification that gets its time and its ID when it is queued.
    #[must_use]
    pub fn new(kind: EventKind, object_kind: &str, name: &str) -> Self {
        Self { kind, object_kind: object_kind.into(), name: shorten(name), ..Self::default() }
    }

    /// Returns a sample, whose ID depends on its time.
    #[must_use]
    pub fn test(receiver: &str, at: UnixMillis) -> Self {
        Self { at, serial: at.0, ..Self::new(EventKind::Test, "receiver", receiver) }
    }

    pub(crate) fn with_reason(self, reason: &str) -> Self {
        Self { detail: shorten(reason), ..self }
    }

    pub(crate) fn moved(self, from: &str, to: &str) -> Self {
        Self { from: Some(from.into()), to: Some(to.into()), ..self }
    }

    /// Returns the ID, which is the same for each attempt and each receiver.
    #[must_use]
    pub fn id(&self, cluster: u128) -> String {
        Opening { kind: self.kind, revision: self.revision, serial: self.serial }.id(cluster)
    }

    /// Returns the notification that first announced its problem, which may be this one.
    #[must_use]
    pub fn opening(&self) -> Opening {
        self.first.unwrap_or(Opening { kind: self.kind, revision: self.revision, serial: self.serial })
    }

    /// Returns whether it announces the end of a problem.
    #[must_use]
    pub fn is_end(&self) -> bool {
        self.opening().kind != self.kind
    }

    /// Returns the kind of its problem, such as `server_down`.
    #[must_use]
    pub fn problem_kind(&self) -> &str {
        if self.problem.is_empty() { self.opening().kind.as_str() } else { &self.problem }
    }

    /// Returns the identity of its problem.
    #[must_use]
    pub fn problem_id(&self) -> String {
        problem_id(self.problem_kind(), &self.object(), &self.place)
    }

    /// Returns the object, such as `server/web`.
    #[must_use]
    pub fn object(&self) -> String {
        format!("{}/{}", self.object_kind, self.name)
    }

    /// Describes the event for a person. The text is not escaped.
    #[must_use]
    pub fn summary(&self) -> String {
        let text = match self.kind {
            EventKind::ProblemResolved if self.is_withdrawn => {
                format!("closed, because {} was removed or turned off: ", self.object())
            }
            EventKind::ProblemResolved => "resolved: ".to_owned(),
            _ if self.is_reminder => "still unresolved: ".to_owned(),
            _ => String::new(),
        };
        let text = text
            + &self.describe(if self.kind == EventKind::ProblemResolved { self.opening().kind } else { self.kind });
        if self.folded == 0 { text } else { format!("{text} ({} folded)", counted(self.folded, "repeat")) }
    }

    fn describe(&self, kind: EventKind) -> String {
        let (from, to) = (self.from.as_deref().unwrap_or_default(), self.to.as_deref().unwrap_or_default());
        let object = format!("{} {}", self.object_kind, self.name);
        let text = match kind {
            _ if !self.text.is_empty() => return self.text.clone(),
            EventKind::Problem | EventKind::ProblemResolved => format!("{object} needs attention"),
            EventKind::Test => format!("test notification for {object}"),
            EventKind::Failover => format!("{object} is failing over from {from} to {to}"),
            EventKind::ServerMoved => format!("{object} is moving from {from} to {to}"),
            EventKind::ServerFailed => format!("{object} has failed"),
            EventKind::ServiceHalted => format!("{object} was halted, because its hosts crash"),
            EventKind::MachineLost => format!("{object} was lost: its session expired"),
            EventKind::MachineRecovered => format!("{object} is connected again"),
            EventKind::VoterLost => format!("voter {} was lost: it does not respond to the leader", self.name),
            EventKind::VoterRecovered => format!("voter {} responds again", self.name),
            EventKind::TimerFailed => format!("a run of {object} did not succeed"),
            EventKind::TimerRecovered => format!("a run of {object} succeeded again"),
            EventKind::RolloutHalted => {
                let version = self.version.map(|version| format!(" v{version}")).unwrap_or_default();
                let outcome = if self.rolled_back { "rolled back" } else { "halted" };
                format!("the rollout of {object}{version} was {outcome}")
            }
            EventKind::CertificateExpiring => {
                match self.expires.map_or(0, |expires| expires.0.saturating_sub(self.at.0).div_ceil(3_600_000)) {
                    0 => format!("the certificate of {object} has expired"),
                    hours @ 1..=48 => format!("the certificate of {object} expires within {hours}h"),
                    hours => format!("the certificate of {object} expires within {} days", hours.div_ceil(24)),
                }
            }
        };
        let detail = match (kind, self.detail.as_str()) {
            (_, "") => return text,
            (EventKind::Failover, "crashed") => "it exited, or failed its health check",
            (EventKind::Failover, "machine_lost") => "its machine was lost",
            (EventKind::Failover, "machine_restarted") => "its machine, its agent or the cluster was restarted",
            (EventKind::Failover, "machine_stopped") => "its machine was shut down",
            (EventKind::Failover, "network_lost") => "its machine's link is faulty",
            (EventKind::Failover, "rolled_back") => "it could not start after a move",
            (_, detail) => detail,
        };
        format!("{text}: {detail}")
    }
}

/// Returns the identity of a problem, such as `server_down:server/web`. It is stored, so its form cannot change.
pub(super) fn problem_id(kind: &str, object: &str, place: &str) -> String {
    if place.is_empty() { format!("{kind}:{object}") } else { format!("{kind}:{object}@{place}") }
}

pub(super) fn shorten(text: &str) -> String {
    text.chars().take(NOTIFICATION_CHARS_MAX).collect()
}
