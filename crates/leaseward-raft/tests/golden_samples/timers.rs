//! Samples of the stored and sent forms of timers.

use leaseward_raft::net::wire::timer::{TimerQuery, TimerResponse};
use leaseward_state::record::Record;
use leaseward_state::server::Exit;
use leaseward_state::timer::*;
use leaseward_state::{FencingToken, Revision, SessionId, Term, TimerName, UnixMillis};

use super::machine;

const SESSION: SessionId = SessionId(9_999);
const SKIPPED: Skipped = Skipped { first: UnixMillis(1), last: UnixMillis(2), count: Some(3) };

pub(crate) fn name() -> TimerName {
    "job".parse().expect("a name")
}

fn spec() -> TimerSpec {
    let mut spec = TimerSpec::new(Schedule::Cron { expression: "0 3 * * *".into(), time_zone: "UTC".into() });
    (spec.command, spec.directory, spec.user) = (vec!["c".into()], Some("/d".into()), Some("u".into()));
    (spec.environment, spec.labels) = ([("e".into(), "1".into())].into(), [("l".into(), "2".into())].into());
    (spec.candidates, spec.retries, spec.grace_ms) = (vec![machine()], 2, Some(3));
    spec
}

fn run() -> Run {
    let attempt = Attempt {
        occurrence: Occurrence::Manual(Revision(1)),
        number: 2,
        worker: "w".into(),
        token: FencingToken(3),
        started: UnixMillis(4),
    };
    Run { attempt, spec: spec().into(), ended: Some(Outcome::Failed), failures: 5 }
}

fn result() -> AttemptResult {
    AttemptResult { outcome: Outcome::Failed, exit: Some(Exit::Code(2)), duration_ms: Some(3), output: "o".into() }
}

fn timer() -> Timer {
    Timer {
        created: Revision(1),
        modified: Revision(2),
        version: 3,
        spec: spec().into(),
        paused: false,
        next: Some(UnixMillis(4)),
        planned_at: UnixMillis(5),
        rescheduled: false,
        requested: Some(Revision(6)),
        run: Some(run()),
        failing: true,
        entries: 7,
    }
}

pub(crate) fn commands() -> Vec<TimerCommand> {
    let start = Some(Start { occurrence: Occurrence::Scheduled(UnixMillis(3)), worker: SESSION });
    let step = Step { timer: name(), seen: Revision(1), next: Some(UnixMillis(4)), skipped: Some(SKIPPED), start };
    vec![
        TimerCommand::Put(name(), spec().into(), Some(1)),
        TimerCommand::Remove(name(), Some(1)),
        TimerCommand::SetPaused(name(), true),
        TimerCommand::Trigger(name()),
        TimerCommand::Declare(name(), Some(TimerSpec::new(Schedule::Every(100)).into())),
        TimerCommand::OpenWorker { machine: machine(), parent: SESSION },
        TimerCommand::Offer { session: SESSION, sequence: 2, timers: [name()].into() },
        TimerCommand::Withdraw(SESSION),
        TimerCommand::Finish(SESSION, vec![AttemptReport { timer: name(), token: FencingToken(2), result: result() }]),
        TimerCommand::Advance { steps: vec![step], now: UnixMillis(5), term: Term(6) },
    ]
}

pub(crate) fn records() -> Vec<Record> {
    let worker = |kind| Record::TimerWorker(Worker { kind, withdrawn: true }.into());
    vec![
        Record::Timer(timer().into()),
        Record::TimerEntry(HistoryEntry::Attempt { attempt: run().attempt, result: result(), retried: true }.into()),
        worker(WorkerKind::Agent { machine: machine(), parent: SESSION }),
        worker(WorkerKind::Program { sequence: 2, timers: [name()].into() }),
    ]
}

pub(crate) fn queries() -> Vec<TimerQuery> {
    use TimerQuery::*;
    vec![Needed(machine()), Orders(SESSION, Revision(2)), Names, Get(name()), Clock]
}

pub(crate) fn responses() -> Vec<TimerResponse> {
    use TimerResponse::*;
    let get = Get(Some(timer().into()), vec![HistoryEntry::Skipped(SKIPPED)]);
    vec![Needed(true), Orders(Revision(1), vec![(name(), run())]), Names(vec![name()]), get, Clock(UnixMillis(2))]
}
