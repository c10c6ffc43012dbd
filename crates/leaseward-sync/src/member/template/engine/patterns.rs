//! Ansible's filters and tests for regular expressions, with Python's syntax for patterns and replacements.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use fancy_regex::{Captures, Regex};
use minijinja::Value;
use minijinja::value::Object;

use super::call::{Call, Function, Result, invalid, strict};
use crate::limits::TEMPLATE_REGEX_CACHE_MAX;

pub(super) const FILTERS: &[Function] = &[
    strict("regex_replace", "pattern replacement ignorecase multiline count mandatory_count", replace),
    strict("regex_search", "regex * ignorecase multiline", search),
    strict("regex_findall", "regex multiline ignorecase", find_all),
    strict("regex_escape", "", |call| {
        let slash = |c: char| "()[]{}?*+-|^$\\.&~# \t\n\r\x0b\x0c".contains(c).then_some('\\');
        Ok(call.text().chars().flat_map(|c| slash(c).into_iter().chain([c])).collect::<String>().into())
    }),
];

pub(super) const TESTS: &[Function] = &[
    strict("match", "pattern ignorecase multiline", |call| Ok((first_match(call)? == Some(0)).into())),
    strict("search", "pattern ignorecase multiline", |call| Ok(first_match(call)?.is_some().into())),
    strict("regex", "pattern ignorecase multiline", |call| Ok(first_match(call)?.is_some().into())),
];

/// The patterns that one render has compiled, so that a loop over thousands of machines compiles each once.
#[derive(Debug, Default)]
struct Compiled(Mutex<BTreeMap<String, Arc<Regex>>>);

impl Object for Compiled {}

fn compile(call: &Call, parameter: &str) -> Result<Arc<Regex>> {
    let flag = |name: &str, inline: &'static str| if call.flag(name) { inline } else { "" };
    let source = call.required(parameter)?.to_string();
    let pattern = [flag("ignorecase", "(?i)"), flag("multiline", "(?m)"), &translate(&source, &call.text())].concat();

    let cache = call.state.get_or_set_temp_object("patterns", Compiled::default);
    let mut cache = cache.0.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(regex) = cache.get(&pattern) {
        return Ok(Arc::clone(regex));
    }
    let regex =
        Arc::new(Regex::new(&pattern).map_err(|error| invalid(format!("invalid pattern {source:?}: {error}")))?);
    if cache.len() < TEMPLATE_REGEX_CACHE_MAX {
        cache.insert(pattern, Arc::clone(&regex));
    }
    Ok(regex)
}

/// Rewrites the parts of a Python pattern that the engine would read differently.
fn translate(pattern: &str, text: &str) -> String {
    let (mut out, mut chars) = (String::new(), pattern.chars());
    // Where the members of an open character class begin in `out`.
    let mut class: Option<usize> = None;
    while let Some(c) = chars.next() {
        match (c, class) {
            ('\\', _) => match chars.next() {
                Some('Z') => out.push_str("\\z"),
                Some(literal @ ('<' | '>')) => out.push(literal),
                next => out.extend(std::iter::once(c).chain(next)),
            },
            // In Python, `$` also matches before a final newline.
            ('$', None) if text.ends_with('\n') => out.push_str("(?:$|(?=\\n\\z))"),
            ('[', None) => {
                out.push(c);
                class = Some(out.len());
            }
            (']', Some(start)) if !matches!(&out[start..], "" | "^") => {
                out.push(c);
                class = None;
            }
            ('[' | ']' | '&' | '~', Some(_)) => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    out
}

fn first_match(call: &Call) -> Result<Option<usize>> {
    let text = call.text();
    Ok(compile(call, "pattern")?.find(text.as_str()).map_err(invalid)?.map(|matched| matched.start()))
}

/// Reads `\1` or `\g<name>` at the start of `text`. Returns the number of the group, and the remaining text.
fn reference<'a>(regex: &Regex, text: &'a str) -> Result<Option<(usize, &'a str)>> {
    let (name, rest) = match text.as_bytes() {
        // Playbooks write '\1' with one backslash, which a string literal turns into a control character.
        [group @ 1..=7, ..] if usize::from(*group) < regex.captures_len() => {
            return Ok(Some((usize::from(*group), &text[1..])));
        }
        [b'\\', b'1'..=b'9', b'0'..=b'9', ..] => text[1..].split_at(2),
        [b'\\', b'1'..=b'9', ..] => text[1..].split_at(1),
        [b'\\', b'g', b'<', ..] => text[3..].split_once('>').ok_or_else(|| invalid("`\\g<` lacks its `>`"))?,
        _ => return Ok(None),
    };
    match name.parse::<usize>().ok().or_else(|| regex.capture_names().position(|known| known == Some(name))) {
        Some(group) if group < regex.captures_len() => Ok(Some((group, rest))),
        _ => Err(invalid(format!("the pattern has no group {name}"))),
    }
}

fn group<'t>(captures: &Captures<'t, str>, number: usize) -> Option<&'t str> {
    Some(captures.get(number)?.as_str())
}

fn expand(regex: &Regex, captures: &Captures<'_, str>, mut replacement: &str, out: &mut String) -> Result<()> {
    while let Some(first) = replacement.chars().next() {
        let (segment, rest) = match (reference(regex, replacement)?, replacement.split_at_checked(2)) {
            (Some((number, rest)), _) => (group(captures, number).unwrap_or_default(), rest),
            (_, Some(("\\n", rest))) => ("\n", rest),
            (_, Some(("\\r", rest))) => ("\r", rest),
            (_, Some(("\\t", rest))) => ("\t", rest),
            (_, Some(("\\\\", rest))) => ("\\", rest),
            _ => replacement.split_at(first.len_utf8()),
        };
        out.push_str(segment);
        replacement = rest;
    }
    Ok(())
}

fn replace(call: &Call) -> Result {
    let regex = compile(call, "pattern")?;
    let text = call.text();
    let replacement = call.text_or("replacement", "");
    let limit = call.count("count")?.filter(|count| *count > 0).unwrap_or(usize::MAX);
    let (mut out, mut copied, mut count) = (String::new(), 0, 0);
    for captures in regex.captures_iter(text.as_str()).take(limit) {
        let captures = captures.map_err(invalid)?;
        let Some(whole) = captures.get(0) else { continue };
        out.push_str(text.get(copied..whole.start()).unwrap_or_default());
        expand(&regex, &captures, &replacement, &mut out)?;
        (copied, count) = (whole.end(), count + 1);
    }

    match call.count("mandatory_count")? {
        Some(expected @ 1..) if expected != count => {
            Err(invalid(format!("expected {expected} matches, found {count}")))
        }
        _ => Ok((out + &text[copied..]).into()),
    }
}

fn search(call: &Call) -> Result {
    let regex = compile(call, "regex")?;
    let text = call.text();
    let Some(captures) = regex.captures(text.as_str()).map_err(invalid)? else { return Ok(Value::from(())) };
    if call.rest.is_empty() {
        return Ok(group(&captures, 0).into());
    }
    let mut groups = Vec::new();
    for name in call.rest {
        match reference(&regex, name.as_str().unwrap_or_default())? {
            Some((number, "")) => groups.push(Value::from(group(&captures, number))),
            _ => return Err(invalid(r"name a group as '\\1' or '\\g<name>'")),
        }
    }
    Ok(groups.into())
}

fn find_all(call: &Call) -> Result {
    let regex = compile(call, "regex")?;
    let text = call.text();
    let mut results: Vec<Value> = Vec::new();
    for captures in regex.captures_iter(text.as_str()) {
        let captures = captures.map_err(invalid)?;
        let value = |number: usize| Value::from(group(&captures, number).unwrap_or_default());
        results.push(match regex.captures_len() {
            groups @ (1 | 2) => value(groups - 1),
            groups => (1..groups).map(value).collect(),
        });
    }
    Ok(results.into())
}
