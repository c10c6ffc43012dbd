//! Checks config convergence: members hold only complete, published versions, never go back to an older one, and end on
//! the newest.
//!
//! Observations come from reading files on disk as an application would, not from the cluster.

use std::collections::BTreeMap;

use super::watch::Event;

/// The contents of a member's tree, as read at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeObservation {
    /// The member.
    pub member: String,
    /// The set.
    pub set: String,
    /// When it was read.
    pub at: u64,
    /// The versions that its files claim. More than one means that the tree is torn.
    pub values: Vec<String>,
}

/// A rollback of a member's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskRollback {
    /// The member.
    pub member: String,
    /// Every version that readers saw before this time was durable, and survives.
    pub durable_until: u64,
    /// When that began.
    pub from: u64,
    /// When it was over.
    pub to: u64,
}

/// Returns the anomalies. With `healed`, each of these members must have the newest version in the end.
#[must_use]
pub fn check(
    observations: &[TreeObservation],
    event_history: &[Event],
    rollbacks: &[DiskRollback],
    members: &[String],
    healed: Option<&str>,
) -> Vec<String> {
    let mut violations = Vec::new();
    let published: BTreeMap<(&str, &str), u64> =
        event_history.iter().map(|event| ((event.set.as_str(), event.value.as_str()), event.version)).collect();
    let mut order: Vec<&TreeObservation> = observations.iter().collect();
    order.sort_by_key(|observations| observations.at);
    let mut current_versions: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    // When each member was seen with each version first, since its disk went back last.
    let mut since: BTreeMap<(&str, &str), Vec<(u64, u64)>> = BTreeMap::new();
    for TreeObservation { member, set, at, values } in order {
        let [value] = &values[..] else {
            violations.push(format!("{member} had a torn tree of {set} at {at}: {values:?}"));
            continue;
        };
        let Some(version) = published.get(&(set.as_str(), value.as_str())) else {
            violations.push(format!("{member} had {value} in {set}, which was never published, at {at}"));
            continue;
        };
        let before = current_versions.insert((member, set), *version).unwrap_or(0);
        let firsts = since.entry((member, set)).or_default();
        if before > *version {
            // Its disk was rolled back and lost what was not durable, which no program can detect.
            let explains_regression = |rollback: &DiskRollback| {
                let durable = firsts
                    .iter()
                    .filter(|(first, _)| *first < rollback.durable_until)
                    .map(|(_, version)| *version)
                    .max();
                rollback.member == *member
                    && (rollback.from..=rollback.to).contains(at)
                    && durable.unwrap_or(0) <= *version
            };
            if !rollbacks.iter().any(explains_regression) {
                violations.push(format!("{member} went back from v{before} to v{version} of {set}, at {at}"));
            }
            firsts.clear();
        }
        if firsts.last().is_none_or(|(_, last)| last != version) {
            firsts.push((*at, *version));
        }
    }
    let Some(set) = healed else { return violations };
    let newest = event_history.iter().filter(|event| event.set == set).map(|event| event.version).max().unwrap_or(0);
    for member in members {
        let last = current_versions.get(&(member.as_str(), set)).copied().unwrap_or(0);
        if last != newest {
            violations.push(format!("{member} ended at v{last} of {set}; the newest is v{newest}"));
        }
    }
    violations
}
