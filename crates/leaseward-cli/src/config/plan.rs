//! Previews what a publish would change, and asks for confirmation.
//!
//! Invariant: without a terminal there is no prompt, and the preview is computed only for a dry run.

use std::cmp::Ordering;
use std::io::{IsTerminal as _, stdin};

use leaseward_http::internal::{ConfigSet, SetHookFile, SetPolicy};
use leaseward_http::model::{FileEntry, FileKind, MemberSync, MemberSyncList, SyncPhase};
use leaseward_state::Code;
use leaseward_state::config::{Manifest, ManifestEntry, ManifestNode};
use leaseward_state::text::counted;

use super::query::listing;
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::escape::shell_word;
use crate::output::printer::note;
use crate::session::Session;

/// The number of paths that are listed. The others are counted.
const NAMED_MAX: usize = 20;

/// Shows the changes and the rollout that publishing this tree causes, and asks for confirmation unless this is a dry
/// run.
pub(super) async fn confirm(
    session: &Session,
    set: &str,
    next: &Manifest,
    policy: &SetPolicy,
) -> Result<(), Diagnostic> {
    let is_dry_run = session.api.is_dry_run();
    if !is_dry_run && (session.global.yes || !stdin().is_terminal()) {
        return Ok(());
    }
    let version = match session.api.get::<ConfigSet>(Route::set(set)?).await {
        Ok(found) => found.version,
        Err(error) if error.code == Code::NotFound => 0,
        Err(error) => return Err(error),
    };
    let now = if version == 0 { Vec::new() } else { listing(session, set, version).await?.entries };
    let mut summary = plan_lines(set, version, &changes(&now, next), policy);
    if let Some(members) =
        not_found_as_none(session.api.list::<MemberSyncList>(Route::set(set)?.then("members")).await)?
    {
        summary.extend(edits_lost(&members.items));
    }
    // The prompt prints the last line.
    let last = summary.pop().unwrap_or_default();
    summary.iter().for_each(|line| note!("{line}"));
    if is_dry_run {
        note!("{last}");
        return Ok(());
    }
    session.confirm(&last)
}

/// Returns a line that names the members whose drifted files the version overwrites, if any.
fn edits_lost(members: &[MemberSync]) -> Option<String> {
    let drifted = members.iter().filter(|member| member.phase == SyncPhase::Drifted && !member.pinned);
    let names: Vec<&str> = drifted.map(|member| member.machine.as_str()).collect();
    let more = if names.len() > NAMED_MAX { format!(" and {} more", names.len() - NAMED_MAX) } else { String::new() };
    let named = names[..names.len().min(NAMED_MAX)].join(", ");
    (!names.is_empty()).then(|| format!("This overwrites local changes on {named}{more}"))
}

/// Returns the differing paths in order, each with A, M or D as in `config diff`. Both inputs must be sorted.
fn changes<'a>(now: &'a [FileEntry], next: &'a Manifest) -> Vec<(char, &'a str)> {
    let (mut old, mut new) = (now.iter().peekable(), next.entries.iter().peekable());
    let mut found = Vec::new();
    loop {
        let order = match (old.peek(), new.peek()) {
            (None, None) => return found,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(old), Some(new)) => old.path.cmp(&new.path),
        };
        let before = if order.is_le() { old.next() } else { None };
        let after = if order.is_ge() { new.next() } else { None };
        match (before, after) {
            (Some(before), None) => found.push(('D', before.path.as_str())),
            (None, Some(after)) => found.push(('A', after.path.as_str())),
            (Some(before), Some(after)) if !is_same(before, after) => found.push(('M', after.path.as_str())),
            _ => {}
        }
    }
}

fn is_same(before: &FileEntry, after: &ManifestEntry) -> bool {
    let has_mode = |mode: u32| before.mode.as_deref() == Some(format!("{mode:o}").as_str());
    match &after.node {
        ManifestNode::Directory { mode } => before.kind == FileKind::Directory && has_mode(*mode),
        ManifestNode::File { mode, digest, .. } => {
            before.kind == FileKind::File && has_mode(*mode) && before.digest.as_deref() == Some(&digest.to_string())
        }
        ManifestNode::Symlink { target } => {
            before.kind == FileKind::Symlink && before.target.as_deref() == Some(target.as_str())
        }
    }
}

fn plan_lines(set: &str, version: u64, changes: &[(char, &str)], policy: &SetPolicy) -> Vec<String> {
    let count = |kind: char| changes.iter().filter(|(change, _)| *change == kind).count();
    let summary = match version {
        0 => format!("first version of {set}: {}", counted(changes.len(), "path")),
        _ => format!(
            "{set} v{version} → v{}: {} changed, {} added, {} removed",
            version + 1,
            count('M'),
            count('A'),
            count('D')
        ),
    };

    let mut lines = vec![summary];
    for (kind, path) in changes.iter().take(NAMED_MAX) {
        lines.push(format!("  {kind} {path}"));
    }
    if changes.len() > NAMED_MAX {
        lines.push(format!("  and {} more", changes.len() - NAMED_MAX));
    }

    let runs = |hook: &SetHookFile| {
        let mut action = hook.action();
        action.argv = hook.command.iter().map(shell_word).collect();
        action.user.as_ref().map_or_else(|| action.to_string(), |user| format!("{action} (as {user})"))
    };
    if let Some(check) = &policy.check {
        lines.push(format!("Check command on each member: {}", runs(check)));
    }
    if let Some(reload) = &policy.reload {
        lines.push(format!("Reload command on each member: {}", runs(reload)));
    }

    let rollout = &policy.rollout;
    let steps = [
        (rollout.staged, "staged on all members before switching".to_owned()),
        (rollout.canaries > 0, format!("canaries first: {}", rollout.canaries)),
        (rollout.max_unavailable > 0, format!("members at a time: {}", rollout.max_unavailable)),
    ];
    let steps: Vec<_> = steps.into_iter().filter_map(|(applies, step)| applies.then_some(step)).collect();
    if !steps.is_empty() {
        lines.push(format!("Rollout: {}; stops at failure {}", steps.join(", "), rollout.max_failed + 1));
    }
    lines
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use leaseward_state::config::Digest;

    use super::*;

    fn file(path: &str, digest: u8) -> ManifestEntry {
        let node = ManifestNode::File { mode: 0o644, size: 1, digest: Digest([digest; 32]), chunks: Vec::new() };
        ManifestEntry { path: path.into(), node }
    }

    fn entry(path: &str, kind: FileKind, mode: &str, digest: Option<u8>) -> FileEntry {
        let (mode, digest) = (Some(mode.to_owned()), digest.map(|digest| Digest([digest; 32]).to_string()));
        FileEntry { path: path.into(), kind, mode, size: None, digest, target: None, xattrs: None }
    }

    #[test]
    fn plan_shows_changes_hooks_and_rollout() {
        let now = [
            entry("a", FileKind::File, "644", Some(1)),
            entry("b", FileKind::File, "600", Some(2)),
            entry("c", FileKind::File, "644", Some(3)),
            entry("d", FileKind::Directory, "755", None),
            entry("e", FileKind::File, "644", Some(5)),
        ];
        let directory = ManifestEntry { path: "d".into(), node: ManifestNode::Directory { mode: 0o755 } };
        let entries = vec![file("a", 1), file("b", 2), file("c", 9), directory, file("f", 6)];
        let next = Manifest { entries, ..Manifest::default() };
        let text = "rollout.canaries = 1\ncheck.command = ['nginx', '-t']\nreload = { server = 'web', restart = true }";
        let policy = SetPolicy::from_toml(text).unwrap();
        expect![[r#"
            app v42 → v43: 2 changed, 1 added, 1 removed
              M b
              M c
              D e
              A f
            Check command on each member: nginx -t
            Reload command on each member: restart of server web
            Rollout: canaries first: 1; stops at failure 1"#]]
        .assert_eq(&plan_lines("app", 42, &changes(&now, &next), &policy).join("\n"));
        expect!["first version of new: 0 paths"]
            .assert_eq(&plan_lines("new", 0, &[], &SetPolicy::default()).join("\n"));
    }
}
