//! `leaseward diff`: compares a spec folder with the cluster. `apply` starts from the same comparison.

use std::path::Path;

use leaseward_http::internal::{Kind, ReceiverFile, Spec};
use leaseward_state::Code;
use serde_json::{Value, json};
use similar::TextDiff;

use super::live::{Live, LiveObject};
use super::load::{Loaded, load};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line, note};
use crate::session::Session;

/// An object that differs.
pub(super) struct Difference {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) live: Option<LiveObject>,
    pub(super) file: Option<Loaded>,
}

impl Difference {
    pub(super) fn object(&self) -> String {
        self.kind.object(&self.name)
    }

    pub(super) fn action(&self) -> &'static str {
        match (&self.live, &self.file) {
            (None, _) => "create",
            (_, None) => "remove",
            _ => "update",
        }
    }

    pub(super) fn to_json(&self) -> Value {
        let file = self.file.as_ref().map(|file| &file.origin);
        json!({ "name": self.object(), "action": self.action(), "file": file })
    }

    /// Returns a unified diff from the cluster to the file, without the secrets of a receiver.
    fn hunks(&self) -> Result<String, Diagnostic> {
        let text = |spec: Option<&Spec>| match spec {
            None => Ok(String::new()),
            // Masking makes a spec invalid, so its defaults must go first.
            Some(spec @ Spec::Receiver(file)) => {
                let tidy = ReceiverFile::from_toml(&canonical(spec)?);
                canonical(&Spec::Receiver(tidy.as_ref().unwrap_or(file).masked()))
            }
            Some(spec) => canonical(spec),
        };
        let (old, new) = (text(self.live.as_ref().map(|it| &it.spec))?, text(self.file.as_ref().map(|it| &it.spec))?);
        Ok(TextDiff::from_lines(&old, &new).unified_diff().to_string())
    }
}

fn canonical(spec: &Spec) -> Result<String, Diagnostic> {
    spec.canonical().map_err(|problem| Diagnostic::new(&problem.code, problem.detail))
}

/// Returns whether the object is a difference if the folder lacks it.
fn is_managed(object: &LiveObject) -> bool {
    // A set that never had a policy is only content. An interrupted prune must wait for its services again.
    object.version > 0 && (object.is_prunable() || object.is_removing)
}

/// Validates the files and returns the differences. With `prunes`, a file cannot refer to what the folder lacks.
pub(super) async fn compare(session: &Session, path: &Path, prunes: bool) -> Result<Vec<Difference>, Diagnostic> {
    let Live { mut objects, receivers_hidden } = Live::fetch(session).await?;
    let live: Vec<_> = objects.iter().map(|((_, name), object)| (name.clone(), object.spec.clone())).collect();
    let is_pruned = |name: &str, kind: Kind| prunes && objects.get(&(kind, name.to_owned())).is_some_and(is_managed);
    let files = load(path, &live, &|name, spec| !is_pruned(name, spec.kind()))?;
    if prunes && (files.is_empty() || !path.is_dir()) {
        let what = if path.is_dir() { "is empty of specs" } else { "is not a folder" };
        let what = format!("{} {what}, so --prune would remove all other objects", path.display());
        return Err(Diagnostic::new(Code::BadValue, what).hint("name the folder that holds every spec of the cluster"));
    }
    if files.is_empty() {
        note!("warning: {} has no specs", path.display());
    }
    if receivers_hidden {
        if let Some(file) = files.iter().find(|file| file.spec.kind() == Kind::Receiver) {
            let what = format!("cannot compare {}: only an admin may read receivers", file.origin);
            return Err(
                Diagnostic::new(Code::PermissionDenied, what).hint("use an admin token, or a folder without notify/")
            );
        }
        note!("receivers are skipped, because only an admin may read them");
    }
    let mut differences = Vec::new();
    for file in files {
        let (kind, name) = (file.spec.kind(), file.name.clone());
        match objects.remove(&(kind, name.clone())) {
            Some(live) if !live.is_removing && canonical(&live.spec)? == canonical(&file.spec)? => {
                if live.is_off && kind == Kind::Server {
                    note!("server {name} is stopped; `leaseward server start {name}` starts it");
                }
            }
            live => differences.push(Difference { kind, name, live, file: Some(file) }),
        }
    }
    if path.is_dir() {
        let extra = objects.into_iter().filter(|(_, object)| is_managed(object));
        differences.extend(extra.map(|((kind, name), live)| Difference { kind, name, live: Some(live), file: None }));
    }
    Ok(differences)
}

/// Returns the exit code: 1 if the cluster differs. No error exits with 1.
pub(crate) async fn run(session: &Session, path: &Path) -> Result<u8, Diagnostic> {
    show(session, path).await.map_err(|error| if error.exit_code() == 1 { error.exit(2) } else { error })
}

async fn show(session: &Session, path: &Path) -> Result<u8, Diagnostic> {
    let (differences, mut items) = (compare(session, path, false).await?, Vec::new());
    let is_text = matches!(session.output, Output::Table | Output::Wide);
    for difference in &differences {
        let (mut item, hunks) = (difference.to_json(), difference.hunks()?);
        if is_text {
            let source = difference.file.as_ref().map_or("only with --prune", |file| file.origin.as_str());
            line(&format!("{} {} ({source})", difference.action(), difference.object()));
            hunks.lines().for_each(line);
        }
        item["diff"] = hunks.into();
        items.push(item);
    }
    if !is_text {
        printer::list(&session.output, &json!({ "items": items }), &[column("OBJECT", |it| field(it, "name"))])?;
    } else if differences.is_empty() {
        note!("the cluster matches {}", path.display());
    }
    Ok(u8::from(!differences.is_empty()))
}
