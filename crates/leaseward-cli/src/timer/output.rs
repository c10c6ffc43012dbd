//! Formats the output of `leaseward timer`.

use leaseward_http::model::Timer;

use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, Output, column, field, line, note, wide};
use crate::session::Session;

pub(super) fn columns() -> Vec<Column> {
    vec![
        column("TIMER", |timer| field(timer, "name")),
        column("SCHEDULE", |timer| match timer["spec"]["every"].as_str() {
            Some(interval) => format!("every {interval}"),
            None => format!("{} ({})", field(timer, "spec.cron"), field(timer, "spec.time_zone")),
        }),
        column("STATE", |timer| field(timer, "state")),
        column("NEXT", |timer| timer["next_runs"][0].as_str().unwrap_or("-").to_owned()),
        column("LAST RESULT", |timer| field(timer, "last.result")),
        wide("RUNNING ON", |timer| field(timer, "running.worker")),
        wide("WORKERS", |timer| field(timer, "workers")),
        wide("WAITING FOR", |timer| field(timer, "waiting_for")),
    ]
}

pub(super) fn history_columns() -> Vec<Column> {
    vec![
        column("RUN", |entry| field(entry, "run_id")),
        column("ATTEMPT", |entry| field(entry, "attempt")),
        column("WORKER", |entry| field(entry, "worker")),
        wide("TOKEN", |entry| field(entry, "token")),
        wide("STARTED", |entry| field(entry, "started")),
        column("RESULT", |entry| field(entry, "result")),
        column("EXIT", |entry| {
            entry["signal"].as_i64().map_or(field(entry, "exit_code"), |signal| format!("signal {signal}"))
        }),
        column("DURATION", |entry| field(entry, "duration")),
        column("OUTPUT", |entry| match (entry["skipped_until"].as_str(), entry["skipped"].as_u64()) {
            (Some(last), None) => format!("all runs up to {last}"),
            (Some(last), Some(count @ 2..)) => format!("{count} runs up to {last}"),
            _ => field(entry, "output").trim_end().lines().last().unwrap_or("-").chars().take(100).collect(),
        }),
    ]
}

pub(super) fn is_table(session: &Session) -> bool {
    matches!(session.output, Output::Table | Output::Wide)
}

pub(super) fn show(session: &Session, timer: &Timer) -> Result<(), Diagnostic> {
    printer::object(&session.output, timer, &columns())?;
    if is_table(session) {
        show_next(&timer.next_runs);
    }
    for warning in &timer.warnings {
        note!("warning: {}: {warning}", timer.name);
    }
    if let Some(blocker) = &timer.waiting_for {
        note!("warning: {} waits for {blocker}", timer.name);
    }
    Ok(())
}

pub(super) fn show_next(times: &[String]) {
    if !times.is_empty() {
        line("Next runs:");
        times.iter().for_each(|time| line(&format!("  {time}")));
    }
}
