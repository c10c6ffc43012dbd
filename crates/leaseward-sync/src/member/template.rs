//! Renders templates with a member's name and labels, the set's variables and what they read of the cluster.
//!
//! Invariants:
//! - An undefined variable is an error, never an empty string.
//! - Errors never quote a secret.
//!
//! The engine limits only the number of steps. A separate process ([`Filler`]) limits memory, stack and CPU time.

mod context;
mod filler;
mod preview;
pub(crate) mod reads;
mod syntax;
pub(crate) mod vars;

use std::collections::BTreeMap;

use leaseward_state::internal::InputReads;
use minijinja::value::{Rest, StringInput, ValueKind};
use minijinja::{Environment, ErrorKind, State, UndefinedBehavior, Value, escape_formatter, filters};

pub(crate) use filler::Filling;
pub use filler::{Filler, WORD, main};
pub use preview::{Preview, PreviewFile};
pub use syntax::{Source, check_syntax, is_template};

use self::context::{Recorder, Scope};
use crate::limits::{OUTPUT_BYTES_MAX, TEMPLATE_STEPS_MAX};

/// The properties of a member that overlays and templates can use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    /// The machine's name.
    pub machine: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// Returns the file, or why there is none. Of a template that `is_secret` that names the line alone: the engine quotes what it cannot read.
/// Adds what it reads of the cluster to `read`, even if it fails.
fn fill_in(bytes: &[u8], scope: &Scope, is_secret: bool, read: &mut InputReads) -> Result<Vec<u8>, String> {
    let text = std::str::from_utf8(bytes).map_err(|_| "the file is not UTF-8".to_owned())?;
    let environment = environment();
    let recorder = Recorder::default();
    let rendered = environment.render_str(text, scope.context(&recorder));
    let record = recorder.take();
    reads::add(read, &record.reads);
    if let Some(why) = record.fault {
        return Err(why);
    }
    // Any value may then derive from a secret, so only the template's own text is quoted.
    let saw_secret = scope.has_secret_vars || !record.reads.keys.is_empty() || !record.reads.prefixes.is_empty();
    let absent = record.absent.iter().filter(|(_, name)| !saw_secret || text.contains(name.as_str()));
    let absent: Vec<_> = absent.map(|(table, name)| format!("{table}[{name:?}]")).collect();
    // The longest text first: a reason is of one line.
    let why = |error: minijinja::Error| match error.kind() {
        ErrorKind::UndefinedError if !is_secret => unknown(&environment, text, scope, &absent, &error),
        kind if is_secret || saw_secret => format!("line {}: {kind}", error.line().unwrap_or(1)),
        _ => format!("{error:#}").lines().next().unwrap_or_default().to_owned(),
    };
    rendered.map(String::into_bytes).map_err(|error| {
        // It goes into the log of every voter, and a template can have anything quoted.
        let why = why(error);
        why[..why.floor_char_boundary(OUTPUT_BYTES_MAX)].to_owned()
    })
}

fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_keep_trailing_newline(true);
    environment.set_fuel(Some(TEMPLATE_STEPS_MAX));
    // The engine is strict with a value, and not with its items.
    environment.set_formatter(|out, state, value| {
        has_all_items(state, value)?;
        escape_formatter(out, state, value)
    });
    environment.add_filter("join", |state: &State<'_, '_>, list: &Value, between: Option<StringInput<'_>>| {
        has_all_items(state, list)?;
        filters::join(state, list, between)
    });
    environment.add_filter("format", |state: &State<'_, '_>, text: &Value, values: Rest<Value>| {
        has_all_items(state, &Value::from(values.0.clone()))?;
        filters::format(state, text, values)
    });
    environment
}

/// Refuses a list or a map with an item that has no value. That of an `if` without `else` is meant to be empty.
fn has_all_items(state: &State<'_, '_>, value: &Value) -> Result<(), minijinja::Error> {
    let is_map = value.kind() == ValueKind::Map;
    if !is_map && !matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable) {
        return Ok(());
    }
    value.try_iter()?.try_for_each(|item| match if is_map { value.get_item(&item)? } else { item } {
        item if item.is_undefined() => state.format(item).map(drop),
        item => has_all_items(state, &item),
    })
}

/// Returns which values a template asks for that this machine has not, and which it has: the engine names none.
fn unknown(
    environment: &Environment<'_>,
    text: &str,
    scope: &Scope,
    absent: &[String],
    error: &minijinja::Error,
) -> String {
    let asked = environment.template_from_str(text).map(|template| template.undeclared_variables(true));
    let facts = &scope.facts;
    let is_known = |name: &str| !scope.lacks(name) || environment.globals().any(|(global, _)| global == name);
    let mut unknown: Vec<String> = asked.unwrap_or_default().into_iter().filter(|name| !is_known(name)).collect();
    unknown.sort_unstable();
    unknown.extend_from_slice(absent);
    unknown.extend(unknown.is_empty().then(|| "an expression".to_owned()));
    let line = error.line().map_or_else(String::new, |line| format!("line {line}: "));
    let labels: Vec<&str> = facts.labels.keys().map(String::as_str).collect();
    let labels = if labels.is_empty() { "none".to_owned() } else { labels.join(", ") };
    format!("{line}{} has no value on {}; its labels: {labels}", unknown.join(", "), facts.machine)
}

/// Checks the syntax of a template. The error quotes nothing of a secret one.
fn parse(bytes: &[u8], is_secret: bool) -> Result<(), String> {
    let text = std::str::from_utf8(bytes).map_err(|_| "the file is not UTF-8".to_owned())?;
    environment().template_from_str(text).map(drop).map_err(|error| {
        let detail = error.detail().filter(|_| !is_secret).map(|detail| format!(": {detail}"));
        format!("line {}: {}{}", error.line().unwrap_or(1), error.kind(), detail.unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill_in(bytes: &[u8], facts: &Facts, is_secret: bool) -> Result<Vec<u8>, String> {
        let scope = Scope { facts: facts.clone(), ..Scope::default() };
        super::fill_in(bytes, &scope, is_secret, &mut InputReads::default())
    }

    #[test]
    fn a_reason_is_short_whatever_it_quotes() {
        let why = fill_in("{% include 'ä' * 100000 %}".as_bytes(), &Facts::default(), false).unwrap_err();
        assert!(why.contains("ää") && why.len() <= OUTPUT_BYTES_MAX, "{} bytes", why.len());
    }

    #[test]
    fn a_name_without_a_value_is_refused_as_an_item_too() {
        let facts = Facts { machine: "m1".into(), labels: BTreeMap::from([("zone".into(), "a".into())]) };
        let filled = |text: &str| fill_in(text.as_bytes(), &facts, false).map(|done| String::from_utf8(done).unwrap());
        for text in [
            "{{ [labels.zone, labels.rack] | join(',') }}",
            "{{ [labels.zone, labels.rack] | sort | join }}",
            "{{ '%s:%s' | format(labels.zone, labels.rack) }}",
            "{{ [[labels.rack]] }}",
            "{{ {'rack': labels.rack} }}",
        ] {
            assert_eq!(filled(text), Err("line 1: labels.rack has no value on m1; its labels: zone".into()), "{text}");
        }
        for (text, expected) in [
            ("{{ [labels.zone, labels.rack] | select('defined') | join(',') }}", "a"),
            ("{{ ['x' if false, machine] | join(',') }}", ",m1"),
            ("{{ '%s:%d' | format(machine, 80) }}", "m1:80"),
            ("{{ range(3) | join }} {{ labels }}", "012 {\"zone\": \"a\"}"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(expected), "{text}");
        }
    }
}
