//! Tests that a member's report counts only with the current render inputs.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::collections::BTreeMap;

use leaseward_state::command::OpenMachine;
use leaseward_state::config::SyncState;
use leaseward_state::config::render_inputs::{RenderInputs, StaleReason};
use leaseward_state::config::spec::{Layout, SetSpec};
use leaseward_state::label::LabelChange;
use leaseward_state::machine::MachineProfile;
use leaseward_state::session::Incarnation;
use leaseward_state::{ClusterMillis, Command, Entry, MachineName, Reply, SetName, State, Term, UnixMillis};

struct World {
    state: State,
    set: SetName,
    machine: MachineName,
}

impl World {
    /// Returns a member in zone a that has reported that it has the set.
    fn new(spec: SetSpec) -> Self {
        let (set, machine) = (SetName::new("app").unwrap(), MachineName::new("m1").unwrap());
        let mut world = Self { state: State::default(), set, machine };
        world.open_machine("a");
        world.policy(spec);
        world.report(world.inputs());
        assert_eq!(world.stale(), None);
        world
    }

    /// Applies a command that must succeed. Returns the number of events.
    fn apply_ok(&mut self, command: Command) -> usize {
        let (revision, request) = (self.state.revision().next(), command.into());
        let entry = Entry { revision, term: Term(1), at: UnixMillis(5), elapsed: ClusterMillis(0), request };
        let applied = self.state.apply(&entry);
        assert!(!matches!(applied.reply, Reply::Refused(_)), "{:?}", applied.reply);
        applied.events.len()
    }

    fn open_machine(&mut self, zone: &str) {
        let labels = BTreeMap::from([("zone".to_owned(), zone.to_owned())]);
        self.apply_ok(Command::OpenMachine(OpenMachine {
            machine: self.machine.clone(),
            incarnation: Incarnation { boot_id: "boot".into(), instance: 1 },
            profile: MachineProfile { labels, ..MachineProfile::default() },
            swept: true,
            ttl_ms: 2_000,
        }));
    }

    fn policy(&mut self, spec: SetSpec) {
        self.apply_ok(Command::PutSet { set: self.set.clone(), spec: spec.into(), if_version: None });
    }

    /// Returns the render inputs that the member receives now.
    fn inputs(&self) -> RenderInputs {
        let (set, machine) = (self.state.set(&self.set).unwrap(), self.state.machine(&self.machine).unwrap());
        RenderInputs::of(set.attempt_of(&self.machine), &set.spec, &machine.profile.labels)
    }

    fn report(&mut self, terms: RenderInputs) -> usize {
        let (machine, set, terms) = (self.machine.clone(), self.set.clone(), Box::new(terms));
        self.apply_ok(Command::ReportSyncUnder { machine, set, applied: 1, state: SyncState::Applied, terms })
    }

    /// Queries a state that is reloaded from its records.
    fn stale(&self) -> Option<StaleReason> {
        let state = State::restore(self.state.records()).unwrap();
        state.stale(&self.set, state.set(&self.set).unwrap(), &self.machine)
    }
}

#[test]
fn policy_that_changes_files_needs_a_new_report_and_a_late_one_does_not_count() {
    let defaults = SetSpec::default;
    for spec in [
        SetSpec { overlays: true, ..defaults() },
        SetSpec { templates: true, ..defaults() },
        SetSpec { layout: Layout::Files, ..defaults() },
        SetSpec { owner: Some("www".into()), ..defaults() },
        SetSpec { ignore: vec!["*.log".into()], ..defaults() },
    ] {
        let mut world = World::new(defaults());
        let (before, reported) = (world.inputs(), world.state.sync(&world.set, &world.machine).cloned());
        world.policy(spec);
        assert_eq!(world.report(before), 0);
        assert_eq!(world.stale(), Some(StaleReason::Terms));
        assert_eq!(world.report(world.inputs()), 1, "an event wakes the waiters");
        assert_eq!(world.stale(), None);
        assert_eq!(world.state.sync(&world.set, &world.machine).cloned(), reported, "the sync record is unchanged");
    }
}

#[test]
fn policy_that_changes_no_file_or_is_reverted_in_time_needs_no_report() {
    let mut world = World::new(SetSpec::default());
    world.policy(SetSpec { overlays: true, ..SetSpec::default() });
    world.policy(SetSpec { keep_versions: 3, ..SetSpec::default() });
    assert_eq!(world.stale(), None);
}

#[test]
fn label_change_makes_a_report_stale_only_with_templates() {
    for (templates, expected) in [(true, Some(StaleReason::Terms)), (false, None)] {
        let mut world = World::new(SetSpec { templates, ..SetSpec::default() });
        let change = LabelChange { set: [("zone".into(), "b".into())].into(), ..LabelChange::default() };
        world.apply_ok(Command::LabelMachine { machine: world.machine.clone(), change: change.into() });
        assert_eq!(world.stale(), expected);
    }
}

#[test]
fn member_reports_again_after_a_resync_or_an_absence() {
    let mut world = World::new(SetSpec::default());
    world.apply_ok(Command::Resync { set: world.set.clone(), machines: Vec::new() });
    assert_eq!(world.stale(), Some(StaleReason::Resync));
    world.report(world.inputs());
    let session = world.state.machine(&world.machine).unwrap().session.unwrap();
    world.apply_ok(Command::EndSession { session });
    assert_eq!(world.stale(), None, "a disconnected member's last report still counts");
    world.open_machine("a");
    assert_eq!(world.stale(), Some(StaleReason::Session));
    world.report(world.inputs());
    assert_eq!(world.stale(), None);
}

#[test]
fn report_of_an_earlier_release_is_trusted() {
    let mut world = World::new(SetSpec::default());
    let sets = vec![(world.set.clone(), 1, SyncState::Applied)];
    world.apply_ok(Command::ReportSync { machine: world.machine.clone(), sets });
    world.policy(SetSpec { overlays: true, ..SetSpec::default() });
    assert_eq!(world.stale(), None);
}
