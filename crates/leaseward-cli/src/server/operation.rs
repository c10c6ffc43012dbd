//! Starts a long-running operation, prints its steps as they happen, and returns its outcome.

use std::collections::BTreeSet;

use leaseward_http::model::{Operation, OperationPhase};
use leaseward_state::Code;
use reqwest::Method;
use serde::Serialize;

use super::specs::Specs;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, column, field, note, progress, wide};
use crate::session::Session;

fn columns() -> Vec<Column> {
    vec![
        column("OPERATION", |operation| format!("op/{}", field(operation, "id"))),
        column("ASKED FOR", |operation| field(operation, "verb")),
        column("OF", |operation| field(operation, "subject")),
        column("STATE", |operation| field(operation, "phase")),
        wide("OUTCOME", |operation| field(operation, "sentence")),
    ]
}

/// As [`start`], for an operation that interrupts clients: shows the prediction and asks for confirmation first.
pub(crate) async fn confirm_and_start(
    session: &Session,
    route: impl Into<Route>,
    body: Option<&(impl Serialize + Sync)>,
    prompt: &str,
) -> Result<(), Diagnostic> {
    let route = route.into();
    if !session.global.yes && !session.api.is_dry_run() {
        let prediction = session.api.call_dry_run(Method::POST, &route, body, &[]).await?;
        crate::output::prediction::text(&prediction).iter().for_each(|line| note!("{line}"));
    }
    session.confirm(prompt)?;
    start(session, route, body).await
}

/// Starts an operation and waits for its end. With `--no-wait` prints it instead.
pub(crate) async fn start(
    session: &Session,
    route: impl Into<Route>,
    body: Option<&(impl Serialize + Sync)>,
) -> Result<(), Diagnostic> {
    let operation: Operation = session.api.call(Method::POST, route, body).await?;
    if session.global.no_wait {
        return printer::object(&session.output, &operation, &columns());
    }
    let session = session.extended(async { Specs::fetch(session).await.operation_time(&operation) }).await;
    follow(&session, operation.id.0).await
}

/// Waits for the end of an operation and shows its steps on stderr.
pub(crate) async fn follow(session: &Session, id: u64) -> Result<(), Diagnostic> {
    let mut steps_printed = 0;
    let mut last = None::<Operation>;
    let mut waits_printed = BTreeSet::new();
    let ended = session
        .until(&format!("operation {id}"), async || {
            let operation: Operation = match session.api.get(Route::from("/v1/operations").then(id)).await {
                // Other events pushed the operation out of the history, so its outcome is unknown.
                Err(error) if error.code == Code::NotFound && last.is_some() => {
                    let reason = "no longer in the event history, so its outcome is unknown; it was not cancelled";
                    return Err(Diagnostic::new(Code::Compacted, format!("op/{id}: {reason}"))
                        .hint("leaseward status      show the current state"));
                }
                response => response?,
            };

            for step in operation.steps.iter().skip(steps_printed) {
                progress!("  {}  {}", step.at, step.text);
            }
            steps_printed = operation.steps.len();
            for wait in &operation.waits {
                let text = describe_wait(&wait.server, &wait.why);
                if waits_printed.insert(text.clone()) {
                    progress!("  {text}");
                }
            }

            let ended = operation.phase != OperationPhase::Running;
            last = Some(operation);
            Ok(ended)
        })
        .await;

    // The operation continues, so repeating the request would run it twice.
    ended.map_err(|error| match Code::parse(&error.code) {
        Some(Code::TimedOut) => {
            let hint = format!("leaseward wait op/{id} --timeout 10m      keep waiting; do not repeat the request");
            let blockers = last.iter().flat_map(|operation| &operation.waits);
            let mut blockers: Vec<_> = blockers.map(|wait| describe_wait(&wait.server, &wait.why)).collect();
            // A drain's sentence names the timer runs that it waits for.
            blockers.extend(
                last.iter().filter(|operation| operation.verb == "drain").map(|operation| operation.sentence.clone()),
            );
            let status = if last.is_some() { "it was still running at the last check" } else { "its state is unknown" };
            let error = error.map_message(|message| format!("{message}; {status}")).replace_hints(hint);
            if blockers.is_empty() { error } else { error.cause_lines(blockers) }
        }
        _ => error,
    })?;

    let Some(operation) = last else { return Ok(()) };
    match operation.phase {
        OperationPhase::Done => {
            let gap = operation.out_of_service.map_or_else(String::new, |gap| format!("; out of service {gap}"));
            note!("✓ {}{gap}", operation.sentence);
            Ok(())
        }
        OperationPhase::Superseded => Err(Diagnostic::new(Code::Superseded, operation.sentence.clone())
            .hint(format!("leaseward events --for {}      show the request that superseded it", operation.subject))),
        OperationPhase::Failed | OperationPhase::Running => {
            Err(Diagnostic::new(Code::ServerFailed, operation.sentence.clone())
                .hint(format!("leaseward explain {}      show the cause", operation.subject)))
        }
    }
}

fn describe_wait(server: &str, reason: &str) -> String {
    if reason.starts_with("waiting ") {
        format!("{server} is {reason}")
    } else {
        format!("{server} is waiting: {reason}")
    }
}
