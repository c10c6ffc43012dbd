//! Samples of the commands about lasting problems, refused notifications and the marks of servers.

use leaseward_state::notify::{EventKind, NotifyCommand, Observation, Problem, QuorumLoss, ReceiverSpec, Urgency};
use leaseward_state::server::ServerCommand;
use leaseward_state::{Command, Revision, Term, UnixMillis};

use super::machine;

pub(super) fn commands() -> Vec<Command> {
    let (name, term, server) = (|| "ops".parse().expect("a name"), Term(2), || "pay".parse().expect("a name"));
    let problem = Problem {
        kind: "server_down".into(),
        object_kind: "server".into(),
        name: "pay".into(),
        place: "m1".into(),
        severity: Urgency::Critical,
        text: "t".into(),
        next: "n".into(),
        ..Problem::default()
    };
    let notification = problem.notification(UnixMillis(1));
    let mut later = notification.clone();
    (later.first, later.is_reminder, later.is_withdrawn, later.folded) = (Some(notification.opening()), true, true, 2);
    // It is invalid, so nothing is ever sent.
    let spec = ReceiverSpec {
        events: EventKind::PROBLEM_KINDS.iter().copied().collect(),
        proxy: Some("p".into()),
        proxy_file: Some("f".into()),
        cluster_name: Some("c".into()),
        ..ReceiverSpec::default()
    };
    vec![
        NotifyCommand::Put { name: name(), spec: spec.into(), if_version: None }.into(),
        NotifyCommand::Observed { changes: vec![Observation::Seen(notification), Observation::Lasts(later)], term }
            .into(),
        NotifyCommand::Refused { name: name(), modified: Revision(3), number: 4, term }.into(),
        ServerCommand::TolerateMiss { machine: machine(), server: server(), why: "w".into() }.into(),
        ServerCommand::StopForRemoval(server()).into(),
    ]
}

pub(super) fn quorum_returned() -> Command {
    let loss = QuorumLoss::new(UnixMillis(1), 2, Revision(3));
    NotifyCommand::QuorumReturned { loss, notification: Box::default(), term: Term(2) }.into()
}
