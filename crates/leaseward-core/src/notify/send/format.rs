//! The bodies of notifications, and a command's variables. Pure.
//!
//! Invariant: text from users never becomes markup, a mention, a label or a second line.

use jiff::Timestamp;
use leaseward_state::UnixMillis;
use leaseward_state::internal::notify::{Delivery, EventKind, Format};
use serde_json::{Value, json};

use crate::limits::ALERT_ACTIVE_MS;

pub(super) struct Message<'a> {
    pub(super) id: String,
    cluster: String,
    /// The summary, on one line.
    text: String,
    delivery: &'a Delivery,
}

impl<'a> Message<'a> {
    pub(super) fn new(cluster: u128, delivery: &'a Delivery) -> Self {
        let mut text = one_line(&delivery.notification.summary());
        if delivery.dropped > 0 {
            text += &format!(" (earlier notifications dropped from a full backlog: {})", delivery.dropped);
        }
        Self { id: delivery.notification.id(cluster), cluster: format!("{cluster:032x}"), text, delivery }
    }

    pub(super) fn body(&self, format: Format, now: UnixMillis) -> Value {
        match format {
            Format::Json => self.json(),
            Format::Slack => self.slack(),
            Format::Alertmanager => self.alerts(now),
        }
    }

    /// Returns a variable for each key of the JSON form. The prefix keeps them apart from the CLI's settings.
    pub(super) fn variables(&self) -> Vec<(String, String)> {
        let variable = |(key, value): (&String, &Value)| {
            let suffix = if key == "event" { String::new() } else { format!("_{}", key.to_uppercase()) };
            let text = match value {
                Value::Null => String::new(),
                Value::String(text) => one_line(text),
                other => other.to_string(),
            };
            (format!("LEASEWARD_EVENT{suffix}"), text)
        };
        self.json().as_object().into_iter().flatten().map(variable).collect()
    }

    fn json(&self) -> Value {
        let event = &self.delivery.notification;
        json!({
            "id": self.id,
            "event": event.kind.as_str(),
            "severity": severity(event.kind),
            "at": time(event.at),
            "cluster": self.cluster,
            "kind": event.object_kind,
            "subject": event.name,
            "text": self.text,
            "detail": event.detail,
            "from": event.from,
            "to": event.to,
            "version": event.version,
            "expires": event.expires.map(time),
            "revision": event.revision.0.to_string(),
            "receiver": self.delivery.receiver.as_str(),
            "sequence": self.delivery.number,
            "dropped": self.delivery.dropped,
        })
    }

    fn slack(&self) -> Value {
        let text = self.text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        // Compatible services may ignore `mrkdwn`. A zero-width space breaks their mentions and Markdown links.
        let text = text.replace('@', "@\u{200b}").replace("](", "]\u{200b}(");
        json!({
            "text": format!("Leaseward: {text} ({}, ID {})", time(self.delivery.notification.at), self.id),
            "mrkdwn": false,
            "unfurl_links": false,
            "unfurl_media": false,
        })
    }

    /// Labels identify an alert, so the ID merges repeated deliveries and separates repeated events.
    fn alerts(&self, now: UnixMillis) -> Value {
        let event = &self.delivery.notification;
        let name: String = event.kind.as_str().split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
        json!([{
            "labels": {
                "alertname": format!("Leaseward{name}"),
                "id": self.id,
                "event": event.kind.as_str(),
                "severity": severity(event.kind),
                "cluster": self.cluster,
                "kind": event.object_kind,
                "subject": one_line(&event.name),
            },
            "annotations": { "summary": self.text },
            // Alertmanager refuses an alert that ends before it starts, as it could after a clock step.
            "startsAt": time(event.at.min(now)),
            "endsAt": time(UnixMillis(now.0 + ALERT_ACTIVE_MS)),
        }])
    }
}

fn severity(kind: EventKind) -> &'static str {
    match kind {
        EventKind::ServerFailed | EventKind::ServiceHalted => "critical",
        _ if EventKind::DEFAULT.contains(&kind) => "warning",
        _ => "info",
    }
}

fn time(at: UnixMillis) -> String {
    Timestamp::from_millisecond(at.0.cast_signed()).unwrap_or(Timestamp::MAX).to_string()
}

/// Replaces control characters, line separators and changes of the text's direction.
fn one_line(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'), " ")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use leaseward_state::internal::notify::Notification;

    use super::*;

    const AT: u64 = 1_800_000_000_000;

    fn delivery(detail: &str) -> Delivery {
        let mut event = Notification::new(EventKind::RolloutHalted, "config", "app");
        (event.detail, event.at) = (detail.to_owned(), UnixMillis(AT));
        let receiver = "ops".parse().unwrap();
        Delivery { receiver, spec: Arc::default(), number: 9, dropped: 2, notification: Arc::new(event) }
    }

    #[test]
    fn text_stays_text_in_every_format() {
        let detail = "<!channel> @here [a](b) & \"x\"\n\0\u{1b}";
        let delivery = delivery(detail);
        let message = Message::new(7, &delivery);
        assert_eq!(message.json()["detail"], detail);
        let slack = message.slack()["text"].as_str().unwrap().to_owned();
        assert!(slack.contains("&lt;!channel&gt; @\u{200b}here [a]\u{200b}(b) &amp; \"x\"   "), "{slack}");
        assert!(slack.contains("backlog: 2") && slack.contains(&message.id), "{slack}");
        assert!(!message.alerts(UnixMillis(AT))[0]["labels"].to_string().contains("channel"));
        assert!(message.variables().iter().all(|(_, value)| !value.contains(char::is_control)));
    }

    #[test]
    fn an_alert_is_active_after_a_long_outage_or_a_clock_step() {
        for now in [AT - 10 * ALERT_ACTIVE_MS, AT + 10 * ALERT_ACTIVE_MS].map(UnixMillis) {
            let (alerts, now) = (Message::new(7, &delivery("")).alerts(now), time(now));
            let [start, end] = ["startsAt", "endsAt"].map(|key| alerts[0][key].as_str().unwrap());
            assert!((start..end).contains(&now.as_str()), "{alerts}");
        }
    }
}
