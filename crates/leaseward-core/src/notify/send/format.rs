//! The bodies of notifications, and a command's variables. Pure.
//!
//! Invariant: text from users never becomes markup, a mention, a label or a second line.

use jiff::Timestamp;
use leaseward_state::Failure;
use leaseward_state::UnixMillis;
use leaseward_state::notify::{Delivery, EventKind, Format, Notification};
use serde_json::{Value, json};

use crate::limits::ALERT_ACTIVE_MS;

pub(super) struct Message<'a> {
    pub(super) id: String,
    /// The ID of the notification that first announced the problem.
    first_id: String,
    cluster: String,
    cluster_name: String,
    /// The summary, on one line.
    text: String,
    detail: String,
    delivery: &'a Delivery,
}

impl<'a> Message<'a> {
    pub(super) fn new(cluster: u128, cluster_name: &str, delivery: &'a Delivery) -> Self {
        // An earlier release may have queued it.
        let mut public = Notification::clone(&delivery.notification);
        (public.text, public.detail) =
            (Failure::from(public.text.as_str()).public(), Failure::from(public.detail.as_str()).public());
        let mut text = one_line(&public.summary());
        if delivery.dropped > 0 {
            text += &format!(" (earlier notifications dropped: {})", delivery.dropped);
        }
        Self {
            id: delivery.notification.id(cluster),
            first_id: delivery.notification.opening().id(cluster),
            cluster: format!("{cluster:032x}"),
            cluster_name: one_line(delivery.spec.cluster_name.as_deref().unwrap_or(cluster_name)),
            text,
            detail: public.detail,
            delivery,
        }
    }

    /// Returns the command to run next, while the problem lasts.
    fn next(&self) -> Option<String> {
        let event = &self.delivery.notification;
        let explain = || format!("leaseward explain {}", event.object());
        event.since.filter(|_| !event.is_end())?;
        Some(one_line(&if event.next.is_empty() { explain() } else { event.next.clone() }))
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
            "severity": if event.is_end() { "info" } else { severity(event) },
            "at": time(event.at),
            "cluster": self.cluster,
            "kind": event.object_kind,
            "subject": event.name,
            "text": self.text,
            "detail": self.detail,
            "from": event.from,
            "to": event.to,
            "version": event.version,
            "expires": event.expires.map(time),
            "revision": event.revision.0.to_string(),
            "receiver": self.delivery.receiver.as_str(),
            "sequence": self.delivery.number,
            "dropped": self.delivery.dropped,
            "cluster_name": self.cluster_name,
            "problem": (event.since.is_some() || event.kind == EventKind::Problem).then(|| event.problem_id()),
            "since": event.since.map(time),
            "next": self.next(),
            "reminder": event.is_reminder,
            "folded": event.folded,
        })
    }

    fn slack(&self) -> Value {
        let next = self.next().filter(|next| !self.text.contains(next));
        let next = next.map_or_else(String::new, |next| format!("; next: {next}"));
        let text = format!("Leaseward {}: {}{next}", self.cluster_name, self.text);
        let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        // Compatible services may ignore `mrkdwn`. A zero-width space breaks their mentions and Markdown links.
        let text = text.replace('@', "@\u{200b}").replace("](", "]\u{200b}(");
        json!({
            "text": format!("{text} ({}, ID {})", time(self.delivery.notification.at), self.id),
            "mrkdwn": false,
            "unfurl_links": false,
            "unfurl_media": false,
        })
    }

    /// Labels identify an alert. They come from a problem's first notification, so later ones update or end its alert.
    fn alerts(&self, now: UnixMillis) -> Value {
        let event = &self.delivery.notification;
        let name: String = event.problem_kind().split('_').map(capitalized).collect();
        let mut annotations = json!({ "summary": self.text, "cluster_name": self.cluster_name });
        if let Some(next) = self.next() {
            annotations["next"] = next.into();
        }

        // Alertmanager refuses an alert that ends before it starts, as it could after a clock step. It also keeps one
        // firing that ends in its own future, so an end is dated as early as it can be.
        let start = event.since.unwrap_or(event.at).min(now);
        let end = if event.is_end() { event.at.clamp(start, now) } else { UnixMillis(now.0 + ALERT_ACTIVE_MS) };

        json!([{
            "labels": {
                "alertname": format!("Leaseward{name}"),
                "id": self.first_id,
                "event": event.opening().kind.as_str(),
                "severity": severity(event),
                "cluster": self.cluster,
                "kind": event.object_kind,
                "subject": one_line(&event.name),
            },
            "annotations": annotations,
            "startsAt": time(start),
            "endsAt": time(end),
        }])
    }
}

fn capitalized(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

/// Returns the severity of an event, or of the problem that it concerns.
fn severity(event: &Notification) -> &'static str {
    match event.opening().kind {
        EventKind::ServerFailed | EventKind::ServiceHalted => "critical",
        EventKind::Problem if event.is_critical => "critical",
        kind if kind == EventKind::Problem || EventKind::DEFAULT.contains(&kind) => "warning",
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

    use leaseward_state::notify::Notification;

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
        let message = Message::new(7, "prod", &delivery);
        assert_eq!(message.json()["detail"], detail);
        let slack = message.slack()["text"].as_str().unwrap().to_owned();
        assert!(slack.contains("&lt;!channel&gt; @\u{200b}here [a]\u{200b}(b) &amp; \"x\"   "), "{slack}");
        assert!(
            slack.starts_with("Leaseward prod: ") && slack.contains("dropped: 2") && slack.contains(&message.id),
            "{slack}"
        );
        assert!(!message.alerts(UnixMillis(AT))[0]["labels"].to_string().contains("channel"));
        assert!(message.variables().iter().all(|(_, value)| !value.contains(char::is_control)));
    }

    #[test]
    fn queued_arguments_and_output_are_sent_in_no_format() {
        let reason = "mount -t cifs -o password=hunter2 //nas/a /a: exit 32; output: hunter2";
        for text in ["", reason] {
            let mut delivery = delivery(reason);
            Arc::make_mut(&mut delivery.notification).text = text.to_owned();
            let message = Message::new(7, "prod", &delivery);
            let bodies = [Format::Json, Format::Slack, Format::Alertmanager].map(|it| message.body(it, UnixMillis(AT)));
            let sent = format!("{bodies:?}{:?}", message.variables());
            assert!(sent.contains("exit 32") && !sent.contains("hunter2"), "{sent}");
        }
    }

    #[test]
    fn an_alert_is_active_after_a_long_outage_or_a_clock_step() {
        for now in [AT - 10 * ALERT_ACTIVE_MS, AT + 10 * ALERT_ACTIVE_MS].map(UnixMillis) {
            let (alerts, now) = (Message::new(7, "prod", &delivery("")).alerts(now), time(now));
            let [start, end] = ["startsAt", "endsAt"].map(|key| alerts[0][key].as_str().unwrap());
            assert!((start..end).contains(&now.as_str()), "{alerts}");
        }
    }
}
