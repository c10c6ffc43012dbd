//! `leaseward notify`: defines, inspects and tests receivers.
//!
//! Invariant: nothing here prints a secret or a URL's path, because the output may go to a CI log.

use std::path::PathBuf;

use leaseward_http::model::{Receiver, ReceiverFile, ReceiverList, ReceiverTest, StatusReport};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::route::Route;
use crate::args::NotifyCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, Output, column, field, note, wide};
use crate::session::{RefreshMode, Session};
use crate::spec_file;

const NO_BODY: Option<&()> = None;

pub(crate) async fn run(session: &Session, command: NotifyCommand) -> Result<(), Diagnostic> {
    match command {
        NotifyCommand::Ls => {
            watch(session, async || printer::list(&session.output, &list(session).await?, &columns())).await
        }
        NotifyCommand::Get { name } => watch(session, async || show(session, get(session, &name).await?)).await,
        NotifyCommand::Apply { files } => apply(session, &files).await,
        NotifyCommand::Test { name: Some(name) } => send_samples(session, vec![get(session, &name).await?]).await,
        NotifyCommand::Test { name: None } => send_samples(session, list(session).await?.items).await,
        NotifyCommand::Rm { name } => {
            let pending = get(session, &name).await?.pending;
            session.confirm(&format!("This deletes receiver {name} and its backlog ({pending} pending)."))?;
            let _: Value = session.api.call(Method::DELETE, Route::receiver(&name)?, NO_BODY).await?;
            note!("✓ {name} deleted");
            Ok(())
        }
    }
}

/// Deliveries have no events, so `--watch` refreshes by itself.
async fn watch(session: &Session, once: impl AsyncFn() -> Result<(), Diagnostic>) -> Result<(), Diagnostic> {
    session.show_with_refresh(|| async { once().await.map(|()| RefreshMode::Periodic) }).await
}

async fn get(session: &Session, name: &str) -> Result<Receiver, Diagnostic> {
    session.api.get(Route::receiver(name)?).await
}

async fn list(session: &Session) -> Result<ReceiverList, Diagnostic> {
    let mut list: ReceiverList = session.api.list("/v1/receivers").await?;
    list.items.iter_mut().for_each(mask);
    Ok(list)
}

async fn apply(session: &Session, paths: &[PathBuf]) -> Result<(), Diagnostic> {
    let mut receivers = Vec::new();
    for path in paths {
        let file = spec_file::read(path, |_| Vec::new(), ReceiverFile::from_toml)?;
        let name = spec_file::name(path, file.name.clone())?;
        receivers.push((Route::receiver(&name)?, name, file));
    }
    for (route, name, file) in receivers {
        if session.api.is_dry_run() {
            note!("would apply receiver {name}");
            printer::object(&session.output, &json!({ "name": name, "spec": file.masked() }), &columns()[..2])?;
            continue;
        }
        let receiver: Receiver = session.api.call(Method::PUT, route, Some(&file)).await?;
        note!("✓ {name} version {}; `leaseward notify test {name}` sends a sample", receiver.version);
        show(session, receiver)?;
    }
    Ok(())
}

async fn send_samples(session: &Session, receivers: Vec<Receiver>) -> Result<(), Diagnostic> {
    if receivers.is_empty() {
        return Err(Diagnostic::new(Code::NotFound, "the cluster has no receiver")
            .hint("leaseward notify apply -f FILE      define one"));
    }

    let (mut results, mut failures) = (Vec::new(), Vec::new());
    for Receiver { name, spec, .. } in receivers {
        if session.api.is_dry_run() {
            note!("would send a sample to {name}");
            continue;
        }
        let timeout = spec.and_then(|spec| spec.timeout).unwrap_or(ReceiverFile::DEFAULT_TIMEOUT);
        let api = session.api.clone().extend_timeout(timeout.into());
        let sent: ReceiverTest = api.call(Method::POST, Route::receiver(&name)?.then("test"), NO_BODY).await?;
        match &sent.error {
            None => note!("✓ {name} accepted a sample from node {}", sent.node),
            Some(error) => failures.push(format!("node {} cannot notify {name}: {error}", sent.node)),
        }
        results.push(json!({ "name": name, "node": sent.node, "error": sent.error }));
    }

    // The leader's success says nothing of the voter that leads next.
    if failures.is_empty() && !results.is_empty() {
        let StatusReport { problems, .. } = session.api.get("/v1/cluster").await?;
        let is_tested =
            |object: &str| results.iter().any(|result| object.strip_prefix("receiver/") == result["name"].as_str());
        for problem in problems.into_iter().filter(|problem| is_tested(&problem.object)) {
            match problem.kind.as_str() {
                "receiver_unusable" => failures.push(problem.text),
                "certificate_expiring" => note!("warning: {}", problem.text),
                _ => {}
            }
        }
    }

    if !matches!(session.output, Output::Table | Output::Wide) {
        printer::list(&session.output, &json!({ "items": results }), &columns()[..1])?;
    }
    if failures.is_empty() {
        return Ok(());
    }
    Err(Diagnostic::new(Code::NotificationFailed, failures.join("; "))
        .hint("repair the receiver, or correct its spec and apply it again")
        .exit(1))
}

fn mask(receiver: &mut Receiver) {
    receiver.spec = receiver.spec.as_ref().map(ReceiverFile::masked);
}

fn show(session: &Session, mut receiver: Receiver) -> Result<(), Diagnostic> {
    mask(&mut receiver);
    printer::object(&session.output, &receiver, &columns())
}

fn columns() -> Vec<Column> {
    vec![
        column("RECEIVER", |receiver| field(receiver, "name")),
        column("TARGET", |receiver| {
            let keys = ["/spec/url", "/spec/url_file", "/spec/command/0"];
            keys.iter().find_map(|key| receiver.pointer(key)?.as_str()).unwrap_or("(hidden)").to_owned()
        }),
        column("STATE", |receiver| field(receiver, "state")),
        column("PENDING", |receiver| field(receiver, "pending")),
        column("DELIVERED", |receiver| field(receiver, "delivered")),
        column("DROPPED", |receiver| field(receiver, "dropped")),
        wide("LAST DELIVERY", |receiver| field(receiver, "delivered_at")),
        wide("EVENTS", |receiver| field(receiver, "events")),
        column("ERROR", |receiver| field(receiver, "error")),
    ]
}
