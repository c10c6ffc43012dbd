//! Catches likely mistakes in a new version or policy, especially those that a script would not notice.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use leaseward_http::model::{ConfigSet, FileChange, FileDiff, MachineList, SetPolicy};
use leaseward_state::config::Manifest;
use leaseward_sync::format::secret::{Key, MORE_BYTES};
use leaseward_sync::member::template::{Filler, Source, check_syntax};
use leaseward_sync::patterns::{IGNORE_FILE, Patterns};
use leaseward_sync::{has_syntax, is_template, is_work_file};

use super::links::{DanglingLinks, Entry};
use super::query::{config_set, listing};
use super::upload::blocking;
use crate::api::not_found_as_none;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;
use crate::session::Session;

/// Paths that a warning names; the others are counted.
const NAMED_MAX: usize = 10;

/// Warns about files that probably should have been excluded.
pub(super) fn warn_about_paths<'a>(set: &str, paths: impl Iterator<Item = &'a str>, ignore: &Patterns) {
    let (mut ignored, mut nested) = (Vec::new(), Vec::new());
    let (mut temporary, no_files) = (Vec::new(), Manifest::default());
    for path in paths {
        if ignore.ignores(path) {
            ignored.push(path);
        }
        if path.strip_suffix(IGNORE_FILE).is_some_and(|above| above.ends_with('/')) {
            nested.push(path);
        }
        if is_work_file(path, &no_files) {
            temporary.push(path);
        }
    }

    if !ignored.is_empty() {
        note!(
            "warning: {set}: files that match `ignore` still go to every member that has no copy of its own: {}; to \
             leave them out, use --exclude or {IGNORE_FILE}",
            format_paths(&ignored)
        );
    }
    if !temporary.is_empty() {
        note!(
            "warning: {set}: an editor or a package manager may not have finished: {}; to leave such files out, use \
             --exclude or {IGNORE_FILE}",
            format_paths(&temporary)
        );
    }
    if !nested.is_empty() {
        note!(
            "warning: {set}: only the top {IGNORE_FILE} is read; move the patterns of {} there",
            format_paths(&nested)
        );
    }
}

/// Warns about templates that members would install as they are. Other programs have `.tmpl` files too, so each path is
/// named only when it is added.
pub(super) async fn warn_about_raw_templates<'a>(session: &Session, set: &str, paths: impl Iterator<Item = &'a str>) {
    let mut raw: Vec<_> = paths.filter(|path| is_template(path)).collect();
    if raw.is_empty() {
        return;
    }
    let Ok(stored) = config_set(session, set).await else { return };
    if let Some(stored) = stored {
        if stored.policy.templates {
            return;
        }
        if stored.version > 0
            && let Ok(newest) = listing(session, set, stored.version).await
        {
            raw.retain(|path| newest.entries.iter().all(|entry| entry.path != *path));
        }
    }
    if !raw.is_empty() {
        note!(
            "warning: {set}: templates are off, so members install these files as they are: {}; to render them: \
             leaseward config policy {set} templates=true",
            format_paths(&raw)
        );
    }
}

/// Warns that these paths are published without their ACLs.
pub(super) fn warn_about_acls(set: &str, paths: &[impl Borrow<str>]) {
    if !paths.is_empty() {
        note!(
            "warning: {set}: ACLs are not published, so only the owner, group and others keep their access: {}; set \
             the ACLs on the members, which keep them",
            format_paths(paths)
        );
    }
}

/// Warns about links that may dangle on members. `source` is the published directory, if it is on this machine. A link
/// that leaves the set may be right, so it is named only if it is among `changes`.
pub(super) fn warn_about_links(
    set: &str,
    (entries, changes): (&[Entry<'_>], &[FileDiff]),
    source: Option<&Path>,
    policy: &SetPolicy,
) {
    let is_changed = |path: &str| changes.binary_search_by(|changed| changed.path.as_str().cmp(path)).is_ok();
    let DanglingLinks { missing, into_source, outside } = DanglingLinks::find(entries, source, policy, &is_changed);
    for (links, problem, fix) in [
        (
            missing,
            "links to paths that are not in the version will dangle",
            "publish the targets, or exclude the links",
        ),
        (into_source, "absolute links into the source dangle on members without that directory", "make them relative"),
        (
            outside,
            "links that leave the set dangle on members without their targets",
            "check that members have them, or publish the targets with --dereference",
        ),
    ] {
        if !links.is_empty() {
            note!("warning: {set}: {problem}: {}; {fix}", format_paths(&links));
        }
    }
}

pub(super) fn format_paths(paths: &[impl Borrow<str>]) -> String {
    let (first, rest) = paths.split_at(paths.len().min(NAMED_MAX));
    let first = first.join(", ");
    if rest.is_empty() { first } else { format!("{first} and {} more", rest.len()) }
}

/// Warns if `members` or `rollout.canary_labels` selects no machine. Says nothing if the machines cannot be listed.
pub(super) async fn warn_about_selectors(session: &Session, set: &str, policy: &SetPolicy) {
    let canaries = &policy.rollout.canary_labels;
    if policy.members.is_empty() && canaries.is_empty() {
        return;
    }
    let Ok(MachineList { mut items, .. }) = session.api.list("/v1/machines").await else { return };
    for (key, selector, noun) in
        [("members", &policy.members, "machine"), ("rollout.canary_labels", canaries, "member")]
    {
        items.retain(|machine| selector.iter().all(|(name, value)| machine.labels.get(name) == Some(value)));
        if items.is_empty() && !selector.is_empty() {
            let labels: Vec<_> = selector.iter().map(|(name, value)| format!("{name}={value}")).collect();
            note!(
                "warning: {set}: `{key}` ({}) matches no {noun}; `leaseward machine get NAME` shows a machine's labels",
                labels.join(", ")
            );
            return;
        }
    }
}

/// Refuses invalid templates, and warns about files that become empty. With `key`, the changes are encrypted already.
pub(super) async fn file_changes(
    session: &Session,
    set: &ConfigSet,
    changes: &[FileChange],
    key: Option<Key>,
) -> Result<(), Diagnostic> {
    let ConfigSet { name, version, policy, .. } = set;
    warn_about_selectors(session, name, policy).await;
    if policy.key.is_some() && key.is_none() {
        // The node refuses plain content, and encrypted content cannot be examined.
        return Ok(());
    }

    // Encryption adds a fixed overhead, also to an empty file.
    let empty = if key.is_some() { MORE_BYTES } else { 0 };
    // The last change of a path counts.
    let mut contents: BTreeMap<_, _> =
        changes.iter().filter_map(|change| Some((&change.path, (content(change)?, &change.mode)))).collect();
    contents.retain(|path, (bytes, _)| bytes.len() as u64 == empty || policy.templates && has_syntax(path));
    if contents.is_empty() {
        return Ok(());
    }

    let current = if *version == 0 { None } else { not_found_as_none(listing(session, name, *version).await)? };
    let current: BTreeMap<_, _> =
        current.iter().flat_map(|list| &list.entries).map(|entry| (&entry.path, entry)).collect();

    let mut templates = Vec::new();
    for (path, (bytes, mode)) in contents {
        let before = current.get(path);
        if bytes.len() as u64 != empty {
            let is_private = mode.as_ref().or_else(|| before?.mode.as_ref()).is_some_and(|mode| mode.ends_with("00"));
            templates.push(Source::new(path, bytes, is_private, key.as_ref()));
        } else if before.is_some_and(|before| before.size > Some(empty)) {
            note!(
                "warning: {name}: empty input replaces the content of {path}; to undo: leaseward config rollback \
                 {name} --to {version}"
            );
        }
    }
    blocking(move || check_syntax(templates, Some(&Filler::this_program()))).await
}

fn content(change: &FileChange) -> Option<Vec<u8>> {
    change.content.clone().map(String::into_bytes).or_else(|| BASE64_STANDARD.decode(change.base64.as_ref()?).ok())
}
