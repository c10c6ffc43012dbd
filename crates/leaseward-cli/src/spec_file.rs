//! Reads the spec files of the `apply` commands.

use std::path::Path;

use leaseward_http::model::Problem;
use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;

/// Returns the file's name without its extension, and its parsed content.
pub(crate) fn read<T>(path: &Path, parse: fn(&str) -> Result<T, Box<Problem>>) -> Result<(String, T), Diagnostic> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", path.display())))?;
    let spec = parse(&text).map_err(|problem| crate::settings::file::error(path.display(), *problem))?;
    Ok((path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), spec))
}
