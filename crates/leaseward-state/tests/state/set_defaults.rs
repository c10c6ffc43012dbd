//! Tests that a config set keeps its last good version, and reaches no machine by accident.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;
use std::collections::BTreeMap;

use leaseward_state::command::{OpenMachine, PublishSet};
use leaseward_state::config::rollout::RolloutAction;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::feature::SAFE_DEFAULTS;
use leaseward_state::label::LabelChange;
use leaseward_state::machine::MachineProfile;
use leaseward_state::session::Incarnation;
use leaseward_state::{ClusterMillis, Command, Entry, MachineName, Reply, SetName, State, Term, UnixMillis};

/// Lower levels must keep the behaviour of earlier releases, or replicas would diverge.
const LEVELS: [(u32, bool); 2] = [(SAFE_DEFAULTS - 1, false), (SAFE_DEFAULTS, true)];

fn app() -> SetName {
    SetName::new("app").unwrap()
}

fn m1() -> MachineName {
    MachineName::new("m1").unwrap()
}

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect()
}

struct World(State);

impl World {
    fn new(level: u32, spec: SetSpec) -> Self {
        let mut world = Self(State::at_level(level));
        world.done(Command::PutSet { set: app(), spec: spec.into(), if_version: None });
        world
    }

    fn apply(&mut self, command: Command) -> Reply {
        let (revision, request) = (self.0.revision().next(), command.into());
        let entry = Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request };
        let reply = self.0.apply(&entry).reply;
        self.0.check_invariants().unwrap();
        self.0 = State::restore(self.0.records()).unwrap();
        reply
    }

    fn done(&mut self, command: Command) {
        let reply = self.apply(command);
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }

    fn open(&mut self, declared: &[(&str, &str)]) {
        let incarnation = Incarnation { boot_id: "b".into(), instance: 1 };
        let profile = MachineProfile { labels: labels(declared), ..MachineProfile::default() };
        self.done(Command::OpenMachine(OpenMachine {
            machine: m1(),
            incarnation,
            profile,
            swept: true,
            ttl_ms: 2_000,
        }));
    }

    fn publish(&mut self, content: u8) -> u64 {
        let manifest = Digest([content; 32]);
        let set = PublishSet { set: app(), parent: None, manifest, files: 1, bytes: 1, delta: None };
        self.done(Command::Publish { sets: vec![set], author: "ann".into(), message: String::new() });
        self.0.set(&app()).unwrap().head
    }

    fn steer(&mut self, version: u64, steer: RolloutAction) {
        self.done(Command::SteerRollout { set: app(), version, steer, by: "ann".into() });
    }

    fn versions(&self) -> Vec<u64> {
        self.0.set(&app()).unwrap().versions.keys().copied().collect()
    }

    /// Returns the labels in force, and the keys of ignored edits.
    fn labels(&self) -> (BTreeMap<String, String>, String) {
        let ignored = self.0.ignored_labels().flat_map(|(_, keys)| keys).map(String::as_str);
        (self.0.machine(&m1()).unwrap().profile.labels.clone(), Vec::from_iter(ignored).join(" "))
    }
}

fn short_history() -> SetSpec {
    SetSpec { keep_versions: 2, ..SetSpec::default() }
}

#[test]
fn identical_versions_evict_no_other_content() {
    for (level, is_safe) in LEVELS {
        let mut world = World::new(level, short_history());
        for content in [1, 2, 2, 2, 2] {
            world.publish(content);
        }
        assert_eq!(world.versions(), [1, 4, 5][usize::from(!is_safe)..]);
        world.publish(3);
        assert_eq!(world.versions(), [5, 6]);
    }
}

#[test]
fn rejected_versions_do_not_evict_the_applied_one() {
    let mut world = World::new(SAFE_DEFAULTS, short_history());
    world.open(&[]);
    world.publish(1);
    world.done(Command::ReportSync { machine: m1(), sets: vec![(app(), 1, SyncState::Applied)] });
    for content in 2..=4 {
        world.publish(content);
    }
    assert_eq!(world.versions(), [1, 3, 4]);

    world.done(Command::EndSession { session: world.0.machine(&m1()).unwrap().session.unwrap() });
    world.publish(5);
    assert_eq!(world.versions(), [1, 4, 5], "no other member has a newer one");
}

#[test]
fn rolled_back_versions_evict_no_good_content() {
    let mut spec = short_history();
    spec.rollout.canaries = 1;
    let mut world = World::new(SAFE_DEFAULTS, spec);
    for (content, action) in (1..).zip([RolloutAction::Finish; 2].into_iter().chain([RolloutAction::Abort; 3])) {
        let version = world.publish(content);
        world.steer(version, action);
    }
    let contents = world.0.set(&app()).unwrap().versions.values().map(|version| version.manifest.0[0]);
    assert_eq!(Vec::from_iter(contents), [1, 5, 2]);
}

#[test]
fn only_a_policy_that_names_its_predecessor_widens_the_members() {
    let policy = |members: &[(&str, &str)]| SetSpec { members: labels(members), ..SetSpec::default() };
    let put = |members, if_version| Command::PutSet { set: app(), spec: policy(members).into(), if_version };
    let mut world = World::new(SAFE_DEFAULTS, policy(&[("role", "typo")]));
    world.done(put(&[("role", "db")], None));
    world.publish(1);
    world.done(put(&[("role", "db"), ("zone", "a")], None));
    for wider in [&[][..], &[("role", "db")], &[("role", "web"), ("zone", "a")]] {
        assert_matches!(world.apply(put(wider, None)), Reply::Refused(_), "{wider:?}");
    }
    world.done(put(&[], Some(3)));
}

#[test]
fn enrolled_machine_cannot_relabel_itself() {
    let (first, edited) = ([("role", "web"), ("zone", "a")], [("role", "db"), ("tier", "1")]);
    let mut world = World::new(SAFE_DEFAULTS - 1, SetSpec::default());
    world.open(&edited);
    world.open(&first);
    world.done(Command::RaiseFeatureLevel { to: SAFE_DEFAULTS, term: Term(1) });
    for _ in 0..2 {
        world.open(&edited);
        assert_eq!(world.labels(), (labels(&first), "role tier zone".into()));
        world.done(Command::EndSession { session: world.0.machine(&m1()).unwrap().session.unwrap() });
    }
    world.open(&first);
    assert_eq!(world.labels(), (labels(&first), String::new()));
    assert!(world.0.label_sources(&m1()).unwrap().overrides.is_empty());

    world.open(&edited);
    let change = LabelChange { set: labels(&[("zone", "a")]), reset: ["role".into()].into(), remove: [].into() };
    world.done(Command::LabelMachine { machine: m1(), change: Box::new(change) });
    assert_eq!(world.labels(), (labels(&[("role", "db"), ("zone", "a")]), "tier".into()));
    world.open(&[("role", "admin"), ("manager", "ssh")]);
    assert_eq!(world.labels(), (labels(&[("manager", "ssh"), ("role", "db"), ("zone", "a")]), "role".into()));
}
