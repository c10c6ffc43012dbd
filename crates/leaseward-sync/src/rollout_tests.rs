//! Tests the rollout planner by applying each step to the state, with members that follow it.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::command::{OpenMachine, PublishSet, Reply};
use leaseward_state::config::rollout::{Pin, RolloutAction};
use leaseward_state::config::spec::{DrainRule, SetSpec};
use leaseward_state::config::{Digest, ReportPlaces, SetPlaces};
use leaseward_state::machine::{Cordon, MachineProfile};
use leaseward_state::session::Incarnation;
use leaseward_state::{ClusterMillis, Command, Entry, Request, SessionId, Term, UnixMillis};

use super::*;

/// A cluster with one set that rolls out in steps.
struct Cluster {
    /// The set under test.
    set: SetName,
    state: State,
    sessions: BTreeMap<String, SessionId>,
}

fn name(text: &str) -> MachineName {
    MachineName::new(text).unwrap()
}

fn app() -> SetName {
    SetName::new("app").unwrap()
}

impl Cluster {
    /// The machines have version 1; version 2 is published under this rule.
    fn new(machines: &[&str], rule: RolloutRule) -> Self {
        let mut this = Self { set: app(), state: State::default(), sessions: BTreeMap::new() };
        for machine in machines {
            this.open(machine);
        }
        this.begin(machines, SetSpec { rollout: rule, ..SetSpec::default() });
        this
    }

    /// Like [`Self::new`], with machines that drain for each version. Only those in
    /// `with_version` have version 1.
    fn draining(machines: &[&str], with_version: &[&str], rollout: RolloutRule) -> Self {
        let mut this = Self::first(machines, DrainRule::Always, rollout);
        let steer = RolloutAction::Finish;
        this.done(Command::SteerRollout { set: this.set.clone(), version: 1, steer, by: "ann".into() });
        this.applied(with_version, 1);
        this.publish();
        this
    }

    /// Version 1 is published.
    fn first(machines: &[&str], drain: DrainRule, rollout: RolloutRule) -> Self {
        let mut this = Self { set: app(), state: State::default(), sessions: BTreeMap::new() };
        machines.iter().for_each(|machine| this.open(machine));
        let spec = Box::new(SetSpec { rollout, drain, ..SetSpec::default() });
        this.done(Command::PutSet { set: app(), spec, if_version: None });
        this.publish();
        this
    }

    /// The machines have version 1 of the set, and version 2 is published.
    fn begin(&mut self, machines: &[&str], spec: SetSpec) {
        self.done(Command::PutSet { set: self.set.clone(), spec: Box::new(spec), if_version: None });
        self.publish();
        if self.state.set(&self.set).is_some_and(|set| set.rollout.is_some()) {
            let steer = RolloutAction::Finish;
            self.done(Command::SteerRollout { set: self.set.clone(), version: 1, steer, by: "ann".into() });
        }
        self.applied(machines, 1);
        self.publish();
    }

    fn done(&mut self, command: Command) -> Reply {
        let revision = self.state.revision().next();
        let entry = Entry {
            revision,
            term: Term(1),
            at: UnixMillis(0),
            elapsed: ClusterMillis(0),
            request: Request::from(command),
        };
        let reply = self.state.apply(&entry).reply;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
        reply
    }

    fn open(&mut self, machine: &str) {
        let labels = match machine.chars().next() {
            Some('c') => BTreeMap::from([("role".into(), "canary".into())]),
            Some('s') => BTreeMap::from([("manager".into(), "ssh".into())]),
            _ => BTreeMap::new(),
        };
        let open = OpenMachine {
            machine: name(machine),
            incarnation: Incarnation { boot_id: "b".into(), instance: 1 },
            profile: MachineProfile { labels, ..MachineProfile::default() },
            swept: true,
            ttl_ms: 3000,
        };
        if let Reply::Session(session) = self.done(Command::OpenMachine(open)) {
            self.sessions.insert(machine.to_owned(), session);
        }
    }

    fn lose(&mut self, machine: &str) {
        let session = self.sessions[machine];
        self.done(Command::CloseSessions { sessions: vec![session], term: Term(1) });
    }

    fn publish(&mut self) {
        let set = PublishSet {
            set: self.set.clone(),
            parent: None,
            manifest: Digest([7; 32]),
            files: 1,
            bytes: 1,
            delta: None,
        };
        self.done(Command::Publish { sets: vec![set], author: "ann".into(), message: String::new() });
    }

    fn report(&mut self, machine: &str, applied: u64, state: SyncState) {
        self.done(Command::ReportSync { machine: name(machine), sets: vec![(self.set.clone(), applied, state)] });
    }

    /// Takes the next step and describes it.
    fn step(&mut self, quiet_ms: u64) -> String {
        let set = self.state.set(&self.set).unwrap().clone();
        let Some(rollout) = &set.rollout else { return "over".into() };
        let quiet = is_quiet(&self.state, &self.set, &set, rollout).then_some(Duration::from_millis(quiet_ms));
        match next(&self.state, &self.set, &set, rollout, quiet) {
            Next::Wait(None) => "wait".into(),
            Next::Wait(Some(time)) => format!("wait {} ms", time.as_millis()),
            Next::Step(step) => {
                let description = match &step {
                    RolloutStep::Release(machines) => {
                        machines.iter().map(MachineName::as_str).collect::<Vec<_>>().join(" ")
                    }
                    RolloutStep::Halt(reason) => format!("halt: {reason}"),
                    RolloutStep::RollBack(reason) => format!("back: {reason}"),
                    RolloutStep::Finish => "finish".into(),
                };
                self.done(Command::StepRollout {
                    set: self.set.clone(),
                    version: rollout.version,
                    step,
                    term: Term(1),
                });
                description
            }
        }
    }

    fn applied(&mut self, machines: &[&str], version: u64) {
        for machine in machines {
            self.report(machine, version, SyncState::Applied);
        }
    }

    fn refuses(&mut self, machine: &str) {
        self.report(machine, 1, SyncState::Rejected { version: 2, why: "no".into() });
    }

    fn pin(&mut self, machine: Option<&str>, version: Option<u64>) {
        let pin = version.map(|version| Pin { version: Some(version), by: "ann".into(), why: String::new() });
        self.done(Command::PinSet { set: self.set.clone(), machine: machine.map(name), pin });
    }
}

#[path = "rollout_drain_tests.rs"]
mod drains;
#[path = "rollout_first_tests.rs"]
mod first;
#[path = "rollout_pin_tests.rs"]
mod pins;

#[test]
fn replacement_canary_is_waited_for_like_the_first() {
    for bake_ms in [0, 100] {
        let rule = RolloutRule { canaries: 1, bake_ms, ..RolloutRule::default() };
        let mut cluster = Cluster::new(&["m1", "m2", "m3", "m4"], rule);
        assert_eq!(cluster.step(0), "m1");
        cluster.lose("m1");
        assert_eq!(cluster.step(500), "wait", "the version may have caused the loss");
        cluster.done(Command::RemoveMachine { machine: name("m1") });
        assert_eq!(cluster.step(500), "m2");
        assert_eq!(cluster.step(500), "wait", "the canary is pending, bake {bake_ms}");
        cluster.lose("m2");
        assert_eq!(cluster.step(500), "wait", "the canary is disconnected, bake {bake_ms}");
        cluster.open("m2");
        cluster.applied(&["m2"], 2);
        assert_eq!(cluster.step(500), "m3 m4");
    }
}

#[test]
fn canaries_go_first_and_bake_before_the_batches() {
    let canary_labels = BTreeMap::from([("role".into(), "canary".into())]);
    let rule = RolloutRule { canaries: 1, canary_labels, max_unavailable: 2, bake_ms: 100, ..RolloutRule::default() };
    let mut cluster = Cluster::new(&["a1", "a2", "a3", "c1", "c2"], rule);
    assert_eq!(cluster.step(0), "c1");
    assert_eq!(cluster.step(0), "wait", "the canary is pending");
    cluster.applied(&["c1"], 2);
    assert_eq!(cluster.step(40), "wait 60 ms");
    assert_eq!(cluster.step(100), "a1 a2");
    cluster.applied(&["a1"], 2);
    assert_eq!(cluster.step(500), "wait", "a2 is pending");
    cluster.applied(&["a2"], 2);
    assert_eq!(cluster.step(0), "wait 100 ms");
    assert_eq!(cluster.step(100), "a3 c2");
    cluster.applied(&["a3", "c2"], 2);
    assert_eq!(cluster.step(99), "wait 1 ms");
    assert_eq!(cluster.step(100), "finish");
    assert_eq!(cluster.step(0), "over");
}

#[test]
fn released_members_watch_their_servers_until_the_end_but_not_in_a_rollback() {
    use leaseward_state::config::rollout::Watch;
    use leaseward_state::poll::Respond;

    let watch = |cluster: &Cluster, machine: &str| {
        let poll = leaseward_state::machine::MachinePoll(name(machine), leaseward_state::Revision(0));
        poll.respond(&cluster.state).read().watches.get(&app()).copied().unwrap_or_default()
    };
    let rule = RolloutRule { canaries: 1, roll_back: true, ..RolloutRule::default() };
    let mut cluster = Cluster::new(&["a1", "a2"], rule);
    assert_eq!(cluster.step(0), "a1");
    assert_eq!(watch(&cluster, "a1"), Watch::UntilRolloutEnds { fallback: Some((1, Digest([7; 32]))) });
    assert_eq!(watch(&cluster, "a2"), Watch::Briefly);

    cluster.report("a1", 1, SyncState::Rejected { version: 2, why: "server web failed".into() });
    cluster.step(0);
    assert_eq!([watch(&cluster, "a1"), watch(&cluster, "a2")], [Watch::Never; 2]);
}

#[test]
fn pending_canary_holds_back_the_rest_and_stays_the_canary() {
    for max_unavailable in [0, 3] {
        let rule = RolloutRule { canaries: 1, max_unavailable, ..RolloutRule::default() };
        let mut cluster = Cluster::new(&["a", "b", "c", "d"], rule);
        cluster.lose("a");
        assert_eq!(cluster.step(0), "b");
        assert_eq!(cluster.step(1_000_000), "wait", "a slot is free, but b is still pending");
        cluster.open("a");
        assert_eq!(cluster.step(0), "wait", "a comes before b by name, and too late");
        cluster.applied(&["b"], 2);
        assert_eq!(cluster.step(0), "a c d");
    }
}

#[test]
fn without_bake_time_the_next_member_goes_when_a_slot_is_free() {
    let rule = RolloutRule { max_unavailable: 2, ..RolloutRule::default() };
    let mut cluster = Cluster::new(&["a", "b", "c", "d"], rule);
    assert_eq!(cluster.step(0), "a b");
    assert_eq!(cluster.step(0), "wait");
    cluster.applied(&["b"], 2);
    assert_eq!(cluster.step(0), "c");
    cluster.applied(&["a", "c"], 2);
    assert_eq!(cluster.step(0), "d");
    cluster.applied(&["d"], 2);
    assert_eq!(cluster.step(0), "finish");
}

#[test]
fn one_failure_too_many_halts_or_rolls_back() {
    let rule = RolloutRule { canaries: 1, max_failed: 0, ..RolloutRule::default() };
    let mut cluster = Cluster::new(&["a", "b", "c"], rule.clone());
    assert_eq!(cluster.step(0), "a");
    cluster.refuses("a");
    assert_eq!(cluster.step(0), "halt: refused by 1 of its members: a (no)");
    assert_eq!(cluster.step(1_000_000), "wait", "no other member was released");
    let steer = leaseward_state::config::rollout::RolloutAction::Resume;
    cluster.done(Command::SteerRollout { set: app(), version: 2, steer, by: "ann".into() });
    assert_eq!(cluster.step(0), "b c", "the failed member was skipped");

    let mut cluster = Cluster::new(&["a", "b", "c"], RolloutRule { roll_back: true, max_failed: 1, ..rule });
    assert_eq!(cluster.step(0), "a");
    cluster.refuses("a");
    assert_eq!(cluster.step(0), "b c", "one may fail");
    cluster.refuses("c");
    assert_eq!(cluster.step(0), "back: refused by 2 of its members: a, c (no)");
    let set = cluster.state.set(&app()).unwrap();
    assert_eq!((set.head, set.bad.contains_key(&2), set.rollout.is_none()), (3, true, true));
    assert_eq!(set.newest().unwrap().manifest, set.versions[&1].manifest);
}

#[test]
fn staged_rollout_switches_once_all_members_are_ready() {
    let rule = RolloutRule { staged: true, ..RolloutRule::default() };
    let mut cluster = Cluster::new(&["a", "b", "c"], rule);
    assert_eq!(cluster.step(0), "wait");
    for machine in ["a", "b"] {
        cluster.report(machine, 1, SyncState::OnDisk { version: 2 });
    }
    assert_eq!(cluster.step(0), "wait", "c is not ready");
    cluster.lose("c");
    assert_eq!(cluster.step(0), "a b", "a disconnected member does not block");
    cluster.applied(&["a", "b"], 2);
    assert_eq!(cluster.step(0), "finish");
    let (set, c) = (cluster.state.set(&app()).unwrap(), name("c"));
    let wanted = cluster.state.wanted_version(&app(), set, &c, cluster.state.machine(&c).unwrap()).unwrap();
    assert_eq!(wanted.live.unwrap().number, 2, "the member gets the version on reconnecting");
}

#[test]
fn lost_canary_blocks_the_rollout() {
    let rule = RolloutRule { canaries: 1, bake_ms: 1_000, ..RolloutRule::default() };
    for applies in [false, true] {
        let mut cluster = Cluster::new(&["a", "b", "c"], rule.clone());
        assert_eq!(cluster.step(0), "a");
        if applies {
            // The canary applies the version, and disconnects during the bake.
            cluster.applied(&["a"], 2);
        }
        cluster.lose("a");
        assert_eq!(cluster.step(1_000_000), "wait", "b would be the next one to be lost");
        for machine in ["b", "c"] {
            cluster.lose(machine);
        }
        assert_eq!(cluster.step(1_000_000), "wait", "disconnected members would get it on reconnecting");
        for machine in ["b", "c"] {
            cluster.open(machine);
        }
        let set = cluster.state.set(&app()).unwrap();
        let waits = waits_for(&cluster.state, &app(), set, set.rollout.as_ref().unwrap());
        assert_eq!(waits, BTreeSet::from([name("a")]), "the blocking member is reported");
        cluster.open("a");
        cluster.applied(&["a"], 2);
        assert_eq!(cluster.step(1_000_000), "b c", "the member reconnected and is healthy");
    }
}

#[test]
fn lost_first_batch_blocks_a_rollout_without_canaries() {
    for bake_ms in [0, 100] {
        let rule = RolloutRule { max_unavailable: 1, bake_ms, ..RolloutRule::default() };
        let mut cluster = Cluster::new(&["a", "b", "c"], rule);
        assert_eq!(cluster.step(0), "a");
        cluster.lose("a");
        assert_eq!(cluster.step(1_000_000), "wait", "the version may cut machines off, one after the other");
        cluster.pin(Some("a"), Some(1));
        assert_eq!(cluster.step(1_000_000), "b", "the rollout continues with b first");
        cluster.applied(&["b"], 2);
        assert_eq!(cluster.step(1_000_000), "c");
        cluster.lose("b");
        cluster.applied(&["c"], 2);
        assert_eq!(cluster.step(1_000_000), "finish", "two members were healthy");
    }
}

#[test]
fn pinned_set_pauses_the_rollout_and_keeps_its_canary() {
    let mut cluster = Cluster::new(&["a", "b", "c"], RolloutRule { canaries: 1, ..RolloutRule::default() });
    assert_eq!(cluster.step(0), "a");
    cluster.pin(None, Some(1));
    assert_eq!(cluster.step(1_000_000), "wait", "every member keeps its version");
    cluster.pin(None, None);
    assert_eq!(cluster.step(1_000_000), "wait", "its canary is pending");
    cluster.applied(&["a"], 2);
    assert_eq!(cluster.step(0), "b c");
}

#[test]
fn member_rejecting_its_current_version_does_not_block_a_staged_rollout() {
    let mut cluster = Cluster::new(&["a", "b"], RolloutRule { staged: true, ..RolloutRule::default() });
    cluster.report("a", 0, SyncState::Rejected { version: 1, why: "no".into() });
    assert_eq!(cluster.step(0), "wait");
    cluster.report("b", 1, SyncState::OnDisk { version: 2 });
    assert_eq!(cluster.step(0), "a b");

    // The rejection of an earlier version does not affect the next one.
    let mut cluster = Cluster::new(&["a", "b"], RolloutRule { staged: true, ..RolloutRule::default() });
    cluster.refuses("a");
    cluster.refuses("b");
    assert!(cluster.step(0).starts_with("halt"));
    cluster.publish();
    assert_eq!(cluster.step(0), "wait", "no member has version 3");
}

#[test]
fn first_batch_of_all_members_finishes_although_one_is_lost() {
    for (machines, rule) in [
        (&["a", "b"][..], RolloutRule { max_unavailable: 2, ..RolloutRule::default() }),
        (&["a", "b"][..], RolloutRule { canaries: 2, ..RolloutRule::default() }),
    ] {
        let mut cluster = Cluster::new(machines, rule);
        assert_eq!(cluster.step(0), "a b");
        cluster.applied(&["a"], 2);
        cluster.lose("b");
        assert_eq!(cluster.step(0), "finish");
    }
}

#[test]
fn disconnected_machines_count_as_unavailable_but_do_not_block() {
    let rule = RolloutRule { canaries: 1, max_unavailable: 2, ..RolloutRule::default() };
    let mut cluster = Cluster::new(&["a", "b", "c", "d"], rule);
    cluster.lose("a");
    assert_eq!(cluster.step(0), "b", "a disconnected machine is not a canary");
    cluster.applied(&["b"], 2);
    assert_eq!(cluster.step(0), "c", "one of two is disconnected");
    cluster.lose("c");
    assert_eq!(cluster.step(0), "d", "with both disconnected, members are released one at a time");
    cluster.applied(&["d"], 2);
    assert_eq!(cluster.step(0), "finish");
}

#[test]
fn member_without_the_target_is_no_canary_and_comes_last() {
    for (canaries, max_unavailable) in [(1, 0), (0, 1)] {
        let rule = RolloutRule { canaries, max_unavailable, ..RolloutRule::default() };
        let mut cluster = Cluster::first(&["a", "b", "d", "old"], DrainRule::Never, rule);
        let mut misplaced_after = |machine: &str, config_dir: &str, target: Option<&str>| {
            let mut places = SetPlaces::default();
            (places.config_dir, places.is_chosen) = (config_dir.into(), config_dir != "/data");
            places.targets.extend(target.map(|target| (app(), target.into())));
            cluster.done(ReportPlaces { machine: name(machine), session: cluster.sessions[machine], places }.into());
            let (state, set) = (&cluster.state, app());
            Vec::from_iter(state.misplaced_members(&set, state.set(&set).unwrap()).keys().map(ToString::to_string))
        };
        assert_eq!(misplaced_after("a", "/data", None), [""; 0]);
        assert_eq!(misplaced_after("d", "/srv", None), ["a"]);
        assert_eq!(misplaced_after("b", "/data", Some("/etc/app")), ["a", "d"]);
        assert_eq!(misplaced_after("d", "/etc", None), ["a"], "the path is the same");

        let set = cluster.state.set(&app()).unwrap();
        let step = next(&cluster.state, &app(), set, set.rollout.as_ref().unwrap(), None);
        assert_eq!(step, Next::Step(RolloutStep::Release(vec![name("b")])));
    }
}

#[test]
fn pinned_members_are_skipped() {
    let rule = RolloutRule { max_unavailable: 1, ..RolloutRule::default() };
    let mut cluster = Cluster::new(&["a", "b"], rule);
    cluster.pin(Some("a"), Some(1));
    assert_eq!(cluster.step(0), "b");
    cluster.applied(&["b"], 2);
    assert_eq!(cluster.step(0), "finish");
}

#[test]
fn every_rule_finishes_in_any_order_of_reports() {
    use std::hash::{DefaultHasher, Hash, Hasher};
    let random = |seed: u64, i: u64, below: u64| {
        let mut hasher = DefaultHasher::new();
        (seed, i).hash(&mut hasher);
        hasher.finish() % below
    };
    for seed in 0..300 {
        let machines: Vec<String> = (0..1 + random(seed, 0, 7)).map(|i| format!("m{i}")).collect();
        let machines: Vec<&str> = machines.iter().map(String::as_str).collect();
        let rule = RolloutRule {
            canaries: random(seed, 1, 4) as u32,
            max_unavailable: random(seed, 2, 4) as u32,
            bake_ms: random(seed, 3, 2) * 50,
            staged: random(seed, 4, 2) == 1,
            max_failed: 10,
            roll_back: true,
            ..RolloutRule::default()
        };
        let limit = rule.max_unavailable as usize;
        let mut cluster = Cluster::new(&machines, rule);
        let mut is_finished = false;
        for round in 0..200 {
            let decided = cluster.step(1_000);
            if decided == "over" {
                is_finished = true;
                break;
            }
            let set = cluster.state.set(&app()).unwrap().clone();
            if let Some(rollout) = &set.rollout {
                let late = waits_for(&cluster.state, &app(), &set, rollout);
                assert!(
                    limit == 0 || late.len() <= limit.max(set.spec.rollout.canaries as usize),
                    "seed {seed}: {late:?}"
                );
            }
            let at = random(seed, 100 + round, machines.len() as u64) as usize;
            let machine = name(machines[at]);
            let state = &cluster.state;
            let wanted = state.wanted_version(&app(), &set, &machine, state.machine(&machine).unwrap()).unwrap();
            let (live, staged) = (wanted.live.unwrap().number, wanted.staged.map(|version| version.number));
            let refuses = random(seed, 500 + round, 8) == 0;
            match (live, staged) {
                (2, _) if refuses => cluster.refuses(machines[at]),
                (1, Some(2)) => cluster.report(machines[at], 1, SyncState::OnDisk { version: 2 }),
                (live, _) => cluster.applied(&[machines[at]], live),
            }
        }
        assert!(is_finished, "seed {seed} never ends");
    }
}

#[test]
fn machine_with_a_control_script_is_not_waited_for() {
    let rollout = RolloutRule { staged: true, max_unavailable: 1, ..RolloutRule::default() };
    let mut cluster = Cluster::draining(&["m1", "s1"], &["m1"], rollout);
    cluster.report("m1", 1, SyncState::OnDisk { version: 2 });
    assert_eq!(cluster.step(0), "m1");
    cluster.applied(&["m1"], 2);
    assert_eq!((cluster.step(0), cluster.step(0)), ("finish".into(), "over".into()));
}
