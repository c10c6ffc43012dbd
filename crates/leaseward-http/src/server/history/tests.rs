//! Derives incidents from the events that agents and the leader record in each kind of outage.

use leaseward_state::server::FenceProof;
use leaseward_state::{FencingToken, Revision};

use super::*;
use crate::model::Duration;

/// The events of the server `pay`, which starts on `m1`.
struct Story {
    events: Vec<RecordedEvent>,
    now_ms: u64,
    machine: MachineName,
}

const TOKEN: FencingToken = FencingToken(1);

fn pay() -> ServerName {
    ServerName::new("pay").unwrap()
}

impl Story {
    fn assigned() -> Self {
        let mut story = Self { events: Vec::new(), now_ms: 100_000, machine: MachineName::new("m1").unwrap() };
        story.assign("m1", Cause::Started);
        story
    }

    fn add(&mut self, event: Event) -> &mut Self {
        let revision = Revision(self.events.len() as u64 + 1);
        self.events.push(RecordedEvent { revision, part: 0, at: UnixMillis(self.now_ms), event });
        self
    }

    fn wait(&mut self, ms: u64) -> &mut Self {
        self.now_ms += ms;
        self
    }

    fn assign(&mut self, machine: &str, cause: Cause) -> &mut Self {
        self.machine = MachineName::new(machine).unwrap();
        let fence = (cause == Cause::MachineLost).then_some(FenceProof::Grace(100));
        self.add(Event::ServerAssigned { server: pay(), machine: self.machine.clone(), token: TOKEN, cause, fence })
    }

    fn report(&mut self, status: ServerStatus) -> &mut Self {
        self.add(Event::ServerReported { server: pay(), machine: self.machine.clone(), token: TOKEN, status })
    }

    fn run_for(&mut self, ms: u64) -> &mut Self {
        self.report(ServerStatus::Starting { pid: 7 }).report(ServerStatus::Running { pid: 7 }).wait(ms)
    }

    fn crash(&mut self) -> &mut Self {
        self.report(ServerStatus::Restarting { why: "exit 7".into() }).wait(1_000)
    }

    fn end(&mut self, why: &str) -> &mut Self {
        self.add(Event::ServerStopped { server: pay(), machine: self.machine.clone(), token: TOKEN, why: why.into() })
    }

    fn expire(&mut self) -> &mut Self {
        self.add(Event::ServerExpired { server: pay(), machine: self.machine.clone(), token: TOKEN, silent_ms: 3_000 })
    }

    fn fail_over(&mut self, after_ms: u64) -> &mut Self {
        self.expire().wait(after_ms).assign("m2", Cause::MachineLost)
    }

    fn give_up(&mut self) -> &mut Self {
        self.add(Event::ServerFailed { server: pay(), why: "failed repeatedly".into() })
    }

    /// Replays the events as if the first `earlier` had left the history.
    fn incidents_after(&self, earlier: usize) -> Vec<Timeline> {
        let (state, events) = (State::default(), self.events.iter().collect::<Vec<_>>());
        let replay = Replay { now: UnixMillis(self.now_ms), ..Replay::now(&state) };
        replay.all(&pay(), &events[..earlier], &events[earlier..])
    }

    fn incidents(&self) -> Vec<Timeline> {
        self.incidents_after(0)
    }

    fn summary(&self) -> String {
        let brief = |it: Timeline| format!("{} x{} {:?}", it.incident.cause, it.incident.failures, it.outcome);
        self.incidents().into_iter().map(brief).collect::<Vec<_>>().join(", ")
    }
}

#[test]
fn crash_loop_is_one_incident_that_is_ongoing_at_every_step() {
    for run_ms in [0, 1_000, 15_000, 55_000] {
        let mut story = Story::assigned();
        story.run_for(run_ms).crash().run_for(run_ms).crash();
        for (round, machine) in (1..=12).zip(["m2", "m3", "m1"].into_iter().cycle()) {
            assert_eq!(story.run_for(run_ms).summary(), format!("crashed x{} Ongoing", 2 * round));
            story.crash().run_for(run_ms).end("exit 7");
            if round == 3 {
                story.give_up();
            }
            assert_eq!(story.assign(machine, Cause::Crashed).summary(), format!("crashed x{} Ongoing", 2 * round + 2));
        }

        assert_eq!(story.run_for(60_000).summary(), "crashed x26 Recovered");
        let Timeline { incident, machines, .. } = story.incidents().remove(0);
        assert!(incident.sentence.contains("crashed (26 failures, the last: exit 7)"), "{}", incident.sentence);
        assert_eq!((incident.phases.len(), machines.len(), &*incident.phases[12].name), (25, 25, "repeated"));
        // It waited 14 times for a restart. Only its short runs count as part of the outage.
        let short_runs_ms = if run_ms < 10_000 { 25 * run_ms } else { 0 };
        assert_eq!(incident.out_of_service.unwrap().millis(), 14_000 + short_runs_ms);
    }
}

#[test]
fn single_crashes_recover_at_once_and_stay_apart() {
    let mut story = Story::assigned();
    assert_eq!(story.run_for(5).crash().run_for(0).summary(), "crashed x1 Recovered");
    assert_eq!(story.wait(60_000).crash().run_for(0).summary(), "crashed x1 Recovered, crashed x1 Recovered");
}

#[test]
fn loop_of_failed_health_checks_is_one_incident() {
    let mut story = Story::assigned();
    for _ in 0..3 {
        story.run_for(2_000).report(ServerStatus::Unhealthy { pid: 7, why: "no answer".into() }).crash();
    }
    assert_eq!(story.run_for(2_000).summary(), "unhealthy x3 Ongoing");
}

#[test]
fn loop_that_is_stopped_or_given_up_has_not_recovered() {
    let mut story = Story::assigned();
    story.run_for(5).crash().run_for(5).crash().run_for(5);
    story.add(Event::ServerWanted { server: pay(), wanted: Wanted::Stopped }).end("signal 15").wait(60_000);
    assert_eq!(story.summary(), "crashed x2 Abandoned");
    assert_eq!(Story::assigned().run_for(5).end("exit 7").give_up().summary(), "crashed x1 Failed");
}

#[test]
fn stop_has_the_cause_that_the_events_around_it_show() {
    let missing = "exec /no/such: No such file or directory";
    let mut story = Story::assigned();
    story.end(missing).assign("m2", Cause::Crashed).end(missing).give_up().assign("m1", Cause::Crashed);
    assert_eq!(story.summary(), "start_failed x2 Ongoing");
    assert_eq!(story.incidents()[0].incident.last_failure.as_deref(), Some(missing));

    // A new spec erases the server's record of its failures.
    let mut story = Story::assigned();
    story.run_for(5).end("exit 7").add(Event::ServerDefined { server: pay(), version: 2 });
    assert_eq!(story.assign("m1", Cause::Started).run_for(0).summary(), "crashed x1 Recovered");

    let stopping = || {
        let mut story = Story::assigned();
        story.run_for(5).report(ServerStatus::Stopping);
        story
    };
    assert_eq!(stopping().end("signal 15").assign("m2", Cause::Crashed).run_for(0).summary(), "stopped x0 Recovered");
    assert_eq!(stopping().fail_over(100).run_for(0).summary(), "machine_lost x0 Recovered");
}

#[test]
fn failover_is_its_own_incident_before_and_after_a_crash_loop() {
    let mut story = Story::assigned();
    story.run_for(5).crash().run_for(5).crash().run_for(5_000).fail_over(100).run_for(5).crash().run_for(5).crash();
    assert_eq!(story.summary(), "crashed x2 Recovered, machine_lost x0 Recovered, crashed x2 Ongoing");
}

#[test]
fn failover_is_whole_wherever_the_history_begins() {
    let mut story = Story::assigned();
    story.events.clear();
    story.fail_over(100).run_for(90_000).fail_over(100).run_for(5);
    for earlier in 0..=story.events.len() {
        assert_eq!(story.incidents_after(earlier), story.incidents(), "{earlier}");
    }
    assert_eq!(story.summary(), "machine_lost x0 Recovered, machine_lost x0 Recovered");
}

#[test]
fn only_a_delay_beyond_the_commits_is_past_the_bound() {
    for (after_ms, late_ms) in [(108, None), (1_106, None), (5_106, Some(5_000))] {
        let incident = Story::assigned().run_for(9_000).fail_over(after_ms).run_for(0).incidents().remove(0).incident;
        assert_eq!(incident.late.map(Duration::millis), late_ms);
        assert_eq!(incident.sentence.contains("within the bound"), late_ms.is_none(), "{}", incident.sentence);
    }
}
