//! Reads the TOML spec files of `apply` commands.

use std::path::Path;

use leaseward_http::suggest;
use leaseward_state::Code;
use serde::de::DeserializeOwned;

use crate::output::diagnostic::Diagnostic;

/// Returns the file's name without its extension, and its content. An error names the line and suggests a key.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<(String, T), Diagnostic> {
    let origin = path.display();
    let text = std::fs::read_to_string(path)
        .map_err(|error| Diagnostic::new(Code::BadValue, format!("cannot read {origin}: {error}")))?;
    let spec = toml::from_str(&text).map_err(|error| {
        let line = error.span().and_then(|span| text.get(..span.start)).map(|before| before.split('\n').count());
        let place = line.map(|line| format!("line {line}: ")).unwrap_or_default();
        let problem = suggest::problem(error.message(), Code::Invalid);
        let diagnostic = Diagnostic::new(&problem.code, format!("{origin}: {place}{}", problem.detail));
        if problem.hint.is_empty() { diagnostic } else { diagnostic.hint(problem.hint) }
    })?;
    Ok((path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), spec))
}
