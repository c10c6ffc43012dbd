//! Formats the output of `leaseward server`.

use leaseward_http::model::History;
use leaseward_state::text::counted;
use serde_json::Value;

use crate::output::printer::{Column, column, field, wide};

pub(super) fn columns() -> Vec<Column> {
    vec![
        column("SERVER", |server| field(server, "name")),
        column("STATE", |server| {
            let state = if server["suspended"] == true { "suspended".to_owned() } else { field(server, "phase") };
            format!("{} {state}", phase_symbol(&state))
        }),
        column("MACHINE", |server| match server["instances"].as_array() {
            Some(all) => counted(all.len(), "instance"),
            None => field(server, "machine"),
        }),
        column("TOKEN", |server| field(server, "token")),
        column("SINCE", |server| field(server, "since")),
        column("RESTARTS", |server| field(server, "restarts")),
        wide("WANTED", |server| field(server, "wanted")),
        wide("PAUSED", |server| field(server, "paused.reason")),
        wide("STATUS", |server| field(server, "status")),
        wide("CANDIDATES", |server| field(server, "spec.candidates")),
        wide("WORST CASE", |server| field(server, "worst_case")),
        wide("TYPE", |server| kind(&server["spec"])),
        wide("AFTER", |server| field(server, "spec.after")),
        wide("WITH", |server| field(server, "spec.with")),
    ]
}

/// Formats a server's incidents.
pub(super) fn history_lines(history: &History) -> Vec<String> {
    let mut lines = Vec::new();
    if history.items.is_empty() {
        lines.push(format!("{} has no outages in the retained event history", history.server));
    }
    for incident in &history.items {
        lines.push(format!("{}  {}", incident.began, incident.sentence));
        for phase in &incident.phases {
            lines.push(format!("  +{:<9} {:<13} {}", phase.after.to_string(), phase.name, phase.text));
        }
    }
    lines
}

fn kind(spec: &Value) -> String {
    match spec["ocf"]["agent"].as_str() {
        Some(agent) => format!("ocf:{agent}"),
        None if spec["unit"].is_string() => "unit".to_owned(),
        None if spec["command"].is_null() => "resources".to_owned(),
        None => spec["type"].as_str().unwrap_or("simple").to_owned(),
    }
}

fn phase_symbol(phase: &str) -> &'static str {
    match phase {
        "running" => "●",
        "failed" | "unhealthy" => "✖",
        "stopped" => "○",
        _ => "◐",
    }
}
