//! The stored form of a receiver's spec.
//!
//! Invariant: neither `Debug` nor an error shows a value, because URLs and arguments are often secret too.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::notification::EventKind;
use crate::doc::{Document, is_default};
use crate::feature::NOTIFICATIONS;
use crate::limits::{RECEIVER_BYTES_MAX, RECEIVER_TIMEOUT_MS_MAX};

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
}

impl Document for ReceiverSpec {
    fn level(&self) -> u32 {
        NOTIFICATIONS
    }
}

impl fmt::Debug for ReceiverSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiverSpec").finish_non_exhaustive()
    }
}

impl ReceiverSpec {
    /// Returns whether the receiver is sent events of this kind.
    #[must_use]
    pub fn wants(&self, kind: EventKind) -> bool {
        if self.events.is_empty() { EventKind::DEFAULT.contains(&kind) } else { self.events.contains(&kind) }
    }

    /// Checks the rules that need no parser for URLs or certificates.
    ///
    /// # Errors
    /// The first rule that the spec breaks.
    pub fn validate(&self) -> Result<(), String> {
        let files = [&self.url_file, &self.secret_file, &self.bearer_token_file, &self.ca_file];
        let has_url = self.url.is_some() || self.url_file.is_some();
        let texts = || {
            [&self.url, &self.secret, &self.bearer_token, &self.ca]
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
