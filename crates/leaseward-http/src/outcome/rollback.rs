//! Recognises that a version of a config set was undone: by its rollout, by an operator, or by a restore.

use std::collections::BTreeSet;

use crate::model::{ConfigSet, ConfigVersion, FileDiff};

/// Returns the version and the reason, if it was rolled back. `requested` defaults to the last one that was published.
///
/// `versions` are the set's, and matter only if `requested` is not the newest. `diff` compares two of them.
///
/// # Errors
/// If `diff` fails for the newest version.
pub async fn find<E, F: Future<Output = Result<Vec<FileDiff>, E>>>(
    set: &ConfigSet,
    versions: &[ConfigVersion],
    requested: Option<u64>,
    diff: impl Fn(u64, u64) -> F,
) -> Result<Option<(u64, String)>, E> {
    let Some((version, reason)) = rolled_back(set, versions, requested) else { return Ok(None) };
    let is_bad = set.taken_back.iter().any(|bad| bad.version == version);
    let Some(entry) = versions.iter().find(|entry| entry.version == version && !is_bad) else {
        return Ok(Some((version, reason)));
    };

    // An unrelated change, such as toggling a flag, may reproduce an earlier tree by chance.
    let paths = |files: Vec<FileDiff>| files.into_iter().map(|file| file.path).collect::<BTreeSet<_>>();
    let own = paths(diff(entry.parent, version).await.unwrap_or_default());
    let is_intact = !own.is_empty() && own.is_disjoint(&paths(diff(version, set.version).await?));
    Ok((!is_intact).then_some((version, reason)))
}

fn rolled_back(set: &ConfigSet, versions: &[ConfigVersion], requested: Option<u64>) -> Option<(u64, String)> {
    let version = match requested {
        Some(version) => version,
        // If the newest version is an automatic rollback, its parent is the version that was published.
        None => set.newest.as_ref()?.parent,
    };
    if let Some(bad) = set.taken_back.iter().find(|bad| bad.version == version) {
        return Some((version, bad.why.clone()));
    }
    // An operator's rollback is the desired content, unless the wait names another version.
    requested?;
    if let Some(successor) = versions.iter().find(|entry| entry.parent < version && version < entry.version) {
        let cause =
            if successor.parent == 0 { "the set was recreated" } else { "the cluster was restored from a backup" };
        return Some((version, format!("{cause}, and v{} is not based on this version", successor.version)));
    }
    let content = &versions.iter().find(|entry| entry.version == version)?.manifest;
    let older = |later: &&ConfigVersion| {
        let is_same = |entry: &ConfigVersion| entry.version < version && entry.manifest == later.manifest;
        later.version > version && later.manifest != *content && versions.iter().any(is_same)
    };
    let rollback = versions.iter().find(older)?;
    Some((
        version,
        format!(
            "{} published v{}, which restores earlier content: {}",
            rollback.author, rollback.version, rollback.message
        ),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a set whose versions have these contents, starting at v1. The `bad` versions were rolled back.
    fn set(contents: &[&str], bad: &[u64]) -> (ConfigSet, Vec<ConfigVersion>) {
        let version = |(i, content): (usize, &&str)| {
            json!({
                "set": "app", "version": i + 1, "parent": i, "manifest": content, "files": 1, "bytes": 1,
                "author": "ann", "message": "m", "at": "2026-01-01T00:00:00Z", "revision": "7",
            })
        };
        let versions: Vec<Value> = contents.iter().enumerate().map(version).rev().collect();
        let bad: Vec<Value> = bad.iter().map(|bad| json!({ "version": bad, "why": "m1 refused it" })).collect();
        let set = json!({
            "name": "app", "version": contents.len(), "newest": versions.first(), "versions_kept": contents.len(),
            "in_sync": 0, "members": 0, "policy": {}, "policy_version": 0, "taken_back": bad, "created": "1",
            "modified": "7",
        });
        (serde_json::from_value(set).unwrap(), serde_json::from_value(versions.into()).unwrap())
    }

    fn rolled_back_version(contents: &[&str], bad: &[u64], requested: Option<u64>) -> Option<u64> {
        let (set, versions) = set(contents, bad);
        rolled_back(&set, &versions, requested).map(|(version, _)| version)
    }

    #[test]
    fn rolled_back_version_is_recognised() {
        // v3 is the rollback of v2.
        for (requested, failed) in
            [(None, Some(2)), (Some(2), Some(2)), (Some(3), None), (Some(1), None), (Some(4), None)]
        {
            assert_eq!(rolled_back_version(&["a", "b", "a"], &[2], requested), failed, "{requested:?}");
        }
        // Another version was published after the rollback.
        assert_eq!(rolled_back_version(&["a", "b", "a", "c"], &[2], None), None);
        // An operator restored earlier content, which is now the desired content.
        assert_eq!(rolled_back_version(&["a", "b", "a"], &[], None), None);
        assert_eq!(rolled_back_version(&["a", "b", "a"], &[], Some(2)), Some(2));
        // The later version builds on the awaited one, or repeats it.
        assert_eq!(rolled_back_version(&["a", "b", "c"], &[], Some(2)), None);
        assert_eq!(rolled_back_version(&["a", "b", "b"], &[], Some(2)), None);
        assert_eq!(rolled_back_version(&["a", "b", "a", "a"], &[], Some(3)), None);
        assert_eq!(rolled_back_version(&[], &[], None), None);
    }

    #[test]
    fn version_lost_in_a_restore_counts_as_rolled_back() {
        let (mut set, mut versions) = set(&["a", "b", "b"], &[]);
        (set.version, versions[0].version) = (1_000_002, 1_000_002);
        for (requested, is_lost) in [(1, false), (2, false), (3, true), (777, true), (1_000_002, false)] {
            assert_eq!(rolled_back(&set, &versions, Some(requested)).is_some(), is_lost, "v{requested}");
        }
    }
}
