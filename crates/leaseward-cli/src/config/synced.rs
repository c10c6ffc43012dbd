//! The condition `config/SET=synced[@VERSION]` of `leaseward wait`.
//!
//! Invariant: the condition never holds for a version that was rolled back.

use std::collections::BTreeSet;

use leaseward_http::model::{ConfigDiff, ConfigSet, ConfigVersion, ConfigVersionList, MemberSyncList, SyncPhase};
use leaseward_state::Code;

use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::session::Session;

/// Parses `synced[@VERSION]`. `Some(None)` means the newest version, and `None` an invalid condition.
pub(crate) fn parse_condition(state: &str) -> Option<Option<u64>> {
    match state.strip_prefix("synced")? {
        "" => Some(None),
        version => {
            let version = version.strip_prefix('@')?;
            crate::value::version(version).ok().map(Some)
        }
    }
}

pub(crate) async fn is_synced(session: &Session, name: &str, requested: Option<u64>) -> Result<bool, Diagnostic> {
    let api = &session.api;
    // The members are read first, so that a rollback after their reports is noticed.
    let members = not_found_as_none(api.list::<MemberSyncList>(Route::set(name)?.then("members")).await)?;
    let (Some(members), Some(set)) = (members, not_found_as_none(api.get::<ConfigSet>(Route::set(name)?).await)?)
    else {
        return Ok(false);
    };
    if let Some((version, reason)) = find_rollback(session, &set, requested).await? {
        let newest = set.version;
        return Err(Diagnostic::new(Code::RolledBack, format!("{name} v{version} was rolled back"))
            .cause(reason)
            .hint(format!("leaseward config history {name}            show the current version and its reason"))
            .hint(format!("leaseward wait config/{name}=synced@{newest}      wait for the restored content")));
    }
    Ok(is_live(&members, requested))
}

/// Adds the set's status to a timeout error.
pub(crate) async fn with_reason(session: &Session, name: &str, timeout: Diagnostic) -> Diagnostic {
    let request = async { not_found_as_none(session.api.get::<ConfigSet>(Route::set(name)?).await) };
    let reason = match request.await {
        Ok(Some(set)) if set.members == 0 => "the set has no members".to_owned(),
        Ok(Some(set)) if set.pins.iter().any(|pin| pin.machine.is_none()) => {
            format!("every member is pinned; to unpin them: leaseward config unpin {name}")
        }
        Ok(Some(set)) => format!("{} of its {} members are in sync with v{}", set.in_sync, set.members, set.version),
        Ok(None) => return timeout.cause("the set does not exist"),
        Err(_) => return timeout,
    };
    timeout.cause(reason).hint(format!("leaseward explain config/{name}      show which members are behind, and why"))
}

/// Returns the awaited version and the reason, if it was rolled back.
pub(crate) async fn find_rollback(
    session: &Session,
    set: &ConfigSet,
    requested: Option<u64>,
) -> Result<Option<(u64, String)>, Diagnostic> {
    let versions = match requested.is_some_and(|requested| requested < set.version) {
        true => session.api.list::<ConfigVersionList>(Route::set(&set.name)?.then("versions")).await?.items,
        false => Vec::new(),
    };
    let Some((version, reason)) = rolled_back(set, &versions, requested) else { return Ok(None) };
    let is_bad = set.taken_back.iter().any(|bad| bad.version == version);
    // An unrelated change, such as toggling a flag, may reproduce an earlier tree by chance.
    if let Some(entry) = versions.iter().find(|entry| entry.version == version && !is_bad)
        && let Ok(changed_by_version) = changed_paths(session, set, entry.parent, version).await
        && !changed_by_version.is_empty()
        && changed_by_version.is_disjoint(&changed_paths(session, set, version, set.version).await?)
    {
        return Ok(None);
    }
    Ok(Some((version, reason)))
}

/// Returns the paths that two versions differ in.
async fn changed_paths(session: &Session, set: &ConfigSet, from: u64, to: u64) -> Result<BTreeSet<String>, Diagnostic> {
    let route = Route::set(&set.name)?.then("diff").with("from", from).with("to", to);
    Ok(session.api.get::<ConfigDiff>(route).await?.files.into_iter().map(|file| file.path).collect())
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

/// Returns whether every connected, unpinned member has the version. The others catch up when they reconnect or are
/// unpinned.
fn is_live(members: &MemberSyncList, requested: Option<u64>) -> bool {
    let mut live = members.items.iter().filter(|member| member.connected && !member.pinned).peekable();
    live.peek().is_some()
        && live.all(|member| {
            member.phase == SyncPhase::Applied
                && requested.map_or(member.applied == members.version, |requested| member.applied >= requested)
        })
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a set whose versions have these contents, starting at v1. The `bad` versions were rolled back.
    pub(in crate::config) fn set(contents: &[&str], bad: &[u64]) -> (ConfigSet, Vec<ConfigVersion>) {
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
    fn wait_fails_for_a_rolled_back_version() {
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
    fn wait_fails_for_a_version_lost_in_a_restore() {
        let (mut set, mut versions) = set(&["a", "b", "b"], &[]);
        (set.version, versions[0].version) = (1_000_002, 1_000_002);
        for (requested, is_lost) in [(1, false), (2, false), (3, true), (777, true), (1_000_002, false)] {
            assert_eq!(rolled_back(&set, &versions, Some(requested)).is_some(), is_lost, "v{requested}");
        }
    }

    #[test]
    fn version_prefix_is_optional() {
        assert_eq!(parse_condition("synced"), Some(None));
        assert_eq!([parse_condition("synced@7"), parse_condition("synced@v7")], [Some(Some(7)); 2]);
        for bad in ["live", "synced@", "synced7", "synced@x", "synced@-1"] {
            assert_eq!(parse_condition(bad), None, "{bad}");
        }
    }
}
