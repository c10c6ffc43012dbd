//! Starts a long-running operation, prints its steps as they happen, and returns its outcome.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_http::model::{self, Operation, OperationPhase, Server};
use leaseward_state::Code;
use reqwest::Method;
use serde::Serialize;

use super::specs::Specs;
use super::steady::{Workload, wait_until_steady};
use crate::api::route::Route;
use crate::api::unknown_key_as_none;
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
    stable_for: Duration,
) -> Result<(), Diagnostic> {
    let route = route.into();
    if !session.global.yes && !session.api.is_dry_run() {
        let prediction = session.api.call_dry_run(Method::POST, &route, body, &[]).await?;
        crate::output::prediction::text(&prediction).iter().for_each(|line| note!("{line}"));
    }
    session.confirm(prompt)?;
    start(session, route, body, stable_for).await
}

/// Starts an operation and waits for its end. With `--no-wait` prints it instead.
pub(crate) async fn start(
    session: &Session,
    route: impl Into<Route>,
    body: Option<&(impl Serialize + Sync)>,
    stable_for: Duration,
) -> Result<(), Diagnostic> {
    let operation: Operation = session.api.call(Method::POST, route, body).await?;
    if session.global.no_wait {
        return printer::object(&session.output, &operation, &columns());
    }
    let session = session.extended(async { Specs::fetch(session).await.operation_time(&operation) }).await;
    follow(&session, operation.id.0, stable_for).await
}

/// Waits for the end of an operation and shows its steps on stderr. The servers that it starts must stay up for
/// `stable_for`, which is never taken from the user's timeout.
pub(crate) async fn follow(session: &Session, id: u64, stable_for: Duration) -> Result<(), Diagnostic> {
    let mut has_steadiness = true;
    let mut steps_printed = 0;
    let mut last = None::<Operation>;
    let mut waits_printed = BTreeSet::new();
    let ended = session
        .until_with_timeout(session.global.timeout.saturating_add(stable_for), &format!("operation {id}"), async || {
            let route = Route::from("/v1/operations").then(id);
            let steady = route.clone().with("stable_for", model::Duration::from(stable_for));
            let response = unknown_key_as_none(session.api.get(steady).await).transpose();
            has_steadiness = response.is_some();
            let response = if let Some(response) = response { response } else { session.api.get(route).await };
            let operation: Operation = match response {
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
            if !has_steadiness {
                confirm_steady(session, &operation, stable_for).await?;
            }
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

/// Checks that the server of a finished operation stays up, and on its target. A node of 0.1.2 does not.
async fn confirm_steady(session: &Session, operation: &Operation, stable_for: Duration) -> Result<(), Diagnostic> {
    let Some(name) = operation.subject.strip_prefix("server/").filter(|_| operation.verb != "stop") else {
        return Ok(());
    };
    wait_until_steady(session, &Workload::from_servers([name.to_owned()]), stable_for).await?;
    let Server { machine, .. } = session.api.get(Route::server(name)?).await?;
    match machine.zip(operation.to.as_ref()).filter(|(machine, to)| machine != *to) {
        Some((machine, to)) => {
            Err(Diagnostic::new(Code::ServerFailed, format!("{name} runs on {machine} instead of {to}"))
                .hint(format!("leaseward server history {name}      show the cause")))
        }
        None => Ok(()),
    }
}

fn describe_wait(server: &str, reason: &str) -> String {
    if reason.starts_with("waiting ") {
        format!("{server} is {reason}")
    } else {
        format!("{server} is waiting: {reason}")
    }
}
