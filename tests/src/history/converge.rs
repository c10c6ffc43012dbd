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
pub struct Relapse {
    /// The member.
    pub member: String,
    /// What readers had seen before this moment was durable, and stays.
    pub kept: u64,
    /// When that began.
    pub from: u64,
    /// When it was over.
    pub to: u64,
}

/// Returns the anomalies. With `healed`, each of these members must have the newest version in the end.
#[must_use]
pub fn check(
    seen: &[TreeObservation],
    ledger: &[Event],
    relapses: &[Relapse],
    members: &[String],
    healed: Option<&str>,
) -> Vec<String> {
    let mut wrong = Vec::new();
    let published: BTreeMap<(&str, &str), u64> =
        ledger.iter().map(|event| ((event.set.as_str(), event.value.as_str()), event.version)).collect();
    let mut order: Vec<&TreeObservation> = seen.iter().collect();
    order.sort_by_key(|seen| seen.at);
    let mut has: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    // When each member was seen with each version first, since its disk went back last.
    let mut since: BTreeMap<(&str, &str), Vec<(u64, u64)>> = BTreeMap::new();
    for TreeObservation { member, set, at, values } in order {
        let [value] = &values[..] else {
            wrong.push(format!("{member} had a torn tree of {set} at {at}: {values:?}"));
            continue;
        };
        let Some(version) = published.get(&(set.as_str(), value.as_str())) else {
            wrong.push(format!("{member} had {value} in {set}, which was never published, at {at}"));
            continue;
        };
        let before = has.insert((member, set), *version).unwrap_or(0);
        let firsts = since.entry((member, set)).or_default();
        if before > *version {
            // Its disk was rolled back and lost what was not durable, which no program can detect.
            let is_disks = |relapse: &Relapse| {
                let durable =
                    firsts.iter().filter(|(first, _)| *first < relapse.kept).map(|(_, version)| *version).max();
                relapse.member == *member
                    && (relapse.from..=relapse.to).contains(at)
                    && durable.unwrap_or(0) <= *version
            };
            if !relapses.iter().any(is_disks) {
                wrong.push(format!("{member} went back from v{before} to v{version} of {set}, at {at}"));
            }
            firsts.clear();
        }
        if firsts.last().is_none_or(|(_, last)| last != version) {
            firsts.push((*at, *version));
        }
    }
    let Some(set) = healed else { return wrong };
    let newest = ledger.iter().filter(|event| event.set == set).map(|event| event.version).max().unwrap_or(0);
    for member in members {
        let last = has.get(&(member.as_str(), set)).copied().unwrap_or(0);
        if last != newest {
            wrong.push(format!("{member} ended at v{last} of {set}; the newest is v{newest}"));
        }
    }
    wrong
}
