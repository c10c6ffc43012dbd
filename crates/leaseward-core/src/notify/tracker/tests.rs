//! Runs the tracker against a real state, with one receiver of the default events.

use leaseward_state::notify::{NotifyCommand, ReceiverName, ReceiverSpec};
use leaseward_state::server::ServerSpec;
use leaseward_state::{ClusterMillis, Command, Entry, Reply, Term};

use super::*;
use crate::problems::kinds::{
    Kind, {self},
};

const TERM: Term = Term(1);

struct Cluster {
    state: State,
    tracker: Tracker,
    now_ms: u64,
}

impl Cluster {
    fn new() -> Self {
        let mut new = Self { state: State::default(), tracker: Tracker::default(), now_ms: 1_000_000 };
        let spec = ReceiverSpec { command: vec!["true".into()], timeout_ms: 1, ..ReceiverSpec::default() };
        new.apply(NotifyCommand::Put { name: Self::receiver(), spec: spec.into(), if_version: None }.into());
        new.apply(Command::PutServer {
            server: "pay".parse().unwrap(),
            spec: ServerSpec::new(["a"]).into(),
            if_version: None,
        });
        new
    }

    fn receiver() -> ReceiverName {
        "ops".parse().unwrap()
    }

    fn apply(&mut self, command: Command) {
        let (revision, at, elapsed) =
            (self.state.revision().next(), UnixMillis(self.now_ms), ClusterMillis(self.now_ms));
        let reply = self.state.apply(&Entry { revision, term: TERM, at, elapsed, request: command.into() }).reply;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }

    /// Finds the same problems for some seconds, and returns the texts that the receiver gets meanwhile.
    fn finds(&mut self, found: &[Problem], seconds: u64) -> Vec<String> {
        for _ in 0..seconds {
            self.now_ms += 1_000;
            let (state, now, length) = (&self.state, UnixMillis(self.now_ms), Duration::from_secs(1));
            let age_of = |at: UnixMillis, _| Duration::from_millis(now.0 - at.0);
            let changes =
                self.tracker.advance(&Round { state, survey: &Survey::default(), found, now, length, age_of: &age_of });
            // The leader repeats a command whose reply was lost.
            for _ in 0..2 * usize::from(!changes.is_empty()) {
                self.apply(NotifyCommand::Observed { changes: changes.clone(), term: TERM }.into());
            }
        }
        let mut texts = Vec::new();
        while let Some(next) = self.state.next_delivery(&Self::receiver()) {
            let (name, modified) = (Self::receiver(), self.state.receiver(&Self::receiver()).unwrap().modified);
            self.apply(
                NotifyCommand::Attempted { name, modified, number: next.number, error: None, term: TERM }.into(),
            );
            texts.push(next.notification.summary());
        }
        texts
    }
}

const NOTHING: [&str; 0] = [];

fn pay(kind: Kind, text: &str) -> Problem {
    kind.of("server", "pay", text)
}

fn down() -> [Problem; 1] {
    [pay(kinds::SERVER_DOWN, "down")]
}

#[test]
fn short_problem_is_recorded_but_not_announced() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.finds(&down(), 14), NOTHING);
    assert_eq!(Vec::from_iter(recorded_problems(&cluster.state).map(Ongoing::since)), [UnixMillis(1_001_000)]);
    assert_eq!(cluster.finds(&[], 5), NOTHING);
    assert_eq!(recorded_problems(&cluster.state).count(), 0);
}

#[test]
fn ordinary_start_writes_nothing() {
    let (mut cluster, [problem]) = (Cluster::new(), down());
    let (before, starting) = (cluster.state.revision(), [Problem { is_expected: true, ..problem }]);
    cluster.finds(&starting, 14);
    assert_eq!(cluster.state.revision(), before);
    assert_eq!(cluster.finds(&starting, 1), ["down"]);
}

#[test]
fn lasting_problem_is_announced_once_across_leaders_then_repeated_and_resolved() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.finds(&down(), 60), ["down"]);
    cluster.tracker = Tracker::default();
    assert_eq!(cluster.finds(&down(), 60), NOTHING);
    cluster.now_ms += REMIND_CRITICAL_INTERVAL.as_millis() as u64;
    assert_eq!(cluster.finds(&[pay(kinds::SERVER_DOWN, "new cause")], 60), ["still unresolved: new cause"]);
    assert_eq!(recorded_problems(&cluster.state).next().unwrap().since(), UnixMillis(1_001_000));
    assert_eq!(cluster.finds(&[], 5), ["resolved: down"]);
}

#[test]
fn flapping_soon_becomes_one_problem() {
    let (mut cluster, mut texts) = (Cluster::new(), Vec::new());
    for _ in 0..100 {
        texts.extend(cluster.finds(&down(), 20));
        texts.extend(cluster.finds(&[], 30));
    }
    assert_eq!(texts, ["down", "resolved: down", "down", "resolved: down", "down"]);
    assert_eq!(cluster.finds(&[], 80), ["resolved: down"]);

    // After a quiet time, an end is announced promptly again.
    cluster.finds(&[], PROBLEM_GONE_AFTER_MAX.as_secs());
    assert_eq!([cluster.finds(&down(), 15), cluster.finds(&[], 5)], [["down"], ["resolved: down"]]);
}

#[test]
fn outage_does_not_end_by_becoming_another_one() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.finds(&down(), 20), ["down"]);
    assert_eq!(cluster.finds(&[pay(kinds::SERVER_FAILED, "failed")], 60), NOTHING);
    assert_eq!(cluster.finds(&[], 5), ["resolved: down"]);
}

#[test]
fn failures_during_an_outage_are_not_announced_after_it() {
    let (mut cluster, flapping) = (Cluster::new(), |text| pay(kinds::SERVER_FLAPPING, text));
    assert_eq!(cluster.finds(&[pay(kinds::SERVER_DOWN, "down"), flapping("3 failures")], 20), ["down"]);
    assert_eq!(cluster.finds(&[flapping("3 failures")], 60), ["resolved: down"]);
    assert_eq!(cluster.finds(&[flapping("4 failures")], 1), ["4 failures"]);
}

#[test]
fn stopping_a_server_closes_its_outage_without_calling_it_resolved() {
    let mut cluster = Cluster::new();
    cluster.finds(&down(), 20);
    cluster.apply(Command::SetWanted { server: "pay".parse().unwrap(), wanted: Wanted::Stopped });
    assert_eq!(cluster.finds(&[], 1), ["closed, because server/pay was removed or turned off: down"]);
}

#[test]
fn advice_and_the_output_of_programs_are_never_sent() {
    let text = leaseward_state::Failure::from("failed").with_output("hunter2").to_string();
    let found = [pay(kinds::SERVER_DOWN, &text), kinds::OPEN_ACCESS.of_cluster("access", "open", "")];
    assert_eq!(Cluster::new().finds(&found, 60), ["failed"]);
}

#[test]
fn manual_lists_every_kind_with_its_severity_and_delay() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/problems.md")).unwrap();
    for Kind { name, severity, announced_after_s, .. } in kinds::KINDS {
        let after = crate::problems::text::duration_text(announced_after_s * 1_000);
        let after = if *severity == Urgency::Info || *name == "no_leader" { "never" } else { &after };
        assert!(manual.contains(&format!("| `{name}` | {} | {after} |", severity.as_str())), "{name}");
    }
}
