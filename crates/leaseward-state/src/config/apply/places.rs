//! Records where machines keep their config sets, and finds the members that keep a set in the wrong place.
//!
//! Invariants:
//! - A machine that has not reported, such as one of an earlier release, is never misplaced, and makes no other so.
//! - A report lasts until the next one, so that a machine that is down still counts.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::{Outcome, Reply};
use crate::config::places::{ReportPlaces, SetPlaces};
use crate::config::set::ConfigSet;
use crate::limits::SPEC_BYTES_MAX;
use crate::name::{MachineName, SetName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::state::State;

impl DocRow for SetPlaces {
    const TABLE: &str = "set_places";
    type Key = MachineName;
}

pub(crate) fn report_places(state: &mut State, report: &ReportPlaces) -> Outcome {
    let ReportPlaces { machine, session, places } = report;
    let bytes: usize = places.targets.iter().map(|(set, path)| set.as_str().len() + path.len()).sum();
    if places.config_dir.len() + bytes > SPEC_BYTES_MAX {
        return Err(Refusal::Invalid(format!("a machine's config targets must total at most {SPEC_BYTES_MAX} bytes")));
    }
    if state.machine(machine).and_then(|machine| machine.session) != Some(*session) {
        return Err(Refusal::NoSession { session: *session });
    }
    state.config.places.set(machine, places.clone());
    Ok(Reply::Done)
}

impl State {
    /// Returns the members that probably lack the set's target, so that their programs read other files. Each comes with
    /// a description for the operator.
    ///
    /// Such a member has no target while another has one, or keeps the set among the agent's data while another has
    /// chosen a parent. A member whose directory has the same path as one of theirs is not misplaced, and neither is any
    /// member of a set whose policy names its directory.
    #[must_use]
    pub fn misplaced_members<'a>(&'a self, name: &'a SetName, set: &'a ConfigSet) -> BTreeMap<&'a MachineName, String> {
        if self.set_directory(name).is_some() {
            return BTreeMap::new();
        }
        let reported = |(machine, _)| Some((machine, &**self.config.places.get(machine)?));
        let members: Vec<(&MachineName, &SetPlaces)> = self.members_of(name, set).filter_map(reported).collect();

        let has_target = |places: &SetPlaces| places.targets.contains_key(name);
        let needs_target = members.iter().any(|(_, places)| has_target(places));
        let is_placed = |places: &SetPlaces| if needs_target { has_target(places) } else { places.is_chosen };
        let (placed, others): (Vec<_>, Vec<_>) = members.into_iter().partition(|(_, places)| is_placed(places));
        let Some((example, example_places)) = placed.first().filter(|_| !others.is_empty()) else {
            return BTreeMap::new();
        };

        let expected: BTreeSet<_> = placed.iter().map(|(_, places)| places.directory(name)).collect();
        let describe = |(machine, places): (&'a MachineName, &SetPlaces)| {
            let (actual, usual) = (places.directory(name), example_places.directory(name));
            let text = format!(
                "keeps the set in {}, but {example} in {}: add it to machine.targets, or limit the set's `members`",
                actual.display(),
                usual.display()
            );
            (!expected.contains(&actual)).then_some((machine, text))
        };
        others.into_iter().filter_map(describe).collect()
    }
}
