//! Reads TOML files, and finds the line and the key of an error.
//!
//! Invariant: [`read`] never quotes a database password.

pub(crate) mod recover;

use std::ops::Range;

use leaseward_state::text::look_alike;
use leaseward_state::{Code, value};
use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};

use super::Problem;
use crate::{problem, suggest};

/// No table of a valid file has a longer path. The keys below one are not located.
const PARENT_BYTES_MAX: usize = 256;

/// How much of the text after an error is parsed to find its key.
const CONTEXT_BYTES: usize = 8 << 10;

/// A key with its dotted path, and the byte ranges of its name and its value.
struct Key {
    path: String,
    name: Range<usize>,
    value: Range<usize>,
}

fn keys(text: &str) -> Vec<Key> {
    keys_of(DeTable::parse_recoverable(text).0.into_inner())
}

fn keys_of(table: DeTable<'_>) -> Vec<Key> {
    fn collect(parent: &str, value: &DeValue<'_>, all: &mut Vec<Key>) {
        match value {
            // Each key would copy the path.
            _ if parent.len() > PARENT_BYTES_MAX => {}
            DeValue::Table(table) => {
                for (key, value) in table {
                    let path = format!("{parent}{}", key.get_ref());
                    collect(&format!("{path}."), value.get_ref(), all);
                    all.push(Key { path, name: key.span(), value: value.span() });
                }
            }
            DeValue::Array(items) => items.iter().for_each(|item| collect(parent, item.get_ref(), all)),
            _ => {}
        }
    }
    let mut all = Vec::new();
    collect("", &DeValue::Table(table), &mut all);
    all
}

fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Returns the line of the key that a message starts with, or else of the first key that it quotes. If the file repeats
/// that key in an array of tables, the message must also quote the value.
#[must_use]
pub fn line_of(text: &str, message: &str) -> Option<usize> {
    named_key(&keys(text), text, message).map(|key| line_at(text, key.name.start))
}

fn named_key<'a>(all: &'a [Key], text: &str, message: &str) -> Option<&'a Key> {
    let mut names = message.split(':').take(1).chain(message.split('`').skip(1).step_by(2)).take(64);
    let mut found = names.find_map(|name| {
        // A missing key is reported at its table.
        let name = name.split(' ').next().filter(|name| name.len() <= 2 * PARENT_BYTES_MAX)?;
        std::iter::successors(Some(name), |name| Some(name.rsplit_once('.')?.0))
            .map(|name| all.iter().filter(|key| key.path == name).collect::<Vec<_>>())
            .find(|found| !found.is_empty())
    })?;
    if found.len() > 1 {
        found
            .retain(|key| text.get(key.value.clone()).is_some_and(|it| message.contains(it.trim_matches(['"', '\'']))));
    }
    found.pop()
}

/// Adds the line to a problem that validation found after the file was read.
#[must_use]
pub fn locate(text: &str, mut problem: Box<Problem>) -> Box<Problem> {
    if let Some(line) = line_of(text, &problem.detail) {
        problem.detail = format!("line {line}: {}", problem.detail);
    }
    problem
}

/// Returns a warning for each key of the spec `T` that follows the header `[env]`, and so became a variable.
#[must_use]
pub fn misplaced_keys<T: utoipa::PartialSchema>(text: &str) -> Vec<String> {
    let all = keys(text);
    let is_header = |key: &Key| text.get(..key.name.start).is_some_and(|before| before.trim_end().ends_with('['));
    if !all.iter().any(|key| key.path == "env" && is_header(key)) {
        return Vec::new();
    }
    let schema = serde_json::to_value(T::schema()).unwrap_or_default();
    let warning = |key: &Key| {
        let name = key.path.strip_prefix("env.").filter(|name| schema["properties"].get(*name).is_some())?;
        let line = line_at(text, key.name.start);
        Some(format!(
            "line {line}: `{name}` is under [env], so it sets an environment variable and not the spec's `{name}`: \
             move it above the first [table]"
        ))
    };
    all.iter().filter_map(warning).collect()
}

/// Parses a file.
///
/// # Errors
/// LW0103 for an unknown key, or else `code`. The detail names the line and the key.
pub fn read<T: DeserializeOwned>(text: &str, code: Code) -> Result<T, Box<Problem>> {
    read_except(text, code, &[])
}

/// Like [`read`], but skips some top-level keys.
pub fn read_except<T: DeserializeOwned>(text: &str, code: Code, skipped: &[&str]) -> Result<T, Box<Problem>> {
    // A multi-line string would keep its carriage returns, which break a shell script.
    let text = &text.replace("\r\n", "\n");
    let parsed = DeTable::parse(text).and_then(|mut table| {
        for key in skipped {
            table.get_mut().remove(*key);
        }
        T::deserialize(toml::de::Deserializer::from(table))
    });
    parsed.map_err(|error| match describe(text, &error, code) {
        (Some(line), mut problem) => {
            problem.detail = format!("line {line}: {}", problem.detail);
            problem
        }
        (None, problem) => locate(text, problem),
    })
}

/// Returns where an error is. An error about the whole file has an empty span at its start.
fn span_of(error: &toml::de::Error) -> Option<Range<usize>> {
    error.span().filter(|span| span.end > 0)
}

/// Returns the innermost key at an offset.
fn key_at(all: &[Key], offset: usize) -> Option<&Key> {
    all.iter().find(|key| key.name.contains(&offset) || key.value.contains(&offset))
}

/// Returns the line of an error, and a problem that names its key.
fn describe(text: &str, error: &toml::de::Error, code: Code) -> (Option<usize>, Box<Problem>) {
    let mut problem = Box::new(match value::may_hold_password(error.message()) {
        true => problem::of(code, "invalid value, which may hold a password; a database URL goes in leasing.url"),
        false => suggest::problem(error.message(), code),
    });
    let Some(span) = span_of(error) else { return (None, problem) };
    // The parser would collect every further error.
    let near = &text[..text.floor_char_boundary(span.start + CONTEXT_BYTES)];
    let (table, syntax_errors) = DeTable::parse_recoverable(near);
    let (all, line) = (keys_of(table.into_inner()), line_at(text, span.start));
    if syntax_errors.iter().any(|syntax| syntax.span().is_some_and(|at| at.start == span.start))
        && let Some(cause) = look_alike(near, span.start)
    {
        return (Some(line), Box::new(problem::of(code, cause)));
    }
    let start = text.split_inclusive('\n').take(line - 1).map(str::len).sum();
    let key =
        key_at(&all, span.start).or_else(|| all.iter().find(|key| (start..=span.start).contains(&key.name.start)));
    let duplicate = text.get(span).filter(|_| error.message().starts_with("duplicate key"));
    let key = duplicate.or(key.map(|key| key.path.as_str()));
    if let Some(key) = key.filter(|key| !key.contains([':', '@', '=']) && !problem.detail.contains(&format!("`{key}`")))
    {
        problem.detail = format!("`{key}`: {}", problem.detail);
    }
    (Some(line), problem)
}

/// Parses TOML that the user did not write as a file, so an error names only the key.
pub(crate) fn read_generated<T: DeserializeOwned>(text: &str) -> Result<T, Box<Problem>> {
    toml::from_str(text).map_err(|error| describe(text, &error, Code::Invalid).1)
}

/// Parses a spec file, and adds the line to an error from `validate`.
pub(crate) fn read_spec<T: DeserializeOwned, S>(
    text: &str,
    validate: impl FnOnce(&T) -> Result<S, Box<Problem>>,
) -> Result<T, Box<Problem>> {
    let file = read(text, Code::Invalid)?;
    validate(&file).map_err(|problem| locate(text, problem))?;
    Ok(file)
}
