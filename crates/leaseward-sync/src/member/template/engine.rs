//! The template language: MiniJinja, with Ansible's common filters and Python's methods.
//!
//! Invariants:
//! - Additions give meaning only to text that an earlier release refused. The exception is `bool`.
//! - No function reads a clock, a disk or randomness, so equal inputs give equal files.
//! - An undefined value is an error, also inside a list or a map.

mod call;
mod collections;
mod json;
mod methods;
mod patterns;
mod scalars;
mod text;
mod yaml;

use std::borrow::Cow;

use minijinja::value::{Kwargs, Rest, StringInput};
use minijinja::{AutoEscape, Environment, State, UndefinedBehavior, Value, escape_formatter, filters};

use self::call::{Function, has_all_items};
use crate::limits::TEMPLATE_STEPS_MAX;

const FILTERS: [&[Function]; 6] =
    [collections::FILTERS, json::FILTERS, patterns::FILTERS, scalars::FILTERS, text::FILTERS, yaml::FILTERS];
const TESTS: [&[Function]; 3] = [collections::TESTS, patterns::TESTS, scalars::TESTS];

/// The tags with which a template may begin, to have Jinja's whitespace options of the same names.
const WHITESPACE_TAGS: [&str; 2] = ["trim_blocks", "lstrip_blocks"];

/// Returns the environment for a template, and the text to compile in it.
pub(super) fn environment_for(template: &str) -> (Environment<'static>, Cow<'_, str>) {
    let ([trim, lstrip], text) = whitespace_options(template);
    let mut environment = environment();
    environment.set_trim_blocks(trim);
    environment.set_lstrip_blocks(lstrip);
    (environment, text)
}

/// Returns which [`WHITESPACE_TAGS`] a template has, and its text with a comment in their place, which keeps the line
/// numbers.
pub(super) fn whitespace_options(template: &str) -> ([bool; 2], Cow<'_, str>) {
    let (mut options, mut rest) = ([false; 2], template);
    while let Some((tag, after)) = rest.strip_prefix("{%").and_then(|rest| rest.split_once("%}"))
        && let Some(option) = WHITESPACE_TAGS.iter().position(|name| *name == tag.trim())
    {
        options[option] = true;
        rest = after.strip_prefix("\r\n").or_else(|| after.strip_prefix('\n')).unwrap_or(after);
    }
    // After the comment, the engine does not see the start of a line.
    let unindented = rest.trim_start_matches([' ', '\t']);
    if matches!((options, unindented.as_bytes()), ([_, true], [b'{', b'%' | b'#', next, ..]) if *next != b'+') {
        rest = unindented;
    }
    match &template[..template.len() - rest.len()] {
        "" => (options, template.into()),
        tags => (options, format!("{{# {tags} +#}}{rest}").into()),
    }
}

fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_keep_trailing_newline(true);
    environment.set_fuel(Some(TEMPLATE_STEPS_MAX));
    // By default, the engine escapes the values in a file that is named `*.html` or `*.yml`.
    environment.set_auto_escape_callback(|_| AutoEscape::None);

    // The engine rejects an undefined value, but not an undefined item of a list or map.
    environment.set_formatter(|out, state, value| {
        has_all_items(state, value)?;
        escape_formatter(out, state, value)
    });
    environment.add_filter("join", join);
    environment.add_filter("format", |state: &State<'_, '_>, text: &Value, values: Rest<Value>| {
        has_all_items(state, &Value::from(values.0.clone()))?;
        filters::format(state, text, values)
    });

    minijinja_contrib::add_to_environment(&mut environment);
    environment.set_unknown_method_callback(methods::call);

    // These come last, so that they replace built-in filters and tests of the same name.
    for filter in FILTERS.into_iter().flatten() {
        for name in filter.names() {
            environment.add_filter(name, move |state: &State<'_, '_>, values: Rest<Value>| filter.call(state, &values));
        }
    }
    for test in TESTS.into_iter().flatten() {
        for name in test.names() {
            environment.add_test(name, move |state: &State<'_, '_>, values: Rest<Value>| test.call(state, &values));
        }
    }
    environment
}

fn join(state: &State<'_, '_>, list: &Value, between: Option<StringInput<'_>>, named: Kwargs) -> call::Result {
    let list = collections::attributes(state, list, named.get("attribute")?)?;
    named.assert_all_used()?;
    has_all_items(state, &list)?;
    filters::join(state, &list, between)
}

#[cfg(test)]
mod tests;
