//! The receiver spec as administrators write it, and its conversion to and from the stored form.

use std::collections::BTreeSet;

use leaseward_core::internal::{check_webhook, webhook_origin};
use leaseward_state::notify::{EventKind, Format, ReceiverSpec};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::schema::{Array, ArrayBuilder, ObjectBuilder, Type};

use crate::model::toml_file::read_spec;
use crate::model::{Duration, Problem};
use crate::problem::invalid;
use crate::suggest;

/// The spec of a receiver of notifications.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceiverFile {
    /// The receiver's name. Default: from the file name or URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The HTTP or HTTPS URL to post to. `user:password@` selects basic authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// A file on every voter that holds `url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_file: Option<String>,
    /// A program and its arguments, instead of `url`. It runs on the leader, with the body on its standard input.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Event names, `default` or `all`. Default: `["default"]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(schema_with = events_schema)]
    pub events: Option<Vec<String>>,
    /// The form of the body. Default: `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<NotificationFormat>,
    /// The key of the HMAC-SHA256 signature in the `Leaseward-Signature` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// A file on every voter that holds `secret`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<String>,
    /// The token for the `Authorization` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bearer_token: Option<String>,
    /// A file on every voter that holds `bearer_token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bearer_token_file: Option<String>,
    /// Trusted certificates, in PEM format. The server's own certificate pins it, until it expires. Default: the
    /// system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// A file on every voter that holds `ca`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<String>,
    /// The HTTP proxy to send through, as `http://host:port`. `user:password@` selects basic authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// A file on every voter that holds `proxy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_file: Option<String>,
    /// What messages call the cluster. Default: the cluster's name in its certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    /// The time limit of an attempt; at most 5m. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Duration>,
}

/// The form of a notification's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NotificationFormat {
    /// Leaseward's own JSON object.
    Json,
    /// A message for a Slack-compatible webhook.
    Slack,
    /// An alert for Alertmanager's API.
    Alertmanager,
}

impl ReceiverFile {
    /// The default of `timeout`.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_millis(10_000);

    /// Parses the TOML form.
    ///
    /// # Errors
    /// A [`Problem`] that names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, Self::to_stored)
    }

    /// Returns the spec for display. A checksum replaces each secret, and is too short to confirm a guess.
    #[must_use]
    pub fn masked(&self) -> Self {
        let hide = |secret: &str| format!("(hidden {})", &blake3::hash(secret.as_bytes()).to_hex()[..4]);
        let hide_path = |url: &str| format!("{}/{}", webhook_origin(url).unwrap_or_default(), hide(url));
        Self {
            url: self.url.as_deref().map(hide_path),
            proxy: self.proxy.as_deref().map(|it| if it.contains('@') { hide_path(it) } else { it.to_owned() }),
            secret: self.secret.as_deref().map(hide),
            bearer_token: self.bearer_token.as_deref().map(hide),
            ..self.clone()
        }
    }

    /// Validates the spec, and returns its stored form.
    pub(crate) fn to_stored(&self) -> Result<ReceiverSpec, Box<Problem>> {
        self.check_keys().map_err(invalid)?;
        let spec = ReceiverSpec {
            url: self.url.clone(),
            url_file: self.url_file.clone(),
            command: self.command.clone(),
            secret: self.secret.clone(),
            secret_file: self.secret_file.clone(),
            bearer_token: self.bearer_token.clone(),
            bearer_token_file: self.bearer_token_file.clone(),
            ca: self.ca.clone(),
            ca_file: self.ca_file.clone(),
            proxy: self.proxy.clone(),
            proxy_file: self.proxy_file.clone(),
            cluster_name: self.cluster_name.clone(),
            events: self.events.as_deref().map(events).transpose()?.unwrap_or_default(),
            format: match self.format {
                Some(NotificationFormat::Json) | None => Format::Json,
                Some(NotificationFormat::Slack) => Format::Slack,
                Some(NotificationFormat::Alertmanager) => Format::Alertmanager,
            },
            timeout_ms: self.timeout.unwrap_or(Self::DEFAULT_TIMEOUT).millis(),
        };
        spec.validate().and_then(|()| check_webhook(&spec)).map_err(invalid)?;
        Ok(spec)
    }

    /// Returns the written form of a stored spec, without defaults.
    pub(crate) fn from_stored(spec: &ReceiverSpec) -> Self {
        Self {
            name: None,
            url: spec.url.clone(),
            url_file: spec.url_file.clone(),
            command: spec.command.clone(),
            secret: spec.secret.clone(),
            secret_file: spec.secret_file.clone(),
            bearer_token: spec.bearer_token.clone(),
            bearer_token_file: spec.bearer_token_file.clone(),
            ca: spec.ca.clone(),
            ca_file: spec.ca_file.clone(),
            proxy: spec.proxy.clone(),
            proxy_file: spec.proxy_file.clone(),
            cluster_name: spec.cluster_name.clone(),
            events: match spec.events.len() {
                0 => None,
                _ if spec.events.iter().eq(EventKind::ALL) => Some(vec!["all".to_owned()]),
                _ => Some(spec.events.iter().map(|kind| kind.as_str().to_owned()).collect()),
            },
            format: match spec.format {
                Format::Json => None,
                Format::Slack => Some(NotificationFormat::Slack),
                Format::Alertmanager => Some(NotificationFormat::Alertmanager),
            },
            timeout: Some(Duration::from_millis(spec.timeout_ms)).filter(|timeout| *timeout != Self::DEFAULT_TIMEOUT),
        }
    }

    fn check_keys(&self) -> Result<(), String> {
        if self.command.first().is_some_and(|it| it.is_empty() || it.contains(['/', ' ']) && !it.starts_with('/')) {
            return Err("`command` must start with a program's name or absolute path; list each argument apart".into());
        }
        let is_unfit = |name: &String| name.trim().is_empty() || name.len() > 64 || name.contains(char::is_control);
        if self.cluster_name.as_ref().is_some_and(is_unfit) {
            return Err("`cluster_name` must be one line of 1 to 64 bytes".into());
        }
        for (key, value, file) in [
            ("url", &self.url, &self.url_file),
            ("secret", &self.secret, &self.secret_file),
            ("bearer_token", &self.bearer_token, &self.bearer_token_file),
            ("ca", &self.ca, &self.ca_file),
            ("proxy", &self.proxy, &self.proxy_file),
        ] {
            let source = match (value, file) {
                (None, None) => continue,
                (Some(_), Some(_)) => return Err(format!("`{key}_file` and `{key}` exclude each other: remove one")),
                (None, Some(path)) if !path.starts_with('/') => {
                    return Err(format!("`{key}_file` must be an absolute path, because the leader reads it"));
                }
                (None, Some(_)) => format!("{key}_file"),
                (Some(_), None) => key.to_owned(),
            };
            if !self.command.is_empty() {
                return Err(format!("`{source}` and `command` exclude each other: remove one"));
            }
        }
        Ok(())
    }
}

fn selectable() -> impl Iterator<Item = &'static EventKind> {
    EventKind::ALL.iter().chain(EventKind::PROBLEM_KINDS)
}

fn event_names() -> Vec<&'static str> {
    selectable().map(|kind| kind.as_str()).chain(["default", "all"]).collect()
}

fn events_schema() -> Array {
    ArrayBuilder::new()
        .description(Some(
            "The events to send. Default: `default`, which stands for failovers, and every problem and its end.",
        ))
        .items(ObjectBuilder::new().schema_type(Type::String).enum_values(Some(event_names())))
        .min_items(Some(1))
        .build()
}

/// Returns the stored set, which is empty for the default events.
fn events(names: &[String]) -> Result<BTreeSet<EventKind>, Box<Problem>> {
    if names.is_empty() {
        return Err(invalid("`events` is empty: name an event, or remove the key to get the default events"));
    }
    let mut kinds = BTreeSet::<EventKind>::new();
    for name in names {
        let unknown = || invalid(format!("`events`: {}", suggest::unknown_word("event", name, &event_names()).detail));
        kinds.extend(match name.as_str() {
            "default" => EventKind::DEFAULT,
            "all" => EventKind::ALL,
            name => std::slice::from_ref(selectable().find(|kind| kind.as_str() == name).ok_or_else(unknown)?),
        });
    }
    // The default events include these, and a spec without them also works before an upgrade is finished.
    if EventKind::DEFAULT.iter().all(|kind| kinds.contains(kind)) {
        kinds.retain(|kind| !EventKind::PROBLEM_KINDS.contains(kind));
    }
    Ok(if kinds.iter().eq(EventKind::DEFAULT) { BTreeSet::new() } else { kinds })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_its_line_and_quotes_no_secret() {
        for (line, expected) in [
            ("command = ['x']", "line 1: `url` and `command`"),
            ("events = ['machine-lost']", "did you mean `machine_lost`"),
            ("events = []", "line 2: `events` is empty"),
            ("bearer_token = 'Bearer hunter2'", "line 2: `bearer_token`"),
            ("secret = ''", "line 2: `secret`"),
            ("secret_file = 'hunter2'", "line 2: `secret_file`"),
            ("url_file = '/a'", "line 2: `url_file`"),
            ("ca = '/etc/ca.pem'", "line 2: `ca`"),
            ("timeout = '1h'", "line 2: `timeout`"),
        ] {
            let detail = ReceiverFile::from_toml(&format!("url = 'https://host/hunter2'\n{line}")).unwrap_err().detail;
            assert!(detail.contains(expected) && !detail.contains("hunter2"), "{line}: {detail}");
        }
    }

    #[test]
    fn defaults_have_one_stored_form() {
        let file = |more: &str| ReceiverFile::from_toml(&format!("command = ['x']\n{more}")).unwrap();
        let explicit = file("events = ['failover', 'default']\nformat = 'json'\ntimeout = '10s'");
        assert_eq!(ReceiverFile::from_stored(&explicit.to_stored().unwrap()), file(""));
    }
}
