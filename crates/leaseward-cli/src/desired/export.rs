//! `leaseward export`: writes the cluster's specs to a folder.
//!
//! Invariants:
//! - Nothing is written until every spec was read and every deletion was confirmed.
//! - A file is private from its creation, and appears under its name only when it is complete.
//! - A file that already means the same keeps its text, and so its comments.
//! - Without `--with-secrets`, no file gains a value that may be a secret, and none keeps one from that flag.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{
    Permissions, {self},
};
use std::io::{
    ErrorKind, {self},
};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use leaseward_http::desired::{Kind, Spec};
use leaseward_os::{Durability, Replacement};
use leaseward_state::Code;
use leaseward_state::text::{HIDDEN, counted};
use serde_json::json;

use super::get::file_text;
use super::live::Live;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    column, field, note, {self},
};
use crate::session::Session;
use crate::unfinished::TempPath;

/// Variables, URLs and the arguments of any command may be secrets.
const PRIVATE: u32 = 0o600;

/// The first line of a file that `--with-secrets` wrote.
const SECRETS_HEADER: &str = "# Exported with its secrets. Do not commit this file.\n";

/// What the export does to one file.
enum Action {
    Keep,
    Write(String),
    Delete,
}

pub(crate) async fn run(session: &Session, dir: &Path, with_secrets: bool) -> Result<(), Diagnostic> {
    let mut live = Live::fetch(session).await?;
    live.objects.retain(|_, object| !object.is_removing);
    warn_about_omissions(&live);

    let actions = plan(&live, dir, with_secrets)?;
    let stale = actions.iter().filter(|(_, action)| matches!(action, Action::Delete));
    let stale: Vec<_> = stale.map(|(path, _)| dir.join(path).display().to_string()).collect();
    if !stale.is_empty() {
        session
            .confirm(&format!("This deletes the files that match no object of the cluster: {}.", stale.join(", ")))?;
    }

    let summary = format!("{} to {}", counted(live.objects.len(), "spec"), dir.display());
    if session.api.is_dry_run() {
        note!("would export {summary}");
    } else {
        for (path, action) in &actions {
            perform(&dir.join(path), action)?;
        }
        note!("✓ exported {summary}");
    }
    if !with_secrets && actions.values().any(|action| matches!(action, Action::Write(text) if text.contains(HIDDEN))) {
        note!("{HIDDEN} stands for a value that this cluster stores; to copy the cluster, add --with-secrets");
    }

    let row = |(path, action): (&PathBuf, &Action)| {
        let action = match action {
            Action::Keep => "keep",
            Action::Write(_) => "write",
            Action::Delete => "delete",
        };
        json!({ "path": path.to_string_lossy(), "action": action })
    };
    let columns = [column("FILE", |file| field(file, "path")), column("ACTION", |file| field(file, "action"))];
    printer::list(&session.output, &json!({ "items": actions.iter().map(row).collect::<Vec<_>>() }), &columns)
}

fn warn_about_omissions(live: &Live) {
    if !live.hidden_receivers.is_empty() {
        note!("warning: notify/ is not exported, because only an admin may read the specs of receivers");
    }
    for ((kind, name), _) in live.objects.iter().filter(|(_, object)| object.is_off) {
        let state = if *kind == Kind::Timer { "paused" } else { "stopped" };
        note!("warning: {kind} {name} is {state}, which a spec does not record: it would run in a new cluster");
    }
}

/// Returns the action for each path, relative to `dir`.
fn plan(live: &Live, dir: &Path, with_secrets: bool) -> Result<BTreeMap<PathBuf, Action>, Diagnostic> {
    let mut spec_paths = BTreeSet::new();
    for kind in Kind::ALL {
        if kind != Kind::Policy && (kind != Kind::Receiver || live.hidden_receivers.is_empty()) {
            find_specs(dir, Path::new(kind.folder()), &mut spec_paths).map_err(failed(&dir.join(kind.folder())))?;
        }
    }
    let mut actions: BTreeMap<_, _> = spec_paths.into_iter().map(|path| (path, Action::Delete)).collect();
    for ((kind, name), object) in &live.objects {
        let path = kind.path(name);
        let old = leaseward_os::read_text(dir.join(&path)).ok();
        actions.insert(path, update(name, &object.spec, old, with_secrets)?);
    }
    Ok(actions)
}

/// Returns the action that makes a file, whose text is `old`, mean the `live` spec.
fn update(name: &str, live: &Spec, old: Option<String>, with_secrets: bool) -> Result<Action, Diagnostic> {
    let text = file_text(name, live)?;
    let old = old.filter(|old| with_secrets || !old.contains(SECRETS_HEADER.trim_end()));
    let old = old.and_then(|old| Spec::parse(live.kind(), &old).ok());
    let meant = old.as_ref().and_then(|old| old.restored((!with_secrets).then_some(live)).ok());
    if meant.is_some_and(|old| old.to_file(old.name().unwrap_or(name)).is_ok_and(|old| old == text)) {
        return Ok(Action::Keep);
    }

    let hidden = live.to_file_without_secrets(name, old.as_ref().filter(|_| !with_secrets));
    let hidden = hidden.map_err(|problem| Diagnostic::new(&problem.code, problem.detail))?;
    Ok(Action::Write(if with_secrets && hidden != text { format!("{SECRETS_HEADER}{text}") } else { hidden }))
}

/// Collects the spec files in the subfolder `below`. It follows no link inside that folder.
fn find_specs(dir: &Path, below: &Path, spec_paths: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    let entries = match fs::read_dir(dir.join(below)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    for entry in entries.iter().filter(|entry| !entry.file_name().to_string_lossy().starts_with('.')) {
        let path = below.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            find_specs(dir, &path, spec_paths)?;
        } else if Kind::name_at(&path).is_some() {
            spec_paths.insert(path);
        }
    }
    Ok(())
}

fn perform(path: &Path, action: &Action) -> Result<(), Diagnostic> {
    match action {
        Action::Keep if path.is_symlink() => Ok(()),
        // Git does not record that a file is private.
        Action::Keep => fs::set_permissions(path, Permissions::from_mode(PRIVATE)),
        Action::Write(text) => replace(path, TempPath::sibling_of(path)?.path(), text),
        Action::Delete => fs::remove_file(path),
    }
    .map_err(failed(path))
}

fn replace(path: &Path, temporary: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    // A policy that a power loss leaves empty would be valid, and would reset every key.
    Replacement::new(path, Durability::Atomic).temporary_path(temporary).mode(PRIVATE).write(text.as_bytes())
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> Diagnostic + '_ {
    move |error| {
        Diagnostic::new(Code::LocalFile, format!("cannot export to {}: {error}", path.display()))
            .hint("give --to a directory that you can write to and that has free space, then export again")
    }
}
