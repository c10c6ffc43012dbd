//! Renders templates with a member's name and labels, the set's variables and what they read of the cluster.
//!
//! Invariants:
//! - An undefined variable is an error, never an empty string.
//! - Errors never quote a secret.
//!
//! The engine limits only the number of steps. A separate process ([`Filler`]) limits memory, stack and CPU time.

mod context;
mod engine;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
pub(crate) mod include;
pub(crate) mod preview;
pub(crate) mod reads;
mod renderer;
pub(crate) mod syntax;
pub(crate) mod vars;

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_state::config::InputReads;
use minijinja::{Environment, ErrorKind};

pub use preview::{Preview, PreviewFile};
pub use renderer::{Filler, WORD, main};
pub(crate) use renderer::{RenderSession, RendererHandle};
pub use syntax::{Source, check_syntax, is_template};

use self::context::{Recorder, Scope};
use self::engine::environment_for;
use self::include::{Includes, innermost};
use crate::limits::OUTPUT_BYTES_MAX;

/// The properties of a member that overlays and templates can use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    /// The machine's name.
    pub machine: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// Renders a template. If it `is_secret`, an error gives only the line and kind, because the engine's messages quote
/// the source. Adds the template's cluster reads to `read`, even on failure.
fn render_template(
    bytes: &[u8],
    includes: &Arc<Includes>,
    scope: &Scope,
    is_secret: bool,
    read: &mut InputReads,
) -> Result<Vec<u8>, String> {
    let text = leaseward_os::decode_text(bytes).map_err(|error| error.to_string())?;
    let (mut environment, text) = environment_for(&text);
    includes.add_to(&mut environment);
    let recorder = Recorder::default();
    let rendered = environment.render_named_str(&includes.path, &text, scope.context(&recorder));

    // A key that may not be read fails the template, even if the engine produced a file.
    let record = recorder.take();
    reads::add(read, &record.reads);
    if let Some(reason) = record.fault {
        return Err(reason);
    }
    let error = match rendered {
        Ok(file) => return Ok(file.into_bytes()),
        Err(error) => error,
    };

    let error = innermost(&error);
    let included = error.name().filter(|name| *name != includes.path);
    let text = included.and_then(|name| includes.text(name)).unwrap_or_else(|| text.to_string());

    // Any value may then derive from a secret, so only the template's own text is quoted.
    let saw_secret = scope.has_secret_vars || !record.reads.keys.is_empty() || !record.reads.prefixes.is_empty();
    let absent = record.absent.iter().filter(|(_, name)| !saw_secret || text.contains(name.as_str()));
    let absent: Vec<_> = absent.map(|(table, name)| format!("{table}[{name:?}]")).collect();
    let reason = match error.kind() {
        ErrorKind::UndefinedError if !is_secret => unknown(&environment, &text, scope, &absent, error),
        ErrorKind::SyntaxError | ErrorKind::UnknownFilter | ErrorKind::UnknownTest => describe(error, is_secret),
        _ => describe(error, is_secret || saw_secret),
    };

    let reason =
        included.map(|name| format!("in {name}, ")).unwrap_or_default() + reason.lines().next().unwrap_or_default();
    // Limit the length: the message enters the Raft log, and a template can make it quote anything.
    Err(reason[..reason.floor_char_boundary(OUTPUT_BYTES_MAX)].to_owned())
}

fn describe(error: &minijinja::Error, is_secret: bool) -> String {
    let detail = error.detail().filter(|_| !is_secret).map(|detail| format!(": {detail}"));
    format!("line {}: {}{}", error.line().unwrap_or(1), error.kind(), detail.unwrap_or_default())
}

/// Lists the undefined values that a template uses, and the machine's labels, because the engine's error names neither.
fn unknown(
    environment: &Environment<'_>,
    text: &str,
    scope: &Scope,
    absent: &[String],
    error: &minijinja::Error,
) -> String {
    let variables = environment.template_from_str(text).map(|template| template.undeclared_variables(true));
    let facts = &scope.facts;
    let is_known = |name: &str| !scope.is_undefined(name) || environment.globals().any(|(global, _)| global == name);
    let mut unknown: Vec<String> = variables.unwrap_or_default().into_iter().filter(|name| !is_known(name)).collect();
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
    let text = leaseward_os::decode_text(bytes).map_err(|error| error.to_string())?;
    let (environment, text) = environment_for(&text);
    environment.template_from_str(&text).map(drop).map_err(|error| describe(&error, is_secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_template(bytes: &[u8], facts: &Facts, is_secret: bool) -> Result<Vec<u8>, String> {
        let scope = Scope { facts: facts.clone(), ..Scope::default() };
        super::render_template(bytes, &Arc::default(), &scope, is_secret, &mut InputReads::default())
    }

    #[test]
    fn render_error_length_is_bounded() {
        let reason = render_template("{% include 'ä' * 100000 %}".as_bytes(), &Facts::default(), false).unwrap_err();
        assert!(reason.contains("ää") && reason.len() <= OUTPUT_BYTES_MAX, "{} bytes", reason.len());
    }

    #[test]
    fn undefined_item_is_refused() {
        let facts = Facts { machine: "m1".into(), labels: BTreeMap::from([("zone".into(), "a".into())]) };
        let output =
            |text: &str| render_template(text.as_bytes(), &facts, false).map(|done| String::from_utf8(done).unwrap());
        for text in [
            "{{ [labels.zone, labels.rack] | join(',') }}",
            "{{ [labels.zone, labels.rack] | sort | join }}",
            "{{ '%s:%s' | format(labels.zone, labels.rack) }}",
            "{{ [[labels.rack]] }}",
            "{{ {'rack': labels.rack} }}",
        ] {
            assert_eq!(output(text), Err("line 1: labels.rack has no value on m1; its labels: zone".into()), "{text}");
        }
        for (text, expected) in [
            ("{{ [labels.zone, labels.rack] | select('defined') | join(',') }}", "a"),
            ("{{ ['x' if false, machine] | join(',') }}", ",m1"),
            ("{{ '%s:%d' | format(machine, 80) }}", "m1:80"),
            ("{{ range(3) | join }} {{ labels }}", "012 {\"zone\": \"a\"}"),
        ] {
            assert_eq!(output(text).as_deref(), Ok(expected), "{text}");
        }
    }
}
