//! `leaseward config get`, `publish`, `put` and `diff`: read, change and compare the files of a set.

use std::cell::Cell;
use std::io::{Read, stdin};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use leaseward_http::limits::BLOB_BYTES_MAX;
use leaseward_http::model::{
    AdoptFiles, ChangeFiles, ConfigDiff, ConfigSet, ConfigVersion, FileChange, FileDiffKind, FileEntry, FileKind,
    ManifestListing, RolloutView, SetPolicy,
};
use leaseward_state::config::{Manifest, ManifestNode};
use leaseward_sync::format::secret::{Key, is_sealed};
use leaseward_sync::patterns::Patterns;
use reqwest::Method;
use serde_json::json;
use similar::TextDiff;

use super::archive;
use super::contents::{file, key_of};
use super::multi_publish::{self, Part};
use super::secrets::{TreeEncryptor, fits, refuse_sealed, seal_change, stays_whole};
use super::wait;
use super::{contents, plan, version_columns};
use crate::api::route::Route;
use crate::args::{PublishArguments, PutArguments};
use crate::commands::wait::absent;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line, note, one_line, wide};
use crate::publish::{PreparedPublish, Tree};
use crate::session::{Session, person};
use crate::unfinished::TempPath;

/// So often somebody else may be faster before `put` gives up: each time one of those who publish has done so.
const PUT_TRIES: usize = 50;

/// Bytes of the largest file whose lines `diff` shows: it takes more than three times as much memory.
const COMPARED_BYTES_MAX: u64 = 16 << 20;

pub(super) fn failed(what: &Path) -> impl FnOnce(std::io::Error) -> Diagnostic + '_ {
    move |error| Diagnostic::new("LW0104", format!("{}: {error}", what.display()))
}

pub(super) async fn newest(session: &Session, set: &str, version: Option<u64>) -> Result<u64, Diagnostic> {
    match version {
        Some(version) => Ok(version),
        None => Ok(session.api.get::<ConfigSet>(Route::set(set)?).await?.version),
    }
}

pub(super) async fn listing(session: &Session, set: &str, version: u64) -> Result<ManifestListing, Diagnostic> {
    session.api.get(Route::set(set)?.then("versions").then(version)).await
}

pub(super) async fn get(
    session: &Session,
    set: &str,
    path: Option<String>,
    version: Option<u64>,
    key: Option<PathBuf>,
) -> Result<(), Diagnostic> {
    let (key, shown) = (key_of(key)?, Cell::new(None));
    session
        .show(|| async {
            let version = newest(session, set, version).await?;
            // A reader gets a version once, whatever else happens in the cluster.
            if shown.get() != Some(version) || session.repaints() {
                show(session, (set, version), path.as_deref(), key.as_ref()).await?;
                shown.set(Some(version));
            }
            Ok(())
        })
        .await
}

/// Prints a file of a version, or which ones it has.
async fn show(
    session: &Session,
    (set, version): (&str, u64),
    path: Option<&str>,
    key: Option<&Key>,
) -> Result<(), Diagnostic> {
    match path {
        Some(path) => contents::show(session, (set, version), path, key).await,
        None => {
            let listing = listing(session, set, version).await?;
            let columns = [
                column("PATH", |entry| one_line(&field(entry, "path"))),
                column("KIND", |entry| field(entry, "kind")),
                column("MODE", |entry| field(entry, "mode")),
                column("SIZE", |entry| field(entry, "size")),
                wide("DIGEST", |entry| field(entry, "digest")),
            ];
            match session.output {
                Output::Table | Output::Wide | Output::Name => {
                    printer::list(&session.output, &json!({ "items": listing.entries }), &columns)
                }
                _ => printer::object(&session.output, &listing, &columns),
            }
        }
    }
}

pub(super) async fn publish(session: &Session, arguments: PublishArguments) -> Result<(), Diagnostic> {
    let PublishArguments { set, from, tar, from_member, also, key, message, if_version } = arguments;
    let version = match (from, tar, from_member) {
        (Some(from), _, _) if !also.is_empty() => {
            return multi_publish::publish(session, Part { set, from, if_version }, &also, key, message).await;
        }
        (Some(from), _, _) => publish_dir(session, &set, &from, key, message, if_version).await?,
        (None, Some(tar), _) => {
            let temp = TempPath::temporary()?;
            let (unpacked, tar) = (temp.path().join("tree"), archive::spooled(tar, temp.path())?);
            archive::unpack(&tar, &unpacked, policy(session, &set).await?.xattrs)?;
            publish_dir(session, &set, &unpacked, key, message, if_version).await?
        }
        (None, None, Some(machine)) => {
            let ask = AdoptFiles { machine, parent: if_version, author: person(), message, may_be_empty: false };
            adopt(session, &set, ask).await?
        }
        (None, None, None) => return Err(Diagnostic::new("LW0104", "specify --from, --tar or --from-member")),
    };
    published(session, &set, &version).await
}

async fn adopt(session: &Session, set: &str, mut ask: AdoptFiles) -> Result<ConfigVersion, Diagnostic> {
    let route = || Route::set(set).map(|route| route.then("adopt"));
    let mut adopted = session.api.call(Method::POST, route()?, Some(&ask)).await;
    if adopted.as_ref().is_err_and(|error| error.to_string().contains(AdoptFiles::UNLESS_MEANT)) {
        confirm_empty(session, set).await?;
        ask.may_be_empty = true;
        adopted = session.api.call(Method::POST, route()?, Some(&ask)).await;
    }
    let hint = format!("leaseward config publish {set} --from-member {} --if-version N", ask.machine);
    adopted.map_err(|error| match error.code == "LW0412" {
        true => error.hint(format!("{hint}      replace vN with the member's files")),
        false => error,
    })
}

/// Says that a version is committed, and waits until it is live.
pub(super) async fn published(session: &Session, set: &str, version: &ConfigVersion) -> Result<(), Diagnostic> {
    note!("✓ {set} v{}", version.version);
    printer::object(&session.output, version, &version_columns())?;
    wait::everywhere(session, set, version.version).await
}

pub(super) async fn policy(session: &Session, set: &str) -> Result<SetPolicy, Diagnostic> {
    match session.api.get(Route::set(set)?.then("policy")).await {
        Err(error) if error.code == "LW0404" => Ok(SetPolicy::default()),
        found => found,
    }
}

async fn publish_dir(
    session: &Session,
    set: &str,
    from: &Path,
    key: Option<PathBuf>,
    message: String,
    if_version: Option<u64>,
) -> Result<ConfigVersion, Diagnostic> {
    let (mut prepared, sealed) = prepared(session, set, from, key).await?;
    prepared.send(&session.api).await?;
    let version = prepared.commit(&session.api, if_version, person(), message).await?;
    if sealed.is_none() && !session.api.is_dry_run() {
        prepared.remember().await;
    }
    Ok(version)
}

/// Reads a directory as it is to be published, and asks what of it the cluster lacks. What was encrypted for it lasts as long as
/// the second one.
pub(super) async fn prepared(
    session: &Session,
    set: &str,
    from: &Path,
    key: Option<PathBuf>,
) -> Result<(PreparedPublish, Option<TempPath>), Diagnostic> {
    let asked = policy(session, set);
    let (tree, sealed, policy) = match key_of(key)? {
        None => {
            // Few sets keep attributes, so reading need not wait for the answer.
            let (policy, tree) = tokio::join!(asked, Tree::of(from, false));
            let policy = policy?;
            fits(set, &policy, None)?;
            let tree = if policy.xattrs { Tree::of(from, true).await? } else { tree? };
            (tree, None, policy)
        }
        Some(key) => {
            let temp = TempPath::temporary()?;
            let policy = asked.await?;
            fits(set, &policy, Some(&key))?;
            let to = temp.path().join("tree");
            TreeEncryptor::of(&key, &policy).directory(from, &to, "")?;
            (Tree::of(&to, policy.xattrs).await?, Some(temp), policy)
        }
    };
    let prepared = PreparedPublish::of(&session.api, set, tree).await?;
    if sealed.is_none() {
        refuse_sealed(set, from, prepared.tree())?;
        say_if_laid_open(session, set, from, prepared.tree()).await?;
    }
    note!("{set}: {}", prepared.summary());
    let ignore = Patterns::new(&policy.ignore).unwrap_or_default();
    say_ignored(set, prepared.tree(), &ignore);
    if files(prepared.tree()).next().is_none() {
        confirm_empty(session, set).await?;
    } else {
        if files(prepared.tree()).all(|path| ignore.ignores(path)) {
            confirm_only_ignored(session, set, &ignore).await?;
        }
        plan::confirm(session, set, prepared.tree(), &policy).await?;
    }
    Ok((prepared, sealed))
}

/// Returns the paths of all but directories.
fn files(tree: &Manifest) -> impl Iterator<Item = &str> {
    let files = tree.entries.iter().filter(|entry| !matches!(entry.node, ManifestNode::Directory { .. }));
    files.map(|entry| entry.path.as_str())
}

/// Says which files of a version members may not take: a directory that is in use has what its programs wrote.
fn say_ignored(set: &str, tree: &Manifest, ignore: &Patterns) {
    let mut ignored = files(tree).filter(|path| ignore.ignores(path));
    if let Some(path) = ignored.next() {
        let all = ignored.count() + 1;
        note!("{set}: {all} files match `ignore`, first {path}: members keep any copies that their programs wrote");
    }
}

/// Says of a first version that its directory kept others from files which members will not keep them from: its own mode is no part of
/// a version.
async fn say_if_laid_open(session: &Session, set: &str, from: &Path, tree: &Manifest) -> Result<(), Diagnostic> {
    let Some(mode) = from.metadata().ok().map(|found| found.mode() & 0o777).filter(|mode| mode & 0o001 == 0) else {
        return Ok(());
    };
    let is_open = |node: &ManifestNode| matches!(node, ManifestNode::File { mode, .. } if mode & 0o004 != 0);
    if let Some(entry) = tree.entries.iter().find(|entry| is_open(&entry.node))
        && replaced(session, set).await?.is_none()
    {
        let (from, path) = (from.display(), &entry.path);
        note!(
            "{set}: {from} has mode {mode:o} but gets 755 on members: files such as {path} may be world-readable there"
        );
    }
    Ok(())
}

/// Returns the version that the next one takes the place of.
async fn replaced(session: &Session, set: &str) -> Result<Option<ConfigVersion>, Diagnostic> {
    match session.api.get::<ConfigSet>(Route::set(set)?).await {
        Err(error) if error.code == "LW0404" => Ok(None),
        found => Ok(found?.newest),
    }
}

/// As [`confirm_empty`], where a program has written its own files into that directory since.
async fn confirm_only_ignored(session: &Session, set: &str, ignore: &Patterns) -> Result<(), Diagnostic> {
    let Some(ConfigVersion { version, .. }) = replaced(session, set).await? else { return Ok(()) };
    let entries = listing(session, set, version).await?.entries;
    match entries.iter().filter(|entry| entry.kind != FileKind::Directory && !ignore.ignores(&entry.path)).count() {
        0 => Ok(()),
        lost => session.confirm(&format!(
            "Every file to publish matches `ignore`: every member of {set} will lose the {lost} other files \
             of v{version}."
        )),
    }
}

/// Asks whether nothing is to take the place of something: a directory that was not mounted looks so.
async fn confirm_empty(session: &Session, set: &str) -> Result<(), Diagnostic> {
    match replaced(session, set).await?.filter(|newest| newest.files > 0) {
        Some(newest) => session.confirm(&format!(
            "The new version has no files: every member of {set} will lose the {} files of v{}.",
            newest.files, newest.version
        )),
        None => Ok(()),
    }
}

pub(super) async fn put(session: &Session, arguments: PutArguments) -> Result<(), Diagnostic> {
    let PutArguments { set, path, from, text, remove, mode, batch, key, message, if_version } = arguments;
    let mut changes = match (batch, path) {
        (Some(batch), _) => read_batch(&batch)?,
        (None, Some(path)) => {
            let bytes = match (from, text) {
                (Some(from), _) if from == Path::new("-") => {
                    let mut bytes = Vec::new();
                    stdin().read_to_end(&mut bytes).map_err(failed(Path::new("standard input")))?;
                    Some(bytes)
                }
                (Some(from), _) => Some(std::fs::read(&from).map_err(failed(&from))?),
                (None, text) => text.map(String::into_bytes),
            };
            if bytes.is_none() && !remove && mode.is_none() {
                return Err(Diagnostic::new("LW0104", format!("no change specified for {path}"))
                    .hint("--from FILE, --text TEXT, --mode MODE or --remove"));
            }
            vec![change_of(path, bytes, mode, remove)]
        }
        (None, None) => return Err(Diagnostic::new("LW0104", "specify a file path or --batch")),
    };
    if let Some(key) = key_of(key)? {
        fits(&set, &policy(session, &set).await?, Some(&key))?;
        let is_replaced = |change: &&FileChange| {
            change.remove
                || change.blob.is_some()
                || [&change.content, &change.base64, &change.target].iter().any(|said| said.is_some())
        };
        let replaced: Vec<_> = changes.iter().filter(is_replaced).map(|change| change.path.as_str()).collect();
        stays_whole(session, &set, &key, &replaced).await?;
        for change in &mut changes {
            seal_change(&key, change)?;
        }
    }
    if let Some(found) = absent(session.api.get::<ConfigSet>(Route::set(&set)?).await)? {
        say_if_halted(&found);
    }
    let ask = ChangeFiles { parent: if_version, changes, author: person(), message };
    small_enough(&ask)?;
    let mut tries = PUT_TRIES;
    let version: ConfigVersion = loop {
        match session.api.call(Method::POST, Route::set(&set)?.then("changes"), Some(&ask)).await {
            // Somebody else was faster with other files. Whoever names no version changes the newest one, whichever that is.
            Err(error) if error.code == "LW0412" && if_version.is_none() && tries > 0 => tries -= 1,
            done => break done?,
        }
    };
    published(session, &set, &version).await
}

/// Says that a change of single files takes along what somebody, or a refusal, has stopped.
pub(super) fn say_if_halted(set: &ConfigSet) {
    if let Some(RolloutView { version, halted: Some(why), .. }) = &set.rollout {
        note!("{}: rollout of v{version} is halted ({why}); this version rolls out its changes again", set.name);
    }
}

/// Refuses what no node would read to its end: who stops reading cannot say why.
pub(super) fn small_enough(ask: &ChangeFiles) -> Result<(), Diagnostic> {
    let bytes = serde_json::to_vec(ask).map_or(0, |text| text.len());
    if bytes <= BLOB_BYTES_MAX {
        return Ok(());
    }
    let what = format!("request too large: the encoded changes are {bytes} bytes; the limit is {BLOB_BYTES_MAX}");
    Err(Diagnostic::new("LW0110", what)
        .why("binary content is sent as base64, which adds a third to its size")
        .hint("leaseward config publish SET --from DIR      upload large files in chunks"))
}

pub(super) fn change_of(path: String, bytes: Option<Vec<u8>>, mode: Option<String>, remove: bool) -> FileChange {
    let mut change = FileChange { path, mode, remove, ..FileChange::default() };
    match bytes.map(String::from_utf8) {
        Some(Ok(text)) => change.content = Some(text),
        Some(Err(bytes)) => {
            use base64::Engine as _;
            change.base64 = Some(base64::prelude::BASE64_STANDARD.encode(bytes.as_bytes()));
        }
        None => {}
    }
    change
}

fn read_batch(path: &Path) -> Result<Vec<FileChange>, Diagnostic> {
    let text = std::fs::read_to_string(path).map_err(failed(path))?;
    let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    lines
        .map(|(number, line)| {
            serde_json::from_str(line)
                .map_err(|error| Diagnostic::new("LW0104", format!("{}:{}: {error}", path.display(), number + 1)))
        })
        .collect()
}

pub(super) async fn diff(session: &Session, set: &str, from: u64, to: Option<u64>) -> Result<u8, Diagnostic> {
    let to = newest(session, set, to).await?;
    let diff: ConfigDiff = session.api.get(Route::set(set)?.then("diff").with("from", from).with("to", to)).await?;
    match session.output {
        Output::Table | Output::Wide => {
            for changed in &diff.files {
                let letter = match changed.kind {
                    FileDiffKind::Added => 'A',
                    FileDiffKind::Removed => 'D',
                    FileDiffKind::Changed => 'M',
                };
                let modes = match (&changed.old, &changed.new) {
                    (Some(old), Some(new)) if old.mode != new.mode => {
                        format!("  {} → {}", old.mode.as_deref().unwrap_or("-"), new.mode.as_deref().unwrap_or("-"))
                    }
                    _ => String::new(),
                };
                line(&format!("{letter} {}{modes}", one_line(&changed.path)));
                for (sign, entry) in [('-', &changed.old), ('+', &changed.new)] {
                    if let Some(target) = entry.as_ref().and_then(|entry| entry.target.as_ref()) {
                        line(&format!("  {sign} link to {}", one_line(target)));
                    }
                }
                let text = async |entry: &Option<FileEntry>, version: u64| match entry {
                    Some(entry) if entry.kind == FileKind::File => file(session, set, version, entry).await,
                    _ => Ok(Vec::new()),
                };
                let is_file =
                    |entry: &Option<FileEntry>| entry.as_ref().is_some_and(|entry| entry.kind == FileKind::File);
                let digest = |entry: &Option<FileEntry>| entry.as_ref().and_then(|entry| entry.digest.clone());
                if (is_file(&changed.old) || is_file(&changed.new)) && digest(&changed.old) != digest(&changed.new) {
                    if changed.in_private_directory
                        || [&changed.old, &changed.new].into_iter().flatten().any(is_private)
                    {
                        line(&format!(
                            "  {} changed (readable only by its owner; diff hidden)",
                            one_line(&changed.path)
                        ));
                        continue;
                    }
                    let [before, now] = [&changed.old, &changed.new]
                        .map(|entry| entry.as_ref().and_then(|entry| entry.size).unwrap_or(0));
                    if before.max(now) > COMPARED_BYTES_MAX {
                        let path = one_line(&changed.path);
                        line(&format!("  {path} is too large to compare: {now} bytes, {before} bytes before"));
                        continue;
                    }
                    let (old, new) = (text(&changed.old, from).await?, text(&changed.new, to).await?);
                    printer::content(text_diff(&one_line(&changed.path), &old, &new).as_bytes());
                }
            }
        }
        _ => printer::object(&session.output, &diff, &[column("PATH", |diff| field(diff, "files.path"))])?,
    }
    Ok(u8::from(!diff.files.is_empty()))
}

/// Returns whether a file or a directory is for its owner alone: then nobody sees it by the way.
pub(super) fn is_private(entry: &FileEntry) -> bool {
    let mode = entry.mode.as_deref().and_then(|mode| u32::from_str_radix(mode, 8).ok());
    mode.is_some_and(|mode| mode & 0o077 == 0)
}

/// Returns how two texts differ; of secrets and other bytes only that they do.
pub(super) fn text_diff(path: &str, old: &[u8], new: &[u8]) -> String {
    if is_sealed(old) || is_sealed(new) {
        return format!("  {path} is encrypted: changed\n");
    }
    match (std::str::from_utf8(old), std::str::from_utf8(new)) {
        (Ok(old), Ok(new)) => {
            TextDiff::from_lines(old, new).unified_diff().context_radius(2).missing_newline_hint(false).to_string()
        }
        _ => format!("  {path} is not text: {} bytes, {} bytes before\n", new.len(), old.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_node_would_read_is_not_sent() {
        let ask = |bytes: Vec<u8>| ChangeFiles {
            parent: None,
            changes: vec![change_of("a".into(), Some(bytes), None, false)],
            author: String::new(),
            message: String::new(),
        };
        assert!(small_enough(&ask(vec![b'x'; BLOB_BYTES_MAX - 1_000])).is_ok());
        // As base64 it is larger than the bound.
        let refused = small_enough(&ask(vec![0xff; BLOB_BYTES_MAX - 1_000])).unwrap_err().to_string();
        assert!(refused.contains("LW0110") && refused.contains(&BLOB_BYTES_MAX.to_string()), "{refused}");
        assert!(refused.contains("leaseward config publish"), "{refused}");
    }
}
