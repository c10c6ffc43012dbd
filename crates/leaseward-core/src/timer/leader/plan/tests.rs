//! The timer planner against the state machine, with simulated time.

use std::assert_matches;

use leaseward_state::audit::Principal;
use leaseward_state::command::OpenMachine;
use leaseward_state::feature::{FEATURE_LEVEL, SAFE_DEFAULTS};
use leaseward_state::format::orders::Orders;
use leaseward_state::lease::LeaseState;
use leaseward_state::machine::{Cordon, MachineProfile};
use leaseward_state::notify::{NotifyCommand, ReceiverSpec};
use leaseward_state::poll::{Poll, Respond};
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::server::FenceLevel;
use leaseward_state::session::Incarnation;
use leaseward_state::timer::{
    Attempt, AttemptReport, AttemptResult, HistoryEntry, Schedule, StopRun, TimerCommand, TimerExtension, TimerPoll,
    TimerSpec, TimerStopsPoll,
};
use leaseward_state::{ClusterMillis, Command, Entry, Reply, Revision, Term};

use super::*;

const HOUR: u64 = 3_600_000;
const TERM: Term = Term(1);

/// An hourly timer with two workers, at time 0.
#[derive(Default)]
struct World {
    state: State,
    stored: BTreeMap<RecordKey, Record>,
    planner: Planner,
    /// How far the wall clock was stepped.
    step_ms: i64,
    /// The stamp of the next entry.
    now: u64,
}

fn name() -> TimerName {
    "job".parse().unwrap()
}

impl World {
    fn new(change: impl FnOnce(&mut TimerSpec)) -> Self {
        Self::at_level(FEATURE_LEVEL, change)
    }

    fn at_level(level: u32, change: impl FnOnce(&mut TimerSpec)) -> Self {
        let (mut world, mut spec) =
            (Self { state: State::at_level(level), ..Self::default() }, TimerSpec::new(Schedule::Every(HOUR)));
        spec.command = vec!["true".into()];
        change(&mut spec);
        assert_eq!(world.apply(TimerCommand::Put(name(), spec.into(), None)), Reply::Version(1));
        world.join("m1", FenceLevel::F1);
        world.join("m2", FenceLevel::F2);
        assert_eq!(world.start(0), None);
        world
    }

    fn join(&mut self, machine: &str, fence: FenceLevel) {
        let open = OpenMachine {
            machine: machine.parse().unwrap(),
            incarnation: Incarnation { boot_id: "boot".into(), instance: 1 },
            profile: MachineProfile { fence, ..MachineProfile::default() },
            swept: false,
            ttl_ms: 3_000,
        };
        let Reply::Session(parent) = self.apply(Command::OpenMachine(open.clone())) else { panic!("no session") };
        self.apply(TimerCommand::OpenWorker { machine: open.machine, parent });
    }

    /// Applies a command, and continues from the stored records.
    fn apply(&mut self, command: impl Into<Command>) -> Reply {
        let (revision, request) = (self.state.revision().next(), command.into().into());
        let entry = Entry { revision, term: TERM, at: UnixMillis(self.now), elapsed: ClusterMillis(self.now), request };
        let reply = self.state.apply(&entry).reply;
        for key in self.state.take_touched() {
            self.stored.remove(&key);
            self.stored.extend(self.state.record(&key).map(|record| (key, record)));
        }
        assert_eq!(self.stored, self.state.records().collect());
        self.state = State::restore(self.stored.clone()).unwrap();
        reply
    }

    fn plan(&mut self, now: u64) -> TimerCommand {
        let (monotonic_ms, now) = (now, UnixMillis(now.saturating_add_signed(self.step_ms)));
        TimerCommand::Advance { steps: self.planner.plan(&self.state, now, monotonic_ms).0, now, term: TERM }
    }

    fn put(&self, schedule: Schedule) -> Command {
        let mut spec = self.state.timer(&name()).unwrap().spec.as_ref().clone();
        spec.schedule = schedule;
        TimerCommand::Put(name(), spec.into(), None).into()
    }

    fn apply_at(&mut self, now: u64, command: impl Into<Command>) {
        self.now = now;
        assert!(!matches!(self.apply(command), Reply::Refused(_)));
    }

    /// Lets the leader process all changes.
    fn settle(&mut self, now: u64) {
        for _ in 0..4 {
            assert_eq!(self.start(now), None);
        }
        assert_eq!(self.planner.plan(&self.state, UnixMillis(now), now).0, []);
    }

    /// Returns the first hour, the last hour and the count of each skip.
    fn skips(&self) -> Vec<[u64; 3]> {
        let hours = |entry: &HistoryEntry| match entry {
            HistoryEntry::Skipped(it) => Some([it.first.0 / HOUR, it.last.0 / HOUR, it.count.unwrap()]),
            HistoryEntry::Attempt { .. } => None,
        };
        self.state.timer_history(&name()).filter_map(hours).collect()
    }

    fn running(&self) -> Option<Attempt> {
        Some(self.state.timer(&name())?.running()?.attempt.clone())
    }

    fn session(&self) -> SessionId {
        self.state.lease(&name().lease()).unwrap().grant().unwrap().session
    }

    /// Returns the attempt that starts at this time.
    fn start(&mut self, now: u64) -> Option<Attempt> {
        let (before, command) = (self.running(), self.plan(now));
        self.apply(command);
        self.running().filter(|attempt| Some(attempt) != before.as_ref())
    }

    fn report(&self, outcome: Outcome) -> Command {
        self.report_result(AttemptResult { duration_ms: Some(1), ..outcome.into() })
    }

    fn report_result(&self, result: AttemptResult) -> Command {
        let report = AttemptReport { timer: name(), token: self.running().unwrap().token, result };
        TimerCommand::Finish(self.session(), vec![report]).into()
    }

    fn add_receiver(&mut self) {
        let spec = ReceiverSpec { command: vec!["/bin/true".into()], timeout_ms: 1, ..ReceiverSpec::default() }.into();
        self.apply(NotifyCommand::Put { name: "ops".parse().unwrap(), spec, if_version: None });
    }

    /// Returns the timer's problems.
    fn problems(&self) -> Vec<String> {
        let all = crate::problems::objects::others(&self.state, 0).into_iter();
        all.filter(|it| it.object_kind == "timer").map(|it| format!("{}: {}", it.kind, it.text)).collect()
    }

    fn run(&mut self, now: u64, outcome: Outcome) -> Option<Attempt> {
        let attempt = self.start(now)?;
        self.apply(self.report(outcome));
        Some(attempt)
    }

    /// Completes every run that starts at this time, and returns the hours at which they were due.
    fn catch_up(&mut self, now: u64) -> Vec<u64> {
        let hour = |attempt: Attempt| match attempt.occurrence {
            Occurrence::Scheduled(due) => due.0 / HOUR,
            Occurrence::Manual(_) => 0,
        };
        std::iter::from_fn(|| self.run(now, Outcome::Succeeded)).map(hour).collect()
    }
}

#[test]
fn runs_start_when_due_and_alternate_between_machines() {
    let mut world = World::new(|_| ());
    assert_eq!(world.planner.plan(&world.state, UnixMillis(HOUR - 1), 0), (vec![], UnixMillis(HOUR)));
    let events = world.state.events_kept();
    let workers = [1, 2, 3, 4].map(|hour| world.run(hour * HOUR, Outcome::Succeeded).unwrap().worker);
    assert_eq!(workers, ["m1", "m2", "m1", "m2"]);
    assert_eq!(world.state.events_kept(), events);
}

#[test]
fn long_outage_follows_the_misfire_policy_and_records_the_skips() {
    let cron = Schedule::Cron { expression: "0 * * * *".into(), time_zone: "UTC".into() };
    for (schedule, is_counted) in [(Schedule::Every(HOUR), true), (cron, false)] {
        for (policy, skipped) in [(Misfire::Skip, 9_000), (Misfire::RunOnce, 8_999), (Misfire::RunAll, 8_900)] {
            let mut world = World::new(|spec| (spec.misfire, spec.schedule) = (policy, schedule.clone()));
            let now = 9_000 * HOUR + 61_000;
            let first = world.run(now, Outcome::Succeeded).map(|attempt| attempt.occurrence);
            assert_eq!(first, (skipped < 9_000).then_some(Occurrence::Scheduled(UnixMillis((skipped + 1) * HOUR))));
            let entry = Skipped {
                first: UnixMillis(HOUR),
                last: UnixMillis(skipped * HOUR),
                count: is_counted.then_some(skipped),
            };
            assert_eq!(world.state.timer_history(&name()).next(), Some(&HistoryEntry::Skipped(entry)));
            assert_eq!(world.catch_up(now), Vec::from_iter(skipped + 2..=9_000));
            assert_eq!(world.catch_up(9_001 * HOUR + 2_000), [9_001]);
            assert!(world.state.timer_history(&name()).count() <= 50);
        }
    }
}

#[test]
fn timers_that_are_due_together_each_follow_their_own_settings() {
    let mut world = World::new(|_| {});
    let hourly = world.state.timer(&name()).unwrap().spec.as_ref().clone();
    let others =
        [("same", HOUR, Misfire::RunOnce), ("all", HOUR, Misfire::RunAll), ("slower", 2 * HOUR, Misfire::RunOnce)];
    for (other, interval, misfire) in others {
        let mut spec = hourly.clone();
        (spec.schedule, spec.misfire) = (Schedule::Every(interval), misfire);
        world.apply(TimerCommand::Put(other.parse().unwrap(), spec.into(), None));
    }
    world.settle(0);

    let (mut steps, _) = world.planner.plan(&world.state, UnixMillis(5 * HOUR), 5 * HOUR);
    steps.sort_by_key(|step| step.timer.clone());
    let next_hours: Vec<_> = steps.iter().map(|step| (step.timer.as_str(), step.next.unwrap().0 / HOUR)).collect();
    assert_eq!(next_hours, [("all", 2), ("job", 6), ("same", 6), ("slower", 6)]);
    assert_eq!(steps[3].start.unwrap().occurrence, Occurrence::Scheduled(UnixMillis(4 * HOUR)));
}

#[test]
fn two_leaders_plans_for_one_due_time_start_one_run() {
    let mut world = World::new(|_| ());
    let old = world.plan(HOUR);
    world.planner = Planner::default();
    assert_eq!(world.catch_up(HOUR), [1]);
    world.apply(old);
    assert_eq!((world.running(), world.catch_up(HOUR + 1)), (None, vec![]));
}

#[test]
fn scheduled_and_manual_runs_wait_for_the_current_one() {
    let mut world = World::new(|_| ());
    world.start(HOUR).unwrap();
    assert_eq!(world.apply(TimerCommand::Trigger(name())), world.apply(TimerCommand::Trigger(name())));
    assert_eq!(world.start(3 * HOUR), None);
    world.apply(world.report(Outcome::Succeeded));
    assert_eq!(world.catch_up(3 * HOUR), [0, 3]);
}

#[test]
fn unreported_attempt_is_repeated_only_with_a_retry_and_after_its_worker_is_fenced() {
    for (end, retries) in (0..5).flat_map(|end| [(end, 0), (end, 1)]) {
        let mut world = World::new(|spec| spec.retries = retries);
        world.add_receiver();
        let first = world.start(HOUR).unwrap();
        let (lease, token, session, late) =
            (name().lease(), first.token, world.session(), world.report(Outcome::Succeeded));
        assert_matches!(world.apply(Command::Release { lease: lease.clone(), token }), Reply::Refused(_));
        match end {
            0 => drop(world.apply(Command::CloseSessions { sessions: vec![session], term: TERM })),
            1 => drop(world.apply(Command::EndSession { session })),
            2 => drop(world.apply(Command::Revoke { lease: lease.clone(), token: None })),
            3 => drop(world.apply(world.report(Outcome::Lost))),
            _ => {
                world.state = world.state.restored(UnixMillis(0)).unwrap();
                world.stored = world.state.records().collect();
                world.join("m2", FenceLevel::F2);
            }
        }
        let delay_ms = if end == 0 { 2_000 } else { 5_000 };
        assert_eq!(world.state.lease(&lease).unwrap().state, LeaseState::Delayed { token, delay_ms }, "{end}");
        assert_eq!(world.start(HOUR), None);
        world.apply(Command::EndDelay { lease, token, term: TERM });
        if retries == 0 {
            assert_eq!(
                (world.start(HOUR), world.state.receivers().next().unwrap().1.queued > 0),
                (None, true),
                "{end}"
            );
            assert_matches!(&world.problems()[..], [it] if it.starts_with("timer_failed") && it.contains("m1 was lost"));
            assert_eq!((world.catch_up(2 * HOUR), world.problems()), (vec![2], vec![]));
            continue;
        }
        let second = world.start(HOUR).unwrap();
        assert_eq!((second.occurrence, second.number, &*second.worker), (first.occurrence, 2, "m2"));
        assert!(second.token > token);
        world.apply(late);
        assert_eq!(world.running(), Some(second));
    }
}

#[test]
fn stopped_run_keeps_its_lease_until_it_ends_and_is_never_retried() {
    for outcome in [Outcome::Interrupted, Outcome::Lost, Outcome::TimedOut] {
        let mut world = World::new(|spec| (spec.retries, spec.retry_delay_ms) = (3, 0));
        let token = world.start(HOUR).unwrap().token;
        let poll = TimerStopsPoll(world.session(), BTreeMap::new());
        assert!(!poll.has_update(&world.state));
        world.apply(StopRun { timer: name(), run: None });
        assert!(poll.has_update(&world.state));
        assert!(!TimerStopsPoll(poll.0, poll.respond(&world.state)).has_update(&world.state));
        assert_eq!(world.state.token(&name().lease()), Some(token));
        world.apply(world.report(outcome));
        world.apply(Command::EndDelay { lease: name().lease(), token, term: TERM });
        assert_eq!(world.start(HOUR), None);
        assert_eq!(world.state.timer(&name()).unwrap().failing, outcome.is_failure());
        world.run(2 * HOUR, Outcome::Interrupted).unwrap();
        assert_eq!(world.catch_up(2 * HOUR), [2], "the next run is retried as usual");
    }
}

#[test]
fn stop_cancels_a_planned_retry_and_then_a_requested_run() {
    let mut world = World::new(|spec| (spec.retries, spec.retry_delay_ms) = (3, 0));
    let token = world.run(HOUR, Outcome::Failed).unwrap().token;
    let request = world.apply(TimerCommand::Trigger(name()));
    for reply in [Reply::Version(token.revision().0), request, Reply::Done] {
        let planned = world.plan(HOUR);
        assert_eq!(world.apply(StopRun { timer: name(), run: None }), reply);
        world.apply(planned);
        assert_eq!(world.running(), None);
    }
    assert_matches!(world.state.timer_history(&name()).next(), Some(HistoryEntry::Attempt { retried: false, .. }));
    world.apply(TimerCommand::Remove(name(), None));
    assert!(!world.state.is_attempt_stopped(&name(), token));
}

#[test]
fn recreated_timer_waits_for_the_removed_ones_attempt() {
    let mut world = World::new(|_| ());
    world.add_receiver();
    let (token, spec) = (world.start(HOUR).unwrap().token, world.state.timer(&name()).unwrap().spec.as_ref().clone());
    world.apply(TimerCommand::Remove(name(), None));
    assert_eq!(world.state.timer_history(&name()).count(), 0);
    assert_eq!(world.state.receivers().next().unwrap().1.queued, 0, "a removal is no failure");
    world.apply(TimerCommand::Put(name(), spec.into(), None));
    assert_eq!((world.start(HOUR), world.start(2 * HOUR)), (None, None));
    world.apply(Command::EndDelay { lease: name().lease(), token, term: TERM });
    assert_eq!(world.catch_up(2 * HOUR), [2]);
}

#[test]
fn retries_are_delayed_and_limited_and_never_disable_the_timer() {
    let mut world = World::new(|spec| spec.retries = 1);
    world.run(HOUR, Outcome::Failed).unwrap();
    assert_eq!((world.start(HOUR), world.start(HOUR + 999)), (None, None));
    world.step_ms = 60_000;
    assert_eq!(world.start(HOUR + 999), None);
    assert_eq!(world.run(HOUR + 1_000, Outcome::TimedOut).unwrap().number, 2);
    assert!(world.state.timer(&name()).unwrap().failing);
    assert_eq!(std::iter::from_fn(|| world.run(2 * HOUR, Outcome::Interrupted)).count(), 2);
    assert_eq!(world.catch_up(3 * HOUR), [3]);
}

#[test]
fn attempt_that_did_not_start_uses_no_retry() {
    for (given_back, runs) in [(9, vec![1]), (10, vec![])] {
        let mut world = World::new(|_| ());
        for _ in 0..given_back {
            world.start(HOUR).unwrap();
            world.apply(world.report_result(AttemptResult::not_started()));
        }
        assert_eq!(world.problems().concat().contains("no worker could start it"), runs.is_empty());
        assert_eq!(world.catch_up(HOUR), runs);
    }
}

#[test]
fn stored_timer_counts_interrupted_attempts_once_the_upgrade_is_finished() {
    let mut world = World::at_level(SAFE_DEFAULTS - 1, |_| ());
    assert_matches!(&world.problems()[..], [it] if it.starts_with("default_changes"));
    assert_eq!(std::iter::from_fn(|| world.run(HOUR, Outcome::Interrupted)).count(), 10);
    assert_eq!(world.catch_up(2 * HOUR), [2]);
    world.apply(Command::RaiseFeatureLevel { to: SAFE_DEFAULTS, term: TERM });
    assert_eq!(world.problems(), [""; 0]);
    assert_eq!(std::iter::from_fn(|| world.run(3 * HOUR, Outcome::Interrupted)).count(), 1);
}

#[test]
fn restore_repeats_the_runs_since_the_backup_only_with_retries() {
    for (retries, runs, skips) in [(0, vec![], vec![[2, 3, 2]]), (1, vec![0, 2, 3], vec![])] {
        let mut world = World::new(|spec| (spec.retries, spec.misfire) = (retries, Misfire::RunAll));
        world.catch_up(HOUR);
        world.apply(TimerCommand::Trigger(name()));

        world.now = 3 * HOUR + 1;
        world.state.give_up_unknown_runs(UnixMillis(world.now));
        world.state = world.state.restored(UnixMillis(world.now)).unwrap();
        world.stored = world.state.records().collect();
        world.join("m2", FenceLevel::F2);
        assert_eq!((world.catch_up(world.now), world.catch_up(world.now), world.skips()), (runs, vec![], skips));
        assert_eq!(world.problems().concat().contains("a restore skipped"), retries == 0);
        assert_eq!((world.catch_up(4 * HOUR), world.problems()), (vec![4], vec![]));
    }
}

#[test]
fn pause_allows_manual_runs_and_is_not_caught_up_on() {
    let mut world = World::new(|spec| spec.misfire = Misfire::RunAll);
    world.apply(TimerCommand::SetPaused(name(), true));
    world.settle(0);
    world.apply(TimerCommand::Trigger(name()));
    assert_eq!(world.catch_up(5 * HOUR), [0]);
    world.apply_at(5 * HOUR, TimerCommand::SetPaused(name(), false));
    assert_eq!((world.catch_up(5 * HOUR), world.catch_up(6 * HOUR)), (vec![], vec![6]));
}

#[test]
fn interval_timer_keeps_running_with_new_ids_while_the_clock_is_set_back() {
    let mut world = World::new(|spec| spec.schedule = Schedule::Every(10_000));
    world.run(HOUR, Outcome::Succeeded).unwrap();
    world.step_ms = -40_000;
    let runs: Vec<_> =
        (0..=60).filter_map(|at| Some((at, world.run(HOUR + at * 1_000, Outcome::Succeeded)?.occurrence))).collect();
    let expected = [(10, 10_000), (21, 10_001), (32, 10_002), (51, 10_003), (60, 20_000)];
    assert_eq!(runs, expected.map(|(at, due)| (at, Occurrence::Scheduled(UnixMillis(HOUR + due)))));
}

#[test]
fn schedule_recovers_from_a_clock_that_was_far_ahead() {
    let mut world = World::new(|_| ());
    assert_eq!([9_000, 1, 2].map(|hour| world.catch_up(hour * HOUR)), [vec![9_000], vec![], vec![2]]);
}

#[test]
fn cordoned_unfenced_and_other_machines_get_no_runs() {
    let mut world = World::new(|spec| spec.candidates = ["m2", "m3"].map(|name| name.parse().unwrap()).into());
    world.join("m3", FenceLevel::F0);
    let cordon = Cordon { why: "repair".into(), drains: false, quarantine: false, until: None };
    for (cordon, worker) in [(Some(cordon), None), (None, Some("m2".to_owned()))] {
        world.apply(Command::Cordon { machine: "m2".parse().unwrap(), cordon });
        assert_eq!(world.start(HOUR).map(|attempt| attempt.worker), worker);
    }
}

#[test]
fn only_its_own_machine_ends_an_attempt_and_programs_define_no_commands() {
    let mut world = World::new(|_| ());
    world.start(HOUR).unwrap();
    for (member, is_running) in [("m2", true), ("m1", false)] {
        world.apply(world.report(Outcome::Succeeded).by(Principal::Member(member.parse().unwrap())));
        assert_eq!(world.running().is_some(), is_running);
    }
    let with_command = world.state.timer(&name()).unwrap().spec.as_ref().clone();
    for (timer, spec) in [("other", with_command), ("job", TimerSpec::new(Schedule::Every(HOUR)))] {
        assert_matches!(
            world.apply(TimerCommand::Declare(timer.parse().unwrap(), Some(spec.into()))),
            Reply::Refused(_)
        );
    }
}

#[test]
fn new_schedule_keeps_an_overdue_run_at_level_25() {
    for (now, runs) in [(HOUR - 1, vec![]), (HOUR + 1, vec![1])] {
        let mut world = World::at_level(25, |_| ());
        world.apply(world.put(Schedule::Every(5 * HOUR)));
        assert_eq!([now, 4 * HOUR, 5 * HOUR].map(|now| world.catch_up(now)), [runs, vec![], vec![5]]);
    }
}

#[test]
fn operators_grace_survives_a_programs_restart_and_delays_a_restore() {
    let mut world = World::new(|spec| (spec.command, spec.grace_ms) = (vec![], Some(30_000)));
    world.apply(TimerCommand::Declare(name(), Some(TimerSpec::new(Schedule::Every(HOUR)).into())));
    let Reply::Session(session) = world.apply(Command::OpenSession { name: "app".into(), ttl_ms: 60_000 }) else {
        panic!("no session")
    };
    world.apply(TimerCommand::Offer { session, sequence: 0, timers: [name()].into() });
    assert_eq!(crate::voter::backup::restore::instance_stop_time(&world.state).as_secs(), 90);
}

#[test]
fn new_schedule_during_a_run_starts_nothing_of_the_old_one() {
    let cron = Schedule::Cron { expression: "0 * * * *".into(), time_zone: "UTC".into() };
    for (level, hour, skips) in [(25, 1, vec![]), (FEATURE_LEVEL, 1, vec![]), (FEATURE_LEVEL, 4, vec![[2, 4, 3]])] {
        let mut world = World::at_level(level, |spec| (spec.misfire, spec.schedule) = (Misfire::RunAll, cron.clone()));
        world.start(HOUR).unwrap();
        world.apply_at(hour * HOUR + 1, world.put(Schedule::Every(3 * HOUR)));
        world.settle(hour * HOUR + 1);
        world.apply(world.report(Outcome::Succeeded));
        let runs: Vec<_> = [3, 6, 9].into_iter().filter(|due| *due > hour).collect();
        assert_eq!((world.catch_up(10 * HOUR), world.skips()), (runs, skips));
    }
}

#[test]
fn pause_and_resume_during_a_run_account_for_every_due_time() {
    for is_prompt in [true, false] {
        let mut world = World::new(|spec| spec.misfire = Misfire::RunAll);
        world.start(HOUR).unwrap();
        for (hour, paused) in [(3, true), (5, false), (6, true), (8, false)] {
            world.apply_at(hour * HOUR + 1, TimerCommand::SetPaused(name(), paused));
            if is_prompt || hour == 8 {
                world.settle(hour * HOUR + 1);
            }
        }
        world.apply(world.report(Outcome::Succeeded));
        assert_eq!((world.catch_up(10 * HOUR), world.skips()), (vec![9, 10], vec![[2, 3, 2], [6, 6, 1]]));
    }
}

#[test]
fn run_that_is_due_before_the_leader_sees_the_change_is_not_lost() {
    for (now, runs, skips) in [(2 * HOUR + 5_000, vec![2], vec![]), (5 * HOUR, vec![], vec![[2, 4, 2]])] {
        let mut world = World::new(|_| ());
        world.catch_up(HOUR);
        world.apply_at(2 * HOUR - 1, world.put(Schedule::Every(2 * HOUR)));
        assert_eq!((world.start(now), world.catch_up(now), world.skips()), (None, runs, skips));
    }
}

#[test]
fn random_delay_spreads_runs_survives_a_leader_change_and_skips_none() {
    let (mut world, mut added) = (World::new(|spec| spec.misfire = Misfire::Skip), TimerExtension::default());
    added.random_delay_ms = HOUR;
    world.apply(world.put(Schedule::Every(HOUR)).extended(added, None));
    let mut quarters = [0; 4];
    for hour in 1..=80 {
        let start = world.planner.plan(&world.state, UnixMillis(hour * HOUR - 1), 0).1.0;
        quarters[((start - hour * HOUR) * 4 / HOUR) as usize] += 1;
        world.planner = Planner::default();
        assert_eq!((world.start(start - 1), world.catch_up(start)), (None, vec![hour]));
    }
    assert!(quarters.iter().all(|count| *count >= 10), "{quarters:?}");
    world.apply(TimerCommand::Trigger(name()));
    world.start(81 * HOUR).unwrap();
    assert!(!TimerPoll(world.session(), Revision(0)).respond(&world.state).into_released().has_withheld());
}

#[test]
fn failing_timer_is_announced_once_after_the_last_retry_of_a_run() {
    let mut world = World::new(|spec| (spec.retries, spec.retry_delay_ms) = (1, 0));
    world.add_receiver();
    for (hour, queued) in [(1, 0), (1, 1), (2, 1), (2, 1)] {
        world.run(hour * HOUR, Outcome::Failed).unwrap();
        assert_eq!(world.state.receivers().next().unwrap().1.queued, queued);
    }
}
