//! `leaseward config edit`: edits one file of a set in the user's editor.
//!
//! Invariant: no update is lost. The edit runs under a lease, and the publish is conditional on that lease's fencing
//! token and on the version that was read.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_http::model::{ChangeFiles, ConfigSet, ConfigVersion, FileKind};
use leaseward_os::spawn;
use leaseward_state::Code;
use leaseward_sync::format::secret::{Key, is_sealed};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};

use super::contents::{
    file, read_key, {self},
};
use super::diff::{is_private, text_diff};
use super::files::{check_request_size, file_change, report_published, warn_if_halted};
use super::local_files::failed;
use super::query::{listing, policy};
use super::secrets::{check_policy_key, check_single_key, seal_change};
use super::{plan, wait};
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::escape;
use crate::output::printer::{
    Output, field, note, {self},
};
use crate::session::{Session, current_user};
use crate::unfinished::private_dir;

/// The time to live of the lease under which a file is edited; it is renewed while the editor is open.
const EDIT_TTL: &str = "30s";
const EDIT_RENEWAL_INTERVAL: Duration = Duration::from_secs(8);

/// The time limit for releasing that lease. After it, the lease is left to expire.
const EDIT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn edit(
    session: &Session,
    set: &str,
    path: &str,
    key: Option<PathBuf>,
    message: String,
) -> Result<(), Diagnostic> {
    let key = read_key(key)?;
    check_policy_key(set, &policy(session, set).await?, key.as_ref())?;
    if let Some(key) = &key {
        check_single_key(session, set, key, &[path]).await?;
    }

    let named = |name| std::env::var(name).ok().filter(|editor| !editor.trim().is_empty());
    let editor = named("VISUAL").or_else(|| named("EDITOR")).unwrap_or_else(|| "vi".into());

    let api = &session.api;
    let lease = format!("config-edit/{set}");
    let lease_route = Route::lease(&lease)?;
    // Refuse an invalid path before the lease is acquired.
    let _ = Route::file(set, 0, path)?;
    let opened: Value =
        api.call(Method::POST, "/v1/sessions", Some(&json!({ "name": current_user(), "ttl": EDIT_TTL }))).await?;
    let id = opened["id"].as_str().or_else(|| opened["session"].as_str()).unwrap_or_default().to_owned();
    let request = json!({ "session": id, "holder": current_user() });
    let held: Result<Value, Diagnostic> = api.call(Method::PUT, lease_route, Some(&request)).await;

    let outcome = match held {
        Ok(held) => {
            let token = field(&held, "token");
            let renewing = api.clone();
            let renewed = id.clone();
            let renew = spawn(async move {
                loop {
                    tokio::time::sleep(EDIT_RENEWAL_INTERVAL).await;
                    let request = json!({ "sessions": [{ "session": renewed }] });
                    let _: Result<Value, _> = renewing.call(Method::POST, "/v1/leases:renew", Some(&request)).await;
                }
            });
            let done = edit_held(session, (set, path), key.as_ref(), message, &editor, (&lease, &token)).await;
            renew.abort();
            done
        }
        Err(error) if error.code == Code::LeaseHeld => {
            Err(error.hint(format!("leaseward lease get {lease}      show who is editing this set")))
        }
        Err(error) => Err(error),
    };

    let closed = api.call(Method::DELETE, Route::from("/v1/sessions").then(&id), None::<&()>);
    // Ctrl-C does not cancel this, because the signal that ended the editor may be delivered only now.
    let _: Result<Result<Value, _>, _> = tokio::time::timeout(EDIT_RELEASE_TIMEOUT, closed).await;

    // Others may edit meanwhile.
    let Some(version) = outcome? else { return Ok(()) };
    if !shows_text(session) {
        return unless_interrupted(report_published(session, set, &version)).await;
    }
    note!("✓ {set} v{}", version.version);
    unless_interrupted(wait::wait_until_live(session, set, version.version)).await
}

/// Cancels the work at Ctrl-C, which no longer terminates this process once an editor has run.
async fn unless_interrupted<T>(work: impl Future<Output = Result<T, Diagnostic>>) -> Result<T, Diagnostic> {
    tokio::select! {
        done = work => done,
        Ok(()) = ctrl_c() => Err(Diagnostic::new(Code::BadValue, "interrupted; the edit may already be published").exit(130)),
    }
}

/// A file before it is edited.
#[derive(Default)]
struct OriginalFile {
    /// The content, which is empty for a new file.
    bytes: Vec<u8>,
    /// Only its owner may read it, by its own mode or by that of a directory above it.
    is_private: bool,
}

/// Returns a file of a version.
async fn original_file(session: &Session, set: &str, version: u64, path: &str) -> Result<OriginalFile, Diagnostic> {
    if version == 0 {
        return Ok(OriginalFile::default());
    }
    // A 404 could also refer to the set, the version or the route, so the listing decides whether the file exists.
    let listing = listing(session, set, version).await?;
    let is_private = listing.entries.iter().any(|entry| Path::new(path).starts_with(&entry.path) && is_private(entry));
    match listing.entries.iter().find(|entry| entry.path == path) {
        None => Ok(OriginalFile { bytes: Vec::new(), is_private }),
        Some(entry) if entry.kind == FileKind::File => {
            Ok(OriginalFile { bytes: file(session, set, version, entry).await?, is_private })
        }
        Some(_) => Err(Diagnostic::new(Code::BadValue, format!("{path} in {set} v{version} is not a regular file"))
            .hint(format!("leaseward config get {set}      list the set's files"))),
    }
}

/// Returns the version that was published, if anything was changed.
async fn edit_held(
    session: &Session,
    (set, path): (&str, &str),
    key: Option<&Key>,
    message: String,
    editor: &str,
    fence: (&str, &str),
) -> Result<Option<ConfigVersion>, Diagnostic> {
    let read: ConfigSet = session.api.get(Route::set(set)?).await?;
    plan::confirm_lost_edits(session, &read).await?;
    let mut before = original_file(session, set, read.version, path).await?;
    if is_sealed(&before.bytes) {
        let none =
            || Diagnostic::new(Code::UnusableEntry, format!("{path} is encrypted, but the policy of {set} has no key"));
        before.bytes = contents::decrypted(Some(key.ok_or_else(none)?), path, before.bytes)?;
    }

    // The draft must survive a closed terminal, because it is the only copy of the edit.
    let dir = private_dir()?;
    let draft = dir.join(Path::new(path).file_name().unwrap_or_default());
    let done = match super::local_files::write_new(&draft, &before.bytes, 0o600) {
        Ok(()) => edit_draft(session, &read, (path, key), message, editor, (&draft, &before), fence).await,
        Err(error) => {
            std::fs::remove_dir_all(&dir).ok();
            return Err(error);
        }
    };

    let has_edits = match std::fs::read(&draft) {
        Ok(now) => now != before.bytes,
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    match done {
        Err(error) if has_edits => Err(error.hint(format!("your edits are saved in {}", draft.display()))),
        done => {
            // If the removal fails, the system's cleanup of temporary files removes the draft.
            std::fs::remove_dir_all(&dir).ok();
            done
        }
    }
}

/// Opens a draft in an editor and publishes what was written.
async fn edit_draft(
    session: &Session,
    read: &ConfigSet,
    (path, key): (&str, Option<&Key>),
    message: String,
    editor: &str,
    (draft, before): (&Path, &OriginalFile),
    (lease, token): (&str, &str),
) -> Result<Option<ConfigVersion>, Diagnostic> {
    // Only the editor reacts to Ctrl-C. If it exits, the set's lease is released at once.
    let _interrupts = signal(SignalKind::interrupt());
    let script = format!("trap : INT; {editor} \"$1\"");
    let status = tokio::process::Command::new("sh").args(["-c", &script, "sh"]).arg(draft).status().await;
    match status {
        Ok(status) if status.success() => {}
        Ok(status) => {
            return Err(Diagnostic::new(Code::BadValue, format!("{editor}: {status}; nothing was published")));
        }
        Err(error) => return Err(Diagnostic::new(Code::BadValue, format!("{editor}: {error}; nothing was published"))),
    }

    let after = std::fs::read(draft).map_err(failed(draft))?;
    if after == before.bytes {
        note!("nothing was changed");
        return Ok(None);
    }

    let name = escape::line(path);
    let difference = match key {
        Some(_) => format!("{name} changed (encrypted; diff hidden)\n"),
        None if before.is_private => format!("{name} changed (readable only by its owner; diff hidden)\n"),
        None => text_diff(path, &before.bytes, &after),
    };
    warn_if_halted(read);
    if shows_text(session) {
        let printed = printer::try_content(difference.as_bytes());
        printed.map_err(|error| {
            printer::write_error(&error).cause("nothing was published because the diff could not be shown")
        })?;
    } else {
        printer::error_content(difference.as_bytes());
    }

    let mut change = file_change(path.to_owned(), Some(after), None, false);
    if let Some(key) = key {
        seal_change(key, &mut change)?;
    }
    let request = ChangeFiles { parent: Some(read.version), changes: vec![change], author: current_user(), message };
    check_request_size(&request)?;
    unless_interrupted(super::checks::file_changes(session, read, &request.changes, key.cloned())).await?;
    let set = &read.name;
    // A recreated set may reuse version numbers, so checking the parent version is not enough.
    if unless_interrupted(session.api.get::<ConfigSet>(Route::set(set)?)).await?.created != read.created {
        return Err(Diagnostic::new(Code::NotFound, format!("{set} was deleted and recreated; nothing was published")));
    }
    let fence = [("Leaseward-Fence", format!("{lease};{token}"))];
    let response = session.api.send(Method::POST, Route::set(set)?.then("changes"), Some(&request), &fence);
    unless_interrupted(response).await.map(Some)
}
/// Returns whether the output is for a person rather than a program.
fn shows_text(session: &Session) -> bool {
    matches!(session.output, Output::Table | Output::Wide)
}
