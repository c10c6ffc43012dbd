//! `leaseward diff`: compares a spec folder with the cluster. `apply` starts from the same comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use leaseward_http::desired::{Kind, Spec, assume_hidden_values};
use leaseward_http::model::ReceiverFile;
use leaseward_state::Code;
use serde_json::{Value, json};

use super::live::{Live, LiveObject};
use super::load::{Loaded, load};
use super::prune;
use crate::args::apply::FolderArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line, note};
use crate::server::specs::{has_former_failure_limit, note_former_failure_limit, without_stored_defaults};
use crate::server::steady::Workload;
use crate::session::Session;
use crate::spec_secrets;

/// An object that differs.
pub(super) struct Difference {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) live: Option<LiveObject>,
    pub(super) file: Option<Loaded>,
    /// The keys that differ, if the caller may not read the spec in the cluster.
    hidden_keys: Option<Vec<String>>,
}

impl Difference {
    /// Returns the name that `explain` and the cluster's messages use. Only the JSON has the released `set/NAME`.
    pub(super) fn object(&self) -> String {
        if self.kind == Kind::Set { format!("config/{}", self.name) } else { self.kind.object(&self.name) }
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
        json!({ "name": self.kind.object(&self.name), "action": self.action(), "file": file })
    }

    /// Returns a unified diff from the cluster to the file, without secrets.
    fn hunks(&self) -> Result<String, Diagnostic> {
        if let Some(keys) = &self.hidden_keys {
            return Ok(keys
                .iter()
                .map(|key| format!("-{key} = \"(hidden)\"\n+{key} = \"(hidden, changed)\"\n"))
                .collect());
        }
        let (old, new) = (self.live.as_ref().map(|live| &live.spec), self.file.as_ref().map(|file| &file.spec));
        let written = self.file.as_ref().and_then(|file| Spec::parse(self.kind, &file.text).ok());
        let [old, new] = Spec::masked_versions(old, new, written.as_ref())
            .map_err(|problem| Diagnostic::new(&problem.code, problem.detail))?;
        Ok(crate::output::line_diff(&old, &new).unified_diff().to_string())
    }
}

fn canonical(spec: &Spec) -> Result<String, Diagnostic> {
    spec.canonical().map_err(|problem| Diagnostic::new(&problem.code, problem.detail))
}

/// Returns whether the object is a difference if the folder lacks it.
fn is_managed(object: &LiveObject) -> bool {
    // A set that never had a policy is only content. An interrupted prune must wait for its servers and services again.
    object.version > 0 && (object.is_prunable() || object.is_removing)
}

/// What a comparison is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Hidden values are compared by the cluster.
    Diff,
    Apply,
    /// A file cannot refer to what the folder lacks.
    Prune,
}

/// Validates the files, and returns the differences and the folder's servers and services.
pub(super) async fn compare(
    session: &Session,
    folder: &FolderArguments,
    purpose: Purpose,
) -> Result<(Vec<Difference>, Workload), Diagnostic> {
    let (path, prefix) = (&folder.file, folder.prune_prefix.as_deref().unwrap_or_default());
    let mut live =
        if purpose == Purpose::Diff { Live::fetch_visible(session).await? } else { Live::fetch(session).await? };
    let is_extra = |name: &str, object: &LiveObject| name.starts_with(prefix) && is_managed(object);
    let specs: Vec<_> = live.objects.iter().map(|((_, name), object)| (name.clone(), object.spec.clone())).collect();
    let is_pruned = |name: &str, kind: Kind| {
        purpose == Purpose::Prune
            && live.objects.get(&(kind, name.to_owned())).is_some_and(|object| is_extra(name, object))
    };
    let mut files = load(path, &specs, &|name, spec| !is_pruned(name, spec.kind()))?;
    check_folder(path, &files, purpose)?;
    for file in &mut files {
        // The cluster compares a receiver that the caller may not read.
        if file.spec.kind() != Kind::Receiver || !live.hidden_receivers.contains(&file.name) {
            let stored = live.objects.get(&(file.spec.kind(), file.name.clone())).map(|object| &object.spec);
            file.spec = spec_secrets::restored(&file.origin, &file.spec, stored)?;
        }
    }

    let mut hidden_keys = compare_hidden(session, &mut live, &files, purpose).await?;
    let is_in_folder: BTreeSet<_> = files.iter().map(|file| (file.spec.kind(), file.name.as_str())).collect();
    let extra = live
        .objects
        .iter()
        .filter(|((kind, name), it)| is_extra(name, it) && !is_in_folder.contains(&(*kind, name.as_str())));
    let extra: Vec<_> = extra.map(|(id, _)| id.clone()).filter(|_| path.is_dir()).collect();
    if purpose == Purpose::Prune {
        prune::check(path, &files, &Vec::from_iter(extra.iter().map(|(kind, name)| (*kind, name.as_str()))))?;
    }

    let names = |kind| files.iter().filter(|file| file.spec.kind() == kind).map(|file| file.name.clone()).collect();
    let workload = Workload { servers: names(Kind::Server), services: names(Kind::Service) };
    let mut differences = Vec::new();
    let files = files.into_iter().map(|file| ((file.spec.kind(), file.name.clone()), Some(file)));
    for (id, file) in files.chain(extra.into_iter().map(|id| (id, None))) {
        let (live, hidden_keys, (kind, name)) = (live.objects.remove(&id), hidden_keys.remove(&id), id);
        let is_same = match (&live, &file, &hidden_keys) {
            (Some(_), Some(_), Some(keys)) => keys.is_empty(),
            (Some(live), Some(file), None) => {
                let is_same = !live.is_removing
                    && canonical(&without_stored_defaults(&live.spec, &file.spec))? == canonical(&file.spec)?;
                let has_former_limit = is_same && has_former_failure_limit(&live.spec, &file.spec);
                if has_former_limit && purpose == Purpose::Diff {
                    note_former_failure_limit(&name);
                }
                is_same && (!has_former_limit || purpose == Purpose::Diff)
            }
            _ => false,
        };
        if kind == Kind::Server
            && file.is_some()
            && live.as_ref().is_some_and(|object| object.is_off && !object.is_removing)
        {
            note!("server {name} is stopped; `leaseward server start {name}` starts it");
        }
        differences.extend((!is_same).then_some(Difference { kind, name, live, file, hidden_keys }));
    }
    Ok((differences, workload))
}

fn check_folder(path: &Path, files: &[Loaded], purpose: Purpose) -> Result<(), Diagnostic> {
    let message = match purpose {
        Purpose::Prune if !path.is_dir() => "is not a folder, so --prune would remove all other objects",
        _ if !files.is_empty() => return Ok(()),
        Purpose::Prune => "is empty of specs, so --prune would remove all other objects",
        Purpose::Apply => "has no specs, so there is nothing to apply",
        Purpose::Diff => {
            note!("warning: {} has no specs", path.display());
            return Ok(());
        }
    };
    Err(Diagnostic::new(Code::BadValue, format!("{} {message}", path.display()))
        .hint("name the folder that holds the specs, in subfolders such as servers/"))
}

/// Completes `live` with what the caller may not read, as far as the cluster's comparison shows it. Returns the changed
/// keys of each hidden receiver.
async fn compare_hidden(
    session: &Session,
    live: &mut Live,
    files: &[Loaded],
    purpose: Purpose,
) -> Result<BTreeMap<(Kind, String), Vec<String>>, Diagnostic> {
    let mut receivers = std::mem::take(&mut live.hidden_receivers);
    match files.iter().find(|file| file.spec.kind() == Kind::Receiver) {
        _ if receivers.is_empty() => {}
        Some(_) if purpose == Purpose::Diff => {}
        Some(file) => {
            let message = format!("cannot apply {}: only an admin may manage receivers", file.origin);
            return Err(Diagnostic::new(Code::PermissionDenied, message)
                .hint("use an admin token, or a folder without notify/"));
        }
        None => {
            note!("receivers are skipped, because only an admin may read them");
            receivers.clear();
        }
    }
    let are_secrets_hidden = purpose == Purpose::Diff && spec_secrets::are_hidden(session).await?;
    let is_hidden = |file: &&Loaded| match file.spec.kind() {
        Kind::Receiver => receivers.contains(&file.name),
        Kind::Policy => false,
        kind => are_secrets_hidden && live.objects.contains_key(&(kind, file.name.clone())),
    };
    let compared: Vec<_> = files.iter().filter(is_hidden).collect();
    let mut changed =
        spec_secrets::changed_keys(session, compared.iter().map(|file| (file.name.as_str(), &file.spec))).await?;

    for file in compared {
        let id = (file.spec.kind(), file.name.clone());
        if let Some(object) = live.objects.get_mut(&id) {
            assume_hidden_values(&mut object.spec, &file.spec, &changed.remove(&id).unwrap_or_default());
        }
    }
    for name in receivers {
        changed.entry((Kind::Receiver, name.clone())).or_default();
        live.objects.insert((Kind::Receiver, name), LiveObject::new(Spec::Receiver(ReceiverFile::default()), 1));
    }
    Ok(changed)
}

/// Returns the exit code: 1 if the cluster differs. No error exits with 1.
pub(crate) async fn run(session: &Session, folder: &FolderArguments) -> Result<u8, Diagnostic> {
    show(session, folder).await.map_err(|error| if error.exit_code() == 1 { error.exit(2) } else { error })
}

async fn show(session: &Session, folder: &FolderArguments) -> Result<u8, Diagnostic> {
    let (differences, _) = compare(session, folder, Purpose::Diff).await?;
    let mut items = Vec::new();
    let is_text = matches!(session.output, Output::Table | Output::Wide);
    for difference in &differences {
        let mut item = difference.to_json();
        let hunks = difference.hunks()?;
        if is_text {
            let source = difference.file.as_ref().map_or("only with --prune", |file| file.origin.as_str());
            line(&format!("{} {} ({source})", difference.action(), difference.object()));
            hunks.lines().for_each(line);
            if difference.file.is_some() && difference.live.as_ref().is_some_and(|object| object.is_removing) {
                line("an interrupted removal has stopped it");
            }
        }
        item["diff"] = hunks.into();
        items.push(item);
    }
    if !is_text {
        printer::list(&session.output, &json!({ "items": items }), &[column("OBJECT", |row| field(row, "name"))])?;
    } else if differences.is_empty() {
        note!("the cluster matches {}", folder.file.display());
    }
    Ok(u8::from(!differences.is_empty()))
}
