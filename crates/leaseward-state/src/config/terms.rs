//! What decides, beside the number of a version, which files a member has.
//!
//! Must stay true: that a member has a version counts for those who wait only under the terms that hold now, and only if the agent said
//! it whose session is open. Who names no terms, as agents of earlier releases do, is taken at its word.
//! Left out on purpose: rollouts. They go by numbers, for a policy reaches all members at once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::spec::{Layout, SetSpec};
use crate::name::{MachineName, SetName};
use crate::state::{ConfigSet, State};
use crate::token::SessionId;

/// What a member made its files by, and looked at them by.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// [`super::rollout::WantedSet::attempt`].
    pub attempt: u64,
    /// [`SetSpec::layout`].
    pub layout: Layout,
    /// [`SetSpec::overlays`].
    pub overlays: bool,
    /// [`SetSpec::templates`].
    pub templates: bool,
    /// [`SetSpec::owner`].
    pub owner: Option<String>,
    /// [`SetSpec::ignore`].
    pub ignore: Vec<String>,
    /// The labels of the machine; none where no file is made from them.
    pub labels: BTreeMap<String, String>,
}

impl Terms {
    /// Returns the terms of a machine with these labels.
    #[must_use]
    pub fn of(attempt: u64, spec: &SetSpec, labels: &BTreeMap<String, String>) -> Self {
        Self {
            attempt,
            layout: spec.layout,
            overlays: spec.overlays,
            templates: spec.templates,
            owner: spec.owner.clone(),
            ignore: spec.ignore.clone(),
            labels: if spec.overlays || spec.templates { labels.clone() } else { BTreeMap::new() },
        }
    }
}

/// Under what a member said how far it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaidUnder {
    /// The terms that it named.
    pub terms: Terms,
    /// The session that its machine had then.
    pub session: Option<SessionId>,
}

/// Why the last word of a member says nothing of its files now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stale {
    /// An operator has asked it to look at every file since.
    Resync,
    /// The policy or its labels make other files of a version since.
    Terms,
    /// Its machine was away since.
    Session,
}

impl State {
    /// Returns why what a member said last of a set is out of date; `None` if it is not, or if nobody can tell.
    #[must_use]
    pub fn stale(&self, set_name: &SetName, set: &ConfigSet, name: &MachineName) -> Option<Stale> {
        let machine = self.machine(name)?;
        let said = self.syncs.get(&(set_name.clone(), name.clone()))?.under.as_ref()?;
        let now = Terms::of(set.attempt_of(name), &set.spec, &machine.profile.labels);
        if said.terms.attempt != now.attempt {
            Some(Stale::Resync)
        } else if said.terms != now {
            Some(Stale::Terms)
        } else {
            (machine.session.is_some() && said.session != machine.session).then_some(Stale::Session)
        }
    }
}
