//! Turns a machine's files into plain lines, as keepalived's reader does.
//!
//! It removes comments, and applies `@NAME` conditions, `$NAME=` definitions, `~SEQ` and `~LST` loops and `include`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use leaseward_state::text::counted;

use super::{Includes, Machine, gaps};
use crate::input::{FIX_CORRECT, FIX_RENDER, FIX_SPLIT, ImportError, Source, has_template_markup};
use crate::limits::{DEPTH_MAX, INCLUDES_MAX, INPUT_BYTES_MAX, LINE_BYTES_MAX, LINES_MAX};
use crate::report::{Directives, Position};

/// A line that has directives or braces.
pub(super) struct Line {
    pub(super) text: String,
    pub(super) position: Position,
}

impl Position {
    pub(super) fn error(&self, cause: impl Into<String>, fix: &'static str) -> ImportError {
        ImportError::new(&self.file, Some(self.line), cause, fix)
    }
}

/// Returns whether a line has a password, which may contain any character.
pub(super) fn has_password(text: &str) -> bool {
    text.contains("auth_pass")
}

/// Returns the lines of a machine. `machines` has the names of all machines in the import.
pub(super) fn read(
    machine: &Machine,
    machines: &BTreeSet<&str>,
    includes: &mut dyn Includes,
    directives: &mut Directives,
) -> Result<Vec<Line>, ImportError> {
    let name = machine.name.clone().unwrap_or_default();
    let definitions =
        BTreeMap::from([("_INSTANCE".to_owned(), name), ("_PWD".to_owned(), "/etc/keepalived".to_owned())]);
    let mut reader =
        Reader { machine, machines, includes, directives, definitions, lines: Vec::new(), used: LimitUsage::default() };
    reader.file(&machine.source, 0)?;
    Ok(reader.lines)
}

struct Reader<'a> {
    machine: &'a Machine,
    machines: &'a BTreeSet<&'a str>,
    includes: &'a mut dyn Includes,
    directives: &'a mut Directives,
    /// A value of several lines has newlines.
    definitions: BTreeMap<String, String>,
    lines: Vec<Line>,
    used: LimitUsage,
}

/// What counts against the limits.
#[derive(Default)]
struct LimitUsage {
    bytes: usize,
    lines: usize,
    includes: usize,
}

impl Reader<'_> {
    fn file(&mut self, source: &Source, depth: usize) -> Result<(), ImportError> {
        let text = source.text()?;
        let file = source.path.as_str().into();
        let mut lines = (1..).zip(text.lines());
        let position = |line| Position { file: std::rc::Rc::clone(&file), line };
        self.charge(&position(1), source.bytes.len(), depth)?;

        while let Some((number, raw)) = lines.next() {
            let mut text = without_comment(raw, &position(number))?;
            // Only a definition continues after a backslash.
            let condition = if text.starts_with('@') { text.find('$').unwrap_or(0) } else { 0 };
            let is_definition = definition(&text[condition..]).is_some();
            while is_definition && text.ends_with('\\') {
                text.pop();
                let Some((number, raw)) = lines.next() else { break };
                text.push('\n');
                text += &without_comment(raw, &position(number))?;
            }
            self.line(text, &position(number), depth)?;
        }
        Ok(())
    }

    /// Counts a line or a substitution against the limits.
    fn charge(&mut self, position: &Position, bytes: usize, depth: usize) -> Result<(), ImportError> {
        self.used.lines += 1;
        self.used.bytes += bytes;
        if depth > DEPTH_MAX {
            let cause = format!("includes or definitions are nested more than {DEPTH_MAX} deep");
            return Err(position.error(cause, "check whether a file or a definition refers to itself"));
        }
        if self.used.lines > LINES_MAX || self.used.bytes > INPUT_BYTES_MAX {
            let cause =
                format!("the configuration expands to more than {LINES_MAX} lines or {} MiB", INPUT_BYTES_MAX >> 20);
            return Err(position.error(cause, FIX_SPLIT));
        }
        Ok(())
    }

    fn line(&mut self, text: String, position: &Position, depth: usize) -> Result<(), ImportError> {
        let mut text = text.as_str().trim().to_owned();
        // A substitution can produce any kind of line, so each one starts the analysis again.
        while !text.is_empty() {
            self.charge(position, text.len(), depth)?;
            if let Some(condition) = text.strip_prefix('@') {
                text = self.conditional(condition, position).to_owned();
            } else if let Some((name, value)) = definition(&text) {
                let id = self.directives.add(position, &format!("${name}"), None);
                self.directives.translated(id, "substituted where it is used");
                self.definitions.insert(name.to_owned(), value.trim().to_owned());
                break;
            } else if text.contains('\n') {
                return text.lines().try_for_each(|line| self.line(line.to_owned(), position, depth + 1));
            } else if text.len() > LINE_BYTES_MAX {
                return Err(position.error(format!("the line is longer than {LINE_BYTES_MAX} bytes"), FIX_CORRECT));
            } else if text.starts_with('~') {
                return self.repeat(&text, position, depth);
            } else if let Some((range, value)) = self.first_reference(&text) {
                text.replace_range(range, value);
                text = text.trim().to_owned();
            } else {
                return self.plain(text, position, depth);
            }
        }
        Ok(())
    }

    /// Returns the rest of a line that begins with `@NAME` or `@^NAME`, or nothing if it is for other machines.
    fn conditional<'t>(&mut self, text: &'t str, position: &Position) -> &'t str {
        let (condition, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
        let name = condition.trim_start_matches('^');
        let applies = (self.machine.name.as_deref() == Some(name)) != condition.starts_with('^');

        let id = self.directives.add(position, &format!("@{condition}"), None);
        if self.machines.contains(name) {
            self.directives.translated(id, "applied to the machines that match");
        } else {
            self.directives.needs_work(id, gaps::OTHER_MACHINE);
        }
        if applies { rest.trim() } else { "" }
    }

    /// Finds the first `$NAME` or `${NAME}` that is defined.
    fn first_reference(&self, text: &str) -> Option<(Range<usize>, &str)> {
        text.match_indices('$').find_map(|(at, _)| {
            let rest = &text[at + 1..];
            let (name, length) = match rest.strip_prefix('{') {
                Some(braced) => braced.split_once('}').map(|(name, _)| (name, name.len() + 2))?,
                None => rest.split([' ', '\t', ',', ')']).next().map(|name| (name, name.len()))?,
            };
            Some((at..at + 1 + length, self.definitions.get(name)?.as_str()))
        })
    }

    /// Expands `~SEQ(NAME, START, STEP, END) TEXT` or `~LST(NAME, VALUE, ...) TEXT`.
    fn repeat(&mut self, text: &str, position: &Position, depth: usize) -> Result<(), ImportError> {
        let invalid = || position.error("this is not a valid ~SEQ or ~LST loop", FIX_CORRECT);
        let (keyword, rest) = text.split_once('(').ok_or_else(invalid)?;
        let (header, body) = rest.split_once(')').ok_or_else(invalid)?;
        let mut header = header.to_owned();
        while let Some((range, value)) = self.first_reference(&header) {
            header.replace_range(range, value);
            self.charge(position, header.len(), depth)?;
        }

        let (names, rounds) = match keyword.trim() {
            "~SEQ" => sequence(&header, false),
            "~SEQx" => sequence(&header, true),
            "~LST" => list(&header),
            _ => None,
        }
        .ok_or_else(invalid)?;
        for values in rounds {
            self.charge(position, header.len(), depth)?;
            let values = values.into_iter().chain(std::iter::repeat(String::new()));
            self.definitions.extend(names.iter().cloned().zip(values));
            self.line(body.to_owned(), position, depth + 1)?;
        }
        Ok(())
    }

    /// Handles a line in which nothing is left to substitute.
    fn plain(&mut self, text: String, position: &Position, depth: usize) -> Result<(), ImportError> {
        // Inside quotes, `${NAME}` may be meant for a shell.
        if text.split(['"', '\'']).step_by(2).any(|unquoted| unquoted.contains("${")) {
            return Err(position.error("the line uses a ${NAME} that the file does not define", FIX_RENDER));
        }

        match text.split_once([' ', '\t']) {
            Some(("include" | "includer" | "includem" | "includew" | "includeb" | "includea", pattern)) => {
                self.include(pattern.trim().trim_matches('"'), position, depth)
            }
            _ => {
                self.lines.push(Line { text, position: position.clone() });
                Ok(())
            }
        }
    }

    fn include(&mut self, pattern: &str, position: &Position, depth: usize) -> Result<(), ImportError> {
        self.used.includes += 1;
        if self.used.includes > INCLUDES_MAX {
            return Err(position.error(format!("there are more than {INCLUDES_MAX} includes"), FIX_SPLIT));
        }

        let id = self.directives.add(position, &format!("include {pattern}"), None);
        let Ok(sources) = self.includes.read(&self.machine.source.path, &position.file, pattern) else {
            self.directives.needs_work(id, gaps::NOT_INCLUDED);
            return Ok(());
        };
        self.directives.translated(id, format!("read {}", counted(sources.len(), "file")));
        sources.iter().try_for_each(|source| self.file(source, depth + 1))
    }
}

/// Removes a `#` or `!` comment outside double quotes. A backslash makes either character plain.
fn without_comment(raw: &str, position: &Position) -> Result<String, ImportError> {
    let (mut text, mut is_quoted) = (String::new(), false);
    let mut characters = raw.chars();
    while let Some(character) = characters.next() {
        match character {
            '#' | '!' if !is_quoted => break,
            '\\' => match characters.next() {
                Some(plain @ ('#' | '!')) if !is_quoted => text.push(plain),
                next => text.extend(std::iter::once('\\').chain(next)),
            },
            _ => {
                is_quoted ^= character == '"';
                text.push(character);
            }
        }
    }

    // These programs take Go templates as arguments.
    let takes_template = ["docker", "podman", "kubectl"].iter().any(|program| text.contains(program));
    let has_markup = has_template_markup(&text) && !(takes_template && text.contains(['"', '\'']));
    if has_markup || raw.trim_start().starts_with("{#") {
        return Err(position.error("this is a template that was not rendered", FIX_RENDER));
    }
    if is_quoted && !has_password(&text) {
        return Err(position.error("a double quote is not closed", FIX_CORRECT));
    }
    Ok(text.trim().to_owned())
}

fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| !first.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Splits `$NAME=VALUE`.
fn definition(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix('$')?.split_once('=').filter(|(name, _)| is_name(name))
}

/// The variables of a loop, and their values in each round.
type Rounds = (Vec<String>, Vec<Vec<String>>);

fn sequence(header: &str, is_hex: bool) -> Option<Rounds> {
    let mut parts = header.split(',').map(str::trim);
    let name = parts.next().filter(|name| is_name(name))?;
    let numbers = parts.map(|part| match part.strip_prefix("0x") {
        Some(hex) => i32::from_str_radix(hex, 16).ok(),
        None => part.parse().ok(),
    });
    let (start, step, end) = match numbers.collect::<Option<Vec<_>>>()?[..] {
        [end] => (1, 1, end),
        [start, end] => (start, if start <= end { 1 } else { -1 }, end),
        [start, step, end] if step != 0 => (start, step, end),
        _ => return None,
    };

    let values = std::iter::successors(Some(start), |value| value.checked_add(step));
    // The caller refuses a loop that reaches the limit.
    let values = values.take_while(|value| if step > 0 { *value <= end } else { *value >= end }).take(LINES_MAX);
    let text = |value: i32| vec![if is_hex { format!("{value:x}") } else { value.to_string() }];
    Some((vec![name.to_owned()], values.map(text).collect()))
}

/// Reads `NAME, A, B`, or `{NAME, OTHER}, {A, B}, {C, D}`.
fn list(header: &str) -> Option<Rounds> {
    let split = |text: &str| text.split(',').map(|item| item.trim().to_owned()).collect::<Vec<_>>();
    let mut tuples: Vec<_> = if header.trim_start().starts_with('{') {
        header.split('{').skip(1).map(|tuple| Some(split(tuple.split_once('}')?.0))).collect::<Option<_>>()?
    } else {
        split(header).into_iter().map(|item| vec![item]).collect()
    };
    let names = tuples.remove(0);
    names.iter().all(|name| is_name(name)).then_some((names, tuples))
}
