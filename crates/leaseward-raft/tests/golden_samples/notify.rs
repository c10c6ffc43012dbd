//! Samples of the commands of receivers.

use leaseward_state::notify::{
    EventKind, Format, Notification, NotifyCommand, Observation, ReceiverName, ReceiverSpec, TestResult,
};
use leaseward_state::{Command, Revision, Term, UnixMillis};

pub(super) fn commands() -> Vec<Command> {
    let (name, text, term) = (|| ReceiverName::new("ops").expect("a name"), || Some("t".to_owned()), Term(2));
    // It is invalid, so nothing is ever sent.
    let spec = ReceiverSpec {
        url: text(),
        command: vec!["c".into()],
        events: EventKind::ALL.iter().take(12).copied().collect(),
        format: Format::Slack,
        secret: text(),
        bearer_token: text(),
        ca: text(),
        url_file: text(),
        secret_file: text(),
        bearer_token_file: text(),
        ca_file: text(),
        timeout_ms: 5,
        ..ReceiverSpec::default()
    };
    let mut notification = Notification::test("ops", UnixMillis(1));
    (notification.kind, notification.from, notification.to, notification.detail) =
        (EventKind::Failover, text(), text(), "d".into());
    (notification.version, notification.rolled_back, notification.expires, notification.revision) =
        (Some(2), true, Some(UnixMillis(3)), Revision(4));
    let changes = vec![
        Observation::Began(notification.clone()),
        Observation::Ended(notification.clone()),
        Observation::Obsolete(notification),
    ];
    let result = TestResult { requested: Revision(3), node: "n1".into(), error: text() };
    let all = [
        NotifyCommand::Put { name: name(), spec: spec.into(), if_version: Some(1) },
        NotifyCommand::Remove { name: name(), if_version: Some(1) },
        NotifyCommand::Test { name: name() },
        NotifyCommand::Tested { name: name(), result, term },
        NotifyCommand::Attempted { name: name(), modified: Revision(3), number: 4, error: text(), term },
        NotifyCommand::Observed { changes, term },
    ];
    all.map(Command::from).into()
}
