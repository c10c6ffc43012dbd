//! The stored form of a receiver's spec.
//!
//! Invariant: neither `Debug` nor an error shows a value, because URLs and arguments are often secret too.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::notification::{EventKind, Notification};
use crate::doc::{Document, is_default};
use crate::feature::{NOTIFICATIONS, PROBLEMS};
use crate::limits::{RECEIVER_BYTES_MAX, RECEIVER_TIMEOUT_MS_MAX};
use crate::name::ReceiverName;

/// The form of a notification's body.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    /// Leaseward's own JSON object.
    #[default]
    Json,
    /// A message for a Slack-compatible webhook.
    Slack,
    /// A list of alerts for Alertmanager.
    Alertmanager,
}

/// Where notifications go. It follows the rules of `document!`, which would derive `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReceiverSpec {
    /// The URL to post to.
    #[serde(skip_serializing_if = "is_default")]
    pub url: Option<String>,
    /// The program to run instead, and its arguments.
    #[serde(skip_serializing_if = "is_default")]
    pub command: Vec<String>,
    /// The events to send. Empty stands for [`EventKind::DEFAULT`].
    #[serde(skip_serializing_if = "is_default")]
    pub events: BTreeSet<EventKind>,
    /// The form of the body.
    #[serde(skip_serializing_if = "is_default")]
    pub format: Format,
    /// The key that signs the body.
    #[serde(skip_serializing_if = "is_default")]
    pub secret: Option<String>,
    /// The token for the `Authorization` header.
    #[serde(skip_serializing_if = "is_default")]
    pub bearer_token: Option<String>,
    /// The CA certificates to trust, in PEM.
    #[serde(skip_serializing_if = "is_default")]
    pub ca: Option<String>,
    /// A file on the leader that holds `url`.
    #[serde(skip_serializing_if = "is_default")]
    pub url_file: Option<String>,
    /// A file on the leader that holds `secret`.
    #[serde(skip_serializing_if = "is_default")]
    pub secret_file: Option<String>,
    /// A file on the leader that holds `bearer_token`.
    #[serde(skip_serializing_if = "is_default")]
    pub bearer_token_file: Option<String>,
    /// A file on the leader that holds `ca`.
    #[serde(skip_serializing_if = "is_default")]
    pub ca_file: Option<String>,
    /// The time after which an attempt fails.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: u64,
    /// The URL of the HTTP proxy.
    #[serde(skip_serializing_if = "is_default")]
    pub proxy: Option<String>,
    /// A file on the leader that holds `proxy`.
    #[serde(skip_serializing_if = "is_default")]
    pub proxy_file: Option<String>,
    /// What messages call the cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_name: Option<String>,
}

impl Document for ReceiverSpec {
    fn level(&self) -> u32 {
        let has_later_keys = self.proxy.is_some() || self.proxy_file.is_some() || self.cluster_name.is_some();
        let has_later_events = EventKind::PROBLEM_KINDS.iter().any(|kind| self.events.contains(kind));
        if has_later_keys || has_later_events { PROBLEMS } else { NOTIFICATIONS }
    }
}

impl fmt::Debug for ReceiverSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiverSpec").finish_non_exhaustive()
    }
}

impl ReceiverSpec {
    /// Returns whether the spec selects this kind by its name.
    #[must_use]
    pub fn wants(&self, kind: EventKind) -> bool {
        if self.events.is_empty() { EventKind::DEFAULT.contains(&kind) } else { self.events.contains(&kind) }
    }

    /// Returns whether the spec has all the default events, and with them every problem and its end.
    #[must_use]
    pub fn has_defaults(&self) -> bool {
        EventKind::DEFAULT.iter().all(|kind| self.wants(*kind))
    }

    /// Returns whether the receiver `name`, which has this spec, is sent a notification.
    #[must_use]
    pub fn receives(&self, name: &ReceiverName, notification: &Notification) -> bool {
        if notification.since.is_none() && notification.kind != EventKind::Problem {
            return self.wants(notification.kind);
        }
        // A receiver would learn of its own failure only after it has recovered.
        if notification.problem == "receiver_failing" && notification.name == name.as_str() {
            return false;
        }

        let is_alertmanager = self.format == Format::Alertmanager;
        let wants_start =
            self.has_defaults() || self.wants(notification.opening().kind) || self.wants(EventKind::Problem);
        if notification.is_end() {
            // An alert fires until its end arrives.
            let follows_start = wants_start && (is_alertmanager || self.has_defaults());
            return follows_start || self.wants(notification.kind) || self.wants(EventKind::ProblemResolved);
        }
        // Alertmanager sends its own reminders.
        wants_start && !(notification.is_reminder && is_alertmanager)
    }

    /// Checks the rules that need no parser for URLs or certificates.
    ///
    /// # Errors
    /// The first rule that the spec breaks.
    pub fn validate(&self) -> Result<(), String> {
        let files = [&self.url_file, &self.secret_file, &self.bearer_token_file, &self.ca_file, &self.proxy_file];
        let has_url = self.url.is_some() || self.url_file.is_some();
        let texts = || {
            [&self.url, &self.secret, &self.bearer_token, &self.ca, &self.proxy, &self.cluster_name]
                .into_iter()
                .chain(files)
                .flatten()
                .chain(&self.command)
        };

        let rules = [
            (has_url == self.command.is_empty(), "a receiver needs exactly one of `url` and `command`"),
            (!texts().any(|text| text.contains('\0')), "a receiver's spec must not contain a NUL byte"),
            (
                texts().map(|text| text.len() + 1).sum::<usize>() <= RECEIVER_BYTES_MAX,
                "a receiver's spec must be at most 64 KiB: shorten `ca` or `command`",
            ),
            ((1..=RECEIVER_TIMEOUT_MS_MAX).contains(&self.timeout_ms), "`timeout` must be from 1ms to 5m"),
        ];
        rules.into_iter().try_for_each(|(holds, rule)| if holds { Ok(()) } else { Err(rule.to_owned()) })
    }
}
