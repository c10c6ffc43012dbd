//! Parses a config file according to its extension.
//!
//! Invariant: a parse error is a single line with the position, so that it fits the config monitor.

use leaseward_state::Code;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// The syntax of a config file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Toml,
    Json,
}

impl Format {
    /// Selects the format by the file's extension.
    ///
    /// # Errors
    /// [`Error::Config`] with LW0101, which lists the supported extensions.
    pub(crate) fn for_file(file: &str) -> Result<Self> {
        let name = file.rsplit('/').next().unwrap_or_default();
        match name.rsplit_once('.').map(|(_, ending)| ending) {
            Some("toml") => Ok(Self::Toml),
            Some("json") => Ok(Self::Json),
            _ => Err(Error::Config {
                code: Code::Invalid.as_str(),
                why: format!("cannot parse `{file}`: only .toml and .json files are supported"),
            }),
        }
    }

    /// Parses a file. The error is a single line.
    pub(crate) fn read<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, String> {
        let text = &leaseward_os::decode_text(bytes).map_err(|error| error.to_string())?;
        match self {
            Self::Toml => toml::from_str(text).map_err(|error| {
                let position = error.span().map_or_else(String::new, |span| position(text, span.start));
                one_line(&format!("{}{position}", error.message()))
            }),
            Self::Json => serde_json::from_str(text).map_err(|error| one_line(&error.to_string())),
        }
    }
}

/// Formats a byte offset as a line and column, as serde_json does.
fn position(text: &str, at: usize) -> String {
    let before = &text.as_bytes()[..at.min(text.len())];
    let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
    let column = before.iter().rev().take_while(|byte| **byte != b'\n').count() + 1;
    format!(" at line {line} column {column}")
}

/// Joins the lines of a reason, because the monitor shows it in a table.
fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Limits {
        max: u32,
    }

    #[test]
    fn extension_selects_the_format() {
        let read = |file: &str, text: &str| Format::for_file(file).unwrap().read::<Limits>(text.as_bytes()).unwrap();
        assert_eq!(read("limits.toml", "max = 5\n"), Limits { max: 5 });
        assert_eq!(read("conf.d/limits.json", r#"{"max": 6}"#), Limits { max: 6 });
        assert_eq!(read("marked.json", "\u{feff}{\"max\": 7}"), Limits { max: 7 });
        for unknown in ["limits.yaml", "limits", "toml", "conf.toml/limits", "a.TOML", ""] {
            let error = Format::for_file(unknown).unwrap_err();
            assert_eq!(error.code(), "LW0101");
            assert!(error.to_string().contains(".toml and .json"), "{error}");
        }
    }

    #[test]
    fn parse_error_is_one_line() {
        let cases: [(&str, &[u8], &str); 8] = [
            ("a.toml", b"# a note\nmax = \"many\"\n", "invalid type: string \"many\", expected u32 at line 2 column 7"),
            ("a.toml", b"max = \n", "string values must be quoted, expected literal string at line 1 column 7"),
            ("a.toml", b"min = 1\n", "unknown field `min`, expected `max` at line 1 column 1"),
            ("a.toml", b"\"two\\nlines\" = 1\n", "unknown field `two lines`, expected `max` at line 1 column 1"),
            ("a.toml", b"max = \xff\n", "line 1 is not valid UTF-8; save the file as UTF-8 text"),
            ("a.json", b"{\"max\": -1}", "invalid value: integer `-1`, expected u32 at line 1 column 10"),
            ("a.json", b"{\"max\": 1", "EOF while parsing an object at line 1 column 9"),
            ("a.json", b"", "EOF while parsing a value at line 1 column 0"),
        ];
        let read = |(file, bytes, _)| Format::for_file(file).unwrap().read::<Limits>(bytes).unwrap_err();
        assert_eq!(cases.map(read), cases.map(|(_, _, reason)| reason));
    }
}
