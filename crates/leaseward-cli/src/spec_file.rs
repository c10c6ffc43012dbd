//! Reads the spec files of the `apply` commands. The path `-` is standard input.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use leaseward_http::model::Problem;
use leaseward_os::{TEXT_BYTES_MAX, read_text, read_text_from};
use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;

fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Returns the file's name for messages.
pub(crate) fn origin(path: &Path) -> String {
    if is_stdin(path) { "standard input".to_owned() } else { path.display().to_string() }
}

/// Returns the file's content.
pub(crate) fn text(path: &Path) -> std::io::Result<String> {
    static IS_CONSUMED: AtomicBool = AtomicBool::new(false);
    if !is_stdin(path) {
        return read_text(path);
    }
    if IS_CONSUMED.swap(true, Ordering::Relaxed) {
        return Err(std::io::Error::other("it holds one spec, so pass `-f -` only once"));
    }
    let text = read_text_from(std::io::stdin(), TEXT_BYTES_MAX)?;
    // A failed command earlier in the pipeline must not reset a policy.
    if text.trim().is_empty() {
        return Err(std::io::Error::other("it is empty; check the command that writes the spec"));
    }
    Ok(text)
}

/// Parses a file. The warnings of `lint` come first, because they can explain an error.
pub(crate) fn read<T>(
    path: &Path,
    lint: fn(&str) -> Vec<String>,
    parse: fn(&str) -> Result<T, Box<Problem>>,
) -> Result<T, Diagnostic> {
    let origin = origin(path);
    let text =
        text(path).map_err(|error| Diagnostic::new(Code::LocalFile, format!("cannot read {origin}: {error}")))?;
    for warning in lint(&text) {
        note!("warning: {origin}: {warning}");
    }
    parse(&text).map_err(|problem| crate::settings::file::error(origin, *problem))
}

/// Returns the name that the spec states, or else the file's name without its extension.
pub(crate) fn name(path: &Path, stated: Option<String>) -> Result<String, Diagnostic> {
    if stated.is_none() && is_stdin(path) {
        return Err(Diagnostic::new(Code::Invalid, "the spec on standard input has no `name`")
            .hint("add name = \"NAME\" as its first line"));
    }
    Ok(stated.unwrap_or_else(|| path.file_stem().unwrap_or_default().to_string_lossy().into_owned()))
}
