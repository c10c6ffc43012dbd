//! `leaseward config get` and `put`: read and change the files of a set.

use std::cell::Cell;
use std::io::{Read, stdin};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use leaseward_http::limits::BLOB_BYTES_MAX;
use leaseward_http::model::{ChangeFiles, ConfigSet, ConfigVersion, FileChange, RolloutView};
use leaseward_state::Code;
use leaseward_sync::Acl;
use leaseward_sync::format::secret::Key;
use reqwest::Method;
use serde_json::json;

use super::contents::{
    read_key, {self},
};
use super::local_files::{failed, refused};
use super::output::version_columns;
use super::query::{listing, newest, policy};
use super::secrets::{check_policy_key, check_single_key, seal_change};
use super::{origin, permissions, plan, wait};
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::args::PutArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, column, field, note, wide, {self},
};
use crate::session::{Session, current_user};

/// The number of races that `put` may lose before it fails. In each race, one publisher succeeds.
const PUT_TRIES: usize = 50;

pub(super) async fn get(
    session: &Session,
    set: &str,
    path: Option<String>,
    version: Option<u64>,
    key: Option<PathBuf>,
) -> Result<(), Diagnostic> {
    let key = read_key(key)?;
    let shown = Cell::new(None);
    session
        .show(|| async {
            let version = newest(session, set, version).await?;
            // Each version is printed once, regardless of other cluster events.
            if shown.get() != Some(version) || session.repaints() {
                show(session, (set, version), path.as_deref(), key.as_ref()).await?;
                shown.set(Some(version));
            }
            Ok(())
        })
        .await
}

/// Prints one file of a version, or lists its files.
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
                column("PATH", |entry| field(entry, "path")),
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

/// Reports a committed version, and waits until it is live.
pub(super) async fn report_published(session: &Session, set: &str, version: &ConfigVersion) -> Result<(), Diagnostic> {
    note!("✓ {set} v{}", version.version);
    printer::object(&session.output, version, &version_columns())?;
    wait::wait_until_live(session, set, version.version).await
}

pub(super) async fn put(session: &Session, arguments: PutArguments) -> Result<(), Diagnostic> {
    let PutArguments { set, path, from, text, remove, mode, batch, key, message, if_version } = arguments;
    if let Some(from) = &from {
        origin::warn_if_in_replaced_tree(from);
    }
    let mut changes = match (batch, path) {
        (Some(batch), _) => read_batch(&batch)?,
        (None, Some(path)) => {
            let mode = match (mode, &from) {
                (None, Some(from)) => mode_from_source(session, &set, &path, from).await?,
                (mode, _) => mode,
            };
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
                return Err(Diagnostic::new(Code::BadValue, format!("no change specified for {path}"))
                    .hint("--from FILE, --text TEXT, --mode MODE or --remove"));
            }
            vec![file_change(path, bytes, mode, remove)]
        }
        (None, None) => return Err(Diagnostic::new(Code::BadValue, "specify a file path or --batch")),
    };

    let key = read_key(key)?;
    if let Some(key) = key.clone() {
        check_policy_key(&set, &policy(session, &set).await?, Some(&key))?;
        let is_replaced = |change: &&FileChange| {
            change.remove
                || change.blob.is_some()
                || [&change.content, &change.base64, &change.target].iter().any(|value| value.is_some())
        };
        let replaced: Vec<_> = changes.iter().filter(is_replaced).map(|change| change.path.as_str()).collect();
        check_single_key(session, &set, &key, &replaced).await?;
        for change in &mut changes {
            seal_change(&key, change)?;
        }
    }

    if let Some(config_set) = not_found_as_none(session.api.get::<ConfigSet>(Route::set(&set)?).await)? {
        warn_if_halted(&config_set);
        super::checks::file_changes(session, &config_set, &changes, key.clone()).await?;
        plan::confirm_lost_edits(session, &config_set).await?;
    }
    let written: Vec<_> = changes.iter().filter(|change| !change.remove).map(|change| change.path.as_str()).collect();
    super::checks::warn_about_raw_templates(session, &set, written.into_iter()).await;
    if key.is_none() {
        permissions::warn_about_given_modes(&set, &changes);
    }

    let request = ChangeFiles { parent: if_version, changes, author: current_user(), message };
    check_request_size(&request)?;
    let mut tries = PUT_TRIES;
    let version: ConfigVersion = loop {
        match session.api.call(Method::POST, Route::set(&set)?.then("changes"), Some(&request)).await {
            // Another client published first. Without an expected version, the change applies to the newest one.
            Err(error) if error.code == Code::VersionConflict && if_version.is_none() && tries > 0 => tries -= 1,
            done => break done?,
        }
    };
    report_published(session, &set, &version).await
}

/// Returns the mode that `from` gives to `path`, if it is a regular file and the set has no file there yet.
async fn mode_from_source(session: &Session, set: &str, path: &str, from: &Path) -> Result<Option<String>, Diagnostic> {
    if from == Path::new("-") {
        return Ok(None);
    }
    let source = from.metadata().map_err(failed(from))?;
    if !source.is_file() {
        return Ok(None);
    }
    let config_set = not_found_as_none(session.api.get::<ConfigSet>(Route::set(set)?).await)?;
    let entries = match config_set.and_then(|config_set| config_set.newest) {
        Some(newest) => listing(session, set, newest.version).await?.entries,
        None => Vec::new(),
    };
    let acl = Acl::of(std::fs::File::open(from).map_err(failed(from))?, from).map_err(refused)?;
    let mode = source.mode() & 0o777;
    let mode = acl.as_ref().map_or(mode, |acl| acl.published_mode(mode));
    let mode = permissions::mode_for_put((set, &entries), path, from, mode)?;
    if acl.is_some() && mode.is_some() {
        super::checks::warn_about_acls(set, &[path]);
    }
    Ok(mode.map(|mode| format!("{mode:03o}")))
}

/// Warns that a change of single files builds on a version whose rollout was halted by an operator or a rejection.
pub(super) fn warn_if_halted(set: &ConfigSet) {
    if let Some(RolloutView { version, halted: Some(reason), .. }) = &set.rollout {
        note!("{}: rollout of v{version} is halted ({reason}); this version rolls out its changes again", set.name);
    }
}

/// Refuses an oversized request. A node would stop reading it, and could then not report the reason.
pub(super) fn check_request_size(request: &ChangeFiles) -> Result<(), Diagnostic> {
    let bytes = serde_json::to_vec(request).map_or(0, |text| text.len());
    if bytes <= BLOB_BYTES_MAX {
        return Ok(());
    }
    let message = format!("request too large: the encoded changes are {bytes} bytes; the limit is {BLOB_BYTES_MAX}");
    Err(Diagnostic::new(Code::BodyTooLarge, message)
        .cause("binary content is sent as base64, which adds a third to its size")
        .hint("leaseward config publish SET --from DIR      upload large files in chunks"))
}

pub(super) fn file_change(path: String, bytes: Option<Vec<u8>>, mode: Option<String>, remove: bool) -> FileChange {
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

/// The size limit of a batch file. It exceeds that of a request, because UTF-16 and escapes take more room.
const BATCH_BYTES_MAX: usize = 64 << 20;

fn read_batch(path: &Path) -> Result<Vec<FileChange>, Diagnostic> {
    let read = |file| leaseward_os::read_text_from(file, BATCH_BYTES_MAX);
    let text = std::fs::File::open(path).and_then(read).map_err(failed(path))?;
    let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    lines
        .map(|(number, line)| {
            serde_json::from_str(line)
                .map_err(|error| Diagnostic::new(Code::BadValue, format!("{}:{}: {error}", path.display(), number + 1)))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_request_is_not_sent() {
        let request = |bytes: Vec<u8>| ChangeFiles {
            parent: None,
            changes: vec![file_change("a".into(), Some(bytes), None, false)],
            author: String::new(),
            message: String::new(),
        };
        assert!(check_request_size(&request(vec![b'x'; BLOB_BYTES_MAX - 1_000])).is_ok());
        // The content exceeds the limit once it is encoded as base64.
        let refused = check_request_size(&request(vec![0xff; BLOB_BYTES_MAX - 1_000])).unwrap_err().to_string();
        assert!(refused.contains("LW0110") && refused.contains(&BLOB_BYTES_MAX.to_string()), "{refused}");
        assert!(refused.contains("leaseward config publish"), "{refused}");
    }
}
