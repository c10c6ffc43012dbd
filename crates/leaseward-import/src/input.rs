//! Input files, and the error for one that cannot be imported.

use crate::limits::INPUT_BYTES_MAX;

/// A file that the caller has read.
#[derive(Debug, Clone)]
pub struct Source {
    /// The file's name for messages.
    pub path: String,
    /// Its content.
    pub bytes: Vec<u8>,
}

/// The reason why nothing was imported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {}{cause}", line.map_or_else(String::new, |line| format!("line {line}: ")))]
pub struct ImportError {
    /// The file's name.
    pub file: String,
    /// The line, counted from 1, unless the cause concerns the whole file.
    pub line: Option<usize>,
    /// What is wrong.
    pub cause: String,
    /// What the user can do about it.
    pub fix: &'static str,
}

impl ImportError {
    pub(crate) fn new(file: &str, line: Option<usize>, cause: impl Into<String>, fix: &'static str) -> Self {
        Self { file: file.to_owned(), line, cause: cause.into(), fix }
    }
}

pub(crate) const FIX_CORRECT: &str = "correct that line, then import again";
pub(crate) const FIX_RENDER: &str = "import the file that the machine uses, not the template from which it is made";
const FIX_TEXT: &str = "iconv -f ENCODING -t UTF-8 FILE      convert a file that has another encoding";
pub(crate) const FIX_SPLIT: &str = "check that this is the right file, or import the configuration in parts";

impl Source {
    /// Returns the file's text.
    pub(crate) fn text(&self) -> Result<String, ImportError> {
        leaseward_os::read_text_from(&self.bytes[..], INPUT_BYTES_MAX)
            .map_err(|error| ImportError::new(&self.path, None, error.to_string(), FIX_TEXT))
    }
}

/// Returns whether a line has the markup of Jinja, Go or ERB templates.
pub(crate) fn has_template_markup(line: &str) -> bool {
    ["{{", "{%", "<%"].iter().any(|markup| line.contains(markup))
}

/// Returns whether a word waits for substitution, as `${VIP}`, `<address>`, `%VIP%` and `__VIP__` do.
pub(crate) fn is_placeholder(word: &str) -> bool {
    word.starts_with(['$', '<', '%', '@']) || word.starts_with("__") || has_template_markup(word)
}
