//! Previews what a publish would change, and asks for confirmation.
//!
//! Invariant: without a terminal there is no prompt, and the preview is computed only for a dry run.

use std::io::{IsTerminal as _, stdin};

use leaseward_http::model::{ConfigSet, FileDiff, FileDiffKind, MemberSyncList, SetHookFile, SetPolicy, SyncPhase};
use leaseward_state::server::Hook;
use leaseward_state::text::counted;

use super::diff::letter;
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;
use crate::session::Session;

/// The number of paths that are listed. The others are counted.
const NAMED_MAX: usize = 20;

/// Returns whether a person confirms the command.
pub(super) fn is_asked(session: &Session) -> bool {
    !session.api.is_dry_run() && !session.global.yes && stdin().is_terminal()
}

/// Shows these changes of `version` and their rollout, and asks for confirmation unless this is a dry run.
pub(super) async fn confirm(
    session: &Session,
    (set, version): (&str, u64),
    changes: &[FileDiff],
    policy: &SetPolicy,
) -> Result<(), Diagnostic> {
    let mut summary = plan_lines(set, version, changes, policy);
    if !changes.is_empty() {
        summary.extend(edits_lost(session, set).await?);
    }
    // The prompt prints the last line.
    let last = summary.pop().unwrap_or_default();
    summary.iter().for_each(|line| note!("{line}"));
    if session.api.is_dry_run() {
        note!("{last}");
        return Ok(());
    }
    session.confirm(&last)
}

/// Returns a line that names the members whose drifted files a new version overwrites, if any.
pub(super) async fn edits_lost(session: &Session, set: &str) -> Result<Option<String>, Diagnostic> {
    let members = not_found_as_none(session.api.list::<MemberSyncList>(Route::set(set)?.then("members")).await)?;
    let members = members.map(|members| members.items).unwrap_or_default();
    let drifted = members.iter().filter(|member| member.phase == SyncPhase::Drifted && !member.pinned);
    let names: Vec<&str> = drifted.map(|member| member.machine.as_str()).collect();
    let more = if names.len() > NAMED_MAX { format!(" and {} more", names.len() - NAMED_MAX) } else { String::new() };
    let named = names[..names.len().min(NAMED_MAX)].join(", ");
    Ok(names.first().map(|first| {
        format!(
            "This overwrites local changes on {named}{more}, after saving a copy there; `leaseward config diff {set} \
             --machine {first}` shows them"
        )
    }))
}

/// Asks a person, or warns a script, before a change of single files overwrites the local edits of any file.
pub(super) async fn confirm_lost_edits(session: &Session, set: &ConfigSet) -> Result<(), Diagnostic> {
    let line = if set.in_sync < set.members { edits_lost(session, &set.name).await? } else { None };
    match line {
        Some(line) if is_asked(session) => return session.confirm(&line),
        Some(line) => note!("warning: {}: {line}", set.name),
        None => {}
    }
    Ok(())
}

fn plan_lines(set: &str, version: u64, changes: &[FileDiff], policy: &SetPolicy) -> Vec<String> {
    let count = |kind| changes.iter().filter(|change| change.kind == kind).count();
    let summary = match version {
        0 => format!("first version of {set}: {}", counted(changes.len(), "path")),
        _ => format!(
            "{set} v{version} → v{}: {} changed, {} added, {} removed",
            version + 1,
            count(FileDiffKind::Changed),
            count(FileDiffKind::Added),
            count(FileDiffKind::Removed)
        ),
    };

    let mut lines = vec![summary];
    for change in changes.iter().take(NAMED_MAX) {
        lines.push(format!("  {} {}", letter(change.kind), change.path));
    }
    if changes.len() > NAMED_MAX {
        lines.push(format!("  and {} more", changes.len() - NAMED_MAX));
    }

    let runs = |hook: &SetHookFile| {
        let hook = Hook::from(hook);
        hook.user.as_ref().map_or_else(|| hook.to_string(), |user| format!("{hook} (as {user})"))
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
    use leaseward_http::model::{FileEntry, FileKind};
    use leaseward_state::config::Digest;

    use super::*;
    use crate::config::diff::differences;

    fn file(path: &str, digest: u8) -> FileEntry {
        entry(path, FileKind::File, "644", Some(digest))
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
        let next = [file("a", 1), file("b", 2), file("c", 9), now[3].clone(), file("f", 6)];
        let text = "rollout.canaries = 1\ncheck.command = ['nginx', '-t']\nreload = { server = 'web', restart = true }";
        let policy = SetPolicy::from_toml(text).unwrap();
        expect![[r#"
            app v42 → v43: 2 changed, 1 added, 1 removed
              M b
              M c
              D e
              A f
            Check command on each member: nginx
            Reload command on each member: restart of server web
            Rollout: canaries first: 1; stops at failure 1"#]]
        .assert_eq(&plan_lines("app", 42, &differences(&now, &next), &policy).join("\n"));
        expect!["first version of new: 0 paths"]
            .assert_eq(&plan_lines("new", 0, &[], &SetPolicy::default()).join("\n"));
    }
}
