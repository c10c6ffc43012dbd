//! Input files, and the error for one that cannot be imported.

use std::borrow::Cow;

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
pub(crate) const FIX_SPLIT: &str = "check that this is the right file, or import the configuration in parts";

impl Source {
    /// Returns the text without a byte order mark. Bytes that are not UTF-8 become U+FFFD, which callers allow only in
    /// comments.
    pub(crate) fn text(&self) -> Result<Cow<'_, str>, ImportError> {
        if self.bytes.len() > INPUT_BYTES_MAX {
            let cause = format!("the file is larger than {} MiB", INPUT_BYTES_MAX >> 20);
            return Err(ImportError::new(&self.path, None, cause, FIX_SPLIT));
        }

        // PowerShell writes UTF-16 when it redirects the output of ssh.
        let decode_utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
            let units: Vec<_> = bytes.as_chunks().0.iter().copied().map(unit).collect();
            Cow::Owned(String::from_utf16_lossy(&units))
        };
        let text = match &self.bytes[..] {
            [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
            [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest),
        };

        if let Some(at) = text.find('\0') {
            let line = text[..at].matches('\n').count() + 1;
            let cause = "this is not a text file: it has a NUL byte";
            return Err(ImportError::new(&self.path, Some(line), cause, "pass the configuration as a text file"));
        }
        Ok(text)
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
