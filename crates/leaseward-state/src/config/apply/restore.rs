//! Gives each config set of a restored cluster a version above any that its members may have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::retention::prune_versions;
use crate::config::Version;
use crate::config::rollout::Rollout;
use crate::config::set::ConfigSet;
use crate::event::Event;
use crate::limits::RESTORE_SKIPPED_VERSIONS;
use crate::state::State;
use crate::table::Table;
use crate::token::{Revision, UnixMillis};

/// The author of a restored cluster's initial versions.
const AUTHOR: &str = "leaseward backup restore";

pub(super) fn restore_sets(state: &mut State, backup: &State, events: &mut Vec<Event>) {
    let revision = state.revision();
    let generations = u64::from(state.generation().0 - backup.generation().0);
    // The members' reports describe the previous generation.
    state.config.syncs = Table::default();

    let sets: Vec<_> = state.sets().map(|(name, set)| (name.clone(), set.clone())).collect();
    for (name, mut set) in sets {
        // A rollout that was in progress is abandoned: its version may have turned out to be bad after the backup.
        let common = backup.fallback_version(&name, &set, set.settled()).unwrap_or_else(|| set.settled());
        if let Some(number) =
            add_restored_version(&mut set, common, generations, backup.revision(), revision, state.now())
        {
            prune_versions(state, &name, &mut set);
            let message = set.newest().map(|newest| newest.message.clone()).unwrap_or_default();
            events.push(Event::SetPublished { set: name.clone(), version: number, author: AUTHOR.to_owned(), message });
        }
        set.modified = revision;
        state.config.sets.all.insert(name, set);
    }

    state.config.count_bytes();
}

/// Adds a version with the content of `common`, or else of the newest version, numbered above any that members may
/// have. Returns its number, or `None` if the set has no version.
fn add_restored_version(
    set: &mut ConfigSet,
    common: u64,
    generations: u64,
    from: Revision,
    revision: Revision,
    now: UnixMillis,
) -> Option<u64> {
    let version = set.versions.get(&common).or_else(|| set.versions.get(&set.head))?;
    let number = set.head + generations * RESTORE_SKIPPED_VERSIONS;
    let next = Version {
        number,
        parent: version.number,
        author: AUTHOR.to_owned(),
        message: format!("v{} restored from the backup of revision {from}", version.number),
        at: now,
        revision,
        delta: None,
        ..Version::clone(version)
    };

    // If no member had a version yet, an operator must review the rollout first.
    set.rollout = set.rollout.take().filter(|rollout| rollout.base == 0).map(|_| {
        Arc::new(Rollout {
            version: number,
            base: 0,
            kept: BTreeMap::new(),
            released: BTreeSet::new(),
            forgiven: BTreeSet::new(),
            halted: Some("the cluster was restored from a backup during the rollout".into()),
            stepped_at: now,
            stepped: revision,
        })
    });

    // The backup holds the full content of these versions.
    let versions = set.versions.iter().map(|(number, version)| {
        let version = match version.delta {
            None => Arc::clone(version),
            Some(_) => Arc::new(Version { delta: None, ..Version::clone(version) }),
        };
        (*number, version)
    });
    set.versions = versions.collect();

    set.versions.insert(number, Arc::new(next));
    set.head = number;
    Some(number)
}
