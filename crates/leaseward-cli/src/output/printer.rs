//! Prints command output, as a table or as the API's own object.
//!
//! Invariants:
//! - Data goes to stdout, everything else to stderr. JSON uses the API's field names.
//! - Colour is never the only signal.
//! - One call of [`line()`] or [`note`] prints one line, and a table cell stays one cell, whatever the text contains.
//!   Commands pass text unescaped, and make one call for each line.
//! - JSON, YAML and TOML are escaped without changing their value.
//! - [`content`] is exact in a pipe and escaped on a terminal. Only [`bytes`] never escapes.
//! - A command that cannot write its output exits with a non-zero code.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, IsTerminal, Write, stderr, stdout};

use comfy_table::{ContentArrangement, Table, presets};
use leaseward_state::Code;
use serde::Serialize;
use serde_json::Value;

use crate::output::diagnostic::Diagnostic;
use crate::output::{escape, queue, style, yaml};

/// Prints one line on stderr, ignoring write errors. `--quiet` omits a success message, which starts with `✓`.
macro_rules! note {
    ($($text:tt)*) => {
        $crate::output::printer::print_note(format_args!($($text)*))
    };
}
pub(crate) use note;

/// As [`note`], for a progress message, which `--quiet` omits.
macro_rules! progress {
    ($($text:tt)*) => {
        if !$crate::output::flags().quiet {
            $crate::output::printer::print_note(format_args!($($text)*))
        }
    };
}
pub(crate) use progress;

/// The output format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output {
    /// A table.
    Table,
    /// A table with more columns.
    Wide,
    /// One JSON document.
    Json,
    /// One JSON line per object.
    JsonLines,
    /// YAML.
    Yaml,
    /// Names only.
    Name,
    /// One field, by its path.
    Field(Vec<String>),
}

impl Output {
    /// Returns the output that `-o` names.
    pub(crate) fn parse(text: &str) -> Result<Self, Diagnostic> {
        Ok(match text {
            "table" => Self::Table,
            "wide" => Self::Wide,
            "json" => Self::Json,
            "jsonl" => Self::JsonLines,
            "yaml" => Self::Yaml,
            "name" => Self::Name,
            "toml" => {
                return Err(Diagnostic::new(Code::BadValue, "`-o toml` prints one spec, and this command shows none")
                    .hint("use it with the `get` of server, service, timer, config, notify or policy")
                    .hint("leaseward export --to DIR      write every spec"));
            }
            other => match other.strip_prefix("field=") {
                Some(path) => Self::Field(path.split('.').filter(|part| !part.is_empty()).map(str::to_owned).collect()),
                None => {
                    return Err(Diagnostic::new(Code::BadValue, format!("unknown output format `{other}`"))
                        .hint("use table, wide, json, jsonl, yaml, toml, name or field=.path"));
                }
            },
        })
    }
}

/// A column: its heading, and the field that it shows.
pub(crate) struct Column {
    head: &'static str,
    wide: bool,
    show: fn(&Value) -> String,
}

/// Returns a column of the ordinary table.
pub(crate) fn column(head: &'static str, show: fn(&Value) -> String) -> Column {
    Column { head, wide: false, show }
}

/// Returns a column of the wide table only.
pub(crate) fn wide(head: &'static str, show: fn(&Value) -> String) -> Column {
    Column { head, wide: true, show }
}

/// Returns the text of a field by its path; `-` if there is none.
pub(crate) fn field(value: &Value, path: &str) -> String {
    let mut current = value;
    for part in path.split('.') {
        current = &current[part];
    }
    text(current)
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) if text.is_empty() => "-".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "-".into(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
        Value::Object(map) if map.is_empty() => "-".into(),
        Value::Object(map) => {
            map.iter().map(|(key, value)| format!("{key}={}", text(value))).collect::<Vec<_>>().join(",")
        }
        other => other.to_string(),
    }
}

/// Prints a list: the document as it came, or its items.
pub(crate) fn list(output: &Output, document: &impl Serialize, columns: &[Column]) -> Result<(), Diagnostic> {
    print_list(output, &to_value(document), columns);
    Ok(())
}

fn print_list(output: &Output, document: &Value, columns: &[Column]) {
    let empty = Vec::new();
    let items = document["items"].as_array().unwrap_or(&empty);
    match output {
        Output::Table | Output::Wide => print_table(items, columns, *output == Output::Wide),
        Output::JsonLines => items.iter().for_each(|item| document_line(&item.to_string())),
        Output::Name => items.iter().for_each(|item| name_line(&name(item))),
        Output::Field(path) => items.iter().for_each(|item| field_line(&at_path(item, path))),
        Output::Json | Output::Yaml => document_as(output, document),
    }
}

/// Prints one object.
pub(crate) fn object(output: &Output, object: &impl Serialize, columns: &[Column]) -> Result<(), Diagnostic> {
    print_object(output, &to_value(object), columns);
    Ok(())
}

fn print_object(output: &Output, object: &Value, columns: &[Column]) {
    match output {
        Output::Table | Output::Wide => print_table(std::slice::from_ref(object), columns, *output == Output::Wide),
        Output::JsonLines => document_line(&object.to_string()),
        Output::Name => name_line(&name(object)),
        Output::Field(path) => field_line(&at_path(object, path)),
        Output::Json | Output::Yaml => document_as(output, object),
    }
}

fn document_as(output: &Output, document: &Value) {
    if *output == Output::Yaml {
        bytes(yaml::document(document).as_bytes());
    } else {
        document_line(&serde_json::to_string_pretty(document).expect("a JSON value always serializes"));
    }
}

fn to_value(document: &impl Serialize) -> Value {
    serde_json::to_value(document).expect("API objects serialize to JSON")
}

fn name(item: &Value) -> String {
    ["name", "id", "version", "machine", "path"]
        .iter()
        .find(|key| !item[**key].is_null())
        .map_or_else(String::new, |key| text(&item[*key]))
}

fn at_path(item: &Value, path: &[String]) -> String {
    let mut current = item;
    for part in path {
        current = match part.parse::<usize>() {
            Ok(index) if current.is_array() => &current[index],
            _ => &current[part.as_str()],
        };
    }
    match current {
        Value::String(text) => text.clone(),
        other => escape::json(&other.to_string()).into_owned(),
    }
}

fn print_table(items: &[Value], columns: &[Column], is_wide: bool) {
    let visible: Vec<&Column> = columns.iter().filter(|column| is_wide || !column.wide).collect();
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if stdout().is_terminal() {
        table.set_content_arrangement(ContentArrangement::Dynamic);
    }
    table.set_header(visible.iter().map(|column| column.head));
    for item in items {
        // Escaped before the layout, so that the widths are those of the printed text.
        table.add_row(visible.iter().map(|column| escape::line(&(column.show)(item)).into_owned()));
    }
    for printed in table.to_string().lines() {
        data_line(printed.trim_end().strip_prefix(' ').unwrap_or(printed));
    }
}

/// The exit code when standard output is closed, as the shell reports it for SIGPIPE. It is never a success, because
/// the lost output may have reported a difference.
const CLOSED_PIPE: i32 = 141;

/// Prints one line on stdout.
pub(crate) fn line(text: &str) {
    exit_on_write_error(try_line(text));
}

/// As [`line()`], for a caller that must clean up even if stdout is closed.
pub(crate) fn try_line(text: &str) -> io::Result<()> {
    write(format!("{}\n", style::render(text, &stdout())).as_bytes())
}

/// Prints serialized JSON and a newline.
pub(crate) fn document_line(text: &str) {
    bytes(format!("{}\n", escape::json(text)).as_bytes());
}

/// Prints a TOML document.
pub(crate) fn toml(document: &str) {
    bytes(escape::toml(document).as_bytes());
}

/// Prints one line that is never coloured, because its first word is data.
fn data_line(text: &str) {
    bytes(format!("{}\n", escape::line(text)).as_bytes());
}

/// Prints a name as a script needs it, unless it would become two lines.
fn name_line(text: &str) {
    if text.contains(['\n', '\r']) { data_line(text) } else { field_line(text) }
}

/// Prints the value of `-o field=`: exact in a pipe, and as one line on a terminal.
fn field_line(text: &str) {
    if stdout().is_terminal() { data_line(text) } else { content_line(text) }
}

/// Prints a line of untrusted content.
pub(crate) fn content_line(text: &str) {
    content(format!("{text}\n").as_bytes());
}

/// Prints untrusted content: byte for byte, unless the output is a terminal.
pub(crate) fn content(bytes: &[u8]) {
    exit_on_write_error(try_content(bytes));
}

/// As [`content`], for a caller that must handle a failure.
pub(crate) fn try_content(bytes: &[u8]) -> io::Result<()> {
    write(&content_for(&stdout(), bytes))
}

/// As [`content`], on stderr.
pub(crate) fn error_content(bytes: &[u8]) {
    stderr().write_all(&content_for(&stderr(), bytes)).ok();
}

fn content_for<'a>(stream: &impl IsTerminal, bytes: &'a [u8]) -> Cow<'a, [u8]> {
    match stream.is_terminal() {
        true => escape::block(&String::from_utf8_lossy(bytes)).as_bytes().to_vec().into(),
        false => bytes.into(),
    }
}

/// Writes bytes on stdout as they are.
pub(crate) fn bytes(bytes: &[u8]) {
    exit_on_write_error(write(bytes));
}

fn write(bytes: &[u8]) -> io::Result<()> {
    let mut out = stdout();
    out.write_all(bytes)?;
    out.flush()
}

/// Returns the error for a failed write to standard output.
pub(crate) fn write_error(error: &io::Error) -> Diagnostic {
    let full = error.kind() == io::ErrorKind::StorageFull;
    Diagnostic::new(if full { Code::DiskFull } else { Code::Io }, format!("standard output: {error}"))
}

/// Exits if the output could not be written: quietly, if the reader has closed the pipe.
fn exit_on_write_error(done: io::Result<()>) {
    let Err(error) = done else { return };
    if error.kind() == io::ErrorKind::BrokenPipe {
        std::process::exit(CLOSED_PIPE);
    }
    let diagnostic = write_error(&error);
    self::error(&diagnostic);
    std::process::exit(diagnostic.exit_code().into());
}

/// Implements [`note`].
pub(crate) fn print_note(text: fmt::Arguments<'_>) {
    let text = text.to_string();
    if !(crate::output::flags().quiet && text.starts_with("✓ ")) {
        queue::write(format!("{}\n", style::render(&text, &stderr())).as_bytes());
    }
}

/// Prints an error on stderr, with its cause and hints.
pub(crate) fn error(diagnostic: &Diagnostic) {
    diagnostic.to_string().lines().for_each(|line| note!("{line}"));
}

/// Prints a prompt on stderr, without a newline.
pub(crate) fn prompt(text: &str) {
    write!(stderr(), "{}", escape::line(text)).ok();
}

/// Replaces the current line of stderr, which must be a terminal.
pub(crate) fn overwrite(text: &str) {
    write!(stderr(), "\r{}\x1b[K", escape::line(text)).ok();
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_is_found_by_its_path() {
        let value = json!({"a": {"b": ["x", "y"]}, "n": 7});
        let path = |text: &str| match Output::parse(text) {
            Ok(Output::Field(path)) => at_path(&value, &path),
            other => panic!("{other:?}"),
        };
        assert_eq!(path("field=.a.b.1"), "y");
        assert_eq!(path("field=.n"), "7");
        assert!(Output::parse("xml").is_err());
    }
}
