//! Reports errors in local TOML files with the file's name, the line and the key.

use std::fmt::Display;

use leaseward_http::model::{Problem, toml_file};
use leaseward_state::Code;
use serde::de::DeserializeOwned;

use crate::output::diagnostic::Diagnostic;

/// Adds the file's name to a problem.
pub(crate) fn error(origin: impl Display, problem: Problem) -> Diagnostic {
    let diagnostic = Diagnostic::new(&problem.code, format!("{origin}: {}", problem.detail));
    if problem.hint.is_empty() { diagnostic } else { diagnostic.hint(problem.hint) }
}

/// Parses a settings or contexts file.
pub(crate) fn parse<T: DeserializeOwned>(text: &str, origin: impl Display, hint: &str) -> Result<T, Diagnostic> {
    toml_file::read(text, Code::BadValue)
        .map_err(|problem| Diagnostic::new(&problem.code, format!("{origin}: {}", problem.detail)).hint(hint))
}

/// Adds the file's name and the line to an error that starts with a key.
pub(crate) fn locate(text: &str, origin: impl Display, mut error: Diagnostic) -> Diagnostic {
    if let Some(line) = toml_file::line_of(text, &error.what) {
        error.what = format!("{origin}: line {line}: {}", error.what);
    }
    error
}
