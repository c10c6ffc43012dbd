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

/// Explains a syntax error at `offset` by a character in its line that only looks like a space or a quote. Word
/// processors and web pages insert those.
#[must_use]
pub fn look_alike(text: &str, offset: usize) -> Option<String> {
    let start = text.get(..offset)?.rfind('\n').map_or(0, |end| end + 1);
    let mut quote = None;
    let mut unclosed = None;
    for c in text[start..].lines().next()?.chars() {
        let (name, fix) = match c {
            '#' if quote.is_none() => break,
            '"' | '\'' if quote.is_none_or(|open| open == c) => {
                (quote, unclosed) = (quote.xor(Some(c)), None);
                continue;
            }
            '\u{201c}'..='\u{201f}' => ("a curly quote", "replace it with \""),
            '\u{2018}'..='\u{201b}' => ("a curly quote", "replace it with '"),
            '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", "replace it with a plain space"),
            '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => ("an invisible character", "delete it"),
            _ if c.is_whitespace() && !c.is_ascii() => ("a special space", "replace it with a plain space"),
            _ => continue,
        };
        let described = format!("the line has {name} (U+{:04X}): {fix}", u32::from(c));
        if quote.is_none() {
            return Some(described);
        }
        // It is valid in a string, unless it was meant to end that.
        if !c.is_whitespace() {
            unclosed = Some(described);
        }
    }
    unclosed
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
