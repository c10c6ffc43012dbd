//! What a receiver is told.
//!
//! Invariant: a notification leaves the cluster, so it holds no output of a program.

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::NOTIFICATIONS;
use crate::limits::NOTIFICATION_CHARS_MAX;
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
}

impl EventKind {
    /// The kinds that a receiver can choose, the default ones first.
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

    /// The kinds that a receiver gets unless it chooses. A change needs a feature level.
    pub const DEFAULT: &[Self] = Self::ALL.split_at(8).0;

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
        }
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

    pub(crate) fn because(self, why: &str) -> Self {
        Self { detail: shorten(why), ..self }
    }

    pub(crate) fn moved(self, from: &str, to: &str) -> Self {
        Self { from: Some(from.into()), to: Some(to.into()), ..self }
    }

    /// Returns the ID, which is the same for each attempt and each receiver. Revisions never repeat, even after a restore.
    #[must_use]
    pub fn id(&self, cluster: u128) -> String {
        // A restore keeps the upper half of a cluster's ID.
        format!("{:08x}-{}-{}", cluster >> 96, self.revision.0, self.serial)
    }

    /// Returns the object, such as `server/web`.
    #[must_use]
    pub fn object(&self) -> String {
        format!("{}/{}", self.object_kind, self.name)
    }

    /// Describes the event for a person. The text is not escaped.
    #[must_use]
    pub fn summary(&self) -> String {
        let (from, to) = (self.from.as_deref().unwrap_or_default(), self.to.as_deref().unwrap_or_default());
        let object = format!("{} {}", self.object_kind, self.name);
        let text = match self.kind {
            EventKind::Test => format!("test notification for {object}"),
            EventKind::Failover => format!("{object} is failing over from {from} to {to}"),
            EventKind::ServerMoved => format!("{object} is moving from {from} to {to}"),
            EventKind::ServerFailed => format!("{object} failed and was given up"),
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
        if self.detail.is_empty() { text } else { format!("{text}: {}", self.detail) }
    }
}

pub(super) fn shorten(text: &str) -> String {
    text.chars().take(NOTIFICATION_CHARS_MAX).collect()
}
