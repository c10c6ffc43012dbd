//! Escapes text, with one function for each output format. The printer and the log call them; commands need only
//! [`shell_word`].
//!
//! Invariant: [`line()`], [`block`] and [`json`] leave their own output unchanged, so text may pass through them twice.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

use leaseward_state::text::{escape_json, needs_escape};
use toml_edit::visit_mut::{
    VisitMut, {self},
};
use toml_edit::{DocumentMut, Key, TableLike, Value};

use crate::output::flags;

fn is_escaped(c: char) -> bool {
    needs_escape(c) || (!c.is_ascii() && flags().ascii)
}

/// Returns text that stays within one line or one table cell.
pub(crate) fn line(text: &str) -> Cow<'_, str> {
    escape_chars(text, is_escaped)
}

/// Returns the content of a file or log for a terminal. Newlines and tabs are kept.
pub(super) fn block(text: &str) -> Cow<'_, str> {
    escape_chars(text, |c| is_escaped(c) && c != '\n' && c != '\t')
}

fn escape_chars(text: &str, is_replaced: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(is_replaced) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_replaced(c) => escaped.push(c),
            '✓' => escaped.push('+'),
            '✖' | '✗' => escaped.push('x'),
            '●' => escaped.push('*'),
            '◐' => escaped.push('~'),
            '○' => escaped.push('o'),
            '⚠' => escaped.push('!'),
            '·' | '—' | '–' => escaped.push('-'),
            'µ' => escaped.push('u'),
            '±' => escaped.push_str("+/-"),
            '→' => escaped.push_str("->"),
            '…' => escaped.push_str("..."),
            _ => escaped.extend(c.escape_default()),
        }
    }
    Cow::Owned(escaped)
}

/// Returns serialized JSON that is safe to display and has the same value.
pub(crate) fn json(document: &str) -> Cow<'_, str> {
    escape_json(document, flags().ascii)
}

/// Returns a double-quoted string of YAML or TOML. Unlike JSON, these have no surrogate pairs.
pub(super) fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        let _ = match c {
            '"' | '\\' | '\n' | '\r' | '\t' => write!(quoted, "{}", c.escape_default()),
            _ if !is_escaped(c) => quoted.write_char(c),
            '\0'..='\u{ffff}' => write!(quoted, "\\u{:04x}", u32::from(c)),
            _ => write!(quoted, "\\U{:08x}", u32::from(c)),
        };
    }
    quoted + "\""
}

/// Returns a TOML document that has the same value, with every key and string on one line and safe to display.
pub(super) fn toml(document: &str) -> String {
    struct Requote;
    impl VisitMut for Requote {
        fn visit_table_like_mut(&mut self, table: &mut dyn TableLike) {
            let keys = table.iter().map(|(key, _)| key).filter(|key| key.contains(is_escaped));
            let keys: Vec<Key> = keys.filter_map(|key| quoted(key).parse().ok()).collect();
            for key in keys {
                if let Some(item) = table.remove(key.get()) {
                    table.entry_format(&key).or_insert(item);
                }
            }
            visit_mut::visit_table_like_mut(self, table);
        }

        fn visit_value_mut(&mut self, value: &mut Value) {
            if let Some(text) = value.as_str().filter(|text| text.contains(is_escaped))
                && let Ok(mut safe) = quoted(text).parse::<Value>()
            {
                safe.decor_mut().clone_from(value.decor());
                *value = safe;
            }
            visit_mut::visit_value_mut(self, value);
        }
    }
    let Ok(mut parsed) = document.parse::<DocumentMut>() else { return block(document).into_owned() };
    Requote.visit_document_mut(&mut parsed);
    parsed.to_string()
}

/// Quotes one word of a suggested command. Validated names of objects need no quotes.
pub(crate) fn shell_word(word: impl Display) -> String {
    leaseward_state::text::shell_word(&word.to_string(), is_escaped)
}

/// As [`shell_word`], but always in quotes: for a word that the user is likely to edit.
pub(crate) fn shell_quoted(word: &str) -> String {
    leaseward_state::text::shell_quoted(word, is_escaped)
}

/// Rebuilds a usage error that would repeat an argument with control characters in it.
pub(crate) fn usage_error(error: clap::Error) -> clap::Error {
    use clap::error::ContextKind::{InvalidArg, InvalidSubcommand, InvalidValue};
    let words = [InvalidSubcommand, InvalidArg, InvalidValue].into_iter().filter_map(|kind| error.get(kind));
    let cause = std::error::Error::source(&error).map(ToString::to_string);
    let details = words.map(ToString::to_string).chain(cause).collect::<Vec<_>>().join(": ");
    if !details.contains(needs_escape) {
        return error;
    }
    clap::Error::raw(error.kind(), format!("{}: {}\n", error.kind(), line(&details)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTROLS: &str = "a\n\r\t\x1b[2J\x7f\u{85}\u{9b}\u{2028}\u{200f}\u{202e}b";

    #[test]
    fn controls_are_escaped_once_and_ordinary_text_is_kept() {
        let escaped = r"a\n\r\t\u{1b}[2J\u{7f}\u{85}\u{9b}\u{2028}\u{200f}\u{202e}b";
        assert_eq!(line(CONTROLS), escaped);
        for unchanged in [escaped, "● 日本語 می\u{200c}خواهم 👩\u{200d}💻 ✓"] {
            assert_eq!(line(unchanged), unchanged);
        }
        assert_eq!(block("a\tb\r\n"), "a\tb\\r\n");
    }

    #[test]
    fn toml_keeps_its_value() {
        let value = serde_json::json!({ "list": [CONTROLS], "table": { CONTROLS: CONTROLS, "\"\u{9b}": "\\\u{9b}" } });
        let escaped = toml(&::toml::to_string(&value).unwrap());
        assert!(escaped.lines().count() == 5 && !escaped.replace('\n', "").contains(needs_escape), "{escaped}");
        assert_eq!(::toml::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }

    #[test]
    fn shell_reads_a_quoted_word_back() {
        if !leaseward_test_support::has_program("bash") {
            return;
        }
        for word in ["", "/a/b.toml", "a b", "it's $(echo x) `echo y`; *", "~", "日本", "'\\\n1", CONTROLS] {
            let script = format!("printf '<%s>' {}", line(&shell_word(word)));
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("<{word}>"));
        }
    }
}
