//! A problem that a node has found.
//!
//! `leaseward-core` finds the problems. The state stores only when each began, and whether it was announced.

use serde::{Deserialize, Serialize};

use super::notification::{EventKind, Notification, problem_id, shorten};
use crate::failure::Failure;
use crate::token::UnixMillis;

/// How urgent a problem is. The most urgent sorts first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Urgency {
    /// Something that should run does not.
    Critical,
    /// An operator should act soon.
    #[default]
    Warning,
    /// Advice about a setting. It is never announced.
    Info,
}

impl Urgency {
    /// Returns its name in the API, the metrics and notifications.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
}

/// Something that is wrong now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// A fixed word, such as `server_down`.
    pub kind: String,
    /// The kind of its object, such as `server`.
    pub object_kind: String,
    /// The name of its object.
    pub name: String,
    /// The machine or node, if the object can have this problem in several places.
    pub place: String,
    /// How urgent it is.
    pub severity: Urgency,
    /// Whether it makes the cluster degraded.
    pub degrades: bool,
    /// How long it must last to be announced, in milliseconds.
    pub announced_after_ms: u64,
    /// Whether it is part of normal work, such as a start. It is then listed only once it has lasted that long.
    pub is_expected: bool,
    /// What is wrong. A program's output comes last, where restricted readers and notifications lose it.
    pub text: String,
    /// The command to run next.
    pub next: String,
    /// When it began, if that is known.
    pub since: Option<UnixMillis>,
    /// When the certificate expires.
    pub expires: Option<UnixMillis>,
}

impl Problem {
    /// Returns its object, such as `server/web`.
    #[must_use]
    pub fn object(&self) -> String {
        format!("{}/{}", self.object_kind, shorten(&self.name))
    }

    /// Returns its identity, which does not change while it lasts.
    #[must_use]
    pub fn id(&self) -> String {
        problem_id(&self.kind, &self.object(), &self.place)
    }

    /// Sets the command to run next.
    #[must_use]
    pub fn then(self, next: impl Into<String>) -> Self {
        Self { next: next.into(), ..self }
    }

    /// Sets the place.
    #[must_use]
    pub fn on(self, place: impl std::fmt::Display) -> Self {
        Self { place: place.to_string(), ..self }
    }

    /// Returns its notification.
    #[must_use]
    pub fn notification(&self, since: UnixMillis) -> Notification {
        let plain = Notification::new(EventKind::announcing(&self.kind), &self.object_kind, &self.name);
        Notification {
            expires: self.expires,
            since: Some(since),
            problem: if plain.kind == EventKind::Problem { self.kind.clone() } else { String::new() },
            place: self.place.clone(),
            is_critical: self.severity == Urgency::Critical,
            text: shorten(&Failure::from(self.text.as_str()).without_output().to_string()),
            next: shorten(&self.next),
            ..plain
        }
    }
}
