//! `leaseward machine label`: shows and overrides a machine's labels.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_http::model::{LabelMachine, LabelReport};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::json;

use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, note};
use crate::session::Session;

pub(super) async fn run(
    session: &Session,
    name: &str,
    set: &[String],
    remove: Vec<String>,
    reset: Vec<String>,
) -> Result<(), Diagnostic> {
    let route = Route::machine(name)?.then("labels");
    let request = LabelMachine { set: parse(set)?, remove, reset };
    if let Some(pair) = request.remove.iter().chain(&request.reset).find(|key| key.contains('=')) {
        return Err(Diagnostic::new(Code::BadValue, format!("`{pair}` is not a label key"))
            .hint("give --remove and --reset the key without a value"));
    }
    if request == LabelMachine::default() {
        return session.show(|| async { show(&session.output, &session.api.get(&route).await?) }).await;
    }
    let labels: LabelReport = session.api.call(Method::POST, route, Some(&request)).await?;
    note!("✓ labels of {name} saved");
    labels.effects.iter().for_each(|effect| note!("  {effect}"));
    show(&session.output, &labels)
}

pub(crate) fn parse(pairs: &[String]) -> Result<BTreeMap<String, String>, Diagnostic> {
    let mut labels = BTreeMap::new();
    for pair in pairs {
        let (key, value) = pair.split_once('=').ok_or_else(|| {
            Diagnostic::new(Code::BadValue, format!("`{pair}` is not a label"))
                .hint("use KEY=VALUE to set a label, or --remove KEY to remove one")
        })?;
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(
                Diagnostic::new(Code::BadValue, format!("the label `{key}` is named twice")).hint("give it one value")
            );
        }
    }
    Ok(labels)
}

fn show(output: &Output, shown: &LabelReport) -> Result<(), Diagnostic> {
    if !matches!(output, Output::Table | Output::Wide) {
        return printer::object(output, shown, &[]);
    }
    let keys: BTreeSet<_> = shown.labels.keys().chain(&shown.removed).collect();
    let row = |key: &String| {
        let source = match shown.labels.get(key) {
            None => "removed",
            Some(_) if shown.overrides.contains_key(key) => "override",
            Some(_) => "settings",
        };
        json!({ "key": key, "value": shown.labels.get(key), "source": source, "declared": shown.declared.get(key) })
    };
    let columns = [
        column("LABEL", |row| field(row, "key")),
        column("VALUE", |row| field(row, "value")),
        column("SOURCE", |row| field(row, "source")),
        column("IN SETTINGS", |row| field(row, "declared")),
    ];
    printer::list(output, &json!({ "items": keys.into_iter().map(row).collect::<Vec<_>>() }), &columns)
}
