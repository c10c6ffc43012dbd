//! Helpers for showing text. Stored text is never changed: each output format escapes it as it is written.

pub(crate) mod redact;
pub(crate) mod shell;

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

pub use redact::{HIDDEN, program_name, without_credentials};
pub use shell::{shell_quoted, shell_word};

/// Returns whether a character can end a line, control a terminal or reorder the text around it, or is illegal in YAML.
///
/// Joiners and variation selectors are not included, because Persian text and emoji need them.
#[must_use]
pub fn needs_escape(c: char) -> bool {
    let is_direction =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{206f}');
    c.is_control() || is_direction || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Adds `\u` escapes to serialized JSON, for the characters of [`needs_escape`] that JSON allows unescaped. With
/// `ascii`, it escapes every non-ASCII character. The result parses to the same value.
#[must_use]
pub fn escape_json(json: &str, ascii: bool) -> Cow<'_, str> {
    // Characters from DEL upward occur only inside strings. Any lower control character here is layout.
    let is_escaped = |c: char| c >= '\x7f' && (ascii || needs_escape(c));
    if !json.contains(is_escaped) {
        return Cow::Borrowed(json);
    }
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if is_escaped(c) {
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

/// Returns a number with a noun that has a regular plural: `1 file`, `2 files`.
#[must_use]
pub fn counted(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}
