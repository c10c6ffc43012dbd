//! `leaseward context show`: prints the connection settings in effect, and their origins.
//!
//! Invariant: it prints no secret. It reads no token file, and hides credentials in an address or in place of a path.

use std::path::Path;

use clap::CommandFactory;
use clap::parser::ValueSource;
use leaseward_http::access::TOKEN_PREFIX;
use leaseward_http::model::Duration;
use leaseward_state::value::may_hold_password;
use serde_json::{Value, json};

use crate::api::target::{Context, Contexts};
use crate::args::{Arguments, Global};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field};

pub(super) fn run(output: &Output, global: &Global, contexts: &Contexts, with_origin: bool) -> Result<(), Diagnostic> {
    let (effective, is_chosen) = Context::effective(global)?;
    // With --addr, a context applies only if it supplies the CA.
    let applies = global.addr.is_none() || global.ca_file.is_none() && effective.ca_file.is_some();
    let name = global.context.as_ref().or(contexts.current.as_ref()).filter(|_| applies);
    let inherited = if is_chosen { format!("file {}", Contexts::path().display()) } else { "local agent".to_owned() };

    let matches = Arguments::command().get_matches();
    let addresses: Vec<_> = effective.api.iter().map(|address| hide_credentials(address)).collect();
    let settings = [
        ("context", json!(name), global.context.is_some()),
        ("addr", json!(addresses), global.addr.is_some()),
        ("token_file", json!(effective.token_file.as_deref().map(path)), global.token_file.is_some()),
        ("ca_file", json!(effective.ca_file.as_deref().map(path)), global.ca_file.is_some()),
        ("output", json!(global.output), true),
        ("timeout", json!(Duration::from(global.timeout)), true),
        ("consistency", json!(global.consistency), true),
        ("yes", json!(global.yes), true),
        ("no_wait", json!(global.no_wait), true),
    ];

    let (mut object, mut rows) = (json!({ "name": name }), Vec::<Value>::new());
    for (key, value, is_argument) in settings {
        let origin = match matches.value_source(key) {
            _ if value.is_null() => "not set".to_owned(),
            _ if !is_argument => inherited.clone(),
            Some(ValueSource::CommandLine) => format!("flag --{}", key.replace('_', "-")),
            Some(ValueSource::EnvVariable) => format!("environment LEASEWARD_{}", key.to_uppercase()),
            _ => "default".to_owned(),
        };
        rows.push(json!({ "key": key, "value": value, "origin": origin }));
        object[key] = value;
        if with_origin {
            object["origin"][key] = origin.into();
        }
    }

    if !matches!(output, Output::Table | Output::Wide) {
        return printer::object(output, &object, &[]);
    }
    let mut columns = vec![column("SETTING", |row| field(row, "key")), column("VALUE", |row| field(row, "value"))];
    columns.extend(with_origin.then(|| column("ORIGIN", |row| field(row, "origin"))));
    printer::list(output, &json!({ "items": rows }), &columns)
}

fn hide_credentials(address: &str) -> String {
    match address.rsplit_once('@').filter(|_| !address.starts_with("unix:")) {
        Some((_, host)) => format!("(hidden)@{}", hide_secret(host)),
        None => hide_secret(address),
    }
}

fn hide_secret(text: &str) -> String {
    if text.contains(TOKEN_PREFIX) || may_hold_password(text) { "(hidden)" } else { text }.to_owned()
}

fn path(file: &Path) -> String {
    let text = file.display().to_string();
    if file.exists() { text } else { hide_secret(&text) }
}
