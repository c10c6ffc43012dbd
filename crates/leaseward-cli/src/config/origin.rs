//! Keeps a publish from undoing a version that its source does not have.
//!
//! Invariants:
//! - A member's directory or a pulled copy is committed only on the version that was checked here.
//! - A directory that records no version, such as a pipeline's checkout, is never refused as stale.

use std::path::{Path, PathBuf};

use leaseward_http::model::{ConfigSet, ConfigVersion, ConfigVersionList};
use leaseward_state::Code;
use leaseward_sync::{Origin, ReplacedTree};

use super::checks::format_paths;
use super::query::config_set;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::shell_word;
use crate::output::printer::note;
use crate::session::Session;

fn cache() -> Option<PathBuf> {
    Some(crate::value::user_directory("XDG_CACHE_HOME", ".cache")?.join("leaseward/origins"))
}

/// Returns the version of this cluster's set that `dir` came from. Call it before the files are read, because a member
/// may replace them meanwhile.
pub(super) async fn of(session: &Session, set: &str, dir: &Path) -> Option<Origin> {
    let records = Origin::all(dir, set, cache().as_deref());
    if records.is_empty() { None } else { Origin::newest(records, session.api.lineage().await) }
}

/// Records that `dir` has the files of a version.
pub(super) fn record(dir: &Path, origin: &Origin) {
    if let Err(error) = origin.record_for_copy(dir, cache().as_deref()) {
        let (dir, version) = (dir.display(), origin.version);
        note!("warning: cannot record that {dir} has v{version}: {error}; publish it with --if-version {version}");
    }
}

/// Returns the newest version, if `manifest` from the directory `source` may replace it.
///
/// # Errors
/// LW0412 if that would undo a change which the directory never had.
pub(super) async fn parent(
    session: &Session,
    source: &Path,
    origin: &Origin,
    manifest: &str,
) -> Result<u64, Diagnostic> {
    let Some(set @ ConfigSet { newest: Some(_), .. }) = config_set(session, &origin.set).await? else { return Ok(0) };
    if set.version == origin.version || set.newest.as_ref().is_some_and(|newest| newest.manifest == manifest) {
        return Ok(set.version);
    }
    let versions: ConfigVersionList = session.api.list(Route::set(&set.name)?.then("versions")).await?;
    if has_seen(origin.version, &set, &versions.items) {
        return Ok(set.version);
    }

    let source = source.display();
    let message = match origin.version {
        0 => format!("{source} is the directory of a member that has no version of {}", set.name),
        version => format!("{source} has {} v{version}, which is no longer the newest version", set.name),
    };
    let stale = Diagnostic::new(Code::VersionConflict, format!("{message}; nothing was published"));
    Err(with_newest(stale, &set, origin.version))
}

/// Returns whether the newest version holds no change that a directory at version `origin` has not seen: it has the same
/// content, or is the automatic rollback of that version.
fn has_seen(origin: u64, set: &ConfigSet, versions: &[ConfigVersion]) -> bool {
    let Some(newest) = &set.newest else { return true };
    let content = |number: u64| versions.iter().find(|kept| kept.version == number).map(|kept| &kept.manifest);
    let was_rolled_back = set.taken_back.iter().any(|bad| bad.version == origin);
    content(origin) == Some(&newest.manifest)
        || was_rolled_back && (newest.parent == origin || content(origin + 1) == Some(&newest.manifest))
}

/// Names the other author in the error of a publish that was based on the version `parent`.
pub(super) async fn explain_conflict(
    session: &Session,
    set: &str,
    parent: Option<u64>,
    error: Diagnostic,
) -> Diagnostic {
    if error.code != Code::VersionConflict {
        return error;
    }
    match (config_set(session, set).await, parent) {
        (Ok(Some(set)), Some(parent)) if set.version != parent => with_newest(error, &set, parent),
        _ => error,
    }
}

fn with_newest(error: Diagnostic, set: &ConfigSet, parent: u64) -> Diagnostic {
    let Some(ConfigVersion { version, author, at, message, .. }) = &set.newest else { return error };
    let message = if message.is_empty() { String::new() } else { format!(" ({message})") };
    error
        .cause(format!("{author} published v{version} at {at}{message}, and this publish would undo it"))
        .hint(format!("leaseward config diff {} {parent}      show what has changed since", set.name))
        .hint(format!("--if-version {version}      replace v{version} anyway; with --also, write SET@{version}=DIR"))
}

fn replaced_tree_at(path: &Path) -> Option<ReplacedTree> {
    // Only the agent's user can resolve a path through a replaced tree, but any process knows its own directory.
    ReplacedTree::containing(&path.canonicalize().or_else(|_| std::path::absolute(path)).ok()?)
}

/// Refuses to publish `source` if it is in a tree that a version has replaced, or if the user has edited such a tree
/// instead of it.
pub(super) fn refuse_replaced_tree(source: &Path) -> Result<(), Diagnostic> {
    let refuse = |message: String, target: &Path| {
        let cd = format!("cd {}", shell_word(target.display().to_string()));
        Err(Diagnostic::new(Code::BadValue, format!("{message}; nothing was published"))
            .cause("a new version replaces the whole directory, and a shell stays in the old one")
            .hint(format!("{cd}      enter the current version, after copying your edits there")))
    };
    let current = std::env::current_dir().ok().and_then(|dir| ReplacedTree::containing(&dir));
    let Some(tree) = current else { return Ok(()) };
    let target = tree.target.display();

    if replaced_tree_at(source).as_ref() == Some(&tree) {
        return refuse(format!("{} is an old version of {target}", source.display()), &tree.target);
    }
    if source.canonicalize().is_ok_and(|source| source == tree.target) {
        let old = format!("the working directory is an old version of {target}");
        match tree.edits() {
            Some(edits) if edits.is_empty() => note!("warning: {old}; run `cd {target}` before you edit a file"),
            Some(edits) => {
                return refuse(format!("{old}, and only it has the edits of {}", format_paths(&edits)), &tree.target);
            }
            None => return refuse(format!("{old}, so edits made here are not in the source"), &tree.target),
        }
    }
    Ok(())
}

/// Warns that a file is read from a tree that a version has replaced.
pub(super) fn warn_if_in_replaced_tree(file: &Path) {
    if let Some(ReplacedTree { target, .. }) = replaced_tree_at(file) {
        let (file, target) = (file.display(), target.display());
        note!("warning: {file} is in an old version of {target}, and may lack later changes; run `cd {target}`");
    }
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

    #[test]
    fn directory_is_stale_unless_it_has_seen_the_newest_content() {
        let is_stale = |origin, contents: &[&str], bad: &[u64]| {
            let (set, versions) = set(contents, bad);
            !has_seen(origin, &set, &versions)
        };
        assert!(is_stale(1, &["a", "b"], &[]));
        assert!(is_stale(0, &["a"], &[]), "a rebuilt member");
        assert!(!is_stale(1, &["a", "b", "a"], &[2]), "another author's version was rolled back");
        assert!(!is_stale(2, &["a", "b", "a"], &[2]), "the directory's own version was rolled back");
        assert!(is_stale(2, &["a", "b", "a"], &[]), "an operator has undone it on purpose");
        assert!(is_stale(2, &["a", "b", "a", "c"], &[2]));
    }
}
